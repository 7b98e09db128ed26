"""Power cuts of a real file system, under nodes that run without the shim.

The kernel decides what survives, so this also finds a missing sync that the shim's model would miss.
"""

import random
from contextlib import closing
from dataclasses import replace

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import kill_families
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.live.harness.temporary import make_anywhere
from azimuth.cluster.runtime.config import SEGMENT_BYTES_MIN, SnapshotSettings
from tests.live.faults.loop_disk import LoopDisk, why_no_loop_disk
from tests.support.checked_load import CheckedLoad
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until, written_text

VALUE_BYTES = (0, 15, 200, 3_000, 40_000, 200_000)


def with_small_segments(config):
    return replace(config, snapshots=SnapshotSettings(log_bytes=SEGMENT_BYTES_MIN, size_fraction=0))


class Values:
    """Strings of mixed sizes whose writes were acknowledged."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._rng = random.Random(1)
        self._acknowledged = {}

    def write_more(self):
        client = self._cluster.raw_client()
        for size in VALUE_BYTES:
            key, value = f"value:{len(self._acknowledged)}", self._rng.randbytes(size)
            assert client.until_answered(key, "SET", key, value) == b"OK"
            self._acknowledged[key] = value

    def lost(self):
        client = self._cluster.raw_client()
        values = self._acknowledged.items()
        return [key for key, value in values if client.until_answered(key, "GET", key) != value]


def cut_power_and_restart(disk, cluster):
    processes = list(cluster.launcher.running().values())
    control = disk.path / "never synced"
    control.write_text("lost")
    disk.cut_power()
    kill_families(processes)
    disk.restore_power()
    assert written_text(control) != "lost", "the power cut must lose unsynced data"
    control.unlink(missing_ok=True)  # ext4 would write an overwritten file back early
    cluster.again()


@pytest.mark.e2e
@pytest.mark.feature("operate/recovery")
@pytest.mark.skipif(bool(why_no_loop_disk()), reason=why_no_loop_disk())
def test_power_cut_of_ext4_loses_no_acknowledged_write(short_path):
    with (
        LoopDisk(short_path / "disk") as disk,
        closing(RunningCluster(Launcher(disk.path / "c"))) as cluster,
    ):
        launcher, values = cluster.launcher, Values(cluster)
        make_anywhere(launcher, UpOptions(shards=1), adjust=with_small_segments)
        disk.sync()

        def has_compacted_everywhere():
            values.write_more()
            return all("log_compacted" in written_text(launcher.log_path(it)) for it in launcher.node_ids())

        with CheckedLoad.to(cluster.addresses, clients=4, lists=8) as load:
            load.wait_for_progress()
            # No snapshot is due yet. Its syncs would commit the journal, and hide an unsynced log.
            values.write_more()
            values.write_more()
            cut_power_and_restart(disk, cluster)
            assert values.lost() == []

            load.wait_for_progress()
            wait_until(has_compacted_everywhere, "every node has compacted its log")
            cut_power_and_restart(disk, cluster)
            assert values.lost() == []
            load.wait_for_progress()
        load.verify()
        cluster.assert_replicas_agree()
