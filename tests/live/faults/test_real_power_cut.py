"""A power cut of a real file system, under nodes that run without the shim.

The kernel decides what survives, so this also finds a missing sync that the shim's model would miss.
"""

import itertools
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import kill_families
from tests.e2e.raw import Client, InDoubtError, NotSentError
from tests.live.faults.loop_disk import LoopDisk, why_no_loop_disk
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until, written_text

pytestmark = pytest.mark.nightly

WRITERS = 8
WRITES = 1_500
VALUE_BYTES = (0, 15, 15, 200, 3_000, 40_000)


def value_of(key):
    rng = random.Random(key)
    return rng.randbytes(rng.choice(VALUE_BYTES))


def write_until_failure(addresses, name, acknowledged, is_cut):
    """Write without pauses, so that unsynced data would have no time to reach the disk before the cut."""
    with closing(Client(addresses)) as client:
        for number in itertools.count():
            key = f"{{{name}}}:{number}"
            with suppress(InDoubtError, NotSentError):
                if client.call(key, "SET", key, value_of(key)) == b"OK":
                    acknowledged.append(key)
                    continue
            if is_cut():
                return


def cut_power_under_load(disk, cluster):
    """Cut the power while clients write, kill the nodes, and return the keys of the acknowledged writes."""
    processes = list(cluster.launcher.running().values())
    acknowledged, is_cut = [], False
    control = disk.path / "unsynced"
    with ThreadPoolExecutor(WRITERS) as pool:
        try:
            writers = [
                pool.submit(write_until_failure, cluster.addresses, n, acknowledged, lambda: is_cut)
                for n in range(WRITERS)
            ]
            wait_until(lambda: len(acknowledged) >= WRITES, "enough writes are acknowledged")
            control.write_text("lost")
            disk.cut_power()
        finally:
            is_cut = True
            kill_families(processes)
    for writer in writers:
        writer.result()
    disk.restore_power()
    assert written_text(control) != "lost", "the power cut must lose unsynced data"
    return acknowledged


@pytest.mark.e2e
@pytest.mark.feature("operate/recovery")
@pytest.mark.skipif(bool(why_no_loop_disk()), reason=why_no_loop_disk())
def test_power_cut_of_ext4_loses_no_acknowledged_write(short_path):
    with (
        LoopDisk(short_path / "disk") as disk,
        closing(RunningCluster(Launcher(disk.path / "c"))) as cluster,
    ):
        cluster.up()
        disk.sync()
        keys = cut_power_under_load(disk, cluster)
        cluster.again()
        with closing(cluster.raw_client()) as client:
            assert [key for key in keys if client.until_answered(key, "GET", key) != value_of(key)] == []
        cluster.assert_replicas_agree()
