"""The snapshot directory through power cuts, kills, failed syncs and full disks: what counts is whole."""

from collections.abc import Callable
from typing import Any

import pytest

from azimuth.cluster.errors import SnapshotInvalid, WalCorrupt
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.raft.storage import MemoryStorage, SnapshotMark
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

OLD, NEW = snapshot_of(10), snapshot_of(20)


def loaded(disk: Disk, *, part: bool = False) -> list[Snapshot]:
    """What counts now. All of it is whole, and besides there is nothing but quarantine (and a part)."""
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


# -- every instant -----------------------------------------------------------------------------------------


def test_a_new_snapshot_is_there_whole_or_not_at_all_whenever_the_power_fails() -> None:
    seen = set()
    for disk in cut_everywhere(lambda disk: make(disk, OLD), lambda disk: make(disk, NEW)):
        found = loaded(disk)
        assert found in ([OLD], [OLD, NEW])
        seen.add(len(found))
    assert seen == {1, 2}


def test_one_that_publish_has_returned_for_survives() -> None:
    for seed in range(20):
        world, disk = new_disk(seed)
        make(disk, NEW)
        settle(world, disk)
        disk.on_power_cut()
        assert loaded(disk) == [NEW]


def test_a_removed_snapshot_is_gone_or_whole() -> None:
    seen = set()

    def prepare(disk: Disk) -> None:
        make(disk, OLD)
        make(disk, NEW)

    for disk in cut_everywhere(prepare, lambda disk: store.remove(disk, OLD)):
        found = loaded(disk)
        assert found in ([OLD, NEW], [NEW])
        seen.add(len(found))
    assert seen == {1, 2}


def test_a_snapshot_in_quarantine_never_comes_back_in_part() -> None:
    for disk in cut_everywhere(lambda disk: make(disk, OLD), lambda disk: store.quarantine(disk, OLD.name)):
        assert loaded(disk) in ([OLD], [])


def test_one_of_the_same_index_takes_the_place_of_another_as_a_whole() -> None:
    other = snapshot_of(10, data_of(99))
    seen = set()
    for disk in cut_everywhere(lambda disk: make(disk, OLD), lambda disk: make(disk, other, data_of(99))):
        found = loaded(disk)  # with the data of one and the manifest of the other it would not be whole
        assert found in ([OLD], [], [other])
        seen.add(found[0].sha256 if found else "")
    assert len(seen) == 3


def receive(directory: Directory, snapshot: Snapshot, *, note_every: int = 1000, chunk: int = 500) -> None:
    """As a receiver does it, from wherever it can go on."""
    data = data_of(snapshot.index)
    noted = position = store.begin_part(directory, snapshot)
    while position < snapshot.size:
        piece = data[position : position + chunk]
        note = position + len(piece) - noted >= note_every
        store.write_part(directory, snapshot, position, piece, note=note)
        position += len(piece)
        noted = position if note else noted
    store.finish_part(directory, snapshot)


def test_a_transfer_goes_on_with_what_is_surely_on_the_disk_whenever_the_power_fails() -> None:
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


# -- a disk that refuses -----------------------------------------------------------------------------------


@pytest.mark.parametrize("work", [lambda disk: make(disk, NEW), lambda disk: receive(disk, NEW)])
def test_whatever_the_disk_refuses_nothing_half_made_counts_and_the_next_try_succeeds(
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


def test_a_part_that_could_not_be_published_is_not_in_the_way_of_the_next_try() -> None:
    """Without a restart in between, which would clean up."""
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


def test_on_a_full_disk_nothing_stays_behind_of_a_part() -> None:
    class Greedy(Disk):
        """Reserves what it can before it says that this is not enough."""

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


# -- what a starting node finds ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "manifest",
    [b"", b"{}", NEW.encode()[:-30], b"\xff" * 700, snapshot_of(21).encode(), bytes(700)],
    ids=["empty", "no fields", "cut", "no text", "of another", "zeros"],
)
def test_a_damaged_manifest_is_put_aside(manifest: bytes) -> None:
    disk = with_two()
    disk.put(NEW.name + ".json", manifest)
    assert loaded(disk) == [OLD]
    assert {NEW.name + ".json.bad", NEW.name + ".rdb.bad"} <= set(disk.list())


def test_data_that_are_missing_or_of_another_size_are_put_aside() -> None:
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
    make(disk, snapshot_of(29))  # nor does a node have to be restarted for that
    assert disk.list() == sorted([*files_of(OLD, NEW, snapshot_of(29)), *needed])
    make(disk, snapshot_of(31))
    assert disk.list() == files_of(OLD, NEW, snapshot_of(29), snapshot_of(31))


def test_a_node_starts_from_the_newest() -> None:
    opened = store.open_store(with_two(), log_of(11, 30), CLUSTER, SHARD)
    assert opened == store.Opened([OLD, NEW], NEW, install=False)


def test_without_snapshots_a_node_starts_from_the_beginning_of_its_log() -> None:
    assert store.open_store(new_disk()[1], log_of(1, 30), CLUSTER, SHARD) == store.Opened([], None, False)
    assert store.open_store(new_disk()[1], log_of(1, 0), CLUSTER, SHARD) == store.Opened([], None, False)


def test_a_rotten_newest_gives_way_to_the_one_before() -> None:
    disk = with_two()
    disk.names[NEW.name + ".rdb"].rot(1234, 5)
    opened = store.open_store(disk, log_of(11, 30), CLUSTER, SHARD)
    assert opened == store.Opened([OLD], OLD, install=False)
    assert NEW.name + ".rdb.bad" in disk.list()


@pytest.mark.parametrize("suffix", [".rdb", ".json"])
def test_one_that_the_disk_cannot_read_gives_way_too(suffix: str) -> None:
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


def test_whatever_goes_into_quarantine_is_reported() -> None:
    world, disk = new_disk()
    for snapshot in (OLD, NEW, snapshot_of(30, cluster_id="c2")):
        make(disk, snapshot)
    settle(world, disk)
    disk.names[NEW.name + ".rdb"].rot(1234, 5)
    disk.put(OLD.name + ".json", b"{}")
    events = Events()
    assert store.open_store(disk, log_of(1, 30), CLUSTER, SHARD, events).start is None
    assert events.quarantined == [OLD.name, "snapshot-000000000030", NEW.name]


def test_a_log_that_begins_behind_all_that_is_left_is_corrupt() -> None:
    disk = with_two()
    disk.names[NEW.name + ".rdb"].rot(7, 0)
    with pytest.raises(WalCorrupt, match="the log begins at 12, and no snapshot covers what was before"):
        store.open_store(disk, log_of(12, 30), CLUSTER, SHARD)
    assert loaded(disk) == [OLD]  # and stays: once the log is set aside, it is all there is
    assert store.open_store(disk, log_of(1, 0), CLUSTER, SHARD) == store.Opened([OLD], OLD, install=True)


def test_all_rotten_and_the_whole_log_is_there() -> None:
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
        (log_of(1, 25, term=2), True),  # what the log holds there was never committed
        (log_of(21, 25), False),  # begins right behind it
        (log_of(11, 19), True),
    ],
    ids=["lost", "short", "to it", "beyond", "conflicting", "behind", "cut and short"],
)
def test_a_snapshot_that_the_log_does_not_hold_is_to_be_installed(log: MemoryStorage, install: bool) -> None:
    assert store.open_store(with_two(), log, CLUSTER, SHARD) == store.Opened([OLD, NEW], NEW, install)


# -- parts -------------------------------------------------------------------------------------------------


def test_what_was_received_and_is_not_what_was_offered_is_gone() -> None:
    disk = with_two()
    wanted = snapshot_of(30)
    assert store.begin_part(disk, wanted) == 0
    store.write_part(disk, wanted, 0, bytes(wanted.size), note=True)
    with pytest.raises(SnapshotInvalid, match="what was received is not snapshot-000000000030"):
        store.finish_part(disk, wanted)
    assert disk.list() == files_of(OLD, NEW)
    disk.on_power_cut()
    assert store.begin_part(disk, wanted) == 0


def test_a_note_is_believed_for_the_very_same_file_only() -> None:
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
