"""Tests of which changes a simulated power cut may lose and which it must keep, with hand-written cases.

The tests run under the shim in this process, so the functions of `os` that they call are the patched ones.
"""

import errno
import os
import random
import shutil
import signal
import stat
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from azimuth.cluster.errors import ConfigError, WalCorrupt
from azimuth.cluster.live.faults import power_cut
from azimuth.cluster.live.faults.power_cut import (
    SECTOR_BYTES,
    SIDE_NAME,
    Lost,
    NothingSurvives,
    lose_unsynced,
    read_record,
)
from azimuth.cluster.live.faults.shim import RWF_DSYNC, Shim, ShimControl
from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.system.directory import RealDirectory
from azimuth.cluster.types import Index, NodeId, Term
from azimuth.cluster.wal.writer import WalWriter
from tests.live.faults import write_flags
from tests.live.faults.shim_processes import ShimRuns, data_directory, listing, made, sync, write
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.nightly

SEEDS = range(40)


def power_cuts(
    work: Callable[[Path], None], observe: Callable[[Path, Lost], object], *, on_disk: bool = False
) -> set[object]:
    """Run `work` and cut the power once for each seed, and return the set of states observed afterwards."""
    found = set()
    for seed in SEEDS:
        with data_directory(on_disk=on_disk) as data:
            with Shim(data):
                work(data)
            found.add(observe(data, lose_unsynced(data, random.Random(seed))))
    return found


# -- bytes -------------------------------------------------------------------------------------------------


def test_synced_data_survives_and_unsynced_data_may_be_lost() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"synced")
        write(data / "log", 0, b"newer!")

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {b"synced", b"newer!"}


def test_sectors_survive_independently() -> None:
    old, new = b"o" * SECTOR_BYTES, b"n" * SECTOR_BYTES

    def work(data: Path) -> None:
        made(data / "log", old * 2)
        write(data / "log", 0, new * 2)

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {
        old + old, old + new, new + old, new + new
    }  # fmt: skip


def test_sector_keeps_a_prefix_of_its_writes() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"....")
        write(data / "log", 0, b"ab")
        write(data / "log", 1, b"xy")

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {b"....", b"ab..", b"axy."}


def test_a_durable_write_keeps_its_own_range_and_no_other() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"......")
        write(data / "log", 0, b"aa")
        write(data / "log", 2, b"BB", flags=RWF_DSYNC)
        write(data / "log", 4, b"cc")

    found = power_cuts(work, lambda data, _: (data / "log").read_bytes())
    assert found == {b"..BB..", b"aaBB..", b"aaBBcc"}


def test_older_write_around_a_durable_write_may_still_be_lost() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"......")
        write(data / "log", 0, b"abcdef")
        write(data / "log", 2, b"CC", flags=RWF_DSYNC)

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {b"..CC..", b"abCCef"}


def test_write_during_a_sync_is_not_synced(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_unsynced_zeros_may_be_lost_like_any_other_data() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"x" * 100)
        write(data / "log", 0, bytes(100))

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {b"x" * 100, bytes(100)}


def test_unsynced_length_change_may_be_lost() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"abc")
        descriptor = os.open(data / "log", os.O_RDWR)
        os.posix_fallocate(descriptor, 0, 2000)
        os.close(descriptor)

    assert power_cuts(work, lambda data, _: (data / "log").stat().st_size) == {3, 2000}


def test_undone_truncation_restores_all_removed_bytes() -> None:
    content = b"x" * 1500

    def work(data: Path) -> None:
        made(data / "log", content)
        descriptor = os.open(data / "log", os.O_RDWR)
        os.ftruncate(descriptor, 10)
        os.close(descriptor)

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {content, content[:10]}


def test_truncation_by_open_may_be_undone() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"old")
        os.close(os.open(data / "log", os.O_WRONLY | os.O_TRUNC))

    assert power_cuts(work, lambda data, _: (data / "log").read_bytes()) == {b"old", b""}


def test_appends_and_writes_at_the_file_position_are_tracked() -> None:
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


def test_lying_disk_may_lose_synced_data() -> None:
    def work(data: Path) -> None:
        made(data / "log", b"....")
        with ShimControl(data / "shim") as control:
            control.syncs_lie()
        write(data / "log", 0, b"gone", flags=RWF_DSYNC)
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


def test_undone_rename_restores_the_replaced_file() -> None:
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


def test_unsynced_directory_may_vanish_with_its_contents() -> None:
    def work(data: Path) -> None:
        os.mkdir(data / "wal")
        made(data / "wal" / "1", b"x")

    assert power_cuts(work, lambda data, _: (data / "wal" / "1").exists()) == {False, True}


def tree(data: Path, _: object) -> str:
    paths = (str(path.relative_to(data)) for path in data.rglob("*"))
    return " ".join(sorted(path for path in paths if not path.startswith("shim")))


def test_unsynced_rename_of_a_directory_may_be_undone() -> None:
    def work(data: Path) -> None:
        os.mkdir(data / "wal")
        sync(data)
        made(data / "wal" / "1", b"x")
        os.rename(data / "wal", data / "aside")
        os.mkdir(data / "wal")

    assert power_cuts(work, tree) == {"wal wal/1", "aside aside/1", "aside aside/1 wal"}


def test_undone_rename_restores_the_replaced_directory() -> None:
    def work(data: Path) -> None:
        os.mkdir(data / "wal")
        os.mkdir(data / "aside")
        sync(data)
        write(data / "aside" / "1", 0, b"x")
        os.rename(data / "aside", data / "wal")

    assert power_cuts(work, tree) == {"aside wal", "aside aside/1 wal", "wal", "wal wal/1"}


@pytest.mark.parametrize("is_synced", [False, True])
def test_entries_of_a_renamed_directory_need_their_own_sync(is_synced: bool) -> None:
    def work(data: Path) -> None:
        os.mkdir(data / "new")
        directory = os.open(data / "new", os.O_RDONLY)
        write(data / "new" / "1", 0, b"x")
        os.rename(data / "new", data / "wal")
        sync(data)
        if is_synced:
            os.fsync(directory)
        os.close(directory)

    assert power_cuts(work, tree) == ({"wal wal/1"} if is_synced else {"wal", "wal wal/1"})


def test_files_of_a_removed_directory_do_not_appear_in_a_new_one_of_that_name() -> None:
    def work(data: Path) -> None:
        os.mkdir(data / "wal")
        made(data / "wal" / "1", b"x")
        shutil.rmtree(data / "wal")
        os.mkdir(data / "wal")
        sync(data)

    assert power_cuts(work, tree) == {"wal"}


@pytest.mark.parametrize("is_synced", [False, True])
def test_bytes_of_a_dump_from_the_engine_need_a_sync(is_synced: bool) -> None:
    def work(data: Path) -> None:
        os.mkdir(data / "engine")
        (data / "engine" / "dump").write_bytes(b"keys")
        os.replace(data / "engine" / "dump", data / "snapshot")
        sync(data)
        if is_synced:
            sync(data / "snapshot")

    found = power_cuts(work, lambda data, _: (data / "snapshot").read_bytes())
    assert found == ({b"keys"} if is_synced else {b"keys", bytes(4), b""})


def test_directory_sync_makes_names_durable() -> None:
    def work(data: Path) -> None:
        made(data / "a", b"x")
        os.rename(data / "a", data / "b")
        sync(data)

    assert power_cuts(work, lambda data, lost: (listing(data), bool(lost))) == {((("b", b"x"),), False)}


def test_changes_to_a_removed_file_do_not_affect_a_file_that_reuses_its_inode() -> None:
    def work(data: Path) -> None:
        made(data / "a", b"synced" * 100)
        write(data / "a", 0, b"unsynced" * 60)
        os.unlink(data / "a")
        sync(data)
        for name in ("b", "c", "d"):  # on ext4, one of these reuses the inode
            write(data / name, 1000, b"fresh", flags=RWF_DSYNC)
        sync(data)

    found = power_cuts(work, listing, on_disk=True)
    assert found == {tuple((name, bytes(1000) + b"fresh") for name in "bcd")}


@pytest.mark.parametrize("kind", [stat.S_IFREG, stat.S_IFSOCK], ids=["file", "socket"])
def test_changes_to_a_removed_file_do_not_affect_what_is_created_without_the_shim(kind: int) -> None:
    for _ in SEEDS:  # another process may take the inode
        with data_directory(on_disk=True) as data:
            with Shim(data):
                made(data / "a", b"synced")
                write(data / "a", 0, b"newer!")
                os.unlink(data / "a")
                sync(data)
            os.mknod(data / "b", kind | 0o600)  # on ext4, this reuses the inode
            assert not lose_unsynced(data, NothingSurvives())
            assert (data / "b").stat().st_size == 0


# -- restarts ----------------------------------------------------------------------------------------------


def test_restart_does_not_make_earlier_writes_durable() -> None:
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


def test_second_power_cut_loses_nothing_more(tmp_path: Path) -> None:
    with Shim(tmp_path):
        made(tmp_path / "log", b"old")
        write(tmp_path / "log", 0, b"new")
    assert (tmp_path / "log").read_bytes() == b"new", "a kill alone is no power cut"
    lose_unsynced(tmp_path, random.Random(1))
    kept = (tmp_path / "log").read_bytes()
    again = [lose_unsynced(tmp_path, random.Random(seed)) for seed in SEEDS]
    assert not any(again) and (tmp_path / "log").read_bytes() == kept
    assert str(again[0]) == "everything had been synced"


def test_directory_of_a_running_node_is_refused(tmp_path: Path) -> None:
    with Shim(tmp_path), pytest.raises(ConfigError, match="a node runs there"):
        lose_unsynced(tmp_path, random.Random(1), wait_s=0.0)
    with Shim(tmp_path), pytest.raises(ConfigError, match="a node runs there"):
        Shim(tmp_path)


def test_a_power_cut_waits_for_a_thread_that_outlives_its_process(tmp_path: Path) -> None:
    with Shim(tmp_path):
        made(tmp_path / "log", b"old")
        write(tmp_path / "log", 0, b"new")
    late = ShimRuns(tmp_path)
    timer = threading.Timer(0.2, late.end)
    timer.start()
    lose_unsynced(tmp_path, random.Random(1), wait_s=60.0)
    timer.join()


def test_a_directory_that_no_shim_has_watched_loses_nothing(tmp_path: Path) -> None:
    (tmp_path / "wal").write_bytes(b"x")
    assert not lose_unsynced(tmp_path, random.Random(1))


def test_undo_log_is_truncated_once_everything_is_synced(tmp_path: Path) -> None:
    with Shim(tmp_path):
        made(tmp_path / "log", bytes(8 << 10))
        descriptor = os.open(tmp_path / "log", os.O_RDWR)
        for turn in range(200):
            os.pwritev(descriptor, [bytes([turn + 1]) * 4096], 4096 * (turn % 2), RWF_DSYNC)
        os.close(descriptor)
        assert (tmp_path / SIDE_NAME / "log").stat().st_size < 300 << 10
        write(tmp_path / "log", 0, b"unsynced")
    content = (tmp_path / "log").read_bytes()
    lose_unsynced(tmp_path, random.Random(3))
    assert (tmp_path / "log").read_bytes()[8:] == content[8:]


def test_undo_log_truncated_at_any_byte_is_a_valid_prefix(tmp_path: Path) -> None:
    with Shim(tmp_path):
        made(tmp_path / "log", b"old")
        write(tmp_path / "log", 0, b"new")
        os.unlink(tmp_path / "log")
        record = (tmp_path / SIDE_NAME / "log").read_bytes()
    whole = read_record(record)
    assert whole.changes and whole.names
    serials = [read_record(record[:end]).serial for end in range(len(record) + 1)]
    assert serials == sorted(serials) and serials[0] == 0 and serials[-1] == whole.serial > 2


def test_partial_undo_record_is_removed_when_the_disk_is_full(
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
        write(tmp_path / "log", 4000, b"ab")  # this record is shorter than the failed one
    lose_unsynced(tmp_path, NothingSurvives())
    assert (tmp_path / "log").read_bytes() == old


WRITER = """
import os, runpy, sys
from pathlib import Path
from azimuth.cluster.live.faults import power_cut as unsynced
from azimuth.cluster.live.faults.shim import RWF_DSYNC, Shim, ShimControl
data = Path(sys.argv[1])
os.pwritev = runpy.run_path(sys.argv[2])["pwritev"]
with Shim(data):
    log = os.open(data / "log", os.O_RDWR | os.O_CREAT)
    os.posix_fallocate(log, 0, 1 << 20)
    os.fsync(log)
    directory = os.open(data, os.O_RDONLY)
    os.fsync(directory)
    for turn in range(1, 1 << 30):
        place = turn % 300 * 1000
        os.pwrite(log, b"torn" * 250, (place + 1000) % 300000)  # where the next one will be
        os.pwritev(log, [turn.to_bytes(8, "little") * 125], place, RWF_DSYNC)
        os.write(1, turn.to_bytes(8, "little"))
"""


def test_killed_process_keeps_every_acknowledged_durable_write(tmp_path: Path) -> None:
    rng = random.Random(4)
    lost = 0
    for incarnation in range(4):
        data = tmp_path / str(incarnation)
        argv = [sys.executable, "-P", "-c", WRITER, data, write_flags.__file__]
        writer = subprocess.Popen(argv, stdout=subprocess.PIPE)
        assert writer.stdout is not None
        acked = writer.stdout.read(8 * rng.randint(1, 350))
        writer.send_signal(signal.SIGKILL)
        rest, _ = writer.communicate(timeout=DEADLINE_S)
        output = acked + rest
        last = int.from_bytes(output[len(output) // 8 * 8 - 8 : len(output) // 8 * 8], "little")
        assert last > 0
        lost += bool(lose_unsynced(data, rng))
        content = (data / "log").read_bytes()
        for turn in range(max(1, last - 290), last):  # the write after `last` may be incomplete
            place = turn % 300 * 1000
            assert content[place : place + 1000] == turn.to_bytes(8, "little") * 125, turn
    assert lost


# -- the real WAL ------------------------------------------------------------------------------------------


def write_wal(data: Path, turn: int, *, lie: bool = False) -> list[Entry]:
    """Open the WAL under the shim, write some batches, and return the acknowledged entries. Unsynced changes
    stay unsynced, as after a kill."""
    entries = []
    with Shim(data) as shim:
        shim.control.syncs_lie(lie)
        directory = RealDirectory(data / "wal")
        try:
            wal = WalWriter.open(directory, "cluster/n", 8192)
            index = wal.recovered.positions.last_index
            for number in range(12):
                index = Index(index + 1)
                payload = f"{turn}.{number}.".encode() * (number * 17 + 1)
                entry = Entry(index, Term(turn + 1), EntryKind.EFFECTS, payload)
                wal.write([(HardState(Term(turn + 1), NodeId("n")), [entry])])
                entries.append(entry)
                wal.idle()
            wal.close()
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


def test_wal_keeps_every_batch_across_power_cuts() -> None:
    for seed in range(15):
        with data_directory() as data:
            acked: list[tuple[int, int]] = []
            for turn in range(3):
                acked += [(entry.index, entry.term) for entry in write_wal(data, turn)]
                lose_unsynced(data, random.Random(seed))
            assert entries_of_a_log(data) == acked, seed


def test_wal_loses_batches_on_a_lying_disk() -> None:
    """A control for the previous test: the simulated power cut can lose data."""
    damaged = 0
    for seed in range(15):
        with data_directory() as data:
            acked = [(entry.index, entry.term) for entry in write_wal(data, 0)]
            acked += [(entry.index, entry.term) for entry in write_wal(data, 1, lie=True)]
            lose_unsynced(data, random.Random(seed))
            try:
                damaged += entries_of_a_log(data) != acked
            except WalCorrupt:
                damaged += 1
    assert damaged
