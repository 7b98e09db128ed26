"""A drain does not report success if a failure has taken the shard's majority meanwhile."""

from contextlib import nullcontext

import pytest

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import LaunchError
from azimuth.cluster.operations.drain import drain
from azimuth.cluster.system.config import ClusterConfig
from tests.support.statuses import node_status
from tests.support.topologies import make_topology


def test_drain_fails_if_another_zone_stops_at_the_same_time(tmp_path, monkeypatch) -> None:
    topology, launcher = make_topology(shards=1, replicas=2), Launcher(tmp_path / "cluster")
    launcher.create(ClusterConfig(topology))
    running = set(launcher.node_ids())

    def statuses(admin, nodes):
        fields = {"cluster_id": topology.cluster_id, "serving": "replica"}
        return {node: node_status(node=node, **fields) for node in running.intersection(nodes)}

    def stop(nodes):
        running.difference_update(nodes, ["0001-002"])
        return nodes

    monkeypatch.setattr(AdminClient, "statuses", statuses)
    monkeypatch.setattr(launcher, "supervised", lambda _: [])
    monkeypatch.setattr(launcher, "stop", stop)
    monkeypatch.setattr("azimuth.cluster.operations.drain.drain_claim", lambda *_: nullcontext(["0001-001"]))
    with pytest.raises(LaunchError, match="needs 0001-002"):
        drain(launcher, "az-a", lambda _: None)
