"""Benchmarks of what many connections and large values cost: at a primary, and behind a router with TLS to
the nodes and a user. The baseline of the router is one Valkey with the same user, which has no second hop and
no log."""

import selectors
import socket
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from azimuth.cluster.live.bench.azimuth import OurCluster, PausedCluster, our_cluster
from azimuth.cluster.live.bench.baselines import client, durable_valkey, free_ports, plain_valkey
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.failover import hand_over, wait_other_primary
from azimuth.cluster.live.bench.load import Load
from azimuth.cluster.live.bench.load_loop import RECEIVE_BYTES, REPLY_TIMEOUT_S
from azimuth.cluster.live.bench.results import Result, compared
from azimuth.cluster.live.bench.routing import PASSWORD, USER, secure_router
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.live.bench.sustained import memory_bytes
from azimuth.cluster.live.bench.targets import Side
from azimuth.cluster.live.bench.throughput import ops_per_s, p99_ms
from azimuth.cluster.live.bench.workloads import encode
from azimuth.cluster.runtime.process_setup import raise_descriptors
from azimuth.cluster.system.security.pem import client_context
from azimuth.cluster.system.valkey.binary import find_engine

WRITERS = 1_000
LARGE_VALUE_BYTES = 100_000
CONNECTIONS = 5_000
SUBSCRIBERS = 500
BURSTS, MESSAGES_PER_BURST = 40, 10
OWN_DESCRIPTORS = 200  # beside the measured connections
SETTLE_S_PER_CONNECTION = 0.001  # for a server to release the connections of the last round
NO_TLS = "the engine has no TLS, so there is no goal; name one that has it in AZIMUTH_ENGINE"
_PLACES = ("primary", "follower", "router")
_OK = b"+OK\r\n"


def measure_many_writers(run: Run) -> list[Result]:
    """Compare the p99 latency of SET on WRITERS connections with that of a durable Valkey."""
    _reserve_descriptors(WRITERS)
    work, load = f"SET 100 B, {WRITERS:,} connections: p99", Load(port=0, connections=WRITERS)
    with our_cluster(1) as ours, durable_valkey(find_engine(None)) as valkey:
        found = run.compare("many-writers", work, load, [PausedCluster(ours), valkey])
    return [found.result(p99_ms, "ms", 1.5, at_least=False)]


def measure_large_get(run: Run) -> list[Result]:
    """Compare the throughput of GET of large values with that of a standalone Valkey."""
    load = Load(port=0, work="get", connections=10, value_bytes=LARGE_VALUE_BYTES, key_count=100)
    work = f"GET {LARGE_VALUE_BYTES // 1000} kB, {load.connections} connections"
    with our_cluster(1) as ours, plain_valkey(find_engine(None)) as valkey:
        found = run.compare("large-get", work, load, [PausedCluster(ours), valkey])
    return [found.result(ops_per_s, "ops/s", 0.7, at_least=True)]


class _Opening(NamedTuple):
    """The cost of opening CONNECTIONS connections."""

    seconds: float
    kb_each: float  # the growth of all server processes


def measure_connections(run: Run) -> list[Result]:
    """Compare the time to open and log in CONNECTIONS connections at a router that has just started, and
    their memory. Only the first round shows the memory, because later ones reuse that of the nodes."""
    with _router_and_valkey(CONNECTIONS) as (ours, valkey):
        at_new_router = partial(
            PausedCluster(ours).measure, lambda side: _open_connections(_new_router(ours))
        )
        sides = [at_new_router, partial(_open_connections, valkey)]
        rounds = run.alternate("connections", sides)
    work = f"{CONNECTIONS:,} connections through a new router with TLS and a user"
    times = [(mine.seconds, peer.seconds) for mine, peer in rounds]
    memory = [tuple(one.kb_each for one in rounds[0])]
    return [
        compared("connections", f"{work}: open, AUTH and GET", "s", 3, False, valkey.name, times),
        compared("connections.memory", f"{work}: memory of each", "kB", 2, False, valkey.name, memory),
    ]


def measure_reconnects(run: Run) -> list[Result]:
    """Compare the time in which CONNECTIONS clients connect with TLS and log in right after a failover, and
    count the elections that they cause."""
    with _router_and_valkey(CONNECTIONS, requires_tls=True) as (ours, valkey):
        baseline = _with_tls(valkey, ours)
        sides = [partial(PausedCluster(ours).measure, partial(_cold_storm, ours, it)) for it in _PLACES]
        rounds = run.alternate("reconnects", sides + ([lambda: (_storm(baseline), 0)] if baseline else []))
    results = []
    for number, place in enumerate(_PLACES):
        name, work = f"reconnects.{place}", f"{CONNECTIONS:,} TLS logins at a {place} after a failover"
        times = [(one[number][0], one[-1][0]) for one in rounds]
        row = compared(name, work, "s", 3, False, valkey.name, times)
        results.append(row if baseline else Result(name, work, row.ours, "s", None, False, note=NO_TLS))
    elections = sum(count for one in rounds for _, count in one)
    return [*results, Result("reconnects.elections", "elections during them", elections, "", 0, False)]


def measure_fan_out(run: Run) -> list[Result]:
    """Compare the time to deliver bursts of messages to SUBSCRIBERS subscribers."""
    with _router_and_valkey(SUBSCRIBERS) as (ours, valkey):
        sides = [partial(PausedCluster(ours).measure, _fan_out), partial(_fan_out, valkey)]
        rounds = run.alternate("fan-out", sides)
    messages = BURSTS * MESSAGES_PER_BURST
    work = f"{messages} messages to {SUBSCRIBERS} subscribers of a router with TLS and a user"
    return [compared("fan-out", work, "s", 2, False, valkey.name, rounds)]


def _reserve_descriptors(connections: int) -> None:
    """Raise the open-file limit, which the servers inherit. Raises BenchError if it stays too low."""
    if raise_descriptors(connections, OWN_DESCRIPTORS) < connections:
        raise BenchError(f"the limit on open files is too low for {connections:,} clients; raise `ulimit -n`")


@contextmanager
def _router_and_valkey(connections: int, *, requires_tls: bool = False) -> Iterator[tuple[OurCluster, Side]]:
    """Start and yield a cluster behind its router, and a Valkey with the same user."""
    _reserve_descriptors(connections)
    with secure_router(requires_tls=requires_tls) as ours, plain_valkey(find_engine(None)) as valkey:
        with client(valkey.port) as admin:
            admin.execute_command("ACL", "SETUSER", USER, "on", f">{PASSWORD}", "~*", "&*", "+@all")
        yield ours, replace(valkey, users=ours.users)


def _new_router(ours: OurCluster) -> Side:
    """Restart the router, so that it knows no login, as after the failure of a zone."""
    assert ours.router is not None
    ours.router.kill()
    ours.router.start(lambda: True)
    return ours.side()


def _with_tls(valkey: Side, ours: OurCluster) -> Side | None:
    """Open a TLS port at `valkey` with a node's certificate. Returns None if it was built without TLS."""
    if b"Failed to load certificate" not in find_engine(None).read_bytes():  # CONFIG SET would crash it
        return None
    stem, [port] = ours.launcher.config.tls_in(ours.launcher.directory) / ours.primary().id, free_ports(1)
    files = "tls-cert-file", f"{stem}.crt", "tls-key-file", f"{stem}.key"
    with client(valkey.port) as admin:
        admin.execute_command("CONFIG", "SET", *files, "tls-auth-clients", "no", "tls-port", port)
    return replace(valkey, port=port, tls=str(stem.with_name("ca.crt")))


def _cold_storm(ours: OurCluster, place: str, _: Side) -> tuple[float, int]:
    """Cause a failover. Return the seconds of a storm at `place`, and the number of further elections."""
    hand_over(ours, old := ours.primary().id)
    wait_other_primary(ours, old)
    terms, direct = ours.settled_terms(), replace(ours, router=None, at_follower=place == "follower").side()
    seconds = _storm(replace(_new_router(ours), tls=direct.tls) if place == "router" else direct)
    return seconds, sum(ours.settled_terms().values()) - sum(terms.values())


def _storm(side: Side) -> float:
    """Return the seconds in which CONNECTIONS clients complete a TLS handshake, AUTH and GET, all at once. A
    client whose attempt fails connects again. Raises BenchError after more failures than clients."""
    context, began = client_context(side.tls), time.perf_counter()
    request = encode(b"AUTH", *side.users.encode().split(b":", 1)) + encode(b"GET", b"missing")
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        replies: list[bytes] = []  # of the attempts that have ended

        def advance(key: selectors.SelectorKey) -> None:
            if (reply := next(key.data)) is not None:
                replies.append(reply)
                selector.unregister(key.fileobj)

        while missing := CONNECTIONS - replies.count(_OK + b"$-1\r\n"):
            if len(replies) > 2 * CONNECTIONS:
                raise BenchError(f"{side.name} has not served {missing} clients; one got {replies[-1]!r}")
            for _ in range(missing):
                plain = socket.create_connection(("127.0.0.1", side.port), REPLY_TIMEOUT_S)
                tls = context.wrap_socket(plain, server_hostname="127.0.0.1", do_handshake_on_connect=False)
                advance(selector.register(stack.enter_context(tls), selectors.EVENT_READ, _ask(tls, request)))
            while waiting := len(selector.get_map()):
                if not (ready := selector.select(REPLY_TIMEOUT_S)):
                    raise BenchError(f"{side.name} stopped answering {waiting} connections")
                for key, _events in ready:
                    advance(key)
        seconds = time.perf_counter() - began
    time.sleep(SETTLE_S_PER_CONNECTION * CONNECTIONS)
    return seconds


def _ask(connection: ssl.SSLSocket, request: bytes) -> Iterator[bytes | None]:
    """Yield None whenever `connection` needs input, and then its two replies, or less after a failure."""
    connection.setblocking(False)
    replies = b""
    while replies.count(b"\n") < 2:
        try:
            request = request[connection.send(request) :] if request else b""  # includes the handshake
            replies += connection.recv(RECEIVE_BYTES) or b"closed\n"
        except ssl.SSLWantReadError:
            yield None
        except OSError:
            break
    yield replies


def _open_connections(side: Side) -> _Opening:
    pids = [pid for role in side.processes.values() for pid in role]
    bytes_before, began = memory_bytes(pids), time.perf_counter()
    with _logged_in(side, CONNECTIONS, encode(b"GET", b"missing"), b"$-1\r\n"):
        seconds = time.perf_counter() - began
        return _Opening(seconds, (memory_bytes(pids) - bytes_before) / CONNECTIONS / 1000)


def _fan_out(side: Side) -> float:
    """Return the seconds in which all subscribers receive all bursts. Each burst waits for the last one."""
    confirmation, text = b"*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n", b"x" * 100
    with (
        _logged_in(side, SUBSCRIBERS, encode(b"SUBSCRIBE", b"news"), confirmation) as subscribers,
        _logged_in(side, 1, encode(b"SET", b"key", b"1"), _OK) as (publisher,),
    ):
        began = time.perf_counter()
        for _ in range(BURSTS):
            publisher.sendall(encode(b"PUBLISH", b"news", text) * MESSAGES_PER_BURST)
            _expect(subscribers, encode(b"message", b"news", text) * MESSAGES_PER_BURST)
        return time.perf_counter() - began


@contextmanager
def _logged_in(side: Side, count: int, command: bytes, reply: bytes) -> Iterator[list[socket.socket]]:
    """Open `count` connections that each send AUTH and `command`, and yield them once all have `reply`."""
    request = encode(b"AUTH", *side.users.encode().split(b":", 1)) + command
    with ExitStack() as stack:
        connections = []
        try:
            for _ in range(count):
                connection = socket.create_connection(("127.0.0.1", side.port), REPLY_TIMEOUT_S)
                connections.append(stack.enter_context(connection))
                connection.sendall(request)
            _expect(connections, _OK + reply)
            yield connections
        except OSError as error:
            raise BenchError(f"a connection to {side.name} failed: {error.strerror or error}") from None
    time.sleep(SETTLE_S_PER_CONNECTION * count)


def _expect(connections: Sequence[socket.socket], expected: bytes) -> None:
    """Wait until each connection has received `expected`. Raises BenchError if one receives anything else."""
    with selectors.DefaultSelector() as selector:
        missing = dict.fromkeys(connections, expected)
        for connection in connections:
            selector.register(connection, selectors.EVENT_READ, connection)
        while missing:
            if not (ready := selector.select(REPLY_TIMEOUT_S)):
                raise BenchError(f"the server stopped answering {len(missing)} connections")
            for connection in (key.data for key, _ in ready):
                data = connection.recv(RECEIVE_BYTES)
                if not (data and missing[connection].startswith(data)):
                    raise BenchError(
                        f"the server sent {data[:200]!r}" if data else "the server closed a connection"
                    )
                missing[connection] = missing[connection][len(data) :]
                if not missing[connection]:
                    del missing[connection]
                    selector.unregister(connection)
