"""The caption of `azimuth status` shows the nodes' releases and start times."""

import pytest

from azimuth.cli.views import STATUS_COLUMNS, status_table
from azimuth.cluster.control.local.status import describe_shard
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.runtime.pb import admin_pb2
from tests.support.topologies import make_topology


@pytest.mark.parametrize(
    ("versions", "times_ms", "expected"),
    [
        (["0.6.0"] * 3, [1680, 1700, 1720], ["Azimuth 0.6.0", "nodes took 1.7 s to start"]),
        (
            ["0.5.0", "0.6.0", "0.5.0"],
            [1000, 1700, 2000],
            [
                "Azimuth 0.5.0 on 0001-001, 0001-003",
                "Azimuth 0.6.0 on 0001-002",
                "nodes took 1.0 to 2.0 s to start",
            ],
        ),
    ],
)
def test_caption_names_the_releases_and_start_times(versions, times_ms, expected):
    spec = make_topology().shards[0]
    answers = {
        node.id: NodeStatus.from_reply(
            admin_pb2.StatusReply(node=node.id, serving="replica", raft_role="follower", version=version)
        )
        for node, version in zip(spec.nodes, versions, strict=True)
    }
    shard = describe_shard(spec, {}, set(), answers) | {"problem": None}
    for node, time_ms in zip(shard["nodes"], times_ms, strict=True):
        node |= {"serving_after_ms": time_ms, "path": None}
    assert [node["version"] for node in shard["nodes"]] == versions
    overview = {"name": "a", "cluster_id": "b", "isolated": [], "plain": False, "stopped": False}
    assert status_table(overview | {"shards": [shard]}, STATUS_COLUMNS).caption.split("; ") == expected
