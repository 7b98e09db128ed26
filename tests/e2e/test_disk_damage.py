"""Real nodes with damaged or old disks lose no acknowledged write that another disk still has."""

import shutil
from contextlib import closing

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.support.programs import azimuth, run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

VALUE = "paid" * 1_000


@pytest.fixture
def shard():
    """Return a cluster of one shard, with its primary and its two replicas."""
    with TemporaryClusters() as temporary, closing(RunningCluster(Launcher(temporary.directory / "c"))) as it:
        it.up(election_timeout_ms=(1_500, 3_000))
        primary = it.primary()
        yield it, primary, *sorted(node.id for node in it.launcher.topology.nodes if node.id != primary)


def wait_for_status(cluster, words):
    wait_until(lambda: words in cluster.overview()["reason"], f"status says {words!r}")


def call(cluster, *command):
    with cluster.node_client(cluster.primary()) as client:
        return client.execute_command(*command)


def copy_disk(cluster, node):
    """Copy the log and the snapshots of a stopped node, and return a function that puts the copy back."""
    data = cluster.launcher.node_directory(node)
    for name in ("wal", "snapshots"):
        shutil.copytree(data / name, data / f"{name}.copy")

    def put_back():
        for name in ("wal", "snapshots"):
            shutil.rmtree(data / name)
            (data / f"{name}.copy").rename(data / name)

    return put_back


def test_replica_with_a_zeroed_sector_in_its_last_batch_waits_for_the_primary(shard):
    cluster, primary, damaged, lagging = shard
    launcher = cluster.launcher
    launcher.kill([lagging])
    call(cluster, "SET", "order", VALUE)
    launcher.kill([damaged, primary])
    with min((launcher.node_directory(damaged) / "wal").glob("*.wal")).open("r+b") as file:
        data = file.read()
        end = data.rindex(VALUE.encode()) + len(VALUE)
        file.seek(end - 512)
        file.write(bytes(512 + 4096))  # also a sync marker, if one has followed
    launcher.start([damaged, lagging])
    wait_for_status(cluster, f"waits for {primary}")
    launcher.start([primary])
    azimuth(cluster, "status", "--wait")
    assert call(cluster, "STRLEN", "order") == len(VALUE)


def test_former_primary_keeps_and_reports_writes_that_an_unnoticed_old_disk_has_lost(shard):
    cluster, primary, copied, lagging = shard
    launcher = cluster.launcher
    launcher.kill([lagging, copied])
    put_back = copy_disk(cluster, copied)
    launcher.start([copied])
    wait_until(
        lambda: run_azimuth(cluster, "failover", "0001", "--to", primary).returncode == 0, "it leads again"
    )
    call(cluster, "SET", "order", VALUE)
    table = launcher.node_directory(primary) / "snapshots" / "disk-states"
    for _ in range(2):  # the first save may have begun before the write
        before = table.read_bytes()
        wait_until(lambda: call(cluster, "INCR", "n") and table.read_bytes() != before, "it is saved")  # noqa: B023
    launcher.kill([copied, primary])
    put_back()
    launcher.start([copied, lagging])
    assert call(cluster, "INCR", "other") == 1
    launcher.start([primary])
    wait_for_status(cluster, "acknowledged writes that its shard has lost")
    assert call(cluster, "INCR", "other") == 2
    segments = (launcher.node_directory(primary) / "wal").glob("*.wal")
    assert any(VALUE.encode() in segment.read_bytes() for segment in segments)
