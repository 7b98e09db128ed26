"""What a power cut may take and what it must not: patterns written by hand, and properties against twins.

All through the shim, in this process: the functions of `os` that these tests call are the shim's.
"""

import errno
import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.errors import ConfigError, WalCorrupt
from azimuth.cluster.live.faults import power_cut
from azimuth.cluster.live.faults.power_cut import SECTOR_BYTES, SIDE_NAME, Lost, lose_unsynced, read_record
from azimuth.cluster.live.faults.shim import Shim, ShimControl
from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.runtime.system.directory import RealDirectory
from azimuth.cluster.types import Index, NodeId, Term
from azimuth.cluster.wal.writer import WalWriter
from tests.live.faults.shim_processes import Lives, data_directory, listing, made, sync, write
from tests.support.waiting import DEADLINE_S

SEEDS = range(40)


class NothingSurvives(random.Random):
    """Of all power cuts the worst."""

    def choice(self, seq: Any) -> Any:
        return seq[0]

    def randint(self, a: int, b: int) -> int:
        return a


def power_cuts(
    work: Callable[[Path], None], look: Callable[[Path, Lost], object], *, on_disk: bool = False
) -> set[object]:
    """Do the same work and cut the power, once for each seed; all that was seen afterwards."""
    found = set()
    for seed in SEEDS:
        with data_directory(on_disk=on_disk) as data:
            with Shim(data):
                work(data)
            found.add(look(data, lose_unsynced(data, random.Random(seed))))
    return found


# -- bytes -------------------------------------------------------------------------------------------------


def test_what_was_synced_stays_and_what_was_not_is_sometimes_lost() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"synced")
        write(data / "log", 0, b"newer!")

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {b"synced", b"newer!"}


def test_sectors_survive_each_for_itself() -> None:
    old, new = b"o" * SECTOR_BYTES, b"n" * SECTOR_BYTES

    def work(data: Path) -> None:
        made(data / "log", old * 2)
        write(data / "log", 0, new * 2)

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {
        old + old, old + new, new + old, new + new
    }  # fmt: skip


def test_a_sector_is_as_some_write_left_it() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"....")
        write(data / "log", 0, b"ab")
        write(data / "log", 1, b"xy")

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {b"....", b"ab..", b"axy."}


def test_a_durable_write_keeps_its_own_range_and_no_other() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"......")
        write(data / "log", 0, b"aa")
        write(data / "log", 2, b"BB", flags=os.RWF_DSYNC)
        write(data / "log", 4, b"cc")

    found = power_cuts(work, lambda data, _: (data / "log").read_bytes())
    assert found == {b"..BB..", b"aaBB..", b"aaBBcc"}


def test_around_a_durable_write_an_older_one_may_still_be_lost() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"......")
        write(data / "log", 0, b"abcdef")
        write(data / "log", 2, b"CC", flags=os.RWF_DSYNC)

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {b"..CC..", b"abCCef"}


def test_a_write_that_came_while_a_sync_was_under_way_is_not_synced(monkeypatch: pytest.MonkeyPatch) -> None:
    real = os.fsync
    late: list[Callable[[], object]] = []

    def slow(descriptor: int) -> None:
        real(descriptor)
        for write_late in late:
            write_late()

    def work(data: Path) -> None:
        made(data / "log", b"......")
        write(data / "log", 0, b"ab")
        late.append(lambda: write(data / "log", 2, b"cd"))
        sync(data / "log")
        late.clear()

    monkeypatch.setattr(os, "fsync", slow)
    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {b"ab....", b"abcd.."}


def test_zeros_written_ahead_come_and_go_like_anything_else() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"x" * 100)
        write(data / "log", 0, bytes(100))

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {b"x" * 100, bytes(100)}


def test_a_length_that_was_not_synced_may_be_the_old_one() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"abc")
        descriptor = os.open(data / "log", os.O_RDWR)
        os.posix_fallocate(descriptor, 0, 2000)
        os.close(descriptor)

    assert power_cuts(work, lambda data, _: (data / "log").stat().st_size) == {3, 2000}


def test_a_cut_file_may_have_its_end_again_and_then_all_of_it() -> None:
    content = b"x" * 1500

    def work(data: Path) -> None:
        made(data / "log", content)
        descriptor = os.open(data / "log", os.O_RDWR)
        os.ftruncate(descriptor, 10)
        os.close(descriptor)

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {content, content[:10]}


def test_an_append_and_a_write_at_the_position_count_too() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"ab")
        end = os.open(data / "log", os.O_WRONLY | os.O_APPEND)
        os.write(end, b"cd")
        os.writev(end, [b"e", b"f"])
        os.close(end)
        start = os.open(data / "log", os.O_WRONLY)
        os.write(start, b"A")
        os.close(start)

    found = power_cuts(work, lambda data, _: (data / "log").read_bytes())
    assert {b"ab", b"Abcdef"} <= found
    assert all(isinstance(content, bytes) and content[1:2] == b"b" for content in found)


def test_a_file_opened_for_durable_writes_needs_no_sync() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"....")
        descriptor = os.open(data / "log", os.O_WRONLY | os.O_DSYNC)
        os.write(descriptor, b"safe")
        os.close(descriptor)

    assert power_cuts(work, lambda data, lost: ((data / "log").read_bytes(), bool(lost))) == {
        (b"safe", False)
    }


def test_with_a_lying_disk_what_was_synced_is_lost_as_well() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"....")
        with ShimControl(data / "shim") as control:
            control.syncs_lie()
        write(data / "log", 0, b"gone", flags=os.RWF_DSYNC)
        sync(data / "log")

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {b"....", b"gone"}


# -- names -------------------------------------------------------------------------------------------------


def test_a_new_file_may_vanish_although_its_bytes_were_synced() -> None:
    def work(data: Path) -> None:
        write(data / "new", 0, b"x")
        sync(data / "new")

    assert power_cuts(work, listing) == {(), (("new", b"x"),)}


def test_a_removed_file_may_come_back() -> None:
    def work(data: Path) -> None:
        made(data / "old", b"x")
        os.unlink(data / "old")

    assert power_cuts(work, listing) == {(), (("old", b"x"),)}


def test_a_rename_may_be_undone_and_what_it_replaced_is_there_again() -> None:
    def work(data: Path) -> None:
        made(data / "state", b"old")
        made(data / "state.tmp", b"new")
        os.replace(data / "state.tmp", data / "state")

    assert power_cuts(work, listing) == {
        (("state", b"new"),),
        (("state", b"old"), ("state.tmp", b"new")),
    }


def test_a_rename_does_not_make_the_bytes_durable() -> None:
    def work(data: Path) -> None:
        write(data / "a.tmp", 0, b"new")
        os.rename(data / "a.tmp", data / "a")
        sync(data)

    assert power_cuts(work, listing) == {(("a", b""),), (("a", b"new"),)} | {(("a", bytes(3)),)}


def test_a_directory_takes_along_what_is_in_it() -> None:
    def work(data: Path) -> None:
        os.mkdir(data / "wal")
        made(data / "wal" / "1", b"x")

    assert power_cuts(work, lambda data, _: (data / "wal" / "1").exists()) == {False, True}


def test_after_a_sync_of_the_directory_names_stay() -> None:
    def work(data: Path) -> None:
        made(data / "a", b"x")
        os.rename(data / "a", data / "b")
        sync(data)

    assert power_cuts(work, lambda data, lost: (listing(data), bool(lost))) == {((("b", b"x"),), False)}


def test_a_number_of_a_removed_file_says_nothing_about_the_next_file_that_has_it() -> None:
    def work(data: Path) -> None:
        made(data / "a", b"synced" * 100)
        write(data / "a", 0, b"unsynced" * 60)
        os.unlink(data / "a")
        sync(data)
        for name in ("b", "c", "d"):  # one of them gets its inode, on ext4
            write(data / name, 1000, b"fresh", flags=os.RWF_DSYNC)
        sync(data)

    found = power_cuts(work, listing, on_disk=True)
    assert found == {tuple((name, bytes(1000) + b"fresh") for name in "bcd")}


# -- lives -------------------------------------------------------------------------------------------------


def test_a_later_life_makes_nothing_durable_that_it_does_not_sync() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"old")

    found = set()
    for seed in SEEDS:
        with data_directory() as data:
            with Shim(data):
                work(data)
                write(data / "log", 0, b"new")
            with Shim(data):
                write(data / "other", 0, b"x")
            lose_unsynced(data, random.Random(seed))
            found.add((data / "log").read_bytes())
    assert found == {b"old", b"new"}


def test_nothing_is_lost_twice(tmp_path: Path) -> None:
    with Shim(tmp_path):
        made(tmp_path / "log", b"old")
        write(tmp_path / "log", 0, b"new")
    assert (tmp_path / "log").read_bytes() == b"new", "a kill alone is no power cut"
    lose_unsynced(tmp_path, random.Random(1))
    kept = (tmp_path / "log").read_bytes()
    again = [lose_unsynced(tmp_path, random.Random(seed)) for seed in SEEDS]
    assert not any(again) and (tmp_path / "log").read_bytes() == kept
    assert str(again[0]) == "everything had been synced"


def test_the_power_of_a_running_node_is_not_cut(tmp_path: Path) -> None:
    with Shim(tmp_path), pytest.raises(ConfigError, match="a node runs there"):
        lose_unsynced(tmp_path, random.Random(1), wait_s=0.0)
    with Shim(tmp_path), pytest.raises(ConfigError, match="a node runs there"):
        Shim(tmp_path)


def test_a_power_cut_waits_for_a_thread_that_outlives_its_process(tmp_path: Path) -> None:
    with Shim(tmp_path):
        made(tmp_path / "log", b"old")
        write(tmp_path / "log", 0, b"new")
    late = Lives(tmp_path)
    timer = threading.Timer(0.2, late.end)
    timer.start()
    lose_unsynced(tmp_path, random.Random(1), wait_s=60.0)
    timer.join()


def test_a_directory_that_no_shim_has_watched_loses_nothing(tmp_path: Path) -> None:
    (tmp_path / "wal").write_bytes(b"x")
    assert not lose_unsynced(tmp_path, random.Random(1))


def test_the_record_is_emptied_as_soon_as_everything_is_synced(tmp_path: Path) -> None:
    with Shim(tmp_path):
        made(tmp_path / "log", bytes(8 << 10))
        descriptor = os.open(tmp_path / "log", os.O_RDWR)
        for turn in range(200):
            os.pwritev(descriptor, [bytes([turn + 1]) * 4096], 4096 * (turn % 2), os.RWF_DSYNC)
        os.close(descriptor)
        assert (tmp_path / SIDE_NAME / "log").stat().st_size < 300 << 10
        write(tmp_path / "log", 0, b"unsynced")
    content = (tmp_path / "log").read_bytes()
    lose_unsynced(tmp_path, random.Random(3))
    assert (tmp_path / "log").read_bytes()[8:] == content[8:]


def test_a_record_cut_anywhere_is_a_record_of_what_came_before(tmp_path: Path) -> None:
    with Shim(tmp_path):
        made(tmp_path / "log", b"old")
        write(tmp_path / "log", 0, b"new")
        os.unlink(tmp_path / "log")
        record = (tmp_path / SIDE_NAME / "log").read_bytes()
    whole = read_record(record)
    assert whole.changes and whole.names
    serials = [read_record(record[:end]).serial for end in range(len(record) + 1)]
    assert serials == sorted(serials) and serials[0] == 0 and serials[-1] == whole.serial > 2


def test_a_record_that_does_not_fit_on_the_disk_leaves_no_half_of_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = os.pwrite
    calls = []
    old = bytes(4999) + b"o"

    def half(descriptor: int, data: memoryview, position: int) -> int:
        calls.append(position)
        if len(calls) == 1:
            return real(descriptor, data[: len(data) - 10], position)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with Shim(tmp_path):
        made(tmp_path / "log", old)
        monkeypatch.setattr(power_cut, "_pwrite", half)
        with pytest.raises(OSError, match="No space left"):
            write(tmp_path / "log", 0, b"n" * 5000)
        monkeypatch.undo()
        assert len(calls) == 2
        write(tmp_path / "log", 4000, b"ab")  # its record ends where the other would read on
    lose_unsynced(tmp_path, NothingSurvives())
    assert (tmp_path / "log").read_bytes() == old


WRITER = """
import os, sys
from pathlib import Path
from azimuth.cluster.live import unsynced
from azimuth.cluster.live.faults.shim import Shim, ShimControl
data = Path(sys.argv[1])
with Shim(data):
    log = os.open(data / "log", os.O_RDWR | os.O_CREAT)
    os.posix_fallocate(log, 0, 1 << 20)
    os.fsync(log)
    directory = os.open(data, os.O_RDONLY)
    os.fsync(directory)
    for turn in range(1, 1 << 30):
        place = turn % 300 * 1000
        os.pwrite(log, b"torn" * 250, (place + 1000) % 300000)  # where the next one will be
        os.pwritev(log, [turn.to_bytes(8, "little") * 125], place, os.RWF_DSYNC)
        os.write(1, turn.to_bytes(8, "little"))
"""


def test_a_process_killed_at_any_moment_keeps_what_it_was_told_is_durable(tmp_path: Path) -> None:
    rng = random.Random(4)
    lost = 0
    for incarnation in range(4):
        data = tmp_path / str(incarnation)
        writer = subprocess.Popen([sys.executable, "-P", "-c", WRITER, str(data)], stdout=subprocess.PIPE)
        assert writer.stdout is not None
        acked = writer.stdout.read(8 * rng.randint(1, 350))
        writer.send_signal(signal.SIGKILL)
        rest, _ = writer.communicate(timeout=DEADLINE_S)
        said = acked + rest
        last = int.from_bytes(said[len(said) // 8 * 8 - 8 : len(said) // 8 * 8], "little")
        assert last > 0
        lost += bool(lose_unsynced(data, rng))
        content = (data / "log").read_bytes()
        for turn in range(max(1, last - 290), last):  # the one behind `last` may be half over
            place = turn % 300 * 1000
            assert content[place : place + 1000] == turn.to_bytes(8, "little") * 125, turn
    assert lost


# -- the real log ------------------------------------------------------------------------------------------


def live_of_a_log(data: Path, turn: int, *, lie: bool = False) -> list[Entry]:
    """Open the journal, write some batches and leave it as a killed process would. What was acknowledged."""
    entries = []
    with Shim(data) as shim:
        shim.control.syncs_lie(lie)
        directory = RealDirectory(data / "wal")
        try:
            journal = WalWriter.open(directory, "cluster/n", 8192)
            index = journal.recovered.positions.last_index
            for number in range(12):
                index = Index(index + 1)
                payload = f"{turn}.{number}.".encode() * (number * 17 + 1)
                entry = Entry(index, Term(turn + 1), EntryKind.EFFECTS, payload)
                journal.write([(HardState(Term(turn + 1), NodeId("n")), [entry])])
                entries.append(entry)
                journal.idle()
            journal.close()
        finally:
            directory.close()
    return entries


def entries_of_a_log(data: Path) -> list[tuple[int, int]]:
    directory = RealDirectory(data / "wal")
    try:
        positions = WalWriter.open(directory, "cluster/n", 8192).recovered.positions
        return [(index, positions.term(index)) for index in range(1, positions.last_index + 1)]
    finally:
        directory.close()


def test_the_log_keeps_every_batch_over_power_cuts() -> None:
    for seed in range(15):
        with data_directory() as data:
            acked: list[tuple[int, int]] = []
            for turn in range(3):
                acked += [(entry.index, entry.term) for entry in live_of_a_log(data, turn)]
                lose_unsynced(data, random.Random(seed))
            assert entries_of_a_log(data) == acked, seed


def test_on_a_lying_disk_the_log_loses_batches() -> None:
    """Or the test above would prove nothing."""
    damaged = 0
    for seed in range(15):
        with data_directory() as data:
            acked = [(entry.index, entry.term) for entry in live_of_a_log(data, 0)]
            acked += [(entry.index, entry.term) for entry in live_of_a_log(data, 1, lie=True)]
            lose_unsynced(data, random.Random(seed))
            try:
                damaged += entries_of_a_log(data) != acked
            except WalCorrupt:
                damaged += 1
    assert damaged
