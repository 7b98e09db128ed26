"""A read on a replica that WAIT has counted sees the write, on real nodes."""

import os
import signal
import subprocess
from contextlib import ExitStack, closing

import pytest

from azimuth.cluster import native
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.e2e.raw import Connection
from tests.support.programs import AZIMUTH, json_output
from tests.support.releases import previous_release
from tests.support.running_cluster import RunningCluster

pytestmark = pytest.mark.e2e


@pytest.fixture(params=["python"] if native.core is None else ["native", "python"])
def data_path(request, monkeypatch):
    monkeypatch.setenv("AZIMUTH_NATIVE", "1" if request.param == "native" else "0")


def replicas_of(cluster):
    primary = cluster.primary()
    return [node for node in cluster.launcher.node_ids() if node != primary]


def check_reads_after_wait(cluster, writes_at, reads_at, rounds):
    """Write and WAIT for both replicas on the node `writes_at`, and then read on the nodes `reads_at`."""
    with ExitStack() as stack:
        nodes = (writes_at, *reads_at)
        writer, *readers = (stack.enter_context(closing(Connection(cluster.address(one)))) for one in nodes)
        for reader in readers:
            assert reader.call("READONLY") == b"OK"
        for _ in range(rounds):
            written = b"%d" % writer.call("INCR", "n")
            assert writer.call("WAIT", 2, 0) == 2
            assert [reader.call("GET", "n") for reader in readers] == [written] * len(readers)


def check_stopped_engine_is_not_counted(cluster, writes_at, replica):
    """Stop the engine of `replica`, whose node still logs writes, and check that only WAITAOF counts it."""
    engine = cluster.engine_pid(replica)
    with closing(Connection(cluster.address(writes_at))) as writer:
        os.kill(engine, signal.SIGSTOP)
        try:
            writer.call("INCR", "n")
            assert writer.call("WAITAOF", 1, 2, 0) == [1, 2]
            assert writer.call("WAIT", 1, 0) == 1
            assert writer.call("WAIT", 2, 100) < 2
        finally:
            os.kill(engine, signal.SIGCONT)
        assert writer.call("WAIT", 2, 0) == 2


def check_role_covers_writes(cluster):
    """Check that the primary's offset in ROLE has grown after each acknowledged write."""
    with closing(Connection(cluster.address(cluster.primary()))) as writer:
        for _ in range(50):
            before = writer.call("ROLE")[1]
            writer.call("INCR", "n")
            assert writer.call("ROLE")[1] > before


def test_replica_read_after_wait_is_never_stale(data_path, make_cluster):
    cluster = make_cluster(shards=1)
    check_role_covers_writes(cluster)
    replicas = replicas_of(cluster)
    check_reads_after_wait(cluster, cluster.primary(), replicas, rounds=300)
    check_stopped_engine_is_not_counted(cluster, cluster.primary(), replicas[0])


def test_wait_through_a_follower_of_a_plain_cluster_counts_applied_writes(data_path, make_cluster):
    cluster = make_cluster(plain=True)
    replicas = replicas_of(cluster)
    check_reads_after_wait(cluster, replicas[0], replicas, rounds=30)
    check_stopped_engine_is_not_counted(cluster, replicas[0], replicas[0])


def test_primaries_of_both_releases_count_replicas_of_the_other(tmp_path):
    old = previous_release(tmp_path)
    with TemporaryClusters() as temporary:
        launcher = temporary.launcher()

        def run(program, *words):
            command = [*program, *words, "--dir", str(launcher.directory), "--json"]
            return json_output(subprocess.run(command, capture_output=True, text=True))

        run(old, "up", "--shards", "1", "--port", str(free_base_port(1, 2, DEFAULT_AZS)))
        with closing(RunningCluster(launcher)) as cluster:
            upgraded = replicas_of(cluster)
            for node in upgraded:
                launcher.kill([node])
                launcher.start([node])
                cluster.wait_caught_up()
            check_reads_after_wait(cluster, cluster.primary(), upgraded, rounds=3)
            run(AZIMUTH, "failover", "0001", "--to", upgraded[0])
            cluster.wait_caught_up()
            check_reads_after_wait(cluster, upgraded[0], replicas_of(cluster), rounds=20)
            check_stopped_engine_is_not_counted(cluster, upgraded[0], upgraded[1])
