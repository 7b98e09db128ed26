"""A log that is cut behind a snapshot, and the power fails in the middle: parts of scenarios 3, 6 and 7."""

import itertools
import random
from collections.abc import Iterator

from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.wal.format import segment_name
from azimuth.cluster.wal.recovery import Recovered
from tests.sim.regressions.journals import entry, open_journal, voted
from tests.support.memory_disk import MemoryDisk, PowerCut

VOTED = voted(5, "0001-003")
LAST, COVERED = 30, 25  # entries, and those in a snapshot


def _long_log() -> MemoryDisk:
    """Five segments. Term and vote were written in the first, and never again."""
    disk = MemoryDisk()
    journal = open_journal(disk)
    journal.write([(VOTED, [entry(1, 1)])])
    for index in range(2, LAST + 1):
        journal.write([(None, [entry(index, 1, b"x" * 100)])])
    assert len(disk.list()) >= 5
    return disk


def _survivors(disk: MemoryDisk) -> Iterator[MemoryDisk]:
    """What a power cut may leave: of the names that were not synced any may be there, and any not."""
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
    """A snapshot is marked and the log cut behind it; the power fails at each step."""
    whole = _long_log()
    for steps in itertools.count(1):
        disk = whole.copy()
        journal = open_journal(disk)
        disk.trip_at = disk.operations + steps
        try:
            journal.mark_snapshot(COVERED, 1)
            journal.compact(COVERED)
        except PowerCut:
            pass
        else:
            assert steps > 5 and segment_name(1) not in disk.names, "nothing was cut"
            return
        for number, survivor in enumerate(_survivors(disk)):
            yield f"power cut at step {steps} of compaction, case {number}", survivor


def _lives(disk: MemoryDisk) -> Iterator[Recovered]:
    """The process that starts next, and the one that starts after that one has finished the work."""
    journal = open_journal(disk)
    yield journal.recovered
    journal.mark_snapshot(COVERED, 1)
    journal.compact(COVERED)
    yield open_journal(disk).recovered


def keeps_hard_state() -> list[str]:
    lines = []
    for where, disk in _cut_short():
        for found in _lives(disk):
            if found.hard_state != VOTED:
                lines.append(f"{where}: {found.hard_state} instead of {VOTED}")
    return lines


def keeps_names() -> list[str]:
    """The segments that are left follow one another, and hold what no snapshot covers."""
    lines = []
    for where, disk in _cut_short():
        try:
            for found in _lives(disk):
                first, last = found.positions.first_index, found.positions.last_index
                if first > COVERED + 1 or last != LAST:
                    lines.append(f"{where}: entries {first} to {last} are left")
        except WalCorrupt as error:
            lines.append(f"{where}: it does not start: {error}")
    return lines


def tears_at_a_beginning() -> list[str]:
    """The batch that tears was to begin a segment, and a snapshot covers all before it. So what is before it
    may go, and then only this segment can tell how the log goes on, and which candidate the node voted
    for."""
    return [
        f"torn as by {seed}{', then a newer snapshot' if newer else ''}: {line}"
        for seed in range(16)
        for newer in (False, True)
        for line in _torn_beginning(random.Random(seed), newer=newer)
    ]


def _torn_beginning(rng: random.Random, *, newer: bool) -> list[str]:
    disk = MemoryDisk()
    journal = open_journal(disk)
    journal.write([(VOTED, [entry(index, 1, b"x" * 100) for index in (1, 2, 3)])])
    journal.mark_snapshot(3, 1)
    disk.trip_at = disk.operations + 6  # the new segment is there by then
    try:
        journal.write([(None, [entry(4, 1, b"y" * 700)])])
    except PowerCut:
        pass
    disk = disk.after_power_cut(rng)
    try:
        journal = open_journal(disk)
        last = int(journal.recovered.positions.last_index)
        if newer:
            last += 1
            journal.write([(None, [entry(last, 1)])])
            journal.mark_snapshot(last, 1)
        journal.compact(3)
        found = open_journal(disk).recovered
    except WalCorrupt as error:
        return [f"it does not start: {error}"]
    lines = [] if found.hard_state == VOTED else [f"{found.hard_state} instead of {VOTED}"]
    if found.positions.last_index != last:
        lines.append(f"the last entry is {found.positions.last_index}, not {last}")
    return lines
