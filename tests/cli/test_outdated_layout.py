"""Commands that keep running follow the cluster's layout, even if their cluster.toml is older."""

import json
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cli.supervised import current_layout
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.cluster_directory import STATE_NAME, State
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.status import unowned_slots
from azimuth.cluster.control.monitoring.logs import ClusterLogs
from azimuth.cluster.control.monitoring.poller import ClusterPoller
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.service.status_cache import CachedStatus
from azimuth.cluster.shard.routing.members import members_of
from tests.cli.planned_cluster import plan
from tests.support.statuses import node_status


class FakeCluster:
    """Two shards, of which cluster.toml lists one. Nodes do not report the layout to the first request."""

    def __init__(self, root: Path) -> None:
        self.old = plan(root / "old", 1)
        self.topology = replace(plan(root / "new", 2).topology, cluster_id=self.old.topology.cluster_id)
        self.running = {"0001"}
        self.layout_requests = 0

    def current_topology(self, admin, configured, keep=(), replies=None):
        self.layout_requests += 1
        return self.topology if self.running and self.layout_requests > 1 else configured

    def statuses(self, nodes, timeout_s=1.0, **options):
        return {
            node.id: node_status(
                cluster_id=self.topology.cluster_id,
                node=node.id,
                shard=shard.id,
                serving="primary" if node == shard.nodes[0] else "replica",
                confirmed=node == shard.nodes[0],
                members=members_of(shard.nodes).encode(),
                slots=map(str, shard.slots),
                counters={"shards_known": 2},
            )
            for shard in self.topology.shards
            for node in shard.nodes
            if shard.id in self.running and node.id in nodes
        }

    def status(self, *words: str):
        done = CliRunner().invoke(cli, ["status", *words, "--json", "--dir", str(self.old.directory)])
        return done.exit_code, json.loads(done.stdout)


@pytest.fixture
def cluster(tmp_path, monkeypatch) -> FakeCluster:
    fake = FakeCluster(tmp_path)
    monkeypatch.setattr("azimuth.cluster.operations.topology_refresh.current_topology", fake.current_topology)
    monkeypatch.setattr(AdminClient, "call_each", lambda *_: {})
    monkeypatch.setattr(AdminClient, "statuses", staticmethod(fake.statuses))
    return fake


def test_status_is_not_ok_if_slots_belong_to_an_unlisted_shard(cluster) -> None:
    _, found = cluster.status()
    assert found["verdict"] == "down" and "slots 8192-16383" in found["reason"]


@pytest.mark.parametrize(("running", "code", "verdict"), [({"0001"}, 1, "down"), ({"0001", "0002"}, 0, "ok")])
def test_status_wait_requests_the_layout_again(cluster, running, code, verdict) -> None:
    cluster.running = running
    exit_code, found = cluster.status("--wait", "0")
    assert (exit_code, found["verdict"], len(found["shards"])) == (code, verdict, 2)


def test_exporter_learns_of_a_shard_and_remembers_it_while_no_node_answers(cluster) -> None:
    poller = ClusterPoller(cluster.old.directory)
    with current_layout("metrics", cluster.old.directory):
        assert poller.poll().topology == cluster.topology
        cluster.running = set()
        assert poller.poll().topology == cluster.topology
    assert len(Launcher(cluster.old.directory).topology.shards) == 1


def test_sync_updates_the_file_if_the_nodes_missed_the_first_request(cluster) -> None:
    done = CliRunner().invoke(cli, ["node", "sync", "--dir", str(cluster.old.directory)])
    assert "is updated" in done.stdout
    assert Launcher(cluster.old.directory).topology == cluster.topology


def test_check_includes_a_shard_that_is_reported_late(cluster) -> None:
    cluster.running = {"0002"}
    done = CliRunner().invoke(cli, ["check", "--json", "--dir", str(cluster.old.directory)])
    assert len(json.loads(done.stdout)["shards"]) == 2


def test_command_fails_if_it_missed_nodes_that_are_reported_late(cluster) -> None:
    with (
        pytest.raises(AzimuthError, match="leaves out 0002-001"),
        current_layout("cost", cluster.old.directory),
    ):
        pass


def test_command_succeeds_if_no_node_ever_answers(cluster) -> None:
    cluster.running = set()
    assert CliRunner().invoke(cli, ["metrics", "--dir", str(cluster.old.directory)]).exit_code == 0


def test_log_reader_learns_of_a_shard(cluster) -> None:
    reader = ClusterLogs(cluster.old, ["slow"])
    with current_layout("logs", cluster.old.directory):
        reader.read()
    assert "0002-001" in reader.silent


@pytest.mark.parametrize(
    ("slots", "missing"),
    [
        ([["0-16383"], []], []),
        ([["0-9000"], ["5", "8000-16383"]], []),
        ([["1-6", "8"], ["9-16382"]], ["0", "7", "16383"]),
        ([[]], ["0-16383"]),
    ],
)
def test_unowned_slots_are_the_gaps_between_all_ranges(slots, missing) -> None:
    assert [str(gap) for gap in unowned_slots([{"slots": each} for each in slots])] == missing


def test_service_sees_supervised_nodes_although_a_command_has_written_a_state_file(cluster) -> None:
    State().write(cluster.old.directory / STATE_NAME)
    with closing(CachedStatus(cluster.old.directory)) as cache:
        assert cache.runs()
