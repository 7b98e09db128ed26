"""`azimuth node ready`, on which a supervisor relies before it stops another node of the shard."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.system.config import ClusterConfig, save
from tests.support.statuses import node_status
from tests.support.topologies import make_topology


@pytest.mark.parametrize(
    ("status", "exit_code", "text"),
    [
        ({}, 0, "is replica"),
        ({"serving": "primary", "confirmed": True}, 0, "is primary"),
        ({"counters": {"recovering": 1}}, 1, "may not vote yet"),
        ({"leader": ""}, 1, "no leader"),
        ({"serving": "primary"}, 1, "no majority"),
    ],
    ids=str,
)
def test_node_is_ready_only_while_it_counts_for_the_majority(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status, exit_code, text
) -> None:
    topology, path = make_topology(), tmp_path / "cluster.toml"
    save(ClusterConfig(topology), path)
    usual = {
        "cluster_id": topology.cluster_id,
        "node": "0001-001",
        "serving": "replica",
        "leader": "0001-002",
    }
    answer = node_status(**usual | status)
    monkeypatch.setattr(AdminClient, "statuses", lambda *_: {"0001-001": answer})
    done = CliRunner().invoke(cli, ["node", "ready", "--config", str(path), "--node", "0001-001"])
    assert done.exit_code == exit_code and text in done.output
