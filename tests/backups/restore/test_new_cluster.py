"""Tests of the initial snapshots that a restore writes for a new cluster. No node runs here."""

import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from azimuth.cluster.backups.commands.catalog import fetched, no_report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.restore import new_cluster
from azimuth.cluster.backups.commands.restore.key_writer import RestoreFailed
from azimuth.cluster.backups.commands.restore.new_cluster import Source
from azimuth.cluster.backups.commands.restore.run import file_source, restore_set
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.backups.commands.store import DirectoryRepository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.system.valkey.binary import find_engine
from tests.backups.restore.seeding import options, seed
from tests.backups.sample_snapshots import make_set, rewritten
from tests.backups.stock_server import Valkey, connect, fill_with_everything
from tests.support.importing import import_file
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

MakeValkey = Callable[..., Valkey]


def stock_server(launcher: Launcher, shard: str, valkey: MakeValkey) -> Valkey:
    """Assert that all members of the shard have the same file, and return a stock server that has loaded
    it."""
    files = list(launcher.directory.glob(f"nodes/{shard}-*/snapshots/*.rdb"))
    assert len(files) == 3 and len({file.read_bytes() for file in files}) == 1
    (launcher.directory.parent / shard).mkdir()
    shutil.copy(files[0], launcher.directory.parent / shard / "dump.rdb")
    return valkey(shard)


def contents(server: Valkey) -> dict[bytes, object]:
    keys, asked = server.client.keys(), server.client.pipeline(transaction=False)
    for key in keys:
        asked.execute_command("DEBUG", "DIGEST-VALUE", key).pexpiretime(key)
    said = asked.execute()
    return dict(zip(keys, zip(said[::2], said[1::2], strict=True), strict=True))


@pytest.fixture
def rdb(valkey: MakeValkey) -> Path:
    server = valkey("source")
    server.client.set("secret key", "secret value")
    server.client.save()
    return server.directory / "dump.rdb"


@pytest.mark.parametrize("shards", [1, 2, 3])
def test_each_shard_begins_with_the_keys_of_its_slots(
    shards: int, store: DirectoryRepository, valkey: MakeValkey, tmp_path: Path
) -> None:
    server, launcher = valkey(), Launcher(tmp_path / "new")
    fill_with_everything(server.client)
    wanted = contents(server)
    pieces = make_set(store, "it", server, tmp_path, fill=lambda client: None).pieces
    sources = [Source("it", 0, partial(fetched, store, "it", piece), piece.snapshot) for piece in pieces]
    seed(launcher, options(shards), *sources)
    for shard in launcher.topology.shards:
        ((first, last),) = shard.slots
        own = {key: value for key, value in wanted.items() if first <= key_slot(key) <= last}
        assert contents(stock_server(launcher, shard.id, valkey)) == own


def test_databases_and_expiry_times_are_preserved_even_if_already_expired(
    valkey: MakeValkey, tmp_path: Path
) -> None:
    server, launcher = valkey(), Launcher(tmp_path / "new")
    client = connect(unix_socket_path=str(server.door), db=3)
    client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    client.hset("hash", mapping={"over": 1, "later": 2})
    client.hpexpireat("hash", 1 << 42, "later")
    client.hpexpire("hash", 20, "over")
    client.set("over", 1, px=20)
    wait_until(lambda: client.keys() == [b"hash"], "their time is over")
    server.client.set("", "an empty name")
    client.save()
    assert (
        seed(launcher, replace(options(1), plain=True), file_source(server.directory / "dump.rdb"))[0].expired
        == 1
    )
    restored = stock_server(launcher, "0001", valkey)
    assert restored.client.get("") == b"an empty name"
    client = connect(unix_socket_path=str(restored.door), db=3)
    assert client.keys() == [b"hash"] and client.hpexpiretime("hash", "over", "later") == [-2, 1 << 42]


def test_no_file_of_an_encrypted_cluster_shows_the_data(rdb: Path, tmp_path: Path) -> None:
    launcher = Launcher(tmp_path / "new")
    seeded = seed(launcher, replace(options(2), encrypt=f"file:{tmp_path / 'master.keys'}"), file_source(rdb))
    assert sorted((file.counts for file in seeded), key=len) == [{}, {0: (1, 0)}]
    files = list(launcher.directory.glob("nodes/*/snapshots/*"))
    assert len(files) == 12 and not any(b"secret" in file.read_bytes() for file in files)


@pytest.mark.parametrize("shards", [2, 3])
def test_digest_mismatch_with_another_engine_version_creates_no_cluster(
    shards: int, store: DirectoryRepository, valkey: MakeValkey, tmp_path: Path
) -> None:
    made = make_set(store, "it", valkey(), tmp_path, fill=lambda client: client.mset({"a": 1, "b": 2}))
    first, second = made.pieces
    other = replace(second.snapshot, digest="1" * 40, engine_version="Valkey 8.1.0")
    rewritten(store, made, pieces=(first, replace(second, snapshot=other)))
    with pytest.raises(SnapshotInvalid, match="shard 0002 loads, but its digest is"):
        restore_set(store, "it", Launcher(tmp_path / "new"), options(shards), no_report)
    assert not (tmp_path / "new").exists()


def test_value_corrupted_during_the_build_creates_no_cluster(
    rdb: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = new_cluster.Reader.read_in_parts
    monkeypatch.setattr(
        new_cluster.Reader,
        "read_in_parts",
        lambda reader, pieces: read(reader, [b"".join(pieces)[:-8].replace(b"value", b"Value") + bytes(8)]),
    )
    with pytest.raises(RestoreFailed, match="another digest than their source"):
        import_file(rdb, Launcher(tmp_path / "new"), options(2), no_report)
    assert not (tmp_path / "new").exists()


def test_an_interruption_leaves_nothing(rdb: Path, tmp_path: Path) -> None:
    def interrupt(what: str, done: int, total: int) -> None:
        if what == "verifying":
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        import_file(rdb, Launcher(tmp_path / "new"), options(2), interrupt)
    assert not (tmp_path / "new").exists()


@pytest.mark.nightly
def test_scratch_engine_client_does_not_time_out_on_a_slow_command(rdb: Path) -> None:
    with loaded(find_engine(None), DataFile(rdb), "it") as scratch:
        assert scratch.client.execute_command("DEBUG", "SLEEP", 5.5) == b"OK"
