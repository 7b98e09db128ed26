"""A log that was set aside as corrupt must not look intact after a power cut."""

import random

import pytest

from azimuth.cluster.node.data_directory.files import WAL_NAME
from azimuth.cluster.node.data_directory.startup import Startup, StartupSettings, finish_recovery
from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.sim.kernel.data_files import SimDataFiles
from azimuth.cluster.sim.kernel.disk import SimDisk
from azimuth.cluster.sim.kernel.scheduler import World
from azimuth.cluster.sim.kernel.wal import SimWal
from azimuth.cluster.types import NullLog
from azimuth.cluster.wal.writer import WalWriter

SETTINGS = StartupSettings(cluster_id="c", node="0001-001", shard="0001", voters=3, segment_bytes=4096)


def start(world, disk):
    def open_wal():
        callbacks = {"at": world.at, "on_failed": pytest.fail, "on_written": lambda written: None}
        return SimWal(disk, SETTINGS.identity, segment_bytes=4096, cache_bytes=0, **callbacks)

    disk.begin()
    opened = Startup(SimDataFiles(disk), SETTINGS, None, open_wal, NullLog()).run()
    world.run_until(disk.cursor)
    return opened


@pytest.mark.parametrize("seed", range(8))
def test_a_power_cut_does_not_turn_a_damaged_record_into_a_torn_tail(seed):
    """Only an unsynced batch shows that the damaged entry before it was synced, and so acknowledged."""
    world = World(seed)
    disk = SimDisk(world, random.Random(seed))
    files = SimDataFiles(disk)
    start(world, disk)
    finish_recovery(files)
    writer = WalWriter.open(files.open_directory(WAL_NAME), SETTINGS.identity, 4096)
    writer.write([(HardState(1, "0001-002"), ())])
    writer.write([(None, [Entry(1, 1, EntryKind.EFFECTS, b"acknowledged")])])
    world.run_until(disk.cursor)
    writer.write([(None, [Entry(2, 1, EntryKind.EFFECTS, b"unsynced")])])
    disk.on_kill()
    writer.file.rot(writer.file.current.index(b"acknowledged"), 0)

    assert start(world, disk).recovering
    disk.on_power_cut()
    assert start(world, disk).recovering
