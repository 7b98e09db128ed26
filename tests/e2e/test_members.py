"""Tests of `azimuth node replace` on real nodes: the shard keeps serving and loses no data."""

import dataclasses
import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.monitoring.events import read_history
from azimuth.cluster.live.fixture_cluster import AzimuthCluster
from azimuth.cluster.system.config import load
from azimuth.cluster.types import NodeId
from tests.support.programs import AZIMUTH
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture
def cluster() -> Iterator[AzimuthCluster]:
    with closing(AzimuthCluster.start(shards=2)) as running:
        yield running


def replace(cluster: AzimuthCluster, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command(cluster, *words), capture_output=True, text=True)


def command(cluster: AzimuthCluster, *words: str) -> list[str]:
    where = ["--dir", str(cluster.directory), "--json"]
    return [*AZIMUTH, "node", "replace", *words, *where]


@pytest.mark.feature("operate/scaling")
def test_a_node_that_is_lost_with_its_disk_is_replaced(cluster: AzimuthCluster) -> None:
    client = cluster.client()
    for number in range(300):
        client.set(f"key:{number}", number)
    launcher = Launcher(cluster.directory)
    lost = next(node for node in launcher.node_ids() if node == "0001-003")
    launcher.kill([lost])
    shutil.rmtree(launcher.node_directory(lost))
    done = replace(cluster, lost)
    assert done.returncode == 0, done.stderr
    output = json.loads(done.stdout)
    assert (output["gone"], output["node"], output["az"]) == (lost, "0001-004", launcher.node(lost).az)

    fresh = Launcher(cluster.directory)
    assert lost not in fresh.node_ids()
    assert not fresh.node_directory(lost).exists()
    # The new node votes: with another old node down too, the shard still serves all its data.
    fresh.kill([NodeId("0001-002")])
    fresh.wait_serving(list(fresh.running()))  # on a busy machine, a killed node may have become the primary
    client = cluster.client()
    assert [client.get(f"key:{number}") for number in range(300)] == [str(n) for n in range(300)]
    client.set("after", "both")
    # All nodes restart from the new configuration, and an id is never reused.
    fresh.stop(fresh.node_ids())
    fresh.start(fresh.node_ids())
    fresh.wait_serving()
    assert json.loads(replace(cluster, "0001-004").stdout)["node"] == "0001-005"
    assert cluster.client().get("after") == "both"


def test_an_interrupted_replacement_is_finished_by_the_same_command(cluster: AzimuthCluster) -> None:
    launcher = Launcher(cluster.directory)
    first = subprocess.Popen(
        command(cluster, "0002-001"), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    wait_until(lambda: "joining" in launcher.config_path.read_text(), "the newcomer is described")
    first.kill()
    first.wait()
    done = replace(cluster, "0002-001")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["node"] == "0002-004"
    assert Launcher(cluster.directory).node_ids() == [
        "0001-001", "0001-002", "0001-003", "0002-002", "0002-003", "0002-004"
    ]  # fmt: skip


def test_impossible_replacement_gives_a_one_line_error_and_changes_nothing(cluster: AzimuthCluster) -> None:
    launcher = Launcher(cluster.directory)
    before = launcher.config_path.read_text()
    assert "no node '0001-009'" in replace(cluster, "0001-009").stderr
    launcher.kill([NodeId("0001-001"), NodeId("0001-002")])
    done = replace(cluster, "0001-002")
    assert done.returncode == 1
    assert "shard 0001 has no majority" in done.stderr and done.stderr.count("\n") == 1
    assert launcher.config_path.read_text() == before


def test_replacement_whose_new_node_cannot_start_can_be_undone(cluster: AzimuthCluster) -> None:
    """The pending replacement would block every other change of its shard."""
    launcher = Launcher(cluster.directory)
    before = launcher.config_path.read_text()
    in_the_way = launcher.node_directory(NodeId("0001-004")) / "wal"
    in_the_way.parent.mkdir()
    in_the_way.write_text("no directory")
    failed = replace(cluster, "0001-003")
    assert failed.returncode == 1 and "0001-004 ended" in failed.stderr and "--undo" in failed.stderr
    refused = replace(cluster, "0001-002")
    assert refused.returncode == 1 and "0001-004 is taking the place of 0001-003" in refused.stderr

    launcher.kill([NodeId("0001-003")])  # the old node is down, as is usual for a replacement
    undone = replace(cluster, "0001-003", "--undo")
    assert undone.returncode == 0, undone.stderr
    assert json.loads(undone.stdout) == {"gone": "0001-004", "node": "0001-003"}
    assert launcher.config_path.read_text() == before and not in_the_way.parent.exists()
    assert "nothing to undo" in replace(cluster, "0001-003", "--undo").stderr
    done = replace(cluster, "0001-003")
    assert done.returncode == 0, done.stderr


def test_committed_replacement_cannot_be_undone(cluster: AzimuthCluster) -> None:
    launcher = Launcher(cluster.directory)
    configured = launcher.config_path.read_text()
    assert replace(cluster, "0001-003").returncode == 0
    # As if the command had been killed after the change was committed and before the configuration was
    # updated.
    came = Launcher(cluster.directory).node(NodeId("0001-004"))
    launcher.config_path.write_text(configured)
    with launcher.locked():
        launcher.add(dataclasses.replace(came, joining=True))
    refused = replace(cluster, "0001-003", "--undo")
    assert refused.returncode == 1 and "0001-004 has replaced it already" in refused.stderr
    assert replace(cluster, "0001-003").returncode == 0


def test_waiting_replacement_completes_once_its_zone_is_reconnected(cluster: AzimuthCluster) -> None:
    launcher = Launcher(cluster.directory)
    az = launcher.node(NodeId("0001-003")).az
    launcher.isolate(az, cut=True)
    waiting = subprocess.Popen(command(cluster, "0001-003"), stdout=subprocess.PIPE, text=True)
    try:
        wait_until(lambda: "0001-004" in Launcher(cluster.directory).running(), "the newcomer runs")
        Launcher(cluster.directory).isolate(az, cut=False)
        output, _ = waiting.communicate()
    finally:
        waiting.kill()
    assert json.loads(output)["node"] == "0001-004"


def test_node_that_stays_down_is_replaced_automatically() -> None:
    cluster = AzimuthCluster.start(shards=2)
    try:
        launcher = Launcher(cluster.directory)
        with launcher.locked():
            launcher.stop(launcher.node_ids())
            launcher.change(dataclasses.replace(launcher.config, auto_replace_after_s=10))
            launcher.start(launcher.node_ids())
            launcher.wait_serving()
        client, lost = cluster.client(), NodeId("0001-003")
        for number in range(300):
            client.set(f"key:{number}", number)
        launcher.kill([lost])

        def nodes() -> set[NodeId]:
            return {node.id for node in load(launcher.config_path).topology.nodes if not node.joining}

        wait_until(lambda: NodeId("0001-004") in nodes(), "another node has its place")
        wait_until(lambda: lost not in nodes(), "it is no member any more")
        assert [cluster.client().get(f"key:{number}") for number in range(300)] == [*map(str, range(300))]
        output = [event.event for event in read_history(Launcher(cluster.directory))]
        assert output.count("replacement_begun") == 1 and "replacement_failed" not in output
    finally:
        cluster.close()
