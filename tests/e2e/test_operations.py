"""Tests of operator commands on real nodes, while a stock client without retries keeps writing."""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace

import pytest
import redis

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.status import collect
from azimuth.cluster.control.operations.upgrade import upgrade
from azimuth.cluster.errors import LaunchError
from azimuth.cluster.live.clients.raw_client import Connection
from azimuth.cluster.live.fixture_cluster import AzimuthCluster
from azimuth.cluster.operations import drain
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.settings import recorded_rebalance
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.types import NodeId
from tests.support.checked_load import CheckedLoad
from tests.support.programs import AZIMUTH, azimuth_json, run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture
def cluster() -> Iterator[AzimuthCluster]:
    with closing(AzimuthCluster.start(shards=1)) as running:
        yield running


def test_primaries_move_without_an_error(cluster: AzimuthCluster) -> None:
    with CheckedLoad.through(cluster.client()) as load:
        load.wait_for_progress()
        first = azimuth_json(cluster, "failover", "0001", "--to", "0001-002")
        assert (first["from"], first["primary"]) == ("0001-001", "0001-002")
        assert first["writes_stopped_ms"] > 0
        load.wait_for_progress()
        again = azimuth_json(cluster, "failover", "0001", "--to", "0001-002")
        assert (again["from"], again["writes_stopped_ms"]) == ("0001-002", 0), "it leads already"
        assert azimuth_json(cluster, "failover", "0001")["primary"] != "0001-002"
        load.wait_for_progress()
    load.verify(cluster.client())
    refused = run_azimuth(cluster, "failover", "0001", "--to", "0001-009", "--json")
    assert refused.returncode == 1 and "0001-003" in refused.stderr


@pytest.mark.feature("operate/lifecycle")
def test_zone_is_drained_and_undrained_without_an_error(cluster: AzimuthCluster) -> None:
    with CheckedLoad.through(cluster.client()) as load:
        load.wait_for_progress()
        emptied = azimuth_json(cluster, "az", "drain", "az-a")
        assert emptied["stopped"] == ["0001-001"]
        load.wait_for_progress()
        refused = run_azimuth(cluster, "az", "drain", "az-b", "--json")
        assert refused.returncode == 1 and "needs 0001-001 first" in refused.stderr
        assert azimuth_json(cluster, "az", "drain", "az-a")["stopped"] == [], "it is empty already"
        assert azimuth_json(cluster, "az", "undrain", "az-a")["started"] == ["0001-001"]
        back = azimuth_json(cluster, "status")["shards"][0]["nodes"][0]
        assert back["uptime_ms"] >= 1000 * drain.RECONNECT_S, "clients may still pause before they connect"
        assert azimuth_json(cluster, "az", "drain", "az-b")["stopped"] == ["0001-002"]
        load.wait_for_progress()
    load.verify(cluster.client())


@pytest.mark.parametrize("fault", [Launcher.kill, Launcher.pause])
def test_zone_is_undrained_while_another_zone_has_failed(cluster: AzimuthCluster, fault) -> None:
    assert cluster.client().set("key", "kept")
    azimuth_json(cluster, "az", "drain", "az-a")
    fault(Launcher(cluster.directory), ["0001-002"])
    assert azimuth_json(cluster, "az", "undrain", "az-a")["started"] == ["0001-001"]
    primary = Launcher(cluster.directory).node(NodeId(cluster.primary()))
    with redis.Redis(primary.host, primary.port) as client:
        assert client.get("key") == b"kept"


def test_undrain_fails_if_its_zone_dies_after_catching_up(cluster: AzimuthCluster, monkeypatch) -> None:
    azimuth_json(cluster, "az", "drain", "az-a")
    launcher = Launcher(cluster.directory)

    def kill_zone(*arguments) -> None:
        assert launcher.kill(["0001-001"]) == ["0001-001"]

    monkeypatch.setattr(drain, "await_clients", kill_zone)
    with pytest.raises(LaunchError, match="node 0001-001 ended"):
        drain.undrain(launcher, "az-a", lambda text: None)


def test_drain_and_undrain_include_a_node_added_before_they_got_the_lock(cluster: AzimuthCluster) -> None:
    draining, undraining = Launcher(cluster.directory), Launcher(cluster.directory)
    assert draining.nodes_of_az("az-a") == undraining.nodes_of_az("az-a") == ["0001-001"]
    azimuth_json(cluster, "node", "replace", "0001-001")
    assert drain.drain(draining, "az-a", lambda text: None).nodes == ["0001-004"]
    assert drain.undrain(undraining, "az-a", lambda text: None).nodes == ["0001-004"]


def test_adding_and_removing_replicas_always_tolerates_a_zone_loss(cluster: AzimuthCluster) -> None:
    def change(what: str) -> tuple[int, int]:
        """Add or remove a replica, and return the number of replicas and the total number of members."""
        (done,) = azimuth_json(cluster, "replica", what, "0001")["shards"]
        load.wait_for_progress()
        return done["replicas"], len(Launcher(cluster.directory).node_ids())

    with CheckedLoad.through(cluster.client()) as load:
        assert change("add") == (3, 5)
        for what, az in (("add", "az-a"), ("remove", "az-c")):
            assert (
                "not survive the loss of az-a"
                in run_azimuth(cluster, "replica", what, "0001", "--az", az, "--json").stderr
            )
        happened = run_azimuth(cluster, "events", "--json").stdout.splitlines()
        assert [change("remove") for _ in range(3)] == [(2, 3), (1, 3), (0, 3)]
        assert {*happened} < {*run_azimuth(cluster, "events", "--json").stdout.splitlines()}, (
            "nodes took their events along"
        )
        refused = run_azimuth(cluster, "replica", "remove", "0001", "--json")
        assert refused.returncode == 1 and "no replica" in refused.stderr
        for words in (("failover", "0001"), ("upgrade", "--all")):
            assert "`azimuth replica add 0001` first" in run_azimuth(cluster, *words, "--json").stderr
        assert change("add") == (1, 3)
    launcher = Launcher(cluster.directory)
    engine = next(node for node in launcher.topology.nodes if not node.journal_only)
    launcher.kill(launcher.nodes_of_az(engine.az))
    launcher.wait_serving(list(launcher.running()))
    with RunningCluster(launcher).client() as client:  # a client for the current members
        load.verify(client)


def interrupt(cluster: AzimuthCluster, when: Callable[[], bool], *words: str) -> None:
    argv = [*AZIMUTH, *words, "--dir", str(cluster.directory)]
    with subprocess.Popen(argv, stderr=subprocess.DEVNULL) as command:
        wait_until(when, "it is in the middle")
        command.kill()


def test_an_interrupted_addition_is_finished_and_not_made_twice(cluster: AzimuthCluster) -> None:
    azimuth_json(cluster, "shard", "add")
    words = ("replica", "add", "--all")
    interrupt(cluster, lambda: "0002-004" in Launcher(cluster.directory).node_ids(), *words)
    assert [done["replicas"] for done in azimuth_json(cluster, *words)["shards"]] == [3, 3]
    assert len(Launcher(cluster.directory).node_ids()) == 10
    assert [done["replicas"] for done in azimuth_json(cluster, *words)["shards"]] == [4, 4]


def test_no_command_starts_a_node_that_a_killed_command_has_only_listed(cluster: AzimuthCluster) -> None:
    launcher = Launcher(cluster.directory)
    old = launcher.node("0001-003")
    with launcher.locked():
        launcher.add(
            replace(old, id="0001-004", port=old.port + 1, peer_port=old.peer_port + 1, joining=True)
        )
    for words in (["up"], ["az", "start", old.az]):
        launcher.kill([old.id])
        azimuth_json(cluster, *words)
        assert sorted(launcher.running()) == ["0001-001", "0001-002", "0001-003"], words
    for words in (["node", "start", "0001-004"], ["upgrade", "--all"]):
        refused = run_azimuth(cluster, *words)
        assert refused.returncode and "repeat the command that added it" in refused.stderr, words
    assert "0001-004" not in launcher.nodes_with_files()


def test_interrupted_upgrade_restarts_the_stopped_node_and_resumes(cluster: AzimuthCluster) -> None:
    started: list[NodeId] = []

    class Interrupted(Launcher):
        def start(self, nodes: Sequence[NodeId], on_progress: Progress | None = None) -> list[NodeId]:
            if started:
                raise KeyboardInterrupt
            started.extend(nodes)
            return super().start(nodes)

    with pytest.raises(KeyboardInterrupt):
        upgrade(Interrupted(cluster.directory), None, lambda text: None, all_nodes=True)
    rest = azimuth_json(cluster, "upgrade", "--all")["restarted"]
    assert sorted([*started, *rest]) == ["0001-001", "0001-002", "0001-003"]
    assert azimuth_json(cluster, "upgrade")["restarted"] == []


@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs Debian's redis-server as an older engine")
def test_upgrade_continues_after_an_upgraded_node_has_become_primary(monkeypatch) -> None:
    """The other members can then no longer apply the log, and catch up only through their own upgrade."""

    class Interrupted(Launcher):
        def start(self, nodes: Sequence[NodeId], on_progress: Progress | None = None) -> list[NodeId]:
            upgraded.extend(super().start(nodes))
            raise KeyboardInterrupt

    def count_too_old() -> int:
        return run_azimuth(cluster, "status", "--json").stdout.count('"engine_trouble": "is too old')

    upgraded: list[NodeId] = []
    newer = str(find_engine(None))
    monkeypatch.setenv("AZIMUTH_ENGINE", shutil.which("redis-server"))
    with closing(AzimuthCluster.start(shards=1)) as cluster:
        with pytest.raises(KeyboardInterrupt):
            upgrade(Interrupted(cluster.directory), newer, lambda text: None, all_nodes=False)
        cluster.wait_healthy()
        azimuth_json(cluster, "failover", "0001", "--to", upgraded[0])
        cluster.client().set("key", "written by the newer engine")
        wait_until(lambda: count_too_old() == 2, "both older engines are out of service")
        assert len(azimuth_json(cluster, "upgrade")["restarted"]) == 2
        azimuth_json(cluster, "status", "--wait")
        assert cluster.client().get("key") == "written by the newer engine"


def test_the_only_engine_of_a_shard_is_replaced_when_it_is_lost(cluster: AzimuthCluster) -> None:
    with CheckedLoad.through(cluster.client()) as load:
        for _ in range(2):
            azimuth_json(cluster, "replica", "remove", "0001")
        load.wait_for_progress()
    lost = azimuth_json(cluster, "status")["shards"][0]["primary"]
    azimuth_json(cluster, "node", "kill", lost)
    azimuth_json(cluster, "node", "replace", lost)
    azimuth_json(cluster, "status", "--wait")
    with RunningCluster(Launcher(cluster.directory)).client() as client:
        load.verify(client)


def test_status_in_any_directory_names_the_command_that_finishes_a_drain_or_rebalance(tmp_path) -> None:
    def interrupt(text: str) -> None:
        if "stopping" in text:
            raise InterruptedError

    def unfinished() -> list[str]:
        with Launcher(tmp_path).admin() as admin:
            return [it["finish"] for it in collect(Launcher(tmp_path), admin)["unfinished"]]

    with closing(AzimuthCluster.start(shards=2)) as cluster:
        launcher = Launcher(cluster.directory)
        shutil.copy(launcher.config_path, tmp_path)
        with pytest.raises(InterruptedError), recorded_rebalance(launcher, ["0002"]):
            drain.drain(launcher, "az-a", interrupt)
        assert unfinished() == ["azimuth slots rebalance --without 0002", "azimuth az drain az-a"]
        for command in unfinished():
            azimuth_json(cluster, *command.split()[1:])
        assert not unfinished()


def test_drain_does_not_count_recovering_nodes_as_voters(
    cluster: AzimuthCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One of five nodes has lost its disk, and waits for another that is down."""
    azimuth_json(cluster, "replica", "add", "0001")
    launcher = Launcher(cluster.directory)
    lost, down = launcher.kill(launcher.nodes_of_az("az-a"))
    shutil.rmtree(launcher.node_directory(lost))
    launcher.start([lost])
    wait_until(lambda: "may not vote yet" in run_azimuth(cluster, "status", "--json").stdout, "it serves")
    monkeypatch.setattr(drain, "STAND_S", 0.0)
    with pytest.raises(LaunchError, match="needs 0001-001, "):
        drain.drain(launcher, "az-c", lambda text: None)
    launcher.start([down])
    wait_until(lambda: '"ok"' in run_azimuth(cluster, "status", "--json").stdout, "all may vote")


def test_every_node_is_restarted_without_an_error(cluster: AzimuthCluster) -> None:
    pids = {node: ref.pid for node, ref in Launcher(cluster.directory).running().items()}
    with CheckedLoad.through(cluster.client()) as load:
        load.wait_for_progress()
        assert azimuth_json(cluster, "upgrade")["restarted"] == [], "they run this version already"
        done = azimuth_json(cluster, "upgrade", "--all")
        load.wait_for_progress()
    assert done["restarted"][-1] == done["moved"][0]["from"], "the primary was not the last"
    now = {node: ref.pid for node, ref in Launcher(cluster.directory).running().items()}
    assert now.keys() == pids.keys() == {*done["restarted"]}
    assert all(now[node] != pids[node] for node in pids)
    load.verify(cluster.client())


def test_sigterm_stops_a_primary_without_a_client_error(cluster: AzimuthCluster) -> None:
    launcher = Launcher(cluster.directory)
    with CheckedLoad.through(cluster.client()) as load:
        load.wait_for_progress()
        for _ in range(2):
            primary = azimuth_json(cluster, "status")["shards"][0]["primary"]
            os.kill(launcher.running()[primary].pid, signal.SIGTERM)
            wait_until(lambda: primary not in launcher.running(), "its end")  # noqa: B023  # in this turn
            load.wait_for_progress()
            launcher.start([primary])
            launcher.wait_serving()
    load.verify(cluster.client())


@pytest.mark.skipif(sys.platform != "linux", reason="it needs TCP_CORK")
def test_client_that_sends_right_after_each_reply_is_never_in_doubt_on_sigterm(
    cluster: AzimuthCluster,
) -> None:
    launcher = Launcher(cluster.directory)
    primary = launcher.node(azimuth_json(cluster, "status", "--wait")["shards"][0]["primary"])
    connections = [Connection((primary.host, primary.port), DEADLINE_S) for _ in range(100)]
    os.kill(launcher.running()[primary.id].pid, signal.SIGTERM)
    for connection in connections:
        while connection.usable():
            connection.exchange(b"INCR k\r\n", 1, time.monotonic() + DEADLINE_S)  # raises if it is in doubt
        connection.close()
