"""Name lookups for the connections between nodes, which must work while a name server is down.

A name server can be in the lost zone. The C library then asks the next server only after five seconds. So:

1. A lookup has no timeout of ours, and does not count against the timeout of a connection.
2. Each name keeps its last addresses. They are used when a new lookup is slow or fails.
3. A lookup runs in its own thread, so that it delays neither other lookups, nor file operations in the event
   loop's thread pool, nor the exit of the process.
4. A failed lookup is logged once, repeated with backoff, and listed by `problems` until it succeeds.

In Kubernetes, a restarted pod has a new address, but a DNS cache may return the old one for 30 seconds. So
the Helm chart gives each pod a Service, whose address stays the same. A connection uses that Service if the
pod's own name does not lead to a connection quickly.
"""

import asyncio
import ipaddress
import re
import socket
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from azimuth.cluster.types import Log

FRESH_S: Final = 0.25  # a result of this age is used without a new lookup
NEW_RESULT_WAIT_S: Final = 0.2  # a restarted pod has a new address, so a quick lookup is worth waiting for
RETRY_MAX_S: Final = 2.0
SLOW_S: Final = 2.0
CONNECT_TIMEOUT_S: Final = 3.0  # for each address
POD_WAIT_S: Final = 0.25  # before each attempt through a pod's Service
SERVICE_TIMEOUT_S: Final = 0.5  # short, because a Service also leads to the old address for a moment
_POD_HOST: Final = re.compile(
    r"(?P<pod>(?P<release>[^.]+)-shard-\d+-\d+)\.(?P=release)-nodes\.(?P<domain>.+)"
)


def look_up(host: str) -> list[str]:
    """Return the IP addresses of `host`, in the system's order of preference. This call blocks. Raises
    OSError."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, "Not a valid host name") from None
    return list(dict.fromkeys(_with_scope(address) for *_, address in found))


def _with_scope(address: tuple[object, ...]) -> str:
    """Return the IP address in a socket address, with the interface number if it is link-local."""
    host = str(address[0])
    return f"{host}%{address[3]}" if address[3:] and address[3] and "%" not in host else host


def is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def pod_service(host: str) -> str | None:
    """Return the absolute name of the Service that leads only to the pod `host`. Returns None if `host` is
    not the name of a pod of the Helm chart."""
    match = _POD_HOST.fullmatch(host)
    return f"{match['pod']}.{match['domain']}." if match else None


@dataclass(slots=True)
class _Name:
    """What is known about one host name."""

    addresses: tuple[str, ...] = ()  # from the last lookup that succeeded
    error: OSError | None = None  # of the last lookup
    lookup: asyncio.Future[None] | None = None  # set while a lookup runs
    started_s: float = 0.0
    next_lookup_s: float = 0.0
    retry_s: float = FRESH_S
    was_slow: bool = False
    is_optional: bool = False  # a failed lookup is not logged, repeated or listed


class Resolver:
    """A cache of host addresses for one event loop. `look_up` does one blocking lookup."""

    def __init__(self, log: Log, look_up: Callable[[str], list[str]] = look_up) -> None:
        self._log = log
        self._look_up = look_up
        self._names: dict[str, _Name] = {}

    async def addresses(self, host: str) -> tuple[str, ...]:
        """Return the IP addresses of `host`. Raises OSError if no lookup of it has ever succeeded."""
        if is_ip_address(host):
            return (host,)
        name, now_s = self._names.setdefault(host, _Name()), asyncio.get_running_loop().time()
        if now_s >= name.next_lookup_s:
            self._start_lookup(host, name)
        if name.lookup is not None:
            timeout_s = max(0.0, name.started_s + NEW_RESULT_WAIT_S - now_s) if name.addresses else None
            await asyncio.wait([name.lookup], timeout=timeout_s)
        if not name.addresses:
            assert name.error is not None
            raise socket.gaierror(name.error.errno, name.error.strerror)
        return name.addresses

    async def connect(self, host: str, port: int) -> socket.socket:
        """Return a non-blocking socket that is connected to `host`, or to its Service if `host` is a pod of
        the Helm chart that does not accept quickly. Raises OSError."""
        if (service := pod_service(host)) is None:
            return await self._connect_to_name(host, port)
        direct, connection = asyncio.create_task(self._connect_to_name(host, port)), None
        try:
            while connection is None:
                await asyncio.wait([direct], timeout=POD_WAIT_S)
                if not _has_succeeded(direct):
                    connection = await self._try_service(service, port)
                if connection is None and direct.done():
                    connection = direct.result()
            return connection
        finally:
            if _has_succeeded(direct) and direct.result() is not connection:
                direct.result().close()
            direct.cancel()

    async def _try_service(self, service: str, port: int) -> socket.socket | None:
        """Return a socket that is connected to a pod's `service`, or None if that fails or is slow. The
        Service may not exist."""
        self._names.setdefault(service, _Name(is_optional=True))
        with suppress(OSError):
            async with asyncio.timeout(SERVICE_TIMEOUT_S):
                return await self._connect_to_name(service, port)
        return None

    async def _connect_to_name(self, host: str, port: int) -> socket.socket:
        """Return a socket that is connected to the first address of `host` that accepts. Raises OSError."""
        *others, last = await self.addresses(host)
        for address in others:
            with suppress(OSError):
                return await _connect(address, port)
        return await _connect(last, port)

    def keep_only(self, hosts: Collection[str]) -> None:
        """Forget all names except `hosts`, and stop repeating their failed lookups."""
        self._names = {host: name for host, name in self._names.items() if host in hosts}

    def problems(self) -> list[str]:
        """Describe the names whose last lookup has failed, one phrase for each."""
        return [
            f"it cannot look up {host} ({_reason(name.error)})"
            + (", and uses its last address" if name.addresses else "")
            for host, name in sorted(self._names.items())
            if name.error is not None and not name.is_optional
        ]

    def _start_lookup(self, host: str, name: _Name) -> None:
        """Start a lookup of `host`, unless one is running or the name has been forgotten."""
        if name.lookup is not None or self._names.get(host) is not name:
            return
        loop = asyncio.get_running_loop()
        name.lookup, name.started_s = loop.create_future(), loop.time()

        def run() -> None:
            result: list[str] | OSError
            try:
                result = self._look_up(host)
            except OSError as error:
                result = error
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._on_result, host, name, result)

        threading.Thread(target=run, name=f"look up {host}", daemon=True).start()

    def _on_result(self, host: str, name: _Name, result: list[str] | OSError) -> None:
        loop, lookup, name.lookup = asyncio.get_running_loop(), name.lookup, None
        assert lookup is not None
        if isinstance(result, OSError):
            if not name.is_optional:
                if name.error is None:
                    self._log.warning("name_not_resolved", host=host, reason=_reason(result))
                loop.call_later(name.retry_s, self._start_lookup, host, name)
            name.error, name.next_lookup_s = result, loop.time() + name.retry_s
            name.retry_s = min(2 * name.retry_s, RETRY_MAX_S)
        else:
            took_s = loop.time() - name.started_s
            if name.error is not None:
                self._log.info("name_resolved", host=host)
            if took_s > SLOW_S and not name.was_slow:
                self._log.warning("name_lookup_slow", host=host, took_ms=round(took_s * 1000))
            name.addresses, name.error, name.was_slow = tuple(result), None, took_s > SLOW_S
            name.next_lookup_s, name.retry_s = loop.time() + FRESH_S, FRESH_S
        lookup.set_result(None)


def _has_succeeded(attempt: asyncio.Task[socket.socket]) -> bool:
    return attempt.done() and not attempt.cancelled() and attempt.exception() is None


def _reason(error: OSError) -> str:
    return (error.strerror or type(error).__name__).lower()


async def _connect(address: str, port: int) -> socket.socket:
    """Return a non-blocking socket that is connected to the IP `address`. Raises OSError."""
    family, kind, protocol, _, target = socket.getaddrinfo(
        address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
    )[0]
    connection = socket.socket(family, kind, protocol)
    try:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await asyncio.get_running_loop().sock_connect(connection, target)
    except BaseException:
        connection.close()
        raise
    return connection
