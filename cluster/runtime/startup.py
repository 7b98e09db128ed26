"""The steps of a node's start that depend on outside services: name servers and the key provider.

After a power cut these services may come back later than the node. The node then waits for them, because an
exit would leave it down until somebody restarts it. If a failure may as well be a wrong setting, the node
exits with the code for ServiceError, after which supervisors restart it.
"""

import asyncio
import ipaddress
import random
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.errors import ConfigError, EngineError, NewerFormat, ServiceError
from azimuth.cluster.runtime.net.resolver import Resolver, is_ip_address
from azimuth.cluster.types import Log

BACKOFF_MIN_S: Final = 0.25
BACKOFF_MAX_S: Final = 10.0


@contextmanager
def restartable_host_errors() -> Iterator[None]:
    """Convert the errors that a host can cause while it boots into ServiceError, with the same message.

    These are all errors of the engine's executable and modules, and every ConfigError that a failed system
    call has caused: an address is not assigned yet, a port or a lock is still in use, a volume is not
    mounted, or a certificate or a key has not been delivered.
    """
    try:
        yield
    except ServiceError, NewerFormat:
        raise
    except (ConfigError, EngineError) as error:
        cause: BaseException | None = error
        while cause is not None and not isinstance(cause, (OSError, EngineError)):
            cause = cause.__context__
        if cause is None:
            raise
        raise ServiceError(str(error)) from None


async def retry_while_unavailable[T](
    step: Callable[[], Awaitable[T]],
    log: Log,
    stopped: asyncio.Event,
    on_delay: Callable[[str], Awaitable[None]] | None = None,
) -> T:
    """Run `step` and return its result. Repeat it with backoff while it raises a transient ServiceError,
    whose text is logged and passed to `on_delay`.

    Raises the last error if `stopped` is set meanwhile.
    """
    backoff_s = BACKOFF_MIN_S
    while True:
        try:
            return await step()
        except ServiceError as error:
            if not error.is_transient:
                raise
            log.warning("start_delayed", reason=str(error))
            if on_delay is not None:
                await on_delay(str(error))
            with suppress(TimeoutError):
                await asyncio.wait_for(stopped.wait(), backoff_s * random.uniform(0.75, 1.25))
            if stopped.is_set():
                raise
            backoff_s = min(2 * backoff_s, BACKOFF_MAX_S)


async def listen_address(node: NodeSpec, topology: Topology, resolver: Resolver) -> str:
    """Return the IP address on which `node` listens.

    Raises ServiceError if its name cannot be looked up, or gives a loopback address although other nodes may
    run on other machines. Debian often maps a machine's own name to 127.0.1.1 in /etc/hosts, and systemd maps
    it to 127.0.0.2 until the machine has an address.
    """
    host = node.bind_host or node.host
    address = (await _addresses(resolver, host))[0]
    if node.bind_host or is_ip_address(host) or host == "localhost" or not _is_loopback(address):
        return address
    others, failures = sorted({it.host for it in topology.nodes} - {host}), []
    for other in others:
        try:
            other_address = (await _addresses(resolver, other))[0]
        except ServiceError as error:  # that machine may be down, and its name with it
            failures.append(error)
            continue
        if not _is_loopback(other_address):
            raise ServiceError(
                f"{host} is {address} on this machine, a loopback address that {other} cannot reach: "
                "correct /etc/hosts, or set bind_host of this node (--bind-host) to its real address"
            )
    if others and len(failures) == len(others):
        raise ServiceError(
            f"{host} is {address}, a loopback address, and it is unknown whether the other nodes are on this "
            f"machine: {failures[0]}",
            is_transient=True,
        )
    return address


async def _addresses(resolver: Resolver, host: str) -> tuple[str, ...]:
    """Return the IP addresses of `host`. Raises ServiceError."""
    try:
        return await resolver.addresses(host)
    except OSError as error:
        message = f"cannot look up {host}: {(error.strerror or '').lower()}"
        raise ServiceError(message, is_transient=error.errno == socket.EAI_AGAIN) from None


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback
