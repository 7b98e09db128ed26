"""A cluster over three regions, with real nodes: the commands, and the scenario with real delay."""

import pytest

from azimuth.cluster.az.regions import Region
from tests.support.programs import azimuth, azimuth_json, refusal
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

REGIONS = (Region("east", ("e1", "e2")), Region("west", ("w1", "w2")), Region("north", ("n1",)))


@pytest.fixture
def cluster(make_cluster):
    cluster = make_cluster(shards=1, replicas=3, regions=REGIONS, preferred_region="east", round_trip_ms=20)
    path = cluster.launcher.config_path
    azimuth(cluster, "down")
    path.write_text("primaries_return_after_s = 1\n" + path.read_text())
    azimuth(cluster, "up")
    return cluster


def wait_for_primary_in(cluster, region):
    def has_primary():
        return any(it["name"] == region and it["primaries"] for it in cluster.overview()["regions"])

    wait_until(has_primary, f"the primary is in {region}")


@pytest.mark.feature("operate/regions")
def test_a_killed_region_loses_no_write_and_gets_its_primary_back(cluster):
    wait_for_primary_in(cluster, "east")
    assert "survives the loss of any one region: east (preferred), west" in azimuth(
        cluster, "status", "--wait", 60
    )
    with cluster.client() as client:
        cluster.try_until_acked(client, "SET", "before", "1")
        assert azimuth_json(cluster, "region", "kill", "east")["nodes"] == ["0001-001", "0001-002"]
        assert cluster.try_until_acked(client, "GET", "before") == "1"
        cluster.try_until_acked(client, "SET", "during", "2")
        status = azimuth_json(cluster, "status")
        assert [it["state"] for it in status["regions"]] == ["down", "up", "up"]
        assert not status["survives_region_loss"]
        assert "would not survive the loss of region west" in azimuth(cluster, "status")
        azimuth(cluster, "region", "start", "east")
        wait_for_primary_in(cluster, "east")
        assert cluster.try_until_acked(client, "GET", "during") == "2"
    assert "this cluster has east, west, north" in refusal(cluster, "region", "kill", "e1")


def test_the_preferred_region_changes_while_the_cluster_runs_and_outlasts_a_restart(cluster):
    assert "no node with an engine in north" in refusal(cluster, "region", "prefer", "north")
    assert azimuth_json(cluster, "region", "prefer", "west")["preferred_region"] == "west"
    wait_for_primary_in(cluster, "west")
    azimuth(cluster, "down")
    azimuth(cluster, "up")
    wait_for_primary_in(cluster, "west")
    assert "west (preferred)" in azimuth(cluster, "status", "--wait", 60)
    azimuth(cluster, "region", "prefer", "--none")
    assert "preferred" not in azimuth(cluster, "status", "--wait", 60)


def test_commands_that_add_and_remove_nodes_keep_the_cluster_safe(cluster):
    assert "`azimuth replica add 0001 --az n1`" in refusal(cluster, "replica", "remove", "0001")
    assert "loss of region east" in refusal(cluster, "replica", "add", "0001", "--az", "e1")
    azimuth(cluster, "shard", "add")
    azimuth(cluster, "node", "replace", "0001-005")
    status = azimuth_json(cluster, "status", "--wait", 60)
    assert status["survives_region_loss"]
    for shard in status["shards"]:
        assert [node["region"] for node in shard["nodes"]] == ["east", "east", "west", "west", "north"]
        assert shard["nodes"][-1]["role"] == "journal"


def test_region_loss_holds_with_real_delay():
    result = azimuth_json(None, "scenario", "run", "region_loss")
    assert result["ok"] and result["lost"] == 0
    assert "the proxy adds 70 ms to each round trip between regions" in result["means"]
    assert result["latency_ms"]["writes"]["p50"] >= 70, "a lower bound, which no slow machine can break"
