"""Tests that published snapshots stay complete through power cuts, kills, failed syncs and full disks."""

from collections.abc import Callable
from typing import Any

import pytest

from azimuth.cluster.errors import SnapshotInvalid, WalCorrupt
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.shard.snapshot import store
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.sim.kernel.disk import SimFile
from azimuth.cluster.types import Index, NullLog, Term
from azimuth.cluster.wal.format import Directory
from tests.shard.snapshot.harness import (
    CLUSTER,
    SHARD,
    Disk,
    Failing,
    cut_everywhere,
    data_of,
    files_of,
    make,
    new_disk,
    settle,
    snapshot_of,
)
from tests.support.memory_storage import MemoryStorage

OLD, NEW = snapshot_of(10), snapshot_of(20)


def loaded(disk: Disk, *, part: bool = False) -> list[Snapshot]:
    """Load and verify the published snapshots and return them. Assert that any other file is quarantined or,
    with `part`, a partial transfer."""
    disk.begin()
    found = store.load(disk)
    for snapshot in found:
        store.verify(disk, snapshot)
    tolerated = (".bad", ".part", ".note") if part else (".bad",)
    assert sorted(name for name in disk.list() if not name.endswith(tolerated)) == files_of(*found)
    assert store.load(disk) == found
    return found


def log_of(first: int, last: int, term: int = 1) -> MemoryStorage:
    log = MemoryStorage(
        None, [Entry(Index(at), Term(term), EntryKind.NOOP, b"") for at in range(1, last + 1)]
    )
    if first > 1:
        log.mark_snapshot(SnapshotMark(Index(last), Term(term)))
        log.compact(Index(first - 1))
    return log


def with_two() -> Disk:
    world, disk = new_disk()
    make(disk, OLD)
    make(disk, NEW)
    settle(world, disk)
    return disk


# -- crashes at every instant --


def test_publishing_is_atomic_under_power_cuts() -> None:
    seen = set()
    for disk in cut_everywhere(lambda disk: make(disk, OLD), lambda disk: make(disk, NEW)):
        found = loaded(disk)
        assert found in ([OLD], [OLD, NEW])
        seen.add(len(found))
    assert seen == {1, 2}


def test_published_snapshot_survives_a_power_cut() -> None:
    for seed in range(20):
        world, disk = new_disk(seed)
        make(disk, NEW)
        settle(world, disk)
        disk.on_power_cut()
        assert loaded(disk) == [NEW]


def test_removal_is_atomic_under_power_cuts() -> None:
    seen = set()

    def prepare(disk: Disk) -> None:
        make(disk, OLD)
        make(disk, NEW)

    for disk in cut_everywhere(prepare, lambda disk: store.remove(disk, OLD)):
        found = loaded(disk)
        assert found in ([OLD, NEW], [NEW])
        seen.add(len(found))
    assert seen == {1, 2}


def test_quarantine_is_atomic_under_power_cuts() -> None:
    for disk in cut_everywhere(lambda disk: make(disk, OLD), lambda disk: store.quarantine(disk, OLD.name)):
        assert loaded(disk) in ([OLD], [])


def test_snapshot_with_the_same_index_never_mixes_files_with_the_old_one() -> None:
    other = snapshot_of(10, data_of(99))
    seen = set()
    for disk in cut_everywhere(lambda disk: make(disk, OLD), lambda disk: make(disk, other, data_of(99))):
        found = loaded(disk)  # fails if the data and the manifest come from different snapshots
        assert found in ([OLD], [], [other])
        seen.add(found[0].sha256 if found else "")
    assert len(seen) == 3


def receive(directory: Directory, snapshot: Snapshot, *, note_every: int = 1000, chunk: int = 500) -> None:
    """Write a snapshot in chunks as a receiver does, resuming where possible."""
    data = data_of(snapshot.index)
    noted = position = store.begin_part(directory, snapshot)
    while position < snapshot.size:
        piece = data[position : position + chunk]
        note = position + len(piece) - noted >= note_every
        store.write_part(directory, snapshot, position, piece, note=note)
        position += len(piece)
        noted = position if note else noted
    store.finish_part(directory, snapshot)


def test_transfer_resumes_from_the_durable_position_after_a_power_cut() -> None:
    resumed = set()
    for disk in cut_everywhere(lambda disk: make(disk, OLD), lambda disk: receive(disk, NEW), seeds=(1, 2)):
        found = loaded(disk, part=True)
        if found == [OLD]:
            disk.begin()
            position = store.begin_part(disk, NEW)
            assert disk.content(NEW.name + ".part")[:position] == data_of(NEW.index)[:position]
            resumed.add(position)
            receive(disk, NEW)
        assert loaded(disk) == [OLD, NEW]
    assert resumed == {0, 1000, 2000, 3000}


# -- disk errors --


@pytest.mark.parametrize("work", [lambda disk: make(disk, NEW), lambda disk: receive(disk, NEW)])
def test_disk_error_publishes_nothing_partial_and_a_retry_succeeds(
    work: Callable[[Directory], None],
) -> None:
    for fail_at in range(1, 100):
        for cut in (False, True):
            world, disk = new_disk(fail_at)
            make(disk, OLD)
            settle(world, disk)
            failing = Failing(disk, fail_at)
            disk.begin()
            try:
                work(failing)
            except OSError:
                assert failing.failed
            if not failing.failed:
                assert fail_at > 6
                return
            settle(world, disk)
            disk.on_power_cut() if cut else disk.on_kill()
            assert loaded(disk, part=True) in ([OLD], [OLD, NEW])
            if NEW.name + ".json" not in disk.names:
                work(disk)
            settle(world, disk)
            disk.on_power_cut()
            assert loaded(disk) == [OLD, NEW]
    raise AssertionError("it never came to an end")


def test_failed_publish_of_a_partial_file_does_not_block_the_retry() -> None:
    """There is no restart in between, which would clean up."""
    for fail_at in range(1, 100):
        world, disk = new_disk(fail_at)
        make(disk, OLD)
        data = data_of(NEW.index)
        store.begin_part(disk, NEW)
        store.write_part(disk, NEW, 0, data[:2000], note=True)
        store.write_part(disk, NEW, 2000, data[2000:], note=False)
        settle(world, disk)
        disk.begin()
        failing = Failing(disk, fail_at)
        try:
            store.finish_part(failing, NEW)
        except OSError:
            assert failing.failed
            assert NEW.name + ".rdb" not in disk.list(), "as large as the next part, and unused"
            receive(disk, NEW)
        assert disk.list() == files_of(OLD, NEW)
        if not failing.failed:
            assert fail_at > 6
            return
    raise AssertionError("it never came to an end")


def test_full_disk_leaves_no_partial_file() -> None:
    class Greedy(Disk):
        """A disk that allocates part of a file before it reports that it is full."""

        def create(self, name: str, size: int) -> SimFile:
            super().create(name, size // 2)
            raise OSError(28, "No space left on device")

    world, disk = new_disk()
    greedy = Greedy(world, disk.rng)
    with pytest.raises(OSError):
        store.begin_part(greedy, NEW)
    assert greedy.list() == []


def test_sweeping_spares_snapshots_quarantine_and_parts() -> None:
    disk = with_two()
    spared = [*files_of(OLD, NEW), "snapshot-000000000030.part", "snapshot-000000000030.note", "x.tmp.bad"]
    gone = ["snapshot-000000000030.tmp", "snapshot-000000000030.tmp.moving", "y.json.tmp", "z.rdb"]
    for name in [*spared[4:], *gone]:
        disk.put(name, b"x")
    store.sweep(disk)
    assert disk.list() == sorted(spared)


# -- startup --


@pytest.mark.parametrize(
    "manifest",
    [b"", b"{}", NEW.encode()[:-30], b"\xff" * 700, snapshot_of(21).encode(), bytes(700)],
    ids=["empty", "no fields", "cut", "no text", "of another", "zeros"],
)
def test_damaged_manifest_is_quarantined(manifest: bytes) -> None:
    disk = with_two()
    disk.put(NEW.name + ".json", manifest)
    assert loaded(disk) == [OLD]
    assert {NEW.name + ".json.bad", NEW.name + ".rdb.bad"} <= set(disk.list())


def test_snapshot_with_missing_or_truncated_data_is_quarantined() -> None:
    disk = with_two()
    disk.put(NEW.name + ".rdb", data_of(20)[:-1])
    disk.unlink(OLD.name + ".rdb")
    assert loaded(disk) == []
    assert disk.list() == [NEW.name + ".json.bad", NEW.name + ".rdb.bad"]  # the last one only


def test_the_parts_of_an_obsolete_transfer_are_removed() -> None:
    disk = with_two()
    for index in (15, 20, 30):
        disk.put(f"snapshot-{index:012d}.part", b"x")
        disk.put(f"snapshot-{index:012d}.note", b"x")
    store.load(disk)
    needed = ["snapshot-000000000030.note", "snapshot-000000000030.part"]
    assert disk.list() == sorted([*files_of(OLD, NEW), *needed])
    make(disk, snapshot_of(29))  # publishing removes them too, without a restart
    assert disk.list() == sorted([*files_of(OLD, NEW, snapshot_of(29)), *needed])
    make(disk, snapshot_of(31))
    assert disk.list() == files_of(OLD, NEW, snapshot_of(29), snapshot_of(31))


def test_a_node_starts_from_the_newest() -> None:
    opened = store.open_store(with_two(), log_of(11, 30), CLUSTER, SHARD)
    assert opened == store.Opened([OLD, NEW], NEW, install=False)


def test_without_snapshots_a_node_starts_from_the_beginning_of_its_log() -> None:
    assert store.open_store(new_disk()[1], log_of(1, 30), CLUSTER, SHARD) == store.Opened([], None, False)
    assert store.open_store(new_disk()[1], log_of(1, 0), CLUSTER, SHARD) == store.Opened([], None, False)


def test_corrupt_newest_snapshot_falls_back_to_the_previous_one() -> None:
    disk = with_two()
    disk.names[NEW.name + ".rdb"].rot(1234, 5)
    opened = store.open_store(disk, log_of(11, 30), CLUSTER, SHARD)
    assert opened == store.Opened([OLD], OLD, install=False)
    assert NEW.name + ".rdb.bad" in disk.list()


@pytest.mark.parametrize("suffix", [".rdb", ".json"])
def test_unreadable_newest_snapshot_falls_back_to_the_previous_one(suffix: str) -> None:
    disk = with_two()
    file = disk.names[NEW.name + suffix]

    class Unreadable(type(file)):  # type: ignore[misc]  # the class of a value
        __slots__ = ()

        def read(self, position: int, size: int) -> bytes:
            raise OSError(5, "Input/output error")

    file.__class__ = Unreadable
    events = Events()
    opened = store.open_store(disk, log_of(11, 30), CLUSTER, SHARD, events)
    assert opened.start == OLD
    assert events.quarantined == [NEW.name]


class Events(NullLog):
    def __init__(self) -> None:
        self.quarantined: list[object] = []

    def error(self, event: str, **fields: object) -> None:
        assert event == "snapshot_quarantined" and fields["reason"]
        self.quarantined.append(fields["name"])


def test_every_quarantined_snapshot_is_logged() -> None:
    world, disk = new_disk()
    for snapshot in (OLD, NEW, snapshot_of(30, cluster_id="c2")):
        make(disk, snapshot)
    settle(world, disk)
    disk.names[NEW.name + ".rdb"].rot(1234, 5)
    disk.put(OLD.name + ".json", b"{}")
    events = Events()
    assert store.open_store(disk, log_of(1, 30), CLUSTER, SHARD, events).start is None
    assert events.quarantined == [OLD.name, "snapshot-000000000030", NEW.name]


def test_log_that_starts_after_all_usable_snapshots_is_corrupt() -> None:
    disk = with_two()
    disk.names[NEW.name + ".rdb"].rot(7, 0)
    with pytest.raises(WalCorrupt, match="the log begins at 12, and no snapshot covers what was before"):
        store.open_store(disk, log_of(12, 30), CLUSTER, SHARD)
    assert loaded(disk) == [OLD]  # kept, because it is the only data left once the log is set aside
    assert store.open_store(disk, log_of(1, 0), CLUSTER, SHARD) == store.Opened([OLD], OLD, install=True)


def test_node_starts_from_a_complete_log_if_all_snapshots_are_corrupt() -> None:
    disk = with_two()
    for snapshot in (OLD, NEW):
        disk.names[snapshot.name + ".rdb"].rot(7, 0)
    assert store.open_store(disk, log_of(1, 30), CLUSTER, SHARD) == store.Opened([], None, False)


@pytest.mark.parametrize("changed", [{"cluster_id": "c2"}, {"shard": "0002"}])
def test_a_foreign_snapshot_is_never_used(changed: dict[str, Any]) -> None:
    world, disk = new_disk()
    make(disk, OLD)
    make(disk, snapshot_of(20, **changed))
    settle(world, disk)
    assert store.open_store(disk, log_of(1, 30), CLUSTER, SHARD).start == OLD
    assert NEW.name + ".rdb.bad" in disk.list()


@pytest.mark.parametrize(
    ("log", "install"),
    [
        (log_of(1, 0), True),  # the log was lost
        (log_of(1, 19), True),  # the installation was interrupted
        (log_of(1, 20), False),
        (log_of(1, 25), False),
        (log_of(1, 25, term=2), True),  # the log's entry at that index was never committed
        (log_of(21, 25), False),  # the log starts right after the snapshot
        (log_of(11, 19), True),
    ],
    ids=["lost", "short", "to it", "beyond", "conflicting", "behind", "cut and short"],
)
def test_a_snapshot_that_the_log_does_not_hold_is_to_be_installed(log: MemoryStorage, install: bool) -> None:
    assert store.open_store(with_two(), log, CLUSTER, SHARD) == store.Opened([OLD, NEW], NEW, install)


# -- partial transfers --


def test_received_file_that_does_not_match_its_manifest_is_deleted() -> None:
    disk = with_two()
    wanted = snapshot_of(30)
    assert store.begin_part(disk, wanted) == 0
    store.write_part(disk, wanted, 0, bytes(wanted.size), note=True)
    with pytest.raises(SnapshotInvalid, match="what was received is not snapshot-000000000030"):
        store.finish_part(disk, wanted)
    assert disk.list() == files_of(OLD, NEW)
    disk.on_power_cut()
    assert store.begin_part(disk, wanted) == 0


def test_progress_note_is_used_only_for_the_same_file() -> None:
    disk = with_two()
    first, same_index, other = snapshot_of(30), snapshot_of(30, data_of(98)), snapshot_of(31)
    for note in (b"", b"[]", b'{"sha256": 1}', b'{"position": -1}', b"\xff"):
        store.begin_part(disk, first)
        store.write_part(disk, first, 0, data_of(30)[:1000], note=True)
        assert store.begin_part(disk, first) == 1000
        disk.put(first.name + ".note", note)
        assert store.begin_part(disk, first) == 0
    for wanted in (same_index, other):
        store.write_part(disk, first, 0, data_of(30)[:1000], note=True)
        assert store.begin_part(disk, wanted) == 0
        assert not any(disk.content(wanted.name + ".part"))
        assert [name for name in disk.list() if name.endswith((".part", ".note"))] == [wanted.name + ".part"]
        store.begin_part(disk, first)
