"""`azimuth demo --dir` on a cluster with TLS and users."""

import pytest
import redis

from azimuth.cluster.backups.commands.restore.shard_link import Login
from azimuth.cluster.live.demo import Demo, DemoFailed
from azimuth.cluster.live.harness.setup import create_users
from azimuth.cluster.scenario.workloads.users import PASSWORD, WRITER

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]


def test_demo_runs_over_tls_and_asks_for_a_login_once_there_are_users(make_cluster):
    launcher = make_cluster(shards=1, tls=True).launcher
    assert Demo(launcher.directory).run().ok
    node, authority = launcher.topology.nodes[0], str(launcher.directory / "tls" / "ca.crt")
    with redis.RedisCluster(node.host, node.port, ssl=True, ssl_ca_certs=authority) as client:
        assert client.keys() == []
    create_users(launcher)
    with pytest.raises(DemoFailed, match="give --user and --password-file"):
        Demo(launcher.directory).run()
    with pytest.raises(DemoFailed, match="refuses the demo's clients"):
        Demo(launcher.directory, login=Login(WRITER, "wrong")).run()
    result = Demo(launcher.directory, login=Login(WRITER, PASSWORD)).run()
    assert result.ok and result.verdict.acked
