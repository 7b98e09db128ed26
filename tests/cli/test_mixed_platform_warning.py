"""`azimuth status` warns about a shard whose engines can compute different floats."""

import pytest
from click.testing import CliRunner

from azimuth import __version__
from azimuth.cli.commands import cli
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.runtime.pb.admin_pb2 import StatusReply
from tests.cli.planned_cluster import plan

INTEL, ARM = "Linux x86_64", "Linux aarch64"


@pytest.mark.parametrize(("third", "warns"), [(INTEL, False), ("", False), (ARM, True)])
def test_status_warns_only_if_one_shard_has_two_known_platforms(tmp_path, monkeypatch, third, warns) -> None:
    launcher = plan(tmp_path / "demo", 2)
    replies = {
        node.id: StatusReply(
            cluster_id=launcher.topology.cluster_id,
            node=node.id,
            version=__version__,
            shard=node.shard,
            serving="replica",
            raft_role="follower",
            engine_platform=platform,
        )
        for node, platform in zip(launcher.topology.nodes, [INTEL, INTEL, third, ARM, ARM, ARM], strict=True)
    }
    monkeypatch.setattr(AdminClient, "call_each", lambda *args: replies if "Status" in args else {})
    done = CliRunner().invoke(cli, ["status", "--dir", str(launcher.directory)], catch_exceptions=False)
    assert done.stderr.count("computed floats") == warns
    assert (f"shard 0001 runs on {ARM} and {INTEL}" in done.stderr) == warns
