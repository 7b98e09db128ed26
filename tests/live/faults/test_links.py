"""Tests of link faults through the proxy: which data passes, which is held, and in which order it arrives.

The peers are ordinary sockets. No test sleeps to show that data is held: it waits until the proxy reports the
queued bytes, and then checks that nothing is readable.
"""

import asyncio
import os
import random
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import NODE_COMMAND, Launcher
from azimuth.cluster.control.local.processes import identify, is_alive
from azimuth.cluster.control.local.up import UpOptions, free_base_port, plan
from azimuth.cluster.live.faults.links import LinksError, Pair, ProxyLinks
from azimuth.cluster.live.faults.proxy import Listener, sleep_at_least
from azimuth.cluster.live.faults.proxy_stream import BUFFER_BYTES_MAX, RETRANSMIT_S, Chunk, Flow, Link, Side
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.system.config import ClusterConfig, load
from azimuth.cluster.types import NodeId
from tests.live.faults.cut_off import check_replaced_and_follows
from tests.live.faults.linked_nodes import A, B, C, a_topology
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.nightly

SOCKET_TIMEOUT_S = 30.0
ONE_READ = 1 << 18  # the most that the proxy reads from a socket at once


class Peers:
    """A proxy between two peers: `a` dials `b`, which is a listening socket of the test."""

    def __init__(self, *, by_source: dict[str, str] | None = None, more: Sequence[Listener] = ()) -> None:
        self.server = socket.create_server(("127.0.0.1", 0))
        self.server.settimeout(SOCKET_TIMEOUT_S)
        names = {"from_by_source": by_source} if by_source is not None else {"from_node": A}
        listener = Listener(("127.0.0.1", 0), self.server.getsockname(), B, **names)
        self.links = ProxyLinks(a_topology(), [listener, *more], seed=7)
        self.links.start()
        self.sockets: list[socket.socket] = [self.server]

    def dial(self, source: str = "127.0.0.1") -> socket.socket:
        dialer = socket.create_connection(self.links.listening[0], SOCKET_TIMEOUT_S, (source, 0))
        self.sockets.append(dialer)
        return dialer

    def accept(self) -> socket.socket:
        accepted, _ = self.server.accept()
        accepted.settimeout(SOCKET_TIMEOUT_S)
        self.sockets.append(accepted)
        return accepted

    def pair(self) -> tuple[socket.socket, socket.socket]:
        return self.dial(), self.accept()

    def waiting(self, sender: str, to: str) -> int:
        return self.links.figures().get((sender, to), (0, 0))[1]

    def wait_held(self, sender: str, to: str, count: int) -> None:
        wait_until(lambda: self.waiting(sender, to) == count, f"{count} bytes wait from {sender} to {to}")

    def close(self) -> None:
        pid = self.links.pid
        for each in self.sockets:
            each.close()
        self.links.close()
        assert pid is None or identify(pid) is None


@pytest.fixture
def make_peers() -> Iterator[Callable[..., Peers]]:
    made: list[Peers] = []

    def make(**options: object) -> Peers:
        made.append(Peers(**options))  # type: ignore[arg-type]
        return made[-1]

    yield make
    for peers in made:
        peers.close()


@pytest.fixture
def peers(make_peers: Callable[..., Peers]) -> Peers:
    return make_peers()


def receive(side: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        part = side.recv(min(1 << 16, count - len(data)))
        assert part, f"the connection ended after {data!r}"
        data += part
    return data


def is_silent(side: socket.socket) -> bool:
    """Return whether the socket has no data, EOF or incoming connection pending."""
    return not select.select([side], [], [], 0)[0]


# -- without a fault ---------------------------------------------------------------------------------------


def test_data_and_half_close_pass_in_both_directions(peers: Peers) -> None:
    proxy = psutil.Process(peers.links.pid)
    files = proxy.num_fds()
    a, b = peers.pair()
    assert proxy.num_fds() == files + 2
    a.sendall(b"question")
    a.shutdown(socket.SHUT_WR)
    assert receive(b, 8) == b"question"
    assert b.recv(1) == b""
    b.sendall(b"answer")
    assert receive(a, 6) == b"answer"
    b.shutdown(socket.SHUT_WR)
    assert a.recv(1) == b""
    wait_until(lambda: proxy.num_fds() == files, "the proxy has closed both sockets")
    assert peers.links.figures() == {(A, B): (8, 0), (B, A): (6, 0)}


def test_a_reset_is_passed_on(peers: Peers) -> None:
    a, b = peers.pair()
    reset(a)
    with pytest.raises(ConnectionResetError):
        b.recv(1)


def reset(side: socket.socket) -> None:
    side.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    side.close()


def test_a_client_of_a_dead_node_is_reset(peers: Peers) -> None:
    peers.server.close()
    with pytest.raises(ConnectionResetError):
        peers.dial().recv(1)


# -- cut ---------------------------------------------------------------------------------------------------


def test_cut_holds_one_direction_and_delivers_in_order_after_healing(peers: Peers) -> None:
    a, b = peers.pair()
    undo = peers.links.cut([(A, B)])
    for part in (b"one", b"two", b"three"):
        a.sendall(part)
    peers.wait_held(A, B, 11)
    b.sendall(b"heard?")
    assert receive(a, 6) == b"heard?"
    assert is_silent(b)
    undo()
    a.sendall(b"four")
    assert receive(b, 15) == b"onetwothreefour"


def test_link_cut_twice_works_only_after_both_cuts_are_undone(peers: Peers) -> None:
    a, b = peers.pair()
    first = peers.links.cut([(A, B), (B, A)])
    second = peers.links.cut([(A, B)])
    a.sendall(b"x")
    peers.wait_held(A, B, 1)
    first()
    first()  # a second call does nothing
    b.sendall(b"back")
    assert receive(a, 4) == b"back"
    assert (peers.waiting(A, B), is_silent(b)) == (1, True)
    second()
    assert receive(b, 1) == b"x"


def test_heal_affects_only_the_links_of_the_given_nodes(make_peers: Callable[..., Peers]) -> None:
    peers = make_peers(by_source={"127.1.0.1": A, "127.1.0.3": C})
    a, b_of_a = peers.dial("127.1.0.1"), peers.accept()
    c, b_of_c = peers.dial("127.1.0.3"), peers.accept()
    undo = peers.links.cut([(A, B), (C, B)])
    peers.links.slow([(A, B)], 60_000)
    a.sendall(b"a")
    c.sendall(b"c")
    peers.wait_held(A, B, 1)
    peers.wait_held(C, B, 1)
    peers.links.heal([A])
    a.sendall(b"at full speed")
    assert receive(b_of_a, 1) == b"a"
    assert is_silent(b_of_c)
    undo()  # undoes the rest of the cut
    assert receive(b_of_c, 1) == b"c"
    peers.links.cut([(A, B), (C, B)])
    peers.links.heal()
    c.sendall(b"d")
    assert receive(b_of_c, 1) == b"d"


def test_eof_is_held_like_data(peers: Peers) -> None:
    a, b = peers.pair()
    undo = peers.links.cut([(A, B)])
    a.sendall(b"last")
    a.close()
    peers.wait_held(A, B, 4)
    assert is_silent(b)
    undo()
    assert receive(b, 4) == b"last"
    assert b.recv(1) == b""


def test_reset_discards_held_data(peers: Peers) -> None:
    a, b = peers.pair()
    undo = peers.links.cut([(A, B)])
    a.sendall(b"never sent")
    peers.wait_held(A, B, 10)
    reset(a)
    peers.wait_held(A, B, 0)
    assert is_silent(b)
    undo()
    with pytest.raises(ConnectionResetError):
        b.recv(1)


@pytest.mark.parametrize("pair", [(A, B), (B, A)])
def test_new_connection_waits_until_both_directions_are_healed(peers: Peers, pair: Pair) -> None:
    undo = peers.links.cut([pair])
    a = peers.dial()
    a.sendall(b"hello")
    peers.wait_held(A, B, 5)
    assert is_silent(peers.server)
    undo()
    assert receive(peers.accept(), 5) == b"hello"


def test_connection_abandoned_during_a_cut_never_reaches_the_destination(peers: Peers) -> None:
    undo = peers.links.cut([(A, B)])
    impatient = peers.dial()
    impatient.sendall(b"impatient")
    peers.wait_held(A, B, 9)
    impatient.close()
    wait_until(lambda: not peers.links.figures(), "the proxy has let go of the connection")
    undo()
    a = peers.dial()
    a.sendall(b"patient")
    assert receive(peers.accept(), 7) == b"patient"


# -- slow, lossy -------------------------------------------------------------------------------------------


def test_a_slow_link_delays_one_way_and_keeps_the_order(peers: Peers) -> None:
    a, b = peers.pair()
    undo = peers.links.slow([(A, B)], 60)
    also = peers.links.slow([(A, B)], 90)
    began = time.monotonic()
    for n in range(50):
        a.sendall(b"%02d" % n)
    assert receive(b, 100) == b"".join(b"%02d" % n for n in range(50))
    assert time.monotonic() - began >= 0.15
    also()
    b.sendall(b"back")
    assert receive(a, 4) == b"back"
    peers.links.slow([(A, B)], 3_600_000)  # holds the data until the link is healed
    a.sendall(b"slow")
    peers.wait_held(A, B, 4)
    peers.links.heal()
    a.sendall(b"fast")
    assert receive(b, 8) == b"slowfast"
    undo()


def test_connecting_over_a_slow_link_adds_a_round_trip_before_the_first_byte(
    peers: Peers,
) -> None:
    peers.links.slow([(A, B)], 40)
    peers.links.slow([(B, A)], 60)
    began = time.monotonic()
    a = peers.dial()
    a.sendall(b"x")
    b = peers.accept()
    assert time.monotonic() - began >= 0.1
    assert receive(b, 1) == b"x"
    assert time.monotonic() - began >= 0.14


async def test_a_timer_that_fires_early_does_not_shorten_a_delay(monkeypatch) -> None:
    sleep = asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: sleep(seconds / 2))
    began = time.monotonic()
    await sleep_at_least(0.05)
    assert time.monotonic() - began >= 0.05


def test_lossy_link_delays_but_delivers_the_whole_stream(peers: Peers) -> None:
    a, b = peers.pair()
    undo = peers.links.lossy([(A, B)], 100)
    a.sendall(b"x")
    peers.wait_held(A, B, 1)
    assert is_silent(b)
    undo()
    began = time.monotonic()
    peers.links.lossy([(A, B), (B, A)], 2)
    data = random.Random(1).randbytes(300_000)
    sender = threading.Thread(target=a.sendall, args=(data,))
    sender.start()
    assert receive(b, 1 + len(data)) == b"x" + data
    sender.join()
    assert time.monotonic() - began >= RETRANSMIT_S, "of 200 packets one was lost"


class FixedChance(random.Random):
    def __init__(self, *draws: float) -> None:
        self._draws = list(draws)

    def random(self) -> float:
        return self._draws.pop(0)


def test_retransmission_timeout_doubles_with_each_loss() -> None:
    link = Link(FixedChance(0.9, 0.9, 0.9, 0.1))
    link.drop = 0.5
    flow, chunk = Flow(link, Side(), Side()), Chunk(b"x")
    now = time.monotonic()
    flow._send(chunk)
    assert chunk.timeout_s == 0.2 and chunk.sent >= now + 0.2
    for timeout_s in (0.4, 0.8):
        chunk.sent = 0.0  # its timeout has expired
        assert flow._wait_s(chunk) == pytest.approx(timeout_s)
    chunk.sent = 0.0
    assert flow._wait_s(chunk) <= 0, "the fourth packet has come"


def test_chunk_is_lost_if_any_of_its_packets_is() -> None:
    link = Link(random.Random(5))
    link.drop = 0.1
    lost = {packets: sum(link.loses(packets) for _ in range(2000)) / 2000 for packets in (1, 10)}
    assert lost[1] == pytest.approx(0.1, abs=0.03)
    assert lost[10] == pytest.approx(1 - 0.9**10, abs=0.04)


# -- bounds ------------------------------------------------------------------------------------------------


def test_cut_link_applies_backpressure_and_then_delivers_everything(peers: Peers) -> None:
    a, b = peers.pair()
    undo = peers.links.cut([(A, B)])
    check_bounded(peers, a)
    undo()
    check_all_arrives(b)


def test_peer_that_does_not_read_applies_backpressure(peers: Peers) -> None:
    a, b = peers.pair()
    check_bounded(peers, a)
    check_all_arrives(b)


DATA = random.Random(2).randbytes(1 << 20) * 32


def check_bounded(peers: Peers, a: socket.socket) -> None:
    sender = threading.Thread(target=suppressed(lambda: a.sendall(DATA)), daemon=True)
    sender.start()
    wait_until(lambda: peers.waiting(A, B) >= BUFFER_BYTES_MAX, "the proxy holds what it may")
    for _ in range(30):
        assert peers.waiting(A, B) <= BUFFER_BYTES_MAX + ONE_READ
    assert sender.is_alive()


def suppressed(act: Callable[[], object]) -> Callable[[], None]:
    def quiet() -> None:
        with suppress(OSError):  # the test failed, and its sockets are closed
            act()

    return quiet


def check_all_arrives(b: socket.socket) -> None:
    received = bytearray()
    while len(received) < len(DATA):
        received += b.recv(1 << 20)
    assert received == DATA


# -- nodes and addresses -----------------------------------------------------------------------------------


def test_dialers_are_identified_by_source_address(make_peers: Callable[..., Peers]) -> None:
    peers = make_peers(by_source={"127.1.0.1": A, "127.1.0.3": C})
    peers.links.cut([(C, B)])
    c = peers.dial("127.1.0.3")
    c.sendall(b"from c")
    peers.wait_held(C, B, 6)
    a = peers.dial("127.1.0.1")
    a.sendall(b"from a")
    assert receive(peers.accept(), 6) == b"from a"
    assert is_silent(peers.server)
    with pytest.raises(ConnectionResetError):
        peers.dial("127.1.0.9").recv(1)


def test_asterisk_matches_unlisted_source_addresses(make_peers: Callable[..., Peers]) -> None:
    peers = make_peers(by_source={"127.1.0.1": A, "*": "client"})
    peers.links.cut([(NodeId("client"), B)])
    client = peers.dial()
    client.sendall(b"GET")
    peers.wait_held("client", B, 3)
    a = peers.dial("127.1.0.1")
    a.sendall(b"x")
    assert receive(peers.accept(), 1) == b"x"


# -- the process -------------------------------------------------------------------------------------------


def test_invalid_command_raises_and_changes_nothing(peers: Peers) -> None:
    with pytest.raises(LinksError, match="there is no link from a to z"):
        peers.links.cut([(A, B), (A, NodeId("z"))])
    a, b = peers.pair()
    a.sendall(b"x")
    assert receive(b, 1) == b"x"


def test_port_in_use_raises_and_leaves_no_proxy_process() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        links = ProxyLinks(a_topology(), [Listener(taken.getsockname(), ("127.0.0.1", 1), B, A)])
        with pytest.raises(LinksError, match="address already in use"):
            links.start()
    assert links.pid is None


def test_undo_and_close_do_nothing_after_close(peers: Peers) -> None:
    undo = peers.links.cut([(A, B)])
    peers.links.close()
    undo()
    peers.links.close()
    with pytest.raises(LinksError, match="is not running"):
        peers.links.cut([(A, B)])


def test_dead_proxy_is_detected_by_the_next_command(peers: Peers) -> None:
    pid = peers.links.pid
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: identify(pid) is None, "the proxy is gone")
    with pytest.raises(LinksError, match="the link proxy has ended"):
        peers.links.cut([(A, B)])


PARENT = """
import time
from azimuth.cluster.live.faults.links import ProxyLinks
from tests.support.topologies import make_topology
links = ProxyLinks(make_topology(base_port=20_000))
links.start()
print(links.pid, flush=True)
time.sleep(600)
"""


def test_proxy_exits_with_its_parent() -> None:
    parent = subprocess.Popen([sys.executable, "-c", PARENT], stdout=subprocess.PIPE)
    try:
        assert parent.stdout is not None
        proxy = identify(int(parent.stdout.readline()))
        assert proxy is not None
    finally:
        parent.kill()
        parent.communicate()
    wait_until(lambda: not is_alive(proxy), "the proxy has ended")


# -- node configurations -----------------------------------------------------------------------------------


def test_node_configurations_differ_only_in_their_proxy_ports(tmp_path: Path) -> None:
    config = ClusterConfig(a_topology())
    links = ProxyLinks(config.topology)
    links.start()
    try:
        paths = links.write_configs(config, tmp_path / "configs")
    finally:
        links.close()
    assert sorted(paths) == [node.id for node in config.topology.nodes]
    proxy_ports: set[int] = set()
    for node, path in paths.items():
        seen = load(path).topology
        own = config.topology.node(node)
        assert seen.node(node) == own
        for other in seen.nodes:
            if other != own:
                proxy_ports.add(other.peer_port)
                real = config.topology.node(other.id)
                assert other.peer_port != real.peer_port
                assert replace(other, peer_port=real.peer_port) == real
    assert len(proxy_ports) == 6 * 5, "every directed pair has a port of its own"
    assert proxy_ports.isdisjoint(
        {port for node in config.topology.nodes for port in (node.port, node.peer_port)}
    )


# -- three real nodes --------------------------------------------------------------------------------------


@pytest.fixture
def cluster_through_proxy() -> Iterator[tuple[RunningCluster, ProxyLinks]]:
    temporary = TemporaryClusters()
    azs = ("az-a", "az-b", "az-c")
    config = plan(UpOptions(shards=1, azs=azs, port=free_base_port(1, 2, azs)))
    links = ProxyLinks(config.topology)
    paths: dict[NodeId, Path] = {}

    def argv_of(node: NodeId) -> list[str]:
        data = str(launcher.node_directory(node))
        return [*NODE_COMMAND, "--config", str(paths[node]), "--node", node, "--data", data]

    launcher = Launcher(temporary.directory / "c", argv_of=argv_of)
    cluster = RunningCluster(launcher, AdminClient(config.topology.nodes))
    try:
        links.start()
        paths.update(links.write_configs(config, temporary.directory / "configs"))
        launcher.create(config)
        launcher.start(launcher.node_ids())
        launcher.wait_serving()
        yield cluster, links
    finally:
        cluster.close()
        links.close()
        temporary.close()


def links_of(node: NodeId, nodes: Sequence[NodeId], direction: str) -> list[Pair]:
    others = [other for other in nodes if other != node]
    out = [(node, other) for other in others] if direction != "in" else []
    return out + ([(other, node) for other in others] if direction != "out" else [])


@pytest.mark.e2e
def test_isolated_primary_is_replaced_and_catches_up_after_healing(
    cluster_through_proxy: tuple[RunningCluster, ProxyLinks],
) -> None:
    cluster, links = cluster_through_proxy
    nodes = cluster.launcher.node_ids()
    client = cluster.client()
    for direction in ("both", "out", "in"):
        old = cluster.primary()

        def cut(old: NodeId = old, direction: str = direction) -> Callable[[], None]:
            others = [other for other in nodes if other != old]
            wait_until(
                lambda: all((old, each) in links.figures() for each in others), "all go through the proxy"
            )
            return links.cut(links_of(old, nodes, direction))

        check_replaced_and_follows(cluster, client, old, direction, cut)
    client.close()
