"""Tests of snapshots in a store: damaged ones are never used, and failed operations change nothing."""

import contextlib
import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from azimuth.cluster.backups.commands.catalog import (
    Listing,
    SnapshotSet,
    check_digest,
    claimed_attempt,
    copy_set,
    delete_set,
    export_set,
    list_sets,
    load_set,
    no_report,
    publish,
)
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.restore.run import restore_set
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.backups.commands.store import DirectoryRepository, SnapshotRepository
from azimuth.cluster.backups.commands.verify import verify_set
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.errors import AzimuthError, ConfigError, SnapshotInvalid
from azimuth.cluster.system.valkey.binary import find_engine
from tests.backups.sample_snapshots import CLUSTER_ID, make_set, rewritten, write_piece
from tests.backups.stock_server import LIBRARY, Valkey

pytestmark = pytest.mark.process

Files = dict[str, bytes]


def contents(root: Path) -> Files:
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a store with the two-shard snapshot `base`. Tests must use a copy of it."""
    root = tmp_path_factory.mktemp("original")
    server = Valkey(root / "valkey")
    try:
        make_set(DirectoryRepository(root / "store"), "base", server, root)
    finally:
        server.close()
    return root / "store"


@pytest.fixture
def store(original: Path, tmp_path: Path) -> DirectoryRepository:
    shutil.copytree(original, tmp_path / "store")
    return DirectoryRepository(tmp_path / "store")


@pytest.fixture
def base(store: DirectoryRepository) -> SnapshotSet:
    return load_set(store, "base")


def piece_path(store: DirectoryRepository, base: SnapshotSet, number: int) -> Path:
    return Path(store.location) / "base" / base.pieces[number].file


def test_publish_accepts_an_identical_manifest_after_a_lost_reply(
    store: DirectoryRepository, base: SnapshotSet
) -> None:
    """The store's client retries by itself and then finds that the object exists."""
    publish(store, base)
    with pytest.raises(ConfigError, match="another command"):
        publish(store, replace(base, created_ms=base.created_ms + 1))


def test_undo_deletes_the_manifest_together_with_its_data(
    store: DirectoryRepository, base: SnapshotSet
) -> None:
    delete_set(store, "base")
    with pytest.raises(KeyboardInterrupt), claimed_attempt(store, "base", CLUSTER_ID) as attempt:
        store.write(f"base/{attempt}/0001.rdb", b"data")
        publish(store, replace(base, pieces=(replace(base.pieces[0], file=f"{attempt}/0001.rdb"),)))
        raise KeyboardInterrupt  # just after it was published
    assert list_sets(store) == Listing([], {}, [])


# -- intact snapshots --


def test_verify_loads_every_shard(store: DirectoryRepository, base: SnapshotSet) -> None:
    steps: list[str] = []
    checked = verify_set(store, "base", None, lambda what, done, total: steps.append(what))
    assert [each.shard for each in checked] == ["0001", "0002"]
    assert sum(each.keys for each in checked) == 2013
    assert [each.digest for each in checked] == [piece.snapshot.digest for piece in base.pieces]
    assert "reading shard 0002" in steps


def test_snapshot_stays_valid_when_its_hash_fields_expire(
    tmp_path: Path, valkey: Callable[..., Valkey]
) -> None:
    server = valkey()
    server.client.hset("hash", mapping={"stays": 1, "goes": 2})
    server.client.execute_command("HEXPIRE", "hash", 1_000_000, "FIELDS", 1, "goes")
    digest = server.client.execute_command("DEBUG", "DIGEST").decode()
    server.client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    server.client.execute_command("HPEXPIRE", "hash", 1, "FIELDS", 1, "goes")
    while server.client.hget("hash", "goes") is not None:
        pass
    snapshot = replace(write_piece(server, tmp_path / "data", "0001", ("0-16383",)), digest=digest)
    with loaded(find_engine(None), DataFile(tmp_path / "data"), "it") as scratch:
        for _ in range(2):
            check_digest("it", snapshot, scratch.digest())
            assert scratch.client.role()[0] == b"slave"  # so that nothing is dropped


def test_stock_server_loads_exported_files(
    store: DirectoryRepository, base: SnapshotSet, tmp_path: Path, valkey: Callable[..., Valkey]
) -> None:
    paths = export_set(store, "base", tmp_path / "rdb", no_report)
    assert [path.name for path in paths] == ["base-0001.rdb", "base-0002.rdb"]
    keys = 0
    for number, path in enumerate(paths):
        stock = tmp_path / f"stock-{number}"
        stock.mkdir()
        shutil.copy(path, stock / "dump.rdb")
        server = valkey(stock.name)
        assert (
            server.client.execute_command("DEBUG", "DIGEST").decode() == base.pieces[number].snapshot.digest
        )
        assert server.client.function_list(withcode=True)[0][7] == LIBRARY.encode()
        keys += server.client.dbsize()
    assert keys == 2013
    with pytest.raises(ConfigError, match=r"base-0001.rdb is there already"):
        export_set(store, "base", tmp_path / "rdb", no_report)


def test_copy_can_be_listed_verified_copied_and_deleted(
    store: DirectoryRepository, base: SnapshotSet, place: SnapshotRepository
) -> None:
    copied = copy_set(store, "base", place, "copy", no_report)
    assert load_set(place, "copy") == copied
    assert [piece.snapshot for piece in copied.pieces] == [piece.snapshot for piece in base.pieces]
    again = copy_set(place, "copy", place, "again", no_report)
    assert [each.name for each in list_sets(place).sets] == ["again", "copy"]
    assert verify_set(place, "again", None, no_report)
    with pytest.raises(ConfigError, match="snapshot copy is there already"):
        copy_set(store, "base", place, "copy", no_report)
    assert delete_set(place, "copy")
    assert load_set(place, "again") == again
    with pytest.raises(ConfigError, match="no snapshot copy in"):
        delete_set(place, "copy")
    assert delete_set(place, "again")
    assert place.list("") == []


# -- damaged -----------------------------------------------------------------------------------------------


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 0x10
    path.write_bytes(data)


def cut(path: Path) -> None:
    os.truncate(path, path.stat().st_size - 1)


Damage = Callable[[DirectoryRepository, SnapshotSet], None]


def edited(change: Callable[[str], str]) -> Damage:
    def damage(store: DirectoryRepository, base: SnapshotSet) -> None:
        path = Path(store.location) / "base" / "manifest.json"
        path.write_text(change(path.read_text()))

    return damage


def a_piece_twice(store: DirectoryRepository, base: SnapshotSet) -> None:
    rewritten(store, base, pieces=(base.pieces[0], base.pieces[0]))


def one_piece_only(store: DirectoryRepository, base: SnapshotSet) -> None:
    rewritten(store, base, pieces=base.pieces[:1])


def of_another_cluster(store: DirectoryRepository, base: SnapshotSet) -> None:
    foreign = replace(base.pieces[1], snapshot=replace(base.pieces[1].snapshot, cluster_id="f" * 16))
    rewritten(store, base, pieces=(base.pieces[0], foreign))


def outside_the_store(store: DirectoryRepository, base: SnapshotSet) -> None:
    rewritten(store, base, pieces=(replace(base.pieces[0], file="../../x.rdb"), base.pieces[1]))


def under_another_name(store: DirectoryRepository, base: SnapshotSet) -> None:
    path = Path(store.location) / "base" / "manifest.json"
    path.write_bytes(replace(base, name="other").encode())


DAMAGES: dict[str, tuple[Damage, str]] = {
    "flipped bit": (
        lambda store, base: flip(piece_path(store, base, 1)),
        "the data of shard 0002 was altered",
    ),
    "truncated": (lambda store, base: cut(piece_path(store, base, 0)), "the data of shard 0001 has"),
    "missing": (lambda store, base: piece_path(store, base, 1).unlink(), "the data of shard 0002 is missing"),
    "manifest cut": (edited(lambda text: text[: len(text) // 2]), "the manifest is not JSON"),
    "manifest altered": (edited(lambda text: text.replace("demo", "deno")), "the manifest was altered"),
    "manifest empty": (edited(lambda text: ""), "the manifest is not JSON"),
    "manifest no object": (edited(lambda text: "[1]"), "the manifest has format None"),
    "later format": (edited(lambda text: text.replace('"format": 1', '"format": 4')), "reads up to 3"),
    "shard twice": (a_piece_twice, "shards are not in order"),
    "shard left out": (one_piece_only, "a shard is missing"),
    "another cluster's": (of_another_cluster, f"is of cluster {'f' * 16}, not of {CLUSTER_ID}"),
    "outside": (outside_the_store, "impossible file"),
    "other name": (under_another_name, "is that of snapshot 'other'"),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_snapshot_is_refused_with_a_one_line_error(
    store: DirectoryRepository, base: SnapshotSet, tmp_path: Path, damage: str
) -> None:
    break_it, words = DAMAGES[damage]
    break_it(store, base)
    before = contents(Path(store.location))
    target = DirectoryRepository(tmp_path / "target")
    calls: tuple[Callable[[], object], ...] = (
        lambda: verify_set(store, "base", None, no_report),
        lambda: export_set(store, "base", tmp_path / "rdb", no_report),
        lambda: copy_set(store, "base", target, "copy", no_report),
        lambda: restore_set(store, "base", Launcher(tmp_path / "new"), UpOptions(), no_report),
    )
    for call in calls:
        with pytest.raises(SnapshotInvalid, match=r"^snapshot base: ") as caught:
            call()
        assert words in str(caught.value)
        assert "\n" not in str(caught.value)
    assert contents(Path(store.location)) == before
    assert not (tmp_path / "rdb").exists() and not (tmp_path / "new").exists()
    assert target.list("") == []


def test_verify_detects_a_wrong_digest_despite_a_matching_sha256(
    store: DirectoryRepository, base: SnapshotSet
) -> None:
    """The SHA-256 proves only that the file is unchanged. The digest proves that its data was right."""
    wrong = replace(base.pieces[0], snapshot=replace(base.pieces[0].snapshot, digest="0" * 40))
    rewritten(store, base, pieces=(wrong, base.pieces[1]))
    with pytest.raises(SnapshotInvalid, match="shard 0001 loads, but its digest is"):
        verify_set(store, "base", None, no_report)


def test_a_damaged_snapshot_is_listed_as_such_and_can_be_deleted(
    store: DirectoryRepository, base: SnapshotSet
) -> None:
    copy_set(store, "base", store, "good", no_report)
    DAMAGES["manifest altered"][0](store, base)
    listing = list_sets(store)
    assert [each.name for each in listing.sets] == ["good"]
    assert list(listing.damaged) == ["base"]
    assert "was altered" in listing.damaged["base"]
    assert delete_set(store, "base")
    assert list_sets(store).damaged == {}


def test_a_snapshot_without_all_its_pieces_is_listed_as_damaged(
    store: DirectoryRepository, base: SnapshotSet
) -> None:
    (Path(store.location) / "base" / base.pieces[1].file).unlink()
    listing = list_sets(store)
    assert (listing.sets, listing.unfinished) == ([], [])
    assert listing.damaged == {"base": "snapshot base: the data of shard 0002 is missing"}


def test_unfinished_snapshot_is_listed_and_can_be_deleted(store: DirectoryRepository) -> None:
    (Path(store.location) / "base" / "manifest.json").unlink()
    assert list_sets(store).unfinished == ["base"]
    with pytest.raises(ConfigError, match="no snapshot base"):
        load_set(store, "base")
    assert not delete_set(store, "base")
    assert store.list("") == []


@pytest.mark.parametrize("name", ["", "a/b", "..", "a_b", "x" * 256, "automatic.x", "ä"])
def test_a_wrong_name_is_refused(store: DirectoryRepository, name: str) -> None:
    with pytest.raises(ConfigError, match="must be letters, digits and '-'"):
        copy_set(store, "base", store, name, no_report)


# -- a full disk -------------------------------------------------------------------------------------------


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a 64 kB disk, which fits one shard of `base` but not both."""
    path = tmp_path / "small"
    path.mkdir()
    mount = shutil.which("mount")
    if os.geteuid() != 0 or mount is None:
        pytest.skip("only root can mount a small disk")
    made = subprocess.run([mount, "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(path)], capture_output=True)
    if made.returncode != 0:
        pytest.skip(f"no tmpfs here: {made.stderr.decode().strip()}")
    yield path
    subprocess.run(["umount", str(path)], check=True)


def test_full_disk_gives_a_one_line_error_and_leaves_nothing(
    store: DirectoryRepository, small_disk: Path
) -> None:
    target = DirectoryRepository(small_disk)
    calls: tuple[Callable[[], object], ...] = (
        lambda: copy_set(store, "base", target, "copy", no_report),
        lambda: export_set(store, "base", small_disk / "rdb", no_report),
    )
    for call in calls:
        with pytest.raises(AzimuthError, match="no space left on device") as caught:
            call()
        assert "\n" not in str(caught.value)
    assert list(small_disk.iterdir()) == []


# -- interrupted -------------------------------------------------------------------------------------------


def test_an_interrupted_copy_leaves_nothing(store: DirectoryRepository, place: SnapshotRepository) -> None:
    def interrupt(what: str, done: int, total: int) -> None:
        if what == "reading shard 0002":  # the first shard is stored by then
            raise KeyboardInterrupt

    with contextlib.suppress(KeyboardInterrupt):
        copy_set(store, "base", place, "copy", interrupt)
        pytest.fail("it was not interrupted")
    assert place.list("") == []


def test_only_one_of_two_concurrent_copies_succeeds(store: DirectoryRepository, base: SnapshotSet) -> None:
    def overtake(what: str, done: int, total: int) -> None:
        if what == "storing shard 0001":
            with contextlib.suppress(ConfigError):
                copy_set(store, "base", store, "copy", no_report)

    with pytest.raises(ConfigError, match="another command has just made snapshot copy"):
        copy_set(store, "base", store, "copy", overtake)
    assert len([each for each in store.list("copy/") if each.key.endswith(".rdb")]) == len(base.pieces)
    assert verify_manifest(store, "copy")


def verify_manifest(store: DirectoryRepository, name: str) -> bool:
    files = {f"{name}/{piece.file}" for piece in load_set(store, name).pieces}
    there = {each.key for each in store.list(f"{name}/")}
    return there == files | {f"{name}/manifest.json"} and bool(
        json.loads(store.read(f"{name}/manifest.json"))
    )
