"""Power cuts during log compaction: parts of scenarios 3, 6 and 7."""

import itertools
import random
from collections.abc import Iterator

from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.wal.format import segment_name
from azimuth.cluster.wal.recovery import Recovered
from tests.sim.regressions.journals import entry, open_journal, voted
from tests.support.memory_disk import MemoryDisk, PowerCut

VOTED = voted(5, "0001-003")
LAST, COVERED = 30, 25  # last entry of the log, and of the snapshot


def _long_log() -> MemoryDisk:
    """Return a disk with a log of at least five segments, whose term and vote are only in the first."""
    disk = MemoryDisk()
    writer = open_journal(disk)
    writer.write([(VOTED, [entry(1, 1)])])
    for index in range(2, LAST + 1):
        writer.write([(None, [entry(index, 1, b"x" * 100)])])
    assert len(disk.list()) >= 5
    return disk


def _survivors(disk: MemoryDisk) -> Iterator[MemoryDisk]:
    """Yield the disk after a power cut, for every subset of the unsynced directory changes."""
    files = {**disk.durable_names, **disk.names}
    open_names = [name for name in sorted(files) if disk.names.get(name) is not disk.durable_names.get(name)]
    for there in itertools.product((True, False), repeat=len(open_names)):
        gone = {name for name, is_there in zip(open_names, there, strict=True) if not is_there}
        survivor = MemoryDisk()
        for name in sorted(set(files) - gone):
            survivor.names[name] = files[name].survivor(survivor, random.Random(len(gone)))
        survivor.durable_names = dict(survivor.names)
        yield survivor


def _cut_short() -> Iterator[tuple[str, MemoryDisk]]:
    """Yield a description and a disk for a power cut at each step of marking a snapshot and compacting."""
    whole = _long_log()
    for steps in itertools.count(1):
        disk = whole.copy()
        writer = open_journal(disk)
        disk.trip_at = disk.operations + steps
        try:
            writer.mark_snapshot(COVERED, 1)
            writer.compact(COVERED)
        except PowerCut:
            pass
        else:
            assert steps > 5 and segment_name(1) not in disk.names, "nothing was cut"
            return
        for number, survivor in enumerate(_survivors(disk)):
            yield f"power cut at step {steps} of compaction, case {number}", survivor


def _recoveries(disk: MemoryDisk) -> Iterator[Recovered]:
    """Yield the state recovered after a restart, and after another restart once compaction has finished."""
    writer = open_journal(disk)
    yield writer.recovered
    writer.mark_snapshot(COVERED, 1)
    writer.compact(COVERED)
    yield open_journal(disk).recovered


def keeps_hard_state() -> list[str]:
    lines = []
    for where, disk in _cut_short():
        for found in _recoveries(disk):
            if found.hard_state != VOTED:
                lines.append(f"{where}: {found.hard_state} instead of {VOTED}")
    return lines


def keeps_names() -> list[str]:
    """Check that the remaining segments are contiguous and hold every entry after the snapshot."""
    lines = []
    for where, disk in _cut_short():
        try:
            for found in _recoveries(disk):
                first, last = found.positions.first_index, found.positions.last_index
                if first > COVERED + 1 or last != LAST:
                    lines.append(f"{where}: entries {first} to {last} are left")
        except WalCorrupt as error:
            lines.append(f"{where}: recovery failed: {error}")
    return lines


def tears_at_a_beginning() -> list[str]:
    """Tear the first batch of a segment whose predecessors are all covered by a snapshot.

    The earlier segments may then be deleted, so this segment alone must preserve the log position and the
    vote.
    """
    return [
        f"torn as by {seed}{', then a newer snapshot' if newer else ''}: {line}"
        for seed in range(16)
        for newer in (False, True)
        for line in _torn_beginning(random.Random(seed), newer=newer)
    ]


def _torn_beginning(rng: random.Random, *, newer: bool) -> list[str]:
    disk = MemoryDisk()
    writer = open_journal(disk)
    writer.write([(VOTED, [entry(index, 1, b"x" * 100) for index in (1, 2, 3)])])
    writer.mark_snapshot(3, 1)
    disk.trip_at = disk.operations + 6  # the new segment exists by then
    try:
        writer.write([(None, [entry(4, 1, b"y" * 700)])])
    except PowerCut:
        pass
    disk = disk.after_power_cut(rng)
    try:
        writer = open_journal(disk)
        last = int(writer.recovered.positions.last_index)
        if newer:
            last += 1
            writer.write([(None, [entry(last, 1)])])
            writer.mark_snapshot(last, 1)
        writer.compact(3)
        found = open_journal(disk).recovered
    except WalCorrupt as error:
        return [f"recovery failed: {error}"]
    lines = [] if found.hard_state == VOTED else [f"{found.hard_state} instead of {VOTED}"]
    if found.positions.last_index != last:
        lines.append(f"the last entry is {found.positions.last_index}, not {last}")
    return lines
