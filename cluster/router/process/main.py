"""The process of `azimuth router`: the sockets, TLS, timers and signals around a `Router`."""

import asyncio
import random
import signal
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any, Final, NamedTuple

import uvloop

from azimuth.cluster import native
from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.commands.routes import Address
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.router.host import RouterSettings, format_address
from azimuth.cluster.router.poller import SEEDS_CHECK_US
from azimuth.cluster.router.process.monitoring import monitoring_port
from azimuth.cluster.router.router import Router
from azimuth.cluster.router.status import RouterStatus
from azimuth.cluster.runtime.memory.clients import (
    largest_router_budget,
    limit_automatic_collections,
    release_client_memory,
)
from azimuth.cluster.runtime.memory.connections import ROUTER, ConnectionMemory
from azimuth.cluster.runtime.memory.headroom import HeadroomMonitor
from azimuth.cluster.runtime.memory.limits import memory_pools
from azimuth.cluster.runtime.net.client_connection import ClientConnection
from azimuth.cluster.runtime.net.listener import Listener, bind, listen, prepare
from azimuth.cluster.runtime.net.native_sockets import SocketDialer, ThreadAcceptor, ThreadIo, adopt_socket
from azimuth.cluster.runtime.net.resolver import Resolver
from azimuth.cluster.runtime.net.tls_layer import Tls, TlsLayer
from azimuth.cluster.runtime.process_setup import JsonLog, leave_no_core, now_us, raise_descriptors
from azimuth.cluster.runtime.valkey.connections import LaneLink
from azimuth.cluster.system.security.tls import Identity, Reloaded, load_authority
from azimuth.cluster.types import Log, NodeId, Subscribers

DRAIN_S: Final = 5.0  # after SIGTERM, for the commands in flight
POLL_S: Final = 0.01
_NAME_MISMATCHES: Final = (62, 64)  # OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and IP_ADDRESS_MISMATCH
HANDSHAKE_S: Final = 5.0
TLS_PROBE_S: Final = 2.0  # between the checks for TLS, while no node has answered
OWN_DESCRIPTORS: Final = 256  # for polling, and for the interpreter
SHARDS_EXPECTED: Final = 8  # a client has a connection to each shard that it uses


@dataclass(frozen=True, slots=True)
class RouterTls:
    """The files for TLS. Replaced files are used for new connections."""

    authority: Path | None = None  # verifies the nodes; None: they have no TLS
    certificate: Path | None = None  # shown to clients; None: they connect without TLS
    key: Path | None = None


@contextmanager
def bind_unix(path: Path, mode: int) -> Iterator[socket.socket]:
    """Yield a socket that is bound to `path` but not yet listening, and remove its file afterwards.

    The file gets the permissions `mode`. A socket file that a killed process has left is replaced. Raises
    ConfigError if the path cannot be used, or holds anything else.
    """
    with socket.socket(socket.AF_UNIX) as bound:
        try:
            if _is_abandoned(path):
                path.unlink()
            bound.bind(str(path))
            path.chmod(mode)
            made = path.stat()
        except OSError as error:
            raise ConfigError(f"cannot listen on {path}: {error.strerror or error}") from None
        try:
            yield bound
        finally:
            with suppress(OSError):
                if path.stat().st_ino == made.st_ino:  # or a successor has replaced it
                    path.unlink()


def _is_abandoned(path: Path) -> bool:
    """Return whether `path` is a socket file on which no process listens."""
    if not path.is_socket():
        return False
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except OSError as error:
            return isinstance(error, ConnectionRefusedError)
    return False


@dataclass(frozen=True, slots=True)
class RouterPorts:
    """The sockets on which a router listens."""

    has_tcp: bool  # for clients, at `RouterSettings.address`
    unix_socket: Path | None  # for clients, without TLS
    unix_socket_mode: int
    monitoring: Address | None  # for metrics and the readiness check


# Returns the current seed addresses, or [] if they are unknown. Raises ConfigError if the cluster is gone.
ReadSeeds = Callable[[], list[Address]]


class Listening(NamedTuple):
    """The TCP addresses of a running router, with the ports that the system has chosen."""

    clients: Address | None
    monitoring: Address | None


@dataclass(frozen=True, slots=True)
class _GivenFiles(Identity):
    """A certificate and a key with any file names."""

    certificate_path: Path
    key_path: Path

    @property
    def certificate(self) -> Path:
        return self.certificate_path

    @property
    def key(self) -> Path:
        return self.key_path

    @property
    def authority(self) -> Path:
        return self.certificate_path


def _server_context(certificate: Path, key: Path, log: Log) -> Reloaded:
    files = _GivenFiles(certificate.parent, "", "", certificate, key)
    return Reloaded(files, files.client_port, log)


def _client_context(authority: Path, log: Log) -> Reloaded:
    """Return the context that verifies a node's certificate and host name. It has no certificate itself."""

    def make() -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        load_authority(context, authority)
        return context

    return Reloaded(_GivenFiles(authority.parent, "", "", authority, authority), make, log)


class LoopHost:
    """The `RouterHost` on an asyncio event loop."""

    def __init__(self, authority: Path | None, log: Log) -> None:
        self._loop = asyncio.get_running_loop()
        self._log = log
        self._context = None if authority is None else _client_context(authority, log)
        self._resolver = Resolver(log)
        self._dials: set[asyncio.Task[None]] = set()
        self._tls_errors: dict[Address, str] = {}  # the last one that was logged
        self.on_connect_error = Subscribers[[Address, str]]()

    now_us = staticmethod(now_us)

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon(callback)

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        self._loop.call_later(delay_us / 1e6, callback)

    def connect(
        self, address: Address, on_data: Callable[[bytes], None], on_closed: Callable[[], None]
    ) -> Lane:
        link = LaneLink(on_data, on_closed, {})
        dial = self._loop.create_task(self._dial(link, address))
        self._dials.add(dial)
        dial.add_done_callback(self._dials.discard)
        return link

    async def open_socket(self, address: Address) -> socket.socket:
        """Return a TCP connection to a node. Raises OSError."""
        connection = await self._resolver.connect(*address)
        with suppress(OSError):  # a connection that has already ended fails at its first use
            prepare(connection)
        return connection

    async def open_socket_with_tls(self, address: Address) -> tuple[socket.socket, Tls | None]:
        """Return a connection to a node, after the TLS handshake if the nodes have TLS. Raises OSError."""
        connection = await self.open_socket(address)
        if self._context is None:
            return connection, None
        with ExitStack() as on_error:
            on_error.callback(connection.close)
            tls = Tls(self._context(), address[0])
            async with asyncio.timeout(HANDSHAKE_S):
                await tls.handshake(connection)
            on_error.pop_all()
        return connection, tls

    async def has_tls(self, address: Address) -> bool:
        """Return whether the server at `address` answers a TLS handshake with a certificate."""
        try:
            async with asyncio.timeout(TLS_PROBE_S):
                with await self.open_socket(address) as connection:
                    await Tls(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), address[0]).handshake(connection)
        except OSError as error:  # the context trusts no certificate
            return isinstance(error, ssl.SSLCertVerificationError)
        return True

    async def _dial(self, link: LaneLink, address: Address) -> None:
        try:
            connection, tls = await self.open_socket_with_tls(address)
            await self._loop.create_connection(
                lambda: link if tls is None else TlsLayer(tls, link), sock=connection
            )
        except OSError as error:
            if isinstance(error, ssl.SSLError) and self._tls_errors.get(address) != str(error):
                self._tls_errors[address] = str(error)
                self._log.error("tls_handshake_failed", address=format_address(address), reason=str(error))
            if isinstance(error, ssl.SSLError):
                self.on_connect_error.notify(address, _explain_handshake_failure(error))
            link.end()


def _explain_handshake_failure(error: ssl.SSLError) -> str:
    """Return why a TLS handshake with a node has failed, and the remedy if its certificate lacks a name."""
    cause = getattr(error, "verify_message", "").rstrip(".") or error.reason or "no reason given"
    if getattr(error, "verify_code", None) in _NAME_MISMATCHES:
        cause += "; give the router the nodes' own addresses, or add this name to the nodes' certificates"
    return f"the TLS handshake failed: {cause}"


async def _serve(
    settings: RouterSettings,
    tls: RouterTls,
    ports: RouterPorts,
    on_listening: Callable[[Listening], None],
    read_seeds: ReadSeeds | None,
) -> None:
    loop, log = asyncio.get_running_loop(), JsonLog()
    context = (
        None if tls.certificate is None else _server_context(tls.certificate, tls.key or tls.certificate, log)
    )
    host = LoopHost(tls.authority, log)
    stopped: asyncio.Future[None] = loop.create_future()
    loop.set_exception_handler(partial(_stop_on_bug, stopped))
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, _stop, stopped)
    with ExitStack() as stack:
        contexts: dict[socket.socket, Reloaded | None] = {}  # of the sockets for clients
        address = monitoring = None
        if ports.has_tcp:
            contexts[bound := stack.enter_context(bind(*settings.address))] = context
            address = settings.address[0], bound.getsockname()[1]
        if ports.unix_socket is not None:
            contexts[stack.enter_context(bind_unix(ports.unix_socket, ports.unix_socket_mode))] = None
        settings = replace(
            settings,
            address=address or (settings.address[0], 0),
            sessions_max=_fit_open_files(settings.sessions_max, log),
            adopted_memory_bytes_max=largest_router_budget(memory_pools()),
        )
        router = Router(host, settings, random.SystemRandom(), log)
        host.on_connect_error.add(router.poller.on_connect_error)
        adopt = _attach_data_thread(router, host, settings, tls, log)
        _check_periodically(router, stopped, read_seeds)
        listeners: list[Listener] = []
        if ports.monitoring is not None:
            bound = stack.enter_context(bind(*ports.monitoring))
            monitoring = ports.monitoring[0], bound.getsockname()[1]
            stack.callback((await monitoring_port(partial(_status, router, listeners)).start(bound)).close)
        probe = None if tls.authority else loop.create_task(_stop_if_tls(host, settings.seeds, stopped))
        while not router.has_contact:  # so that an open port means a usable router
            if (await asyncio.wait([stopped], timeout=POLL_S))[0]:
                stopped.result()
                return
        if router.zone_reads.failure:
            raise ConfigError(router.zone_reads.failure)
        if probe is not None:
            probe.cancel()
        connect, check = partial(ClientConnection, router), router.connection_limit.check_handshake
        ConnectionMemory(
            ROUTER,
            router.connection_limit,
            router.memory_budget,
            router.native_path,
            log,
            clients_use_tls=context is not None,
            links_use_tls=tls.authority is not None,
            is_forwarding=lambda: True,
        ).listeners = listeners
        for bound, context in contexts.items():
            listen(bound)
            in_c = router.native_path if bound.family != socket.AF_UNIX else None
            acceptor = None if in_c is None else ThreadAcceptor(in_c)
            listeners.append(Listener(bound, connect, check, context, log, adopt, other=acceptor))
        router.memory_budget.use_headroom(HeadroomMonitor().measure)
        release_client_memory(router.memory_budget, loop)
        limit_automatic_collections()
        on_listening(Listening(address, monitoring))
        await stopped
        while listeners:
            await listeners.pop().close_gently()
    deadline_s = loop.time() + DRAIN_S
    while router.connections_open and loop.time() < deadline_s:
        router.dismiss_all()
        await asyncio.sleep(POLL_S)


def _status(router: Router, listeners: list[Listener]) -> RouterStatus:
    status = router.status()
    return status if status.problem or listeners else status._replace(problem="the router's port is not open")


def _check_periodically(router: Router, stopped: asyncio.Future[None], read_seeds: ReadSeeds | None) -> None:
    """End the router with a ConfigError as soon as it is in a state that only a restart ends. Until then,
    read its seed addresses again whenever they may be outdated."""
    failure = router.poller.failure or router.zone_reads.failure
    if not failure and read_seeds is not None and router.poller.may_lack_addresses:
        try:
            router.poller.seeds = tuple(read_seeds()) or router.poller.seeds
        except ConfigError as error:
            failure = "" if router.routes.reports else str(error)
    if not failure:
        stopped.get_loop().call_later(SEEDS_CHECK_US / 1e6, _check_periodically, router, stopped, read_seeds)
    elif not stopped.done():
        stopped.set_exception(ConfigError(failure))


async def _stop_if_tls(host: LoopHost, seeds: tuple[Address, ...], stopped: asyncio.Future[None]) -> None:
    """End a router that has no CA with a ConfigError as soon as one of its `seeds` proves to use TLS. Such a
    node closes other connections without a reply."""
    while True:
        await asyncio.sleep(TLS_PROBE_S)
        found = list(compress(seeds, await asyncio.gather(*map(host.has_tls, seeds))))
        if found and not stopped.done():
            message = f"the node at {format_address(found[0])} uses TLS: give the cluster's ca.crt with --ca"
            stopped.set_exception(ConfigError(message))


def _attach_data_thread(
    router: Router, host: LoopHost, settings: RouterSettings, tls: RouterTls, log: Log
) -> Callable[[socket.socket, str, Tls | None], bool] | None:
    """Give the router a native path with a data thread. Returns the function that passes a client's socket
    to it, or None if that is not possible.

    The clients share one multiplexed connection to each primary. If a node refuses that, each client has its
    own connection, and with TLS the event loop does the I/O on those.
    """

    async def open_socket(node: NodeId) -> tuple[socket.socket, Tls | None]:
        return await host.open_socket_with_tls(router.routes.address_of(node))

    if native.core is None or (tls.certificate is not None and not native.HAS_TLS):
        return None
    loop = asyncio.get_running_loop()
    io = ThreadIo(native.make_core(settings.command_bytes_max), None, loop)
    try:
        router.attach_native_path(partial(NativePath, io))
    except OSError as error:  # no epoll
        log.info("no_client_thread", reason=str(error))
        return None
    assert router.native_path is not None
    upstreams, dial = router.native_path.upstreams, SocketDialer(open_socket, loop)
    if tls.authority is None:
        upstreams.enable_sockets(dial)
    if tls.authority is None or native.HAS_TLS:
        upstreams.enable_multiplexing(dial, router.routes.identity_of)
    return partial(adopt_socket, router.native_path, router)


def _fit_open_files(sessions_max: int, log: Log) -> int:
    """Raise the limit on open files, and return how many of `sessions_max` clients it allows."""
    fitting = raise_descriptors(SHARDS_EXPECTED * sessions_max, OWN_DESCRIPTORS)
    if fitting < sessions_max:
        log.warning("clients_limited_by_open_files", sessions_max=fitting)
    return min(fitting, sessions_max)


def _stop(stopped: asyncio.Future[None]) -> None:
    if not stopped.done():
        stopped.set_result(None)


def _stop_on_bug(
    stopped: asyncio.Future[None], loop: asyncio.AbstractEventLoop, event: dict[str, Any]
) -> None:
    """End the router after an exception that no client's session has contained."""
    error = event.get("exception")
    if isinstance(error, Exception) and not isinstance(error, OSError) and not stopped.done():
        stopped.set_exception(error)


def run_router(
    settings: RouterSettings,
    tls: RouterTls,
    ports: RouterPorts,
    on_listening: Callable[[Listening], None],
    read_seeds: ReadSeeds | None = None,
) -> None:
    """Run a router until SIGTERM or SIGINT.

    `on_listening` is called once a node has answered and the ports are open. `read_seeds` is called while
    a primary is unknown. Raises ConfigError if a port or the TLS files cannot be used, or if the router must
    be restarted.
    """
    leave_no_core()  # a dump would hold clients' passwords
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_serve(settings, tls, ports, on_listening, read_seeds))
