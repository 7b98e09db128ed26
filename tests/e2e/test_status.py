"""`azimuth status` names the cause while something is broken, and stops naming it afterwards."""

import shutil
import threading
from contextlib import suppress

import pytest
import redis

from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.runtime.storage.data_directory import SNAPSHOT_ENGINE_NAME
from tests.e2e.sabotage import crash_engine
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


def wait_for_status(cluster, verdict, words=""):
    def says_so():
        status = cluster.overview()
        return status["verdict"] == verdict and words in status["reason"]

    wait_until(says_so, f"the status is {verdict}: {words}")


def test_a_crash_loop_is_named_with_the_last_reason(make_cluster):
    cluster = make_cluster(shards=1)
    crash_engine(cluster, "0001-002", times=3)
    wait_for_status(
        cluster, "degraded", "0001-002: its engine keeps crashing (3 times; the last one was killed"
    )
    wait_for_status(cluster, "ok")


def test_a_script_that_blocks_the_primary_makes_the_cluster_down(make_cluster):
    cluster = make_cluster(shards=1)
    primary = cluster.primary()

    def loop_for_ever():
        with cluster.node_client(primary) as client, suppress(redis.RedisError):
            client.eval("while true do end", 0)

    script = threading.Thread(target=loop_for_ever)
    script.start()
    wait_for_status(cluster, "down", f"{primary}: a script blocks its engine")
    with cluster.node_client(primary) as client:
        client.script_kill()
    script.join()
    wait_for_status(cluster, "ok")


@pytest.mark.feature("operate/troubleshooting")
def test_a_failed_snapshot_is_named_until_the_retry_succeeds(make_cluster):
    cluster = make_cluster(shards=1, plain=True)
    with cluster.node_client(cluster.primary()) as client:
        client.set("key", "value")
    cluster.wait_caught_up()
    obstacle = cluster.launcher.node_directory("0001-002") / SNAPSHOT_ENGINE_NAME
    obstacle.write_text("a file where the snapshot's engine needs a directory")
    with pytest.raises(Unreachable):
        cluster.admin.snapshot("0001-002", lambda reply: None)
    wait_for_status(cluster, "degraded", "0001-002: its last snapshot failed (")
    assert SNAPSHOT_ENGINE_NAME in cluster.overview()["reason"]
    obstacle.unlink()
    wait_for_status(cluster, "ok")


def test_the_loss_of_a_majority_of_disks_is_named(make_cluster):
    cluster = make_cluster(shards=1)
    launcher, lost = cluster.launcher, ["0001-001", "0001-002"]
    launcher.kill(lost)
    for node in lost:
        shutil.rmtree(launcher.node_directory(node))
    launcher.start(lost)
    wait_for_status(cluster, "down", "shard 0001 lost a majority of its disks (0001-001, 0001-002)")
