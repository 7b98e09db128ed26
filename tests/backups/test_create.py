"""Tests of creating a snapshot from fake nodes: the choice of node, validation of its data, and cleanup."""

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from azimuth.cluster.backups.commands import create
from azimuth.cluster.backups.commands.automatic import create_automatic
from azimuth.cluster.backups.commands.catalog import (
    IncompleteData,
    check_complete,
    delete_set,
    list_sets,
    load_set,
    no_report,
)
from azimuth.cluster.backups.commands.create import create_set, preferred
from azimuth.cluster.backups.commands.restore.disk_space import DiskSpace
from azimuth.cluster.backups.commands.store import DirectoryRepository, SnapshotRepository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import AzimuthError, ConfigError, SnapshotInvalid
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.snapshot.manifest import NO_DIGEST
from azimuth.cluster.system.config import SNAPSHOTS_NAME, SnapshotSettings, save
from azimuth.cluster.types import NodeId
from azimuth.cluster.version import OLDEST_VERSION, VERSION
from tests.backups.fake_nodes import NOW, FakeNodes, ReplyHook, make_launcher

pytestmark = pytest.mark.nightly


@pytest.fixture
def launcher(tmp_path: Path) -> Launcher:
    return make_launcher(tmp_path / "cluster")


@pytest.fixture
def nodes(launcher: Launcher) -> FakeNodes:
    return FakeNodes(launcher)


def nothing_left(launcher: Launcher, store: SnapshotRepository) -> bool:
    """Return whether no files are left in the store or in the cluster's directory."""
    return store.list("") == [] and {path.name for path in launcher.directory.iterdir()} <= {
        "cluster.toml",
        SNAPSHOTS_NAME,
    }


# -- choice of nodes and validation of their data --


def test_snapshot_contains_all_shards(
    launcher: Launcher, nodes: FakeNodes, place: SnapshotRepository
) -> None:
    seen: list[str] = []
    made = create_set(place, "one", launcher, nodes, lambda what, done, total: seen.append(what), NOW)
    assert load_set(place, "one") == made
    assert [piece.snapshot.shard for piece in made.pieces] == ["0001", "0002"]
    assert made.created_ms == int(NOW.timestamp() * 1000)
    assert place.read(f"one/{made.pieces[1].file}") == b"data of shard 0002"
    assert "shard 0001: replaying" in seen
    assert "storing shard 0002" in seen
    assert {path.name for path in launcher.directory.iterdir()} == {"cluster.toml"}


def follow(nodes: FakeNodes, *, has_copy: bool, copies: int = 1) -> None:
    nodes.replication = admin_pb2.ReplicationStatus(state="following")
    nodes.replication.sources.add(name="source:6379", has_copy=has_copy, copies=copies)


def test_a_snapshot_of_half_a_copy_is_marked_and_expires_no_older_one(launcher, nodes, store) -> None:
    follow(nodes, has_copy=True)
    old = create_automatic(store, launcher, nodes, no_report, NOW - timedelta(days=30)).made
    check_complete(old)
    follow(nodes, has_copy=False)
    done = create_automatic(store, launcher, nodes, no_report, NOW)
    assert (done.deleted, load_set(store, old.name)) == ([], old)
    with pytest.raises(IncompleteData, match="the copy of source:6379 is incomplete"):
        check_complete(load_set(store, done.name))


def test_a_copy_that_runs_while_the_snapshot_is_taken_marks_it(launcher, nodes, store) -> None:
    follow(nodes, has_copy=True)
    nodes.change = lambda node, replies: follow(nodes, has_copy=True, copies=2) or replies
    assert "copied again" in create_set(store, "one", launcher, nodes, no_report, NOW).incomplete


def test_a_restore_that_begins_and_ends_between_two_shards_marks_the_snapshot(launcher, nodes, store):
    def restore_meanwhile(what, done, total):
        if what == "storing shard 0001":
            nodes.replication = admin_pb2.ReplicationStatus(state="cancelled", id="restore-1")

    assert (
        "restore or migration began"
        in create_set(store, "one", launcher, nodes, restore_meanwhile, NOW).incomplete
    )
    assert not create_set(store, "two", launcher, nodes, no_report, NOW).incomplete


def test_a_snapshot_of_a_new_cluster_whose_restore_has_not_finished_is_marked(launcher, nodes, store):
    (launcher.directory / "restoring").touch()
    assert "has not finished" in create_set(store, "one", launcher, nodes, no_report, NOW).incomplete


def test_replicas_that_are_up_to_date_are_asked_first(launcher: Launcher, nodes: FakeNodes) -> None:
    shard = launcher.topology.shards[0]
    one, two, three = (NodeId(f"0001-00{n}") for n in (1, 2, 3))
    nodes.lagging = {two}
    assert preferred(shard, nodes.statuses([one, two, three])) == [three, one, two]
    nodes.dead = {three}
    assert preferred(shard, nodes.statuses([one, two, three])) == [one, two]


def test_no_replica_is_asked_while_members_are_known_to_differ(launcher, nodes, store) -> None:
    nodes.with_mismatches = {NodeId("0002-001")}
    create_set(store, "one", launcher, nodes, no_report, NOW)
    assert nodes.asked == ["0001-002", "0002-001"]
    nodes.offsets = {NodeId("0002-001"): 99}
    with pytest.raises(Unreachable, match="0002-001"):
        create_set(store, "two", launcher, nodes, no_report, NOW)


def test_shards_are_saved_one_after_another_and_no_cut_is_claimed_while_a_node_is_older(
    launcher, nodes, store
):
    create_set(store, "upgraded", launcher, nodes, no_report, NOW)
    nodes.version = OLDEST_VERSION
    create_set(store, "mixed", launcher, nodes, no_report, NOW)
    assert [load_set(store, name).is_consistent_cut for name in ("upgraded", "mixed")] == [True, False]


def test_all_shards_are_fetched_again_after_the_node_of_a_later_shard_has_failed(launcher, nodes, place):
    nodes.offsets = {NodeId("0002-002"): 101}  # a failover has interrupted its snapshot
    made = create_set(place, "one", launcher, nodes, no_report, NOW)
    assert nodes.asked == ["0001-002", "0002-002", "0001-002", "0002-003"]
    assert [piece.snapshot.offset for piece in made.pieces] == [100, 100]


@pytest.mark.parametrize("version", [OLDEST_VERSION, VERSION])
def test_next_node_is_asked_when_one_fails(
    launcher: Launcher, nodes: FakeNodes, store: DirectoryRepository, version: int
) -> None:
    def refuse(node: NodeId, replies: list[admin_pb2.SnapshotReply]) -> list[admin_pb2.SnapshotReply]:
        if not node.endswith("001"):
            nodes_gone.append(node)
            raise Unreachable(f"node {node} makes no snapshot: its disk is full")
        return replies

    nodes_gone: list[NodeId] = []
    nodes.change, nodes.version = refuse, version
    create_set(store, "one", launcher, nodes, no_report, NOW)
    assert nodes_gone == ["0001-002", "0001-003", "0002-002", "0002-003"]


def test_snapshot_behind_the_committed_offset_is_rejected(
    launcher: Launcher, nodes: FakeNodes, store: DirectoryRepository
) -> None:
    nodes.offsets, nodes.version = {NodeId("0001-002"): 99}, OLDEST_VERSION
    made = create_set(store, "one", launcher, nodes, no_report, NOW)
    assert nodes.asked[:2] == ["0001-002", "0001-003"]
    assert made.pieces[0].snapshot.offset == 100
    nodes.offsets = {NodeId(f"0002-00{n}"): 99 for n in (1, 2, 3)}
    with pytest.raises(Unreachable, match="0002-001 has not yet applied all that shard 0002 has committed"):
        create_set(store, "two", launcher, nodes, no_report, NOW)
    assert [each.name for each in list_sets(store).sets] == ["one"]
    assert list_sets(store).unfinished == []


def test_file_without_a_digest_is_stored_and_reported(launcher, nodes, store) -> None:
    undigested = changed(digest=NO_DIGEST)
    nodes.change = lambda node, replies: undigested(node, replies) if node == "0002-002" else replies
    create_set(store, "one", launcher, nodes, no_report, NOW)
    assert load_set(store, "one").shards_without_digest == ["0002"]


def test_unreachable_shard_fails_the_snapshot(
    launcher: Launcher, nodes: FakeNodes, store: DirectoryRepository
) -> None:
    nodes.dead = {NodeId(f"0002-00{n}") for n in (1, 2, 3)}
    with pytest.raises(Unreachable, match="shard 0002: no node answers"):
        create_set(store, "one", launcher, nodes, no_report, NOW)
    assert nothing_left(launcher, store)


def test_isolated_zone_cannot_create_a_snapshot(
    launcher: Launcher, nodes: FakeNodes, store: DirectoryRepository, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The zone's old primary cannot know what the others have committed since."""
    monkeypatch.setattr(create, "ELECTED_S", 0.1)
    nodes.cut_off = True
    with pytest.raises(Unreachable, match="a primary of shard 0001 that a majority follows"):
        create_set(store, "one", launcher, nodes, no_report, NOW)
    assert nodes.asked == []
    assert nothing_left(launcher, store)


def changed(**changes: Any) -> ReplyHook:
    """Return a hook that applies `changes` to the second shard's manifest."""

    def change(node: NodeId, replies: list[admin_pb2.SnapshotReply]) -> list[admin_pb2.SnapshotReply]:
        if not node.startswith("0002"):
            return replies
        from azimuth.cluster.shard.snapshot.manifest import decode

        manifest = replace(decode(replies[1].manifest), **changes)
        return [replies[0], admin_pb2.SnapshotReply(manifest=manifest.encode()), *replies[2:]]

    return change


def of_shard_2(change: Callable[[list[admin_pb2.SnapshotReply]], list[admin_pb2.SnapshotReply]]) -> ReplyHook:
    return lambda node, replies: change(replies) if node.startswith("0002") else replies


WRONG: dict[str, tuple[ReplyHook, str]] = {
    "another cluster": (changed(cluster_id="f" * 16), "sent a snapshot of shard 0002 of cluster ffff"),
    "another shard": (changed(shard="0001"), "sent a snapshot of shard 0001"),
    "other slots": (changed(slots=("0-5",)), "if slots were moved meanwhile"),
    "cut off": (of_shard_2(lambda replies: replies[:-1]), "4 bytes of 18 arrived"),
    "altered": (
        of_shard_2(lambda replies: [*replies[:-1], admin_pb2.SnapshotReply(chunk=b"x" * 14)]),
        "the data that arrived do not match the manifest's SHA-256",
    ),
    "too much": (
        of_shard_2(lambda replies: [*replies, admin_pb2.SnapshotReply(chunk=b"x")]),
        "sent more than its manifest says",
    ),
    "no manifest": (of_shard_2(lambda replies: replies[:1]), "sent no manifest"),
    "data first": (of_shard_2(lambda replies: replies[2:]), "sent more than its manifest says"),
    "no JSON": (
        of_shard_2(lambda replies: [admin_pb2.SnapshotReply(manifest=b"\xff{"), *replies[2:]]),
        "the manifest is not JSON",
    ),
}


@pytest.mark.parametrize("wrong", WRONG)
def test_invalid_replies_from_a_node_are_rejected(
    launcher: Launcher, nodes: FakeNodes, store: DirectoryRepository, wrong: str
) -> None:
    nodes.change, words = WRONG[wrong]
    with pytest.raises(SnapshotInvalid) as caught:
        create_set(store, "one", launcher, nodes, no_report, NOW)
    assert words in str(caught.value)
    assert nothing_left(launcher, store)


@pytest.mark.parametrize("ending", [KeyboardInterrupt, SystemExit])
def test_an_interrupted_create_leaves_nothing_under_the_name(
    launcher: Launcher, nodes: FakeNodes, place: SnapshotRepository, ending: type[BaseException]
) -> None:
    def interrupt(what: str, done: int, total: int) -> None:
        if what == "shard 0002: receiving":
            raise ending

    with pytest.raises(ending):
        create_set(place, "one", launcher, nodes, interrupt, NOW)
    assert nothing_left(launcher, place)
    create_set(place, "one", launcher, nodes, no_report, NOW)


def test_next_create_removes_the_leftovers_of_a_killed_one(
    launcher: Launcher, nodes: FakeNodes, place: SnapshotRepository, tmp_path: Path
) -> None:
    """The files of a create that is still running must be kept."""
    received = launcher.directory / SNAPSHOTS_NAME / ".receiving-killed"
    received.mkdir(parents=True)
    (tmp_path / "data").write_bytes(b"half")
    (received / "0001.rdb").write_bytes(b"half")
    place.put("one/0123456789abcdef/0001.rdb", tmp_path / "data", lambda count: None)
    place.put("two/0123456789abcdef/0001.rdb", tmp_path / "data", lambda count: None)
    others: list[int] = []

    def look(what: str, done: int, total: int) -> None:
        if what == "shard 0002: receiving" and not others:
            others.append(1)
            create_set(place, "other", launcher, nodes, no_report, NOW)

    made = create_set(place, "one", launcher, nodes, look, NOW)
    assert others
    assert {each.key for each in place.list("one/")} == {
        "one/manifest.json",
        *(f"one/{piece.file}" for piece in made.pieces),
    }
    assert not received.exists()
    assert list_sets(place).unfinished == ["two"]


PHOTOS = {"one/photos/cat.jpg", "one/my notes/0001.rdb", "one/0123456789abcdef/cat.jpg"}


def put_photos(store: DirectoryRepository) -> None:
    for key in PHOTOS:
        path = Path(store.location, key)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"precious")


def test_a_name_under_which_a_user_has_files_is_refused(
    launcher: Launcher, nodes: FakeNodes, store: DirectoryRepository
) -> None:
    put_photos(store)
    with pytest.raises(ConfigError, match=r"'one/0123456789abcdef/cat.jpg' exists and is not a snapshot"):
        create_set(store, "one", launcher, nodes, no_report, NOW)
    assert nodes.asked == []
    assert {each.key for each in store.list("")} == PHOTOS


def test_files_that_a_user_puts_beside_a_snapshot_stay(
    launcher: Launcher, nodes: FakeNodes, store: DirectoryRepository
) -> None:
    """The user adds the files while the snapshot is being created."""
    create_set(store, "one", launcher, nodes, lambda what, done, total: put_photos(store), NOW)
    assert {each.key for each in store.list("one/")} > PHOTOS
    assert delete_set(store, "one")
    assert {each.key for each in store.list("")} == PHOTOS


def test_foreign_files_are_neither_listed_as_snapshots_nor_deleted(
    launcher: Launcher, nodes: FakeNodes, place: SnapshotRepository
) -> None:
    old = "automatic.demo-2026-11-01"
    keys = {
        "photos/0123456789abcdef/0001.rdb",
        "photos/cat.jpg",
        "site/manifest.json",
        f"{old}/manifest.json",
    }
    for key in keys:
        place.create(key, b"precious")
    listing = list_sets(place)
    assert (listing.unfinished, sorted(listing.damaged)) == ([], [old, "site"])
    for name, why in (("photos", "no snapshot photos"), ("site", "it may not be Azimuth's")):
        with pytest.raises(ConfigError, match=why):
            delete_set(place, name)
    assert create_automatic(place, launcher, nodes, no_report, NOW).deleted == []
    assert {each.key for each in place.list("")} > keys


def test_existing_name_is_refused_before_any_node_is_asked(
    launcher: Launcher, nodes: FakeNodes, place: SnapshotRepository
) -> None:
    made = create_set(place, "one", launcher, nodes, no_report, NOW)
    nodes.asked.clear()
    with pytest.raises(ConfigError, match="snapshot one is there already"):
        create_set(place, "one", launcher, nodes, no_report, NOW + timedelta(days=1))
    assert nodes.asked == []
    assert load_set(place, "one") == made


def test_asynchronous_cluster_cannot_create_snapshots(tmp_path: Path, store: DirectoryRepository) -> None:
    launcher = make_launcher(tmp_path / "async", durability="async")
    with pytest.raises(ConfigError, match="asynchronous"):
        create_set(store, "one", launcher, FakeNodes(launcher), no_report, NOW)


# -- automatic ---------------------------------------------------------------------------------------------


def test_automatic_snapshot_is_created_once_a_day(
    launcher: Launcher, nodes: FakeNodes, place: SnapshotRepository
) -> None:
    early = create_automatic(place, launcher, nodes, no_report, NOW.replace(hour=2, minute=59))
    assert (early.made, early.why) == (None, "not due before 03:00 UTC")
    first = create_automatic(place, launcher, nodes, no_report, NOW.replace(hour=3))
    assert first.made is not None
    assert first.name == first.made.name == "automatic.demo-2026-11-29"
    nodes.asked.clear()
    again = create_automatic(place, launcher, nodes, no_report, NOW)
    assert (again.made, again.why, nodes.asked) == (None, "there already", [])
    assert [each.name for each in list_sets(place).sets] == [first.name]


def test_retention_deletes_only_expired_automatic_snapshots(
    launcher: Launcher, nodes: FakeNodes, store: DirectoryRepository
) -> None:
    create_set(store, "by-hand", launcher, nodes, no_report, NOW - timedelta(days=100))
    deleted = []
    for day in range(10):
        deleted += create_automatic(store, launcher, nodes, no_report, NOW + timedelta(days=day)).deleted
    assert deleted == ["automatic.demo-2026-11-29", "automatic.demo-2026-11-30"]
    kept = [each.name for each in list_sets(store).sets]
    assert kept == ["by-hand", *(f"automatic.demo-2026-12-{day:02}" for day in range(1, 9))]


def test_unfinished_automatic_snapshots_of_earlier_days_are_deleted(
    launcher: Launcher, nodes: FakeNodes, store: DirectoryRepository, tmp_path: Path
) -> None:
    (tmp_path / "data").write_bytes(b"half")
    names = ["demo-2026-11-27", "demo-2026-11-28", "demo-1-2026-11-27", "other-2026-11-27"]
    for name in names:
        store.put(f"automatic.{name}/0123456789abcdef/0001.rdb", tmp_path / "data", lambda count: None)
    done = create_automatic(store, launcher, nodes, no_report, NOW)
    assert done.deleted == ["automatic.demo-2026-11-27"]
    assert list_sets(store).unfinished == sorted(f"automatic.{name}" for name in names[1:])


def test_nothing_is_deleted_if_todays_snapshot_fails(
    launcher: Launcher, nodes: FakeNodes, store: DirectoryRepository
) -> None:
    create_automatic(store, launcher, nodes, no_report, NOW)
    nodes.dead = set(launcher.node_ids())
    with pytest.raises(AzimuthError):
        create_automatic(store, launcher, nodes, no_report, NOW + timedelta(days=30))
    assert [each.name for each in list_sets(store).sets] == ["automatic.demo-2026-11-29"]


def test_automatic_snapshots_of_another_cluster_with_the_same_name_are_kept(
    launcher: Launcher, nodes: FakeNodes, store: DirectoryRepository, tmp_path: Path
) -> None:
    create_automatic(store, launcher, nodes, no_report, NOW)
    other = make_launcher(tmp_path / "other")
    topology = replace(other.topology, cluster_id="f" * 16)
    save(replace(other.config, topology=topology), other.config_path)
    other = Launcher(other.directory)
    other_nodes = FakeNodes(other)
    first, again = (create_automatic(store, other, other_nodes, no_report, NOW) for _ in range(2))
    assert (first.made.name, again.why) == (f"automatic.demo.{'f' * 16}-2026-11-29", "there already")
    assert len(list_sets(store).sets) == 2


def test_automatic_snapshots_are_off_by_default(tmp_path: Path, store: DirectoryRepository) -> None:
    launcher = make_launcher(tmp_path / "plain", snapshots=SnapshotSettings())
    done = create_automatic(store, launcher, FakeNodes(launcher), no_report, NOW)
    assert (done.made, done.why) == (None, "off: retention_days is 0")


def test_full_cluster_disk_gives_a_one_line_error(
    launcher: Launcher, nodes: FakeNodes, store: DirectoryRepository, monkeypatch: pytest.MonkeyPatch
) -> None:
    import errno

    from azimuth.cluster.backups.commands import data_files

    def full(descriptor: int, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(data_files, "write_all", full)
    with pytest.raises(AzimuthError, match=r"shard 0001: cannot be written to .*: No space left on device"):
        create_set(store, "one", launcher, nodes, no_report, NOW)
    assert nothing_left(launcher, store)


def test_disk_space_check_refuses_data_that_cannot_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Half of the cluster's nodes are on this machine."""
    launcher = make_launcher(tmp_path / "cluster")
    for node in launcher.node_ids()[::2]:
        launcher.node_directory(node).mkdir(parents=True)
    disk_space = DiskSpace(launcher)
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=460_000_000))
    disk_space.check(60_000_000)
    with pytest.raises(ConfigError, match=r"too full: .* MB are needed at least, and 460 MB are free"):
        disk_space.check(100_000_000)
