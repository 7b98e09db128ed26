"""Tests of zones as network namespaces: cuts affect real sockets, and cleanup leaves nothing behind.

Most tests need root and are skipped without it. A socket belongs to the namespace of the thread that created
it, so one test can have sockets in all zones.
"""

import ctypes
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import pytest

import azimuth.cluster.live.faults.netns as netns
from azimuth.cluster.az.topology import Topology, plan_topology
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import NODE_COMMAND, Launcher
from azimuth.cluster.control.local.processes import identify, is_alive
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.faults.links import LinksError, Pair
from azimuth.cluster.live.faults.netns import CLIENTS, NetnsLinks, NetnsNetwork, leftovers
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.types import Az, NodeId
from tests.live.faults.cut_off import check_replaced_and_follows
from tests.live.faults.namespaces import AZS, A, B, C, needs_root
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.nightly

SOCKET_TIMEOUT_S = 60.0
CLONE_NEWNET = 0x40000000
PORT = 7001


def own(network: NetnsNetwork) -> list[str]:
    return [name for name in leftovers() if name.startswith(network.name)]


@pytest.fixture
def network() -> Iterator[NetnsNetwork]:
    made = NetnsNetwork(AZS)
    made.create()
    name = made.name
    yield made
    made.close()
    assert [left for left in leftovers() if left.startswith(name)] == []


@pytest.fixture
def inside(network: NetnsNetwork) -> Iterator[Callable[[Az, Callable[[], socket.socket]], socket.socket]]:
    """A function `inside(az, make)` that calls `make` in a zone's namespace and returns the socket."""
    made: list[socket.socket] = []

    def make_inside(az: Az, make: Callable[[], socket.socket]) -> socket.socket:
        def enter_and_make() -> None:
            with open(f"/run/netns/{network.argv(az, [])[3]}", encoding="utf-8") as namespace:
                assert ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET) == 0
            made.append(make())

        count = len(made)
        thread = threading.Thread(target=enter_and_make)
        thread.start()
        thread.join()
        assert len(made) == count + 1
        made[-1].settimeout(SOCKET_TIMEOUT_S)
        return made[-1]

    yield make_inside
    for each in made:
        each.close()


Inside = Callable[[Az, Callable[[], socket.socket]], socket.socket]


def udp(network: NetnsNetwork, inside: Inside, az: Az) -> socket.socket:
    def make() -> socket.socket:
        made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        made.bind((network.address(az), PORT))
        return made

    return inside(az, make)


def tables(network: NetnsNetwork) -> list[str]:
    """Return the neighbour table of every zone and of the clients."""
    names = [network.argv(az, [])[3] for az in (*AZS, CLIENTS)]
    return [
        subprocess.run(["ip", "-n", name, "neigh"], capture_output=True, text=True, check=True).stdout
        for name in names
    ]


# -- cuts --------------------------------------------------------------------------------------------------


@needs_root
def test_cut_drops_packets_in_one_direction_only(network: NetnsNetwork, inside: Inside) -> None:
    a, b = udp(network, inside, A), udp(network, inside, B)
    to_a, to_b = (network.address(A), PORT), (network.address(B), PORT)
    before = tables(network)
    undo = network.cut([(A, B)])
    assert tables(network) != before
    for _ in range(3):
        a.sendto(b"lost", to_b)
        b.sendto(b"heard", to_a)
        assert a.recv(100) == b"heard"
    undo()
    assert tables(network) == before
    a.sendto(b"again", to_b)
    assert b.recv(100) == b"again"


@needs_root
def test_a_connection_survives_a_cut_and_delivers_everything_after_it(
    network: NetnsNetwork, inside: Inside
) -> None:
    server = inside(B, lambda: socket.create_server((network.address(B), PORT)))
    a = inside(A, lambda: socket.create_connection((network.address(B), PORT), SOCKET_TIMEOUT_S))
    b, _ = server.accept()
    with b:
        b.settimeout(SOCKET_TIMEOUT_S)
        a.sendall(b"before ")
        assert b.recv(7) == b"before "
        undo = network.cut([(A, B), (B, A)])
        a.sendall(b"during ")
        other = udp(network, inside, A)
        for _ in range(20):  # meanwhile the other links work
            c = udp(network, inside, C)
            c.sendto(b"x", (network.address(A), PORT))
            assert other.recv(1) == b"x"
            c.close()
        assert not select.select([b], [], [], 0)[0]
        undo()
        a.sendall(b"after")
        received = b""
        while len(received) < 12:
            received += b.recv(12)
        assert received == b"during after"


@needs_root
def test_link_cut_twice_works_only_after_both_cuts_are_undone(network: NetnsNetwork) -> None:
    whole = tables(network)
    first = network.cut([(A, B), (B, A)])
    once = tables(network)
    second = network.cut([(A, B)])
    assert tables(network) == once
    first()
    first()
    half = tables(network)
    assert half not in (whole, once)
    second()
    assert tables(network) == whole
    network.cut([(A, B), (B, C), (CLIENTS, A)])
    network.heal([A])
    undo = network.cut([(B, C)])
    undo()
    assert tables(network) != whole, "the link from B to C touches none of the healed zones"
    network.heal()
    assert tables(network) == whole


REACH = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), float(sys.argv[3]))"


def reaches(network: NetnsNetwork, az: Az | None, to: Az, timeout_s: float) -> bool:
    argv = [sys.executable, "-c", REACH, network.address(to), str(PORT), str(timeout_s)]
    return (
        subprocess.run(argv if az is None else network.argv(az, argv), stderr=subprocess.DEVNULL).returncode
        == 0
    )


@needs_root
def test_clients_can_be_cut_off_from_one_zone_that_others_still_reach(
    network: NetnsNetwork, inside: Inside
) -> None:
    for az in (A, B):
        inside(az, lambda az=az: socket.create_server((network.address(az), PORT)))  # type: ignore[misc]
    assert reaches(network, CLIENTS, A, SOCKET_TIMEOUT_S)
    undo = network.cut_clients([A])
    assert not reaches(network, CLIENTS, A, 1.0)
    assert reaches(network, CLIENTS, B, SOCKET_TIMEOUT_S)
    assert reaches(network, None, A, SOCKET_TIMEOUT_S)
    assert reaches(network, B, A, SOCKET_TIMEOUT_S)
    undo()
    assert reaches(network, CLIENTS, A, SOCKET_TIMEOUT_S)


@needs_root
def test_command_in_a_zone_runs_as_the_direct_child(network: NetnsNetwork) -> None:
    child = subprocess.Popen(network.argv(A, ["sleep", "600"]))
    try:
        ref = identify(child.pid)
        command_line = Path(f"/proc/{child.pid}/cmdline")
        wait_until(lambda: command_line.read_bytes() == b"sleep\x00600\x00", "ip has become the command")
        assert ref is not None and is_alive(ref)
    finally:
        child.kill()
        child.wait()


# -- what is refused ---------------------------------------------------------------------------------------


def a_topology() -> Topology:
    return plan_topology(
        name="netns", cluster_id="netns", shards=2, replicas=2, azs=AZS, host="127.0.0.1", base_port=PORT
    )


def pairs_between(topology: Topology, sender: Az, to: Az) -> list[Pair]:
    return [(a.id, b.id) for a in topology.nodes_in(sender) for b in topology.nodes_in(to)]


@needs_root
def test_partial_zones_and_slow_or_lossy_links_are_refused(network: NetnsNetwork) -> None:
    topology = a_topology()
    links = NetnsLinks(network, topology)
    links.start()
    whole = tables(network)
    pairs = pairs_between(topology, A, B)
    with pytest.raises(ConfigError, match="not all links from az-a to az-b"):
        links.cut(pairs[1:])
    within = [node.id for node in topology.nodes_in(A)]
    with pytest.raises(ConfigError, match="within az-a"):
        links.cut([*pairs, (within[0], within[1])])
    with pytest.raises(ConfigError, match="slow: --netns can only cut"):
        links.slow(pairs, 10)
    with pytest.raises(ConfigError, match="lossy: --netns can only cut"):
        links.lossy(pairs, 10)
    assert tables(network) == whole
    links.cut([*pairs, *pairs_between(topology, B, A)])
    with pytest.raises(ConfigError, match="heals whole zones"):
        links.heal(within[:1])
    assert tables(network) != whole
    links.heal(within)
    assert tables(network) == whole


def test_missing_root_or_ip_command_raises_config_error(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: 1000)
        with pytest.raises(ConfigError, match="need root"):
            NetnsNetwork(AZS)
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: 0)
        patch.setattr(netns, "_has_capabilities", lambda: True)
        patch.setattr(shutil, "which", lambda name: None)
        with pytest.raises(ConfigError, match="install iproute2"):
            NetnsNetwork(AZS)


# -- nothing is left ---------------------------------------------------------------------------------------


@needs_root
def test_failed_create_leaves_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    real, calls_needed = netns._ip, 0

    def count(commands: Sequence[str], namespace: str | None = None) -> None:
        nonlocal calls_needed
        calls_needed += 1
        real(commands, namespace)

    monkeypatch.setattr(netns, "_ip", count)
    network = NetnsNetwork(AZS)
    network.create()
    calls_of_create = calls_needed
    network.close()
    for fails_at in range(calls_of_create):
        calls = 0

        def fail(commands: Sequence[str], namespace: str | None = None, fails_at: int = fails_at) -> None:
            nonlocal calls
            calls += 1
            if calls == fails_at + 1:
                real([*commands, "link set nobody up"], namespace)  # the batch's last command fails
            real(commands, namespace)

        monkeypatch.setattr(netns, "_ip", fail)
        broken = NetnsNetwork(AZS)
        before = leftovers()
        with pytest.raises(LinksError, match="nobody"):
            broken.create()
        assert calls > fails_at, "it did fail there"
        assert leftovers() == before


@needs_root
def test_two_networks_do_not_collide_and_are_removed_independently(network: NetnsNetwork) -> None:
    other = NetnsNetwork(AZS)
    other.create()
    try:
        assert other.name != network.name
        assert not {network.address(az) for az in AZS} & {other.address(az) for az in AZS}
        theirs = own(network)
    finally:
        other.close()
        other.close()
    assert own(network) == theirs


MAKER = """
import sys, time
from azimuth.cluster.live.faults.netns import NetnsNetwork
network = NetnsNetwork(["az-a", "az-b", "az-c"])
network.create()
print(network.name, flush=True)
time.sleep(600)
"""


@needs_root
def test_leftovers_of_a_killed_run_are_listed_and_can_be_removed(network: NetnsNetwork) -> None:
    maker = subprocess.Popen([sys.executable, "-c", MAKER], stdout=subprocess.PIPE, text=True)
    try:
        assert maker.stdout is not None
        name = maker.stdout.readline().strip()
        left = [each for each in leftovers() if each.startswith(name)]
        assert len(left) == 1 + 2 * 4, "a bridge, four namespaces, four ports"
        assert set(netns.remove_leftovers()).isdisjoint(left), "its maker lives"
        os.kill(maker.pid, signal.SIGKILL)
    finally:
        maker.kill()
        maker.communicate()
    assert set(left) <= set(netns.remove_leftovers())
    assert set(leftovers()).isdisjoint(left)
    assert len(own(network)) == 9


# -- three real nodes --------------------------------------------------------------------------------------


class LauncherOfZones(Launcher):
    def _check_ports(self, nodes: Sequence[NodeId]) -> None:
        """Skip the check: the ports are in other namespaces, where no other process listens."""


@pytest.fixture
def cluster_in_zones(network: NetnsNetwork) -> Iterator[tuple[RunningCluster, NetnsLinks]]:
    temporary = TemporaryClusters()
    topology = network.place(
        plan_topology(
            name="netns", cluster_id="netns", shards=1, replicas=2, azs=AZS, host="127.0.0.1", base_port=PORT
        )
    )

    def argv_of(node: NodeId) -> list[str]:
        data = str(launcher.node_directory(node))
        argv = [*NODE_COMMAND, "--config", str(launcher.config_path), "--node", node, "--data", data]
        return network.argv(topology.node(node).az, argv)

    launcher = LauncherOfZones(temporary.directory / "c", argv_of=argv_of)
    cluster = RunningCluster(launcher, AdminClient(topology.nodes))
    try:
        launcher.create(ClusterConfig(topology, allow_insecure_network=True))
        launcher.start(launcher.node_ids())
        launcher.wait_serving()
        yield cluster, NetnsLinks(network, topology)
    finally:
        cluster.close()
        temporary.close()


@needs_root
@pytest.mark.e2e
def test_isolated_zone_loses_its_primary_and_catches_up_after_healing(
    cluster_in_zones: tuple[RunningCluster, NetnsLinks],
) -> None:
    cluster, links = cluster_in_zones
    topology = cluster.launcher.topology
    client = cluster.client()
    for direction in ("both", "out", "in"):
        old = cluster.primary()
        zone = topology.node(old).az
        out = [pair for az in AZS if az != zone for pair in pairs_between(topology, zone, az)]
        into = [(b, a) for a, b in out]
        pairs = {"both": out + into, "out": out, "in": into}[direction]
        check_replaced_and_follows(cluster, client, old, direction, partial(links.cut, pairs))
    client.close()
