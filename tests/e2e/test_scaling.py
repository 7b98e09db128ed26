"""`azimuth shard add` and `remove` on real nodes, while a client works."""

import subprocess
from collections.abc import Iterator
from contextlib import closing

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.live.fixture_cluster import AzimuthCluster
from azimuth.cluster.operations.shards import GONE_VERSION
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import Members
from azimuth.cluster.types import ShardId
from tests.support.checked_load import CheckedLoad
from tests.support.programs import AZIMUTH, azimuth_json, run_azimuth
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture
def cluster() -> Iterator[AzimuthCluster]:
    with closing(AzimuthCluster.start(shards=2)) as running:
        yield running


@pytest.mark.feature("operate/scaling")
def test_from_two_shards_to_three_and_back_to_two_others(cluster: AzimuthCluster) -> None:
    with CheckedLoad.through(cluster.client()) as load:
        load.wait_for_progress()
        assert azimuth_json(cluster, "shard", "add")["shard"] == "0003"
        assert azimuth_json(cluster, "slots", "rebalance")["done"]
        refused = run_azimuth(cluster, "shard", "remove", "0002", "--json")
        assert refused.returncode == 1 and "owns 5,461 slots" in refused.stderr
        assert azimuth_json(cluster, "slots", "rebalance", "--without", "0002")["done"]
        assert azimuth_json(cluster, "shard", "remove", "0002")["nodes"] == [
            "0002-001",
            "0002-002",
            "0002-003",
        ]
        load.wait_for_progress()
    launcher = Launcher(cluster.directory)
    assert [shard.id for shard in launcher.topology.shards] == ["0001", "0003"]
    # Every node restarts from the new configuration, and no data is lost.
    launcher.stop(launcher.node_ids())
    launcher.start(launcher.node_ids())
    launcher.wait_serving()
    load.verify(cluster.client())


def test_an_interrupted_addition_is_finished_by_the_same_command(cluster: AzimuthCluster) -> None:
    launcher = Launcher(cluster.directory)
    argv = [*AZIMUTH, "shard", "add", "--dir", str(cluster.directory)]
    first = subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    wait_until(lambda: '"0003"' in launcher.config_path.read_text(), "the shard is described")
    first.kill()
    first.wait()
    assert azimuth_json(cluster, "shard", "add")["shard"] == "0003"
    assert azimuth_json(cluster, "shard", "add")["shard"] == "0004"


def test_a_shard_is_only_removed_if_every_node_knows_that_it_owns_nothing(cluster: AzimuthCluster) -> None:
    """A slot's owner is recorded only in the logs of the source and target shards. Other shards may not know
    it."""
    launcher = Launcher(cluster.directory)
    assert azimuth_json(cluster, "shard", "add")["shard"] == "0003"
    client = cluster.client()
    client.set("{k}", "v")
    slot = client.keyslot("{k}")
    giver = "0001" if slot < 8192 else "0002"
    assert azimuth_json(cluster, "slots", "move", str(slot), "--to", "0003")["moved"] == 1
    launcher = Launcher(cluster.directory)
    nodes = launcher.node_ids()
    launcher.stop(nodes)
    left = [node for node in nodes if not node.startswith((giver, "0003"))]
    launcher.start(left)
    launcher.wait_serving(left)
    refused = run_azimuth(cluster, "shard", "remove", "0003", "--json")
    assert refused.returncode == 1, "it was removed, with all that it had"
    assert f"shard {giver} has no primary" in refused.stderr
    launcher.start(nodes)
    launcher.wait_serving()
    assert cluster.client().get("{k}") == "v"


def test_a_dead_shard_whose_members_have_changed_is_forgotten_by_all(cluster: AzimuthCluster) -> None:
    assert azimuth_json(cluster, "shard", "add")["shard"] == "0003"
    assert azimuth_json(cluster, "node", "replace", "0003-003")["node"] == "0003-004"
    launcher = Launcher(cluster.directory)
    launcher.kill([node for node in launcher.node_ids() if node.startswith("0003")])
    assert azimuth_json(cluster, "shard", "remove", "0003")["shard"] == "0003"
    launcher = Launcher(cluster.directory)
    with launcher.admin() as admin:
        answers = admin.statuses(launcher.node_ids())
    assert {node: answer.counters["shards_known"] for node, answer in answers.items()} == dict.fromkeys(
        launcher.node_ids(), 2
    )


def test_id_of_a_removed_shard_is_not_reused(cluster: AzimuthCluster) -> None:
    """Old log entries still name the shard as the owner of slots. While the nodes that know the new owner are
    down, a new shard with that id would claim those slots."""
    client = cluster.client()
    key = next(key for key in map(str, range(100)) if client.keyslot(key) < 8192)
    client.set(key, "v")
    assert azimuth_json(cluster, "shard", "add")["shard"] == "0003"
    for shard in ("0003", "0002"):
        assert azimuth_json(cluster, "slots", "move", str(client.keyslot(key)), "--to", shard)["moved"] == 1
    assert azimuth_json(cluster, "shard", "remove", "0003")["shard"] == "0003"
    launcher = Launcher(cluster.directory)
    launcher.stop(launcher.node_ids())
    first = [node for node in launcher.node_ids() if node.startswith("0001")]
    launcher.start(first)
    launcher.wait_serving(first)
    refused = run_azimuth(cluster, "shard", "add", "--json")
    assert refused.returncode == 1 and "shard 0002 has no primary" in refused.stderr
    launcher.start(launcher.node_ids())
    launcher.wait_serving()
    assert azimuth_json(cluster, "shard", "add")["shard"] == "0004"


def test_interrupted_removal_is_not_mistaken_for_an_addition(cluster: AzimuthCluster) -> None:
    assert azimuth_json(cluster, "shard", "add")["shard"] == "0003"
    launcher = Launcher(cluster.directory)
    launcher.stop([node for node in launcher.node_ids() if node.startswith("0003")])
    gone = MembersRecord(ShardId("0003"), GONE_VERSION, Members((), 0).encode())
    with launcher.admin() as admin:
        for node in admin.statuses(launcher.node_ids()):
            admin.introduce(node, gone)
    assert azimuth_json(cluster, "shard", "add")["shard"] == "0004"
    assert azimuth_json(cluster, "shard", "remove", "0003")["shard"] == "0003"
    assert [shard["id"] for shard in azimuth_json(cluster, "status")["shards"]] == ["0001", "0002", "0004"]
