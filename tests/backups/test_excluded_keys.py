"""A snapshot omits the proof's keys and foreign keys, keeps every other key, and passes verification."""

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from azimuth.cluster.backups.commands import excluded_keys
from azimuth.cluster.backups.commands.catalog import check_file, no_report
from azimuth.cluster.backups.commands.data_files import DataFile, encrypted, make_key
from azimuth.cluster.backups.commands.excluded_keys import only_own_slots, without_excluded_keys
from azimuth.cluster.backups.commands.rdb_records import Reader, Unknown
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.proof_keys import PREFIX, TTL_S, with_checksum
from azimuth.cluster.shard.routing.slot_ownership import Incoming, MoveId, SlotRecord, decode_record
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules
from tests.backups.sample_snapshots import write_piece
from tests.backups.stock_server import Valkey, fill_with_everything
from tests.support.modules import JSON, SEARCH, needs_modules

pytestmark = pytest.mark.process

PROOF_KEY = with_checksum(f"{PREFIX}0a0a0a-0001-1:string:0:1")


def fill_with_similar_keys(client: Any) -> None:
    for key in (PREFIX, f"{PREFIX}mine", f"{PROOF_KEY}:copy", f"x{PROOF_KEY}", PROOF_KEY[:-1] + "x"):
        client.set(key, PROOF_KEY, ex=TTL_S)
    client.set(with_checksum(f"{PREFIX}made-permanent"), 1)


def fill_two_databases(client: Any) -> None:
    client.mset({"a": 1, "b": 2})
    client.move("b", 5)


def fill_another_database(client: Any) -> None:
    client.set("a", 1)
    client.move("a", 5)


def fill_with_expiring_fields(client: Any) -> None:
    client.hset("hash", mapping={"a": 1, "b": 2})
    client.hexpire("hash", 1000, "a")


def add_proof_keys(client: Any) -> None:
    client.set(PROOF_KEY, 1, ex=TTL_S)
    compressible = with_checksum(PREFIX + "a" * 100)
    client.rpush(compressible, "x")
    client.expire(compressible, TTL_S)


@pytest.mark.parametrize(
    "fill",
    [
        fill_with_everything,
        fill_with_similar_keys,
        fill_two_databases,
        fill_another_database,
        fill_with_expiring_fields,
        lambda client: None,
    ],
)
def test_filtered_file_has_exactly_the_users_data(
    valkey: Callable[..., Valkey], tmp_path: Path, fill: Callable[[Any], None]
) -> None:
    server = valkey()
    fill(server.client)
    clean = write_piece(server, tmp_path / "clean.rdb", "0001", ("0-16383",))
    assert without_excluded_keys(clean, DataFile(tmp_path / "clean.rdb")) == (clean, tmp_path / "clean.rdb")
    libraries = len(server.client.function_list())
    add_proof_keys(server.client)
    taken = write_piece(server, tmp_path / "0001.rdb", "0001", ("0-16383",))

    snapshot, path = without_excluded_keys(taken, DataFile(tmp_path / "0001.rdb"))

    file = check_file("test", snapshot, DataFile(path))
    with loaded(find_engine(None), file, "test") as scratch:
        assert scratch.digest() == snapshot.digest == clean.digest != taken.digest
        assert len(scratch.functions()) == libraries
        reader = Reader()
        list(reader.read(file.pieces()))
        assert reader.counts == scratch.keys_of_databases()  # a restore compares these


def test_encrypted_file_is_filtered_without_a_plain_copy(
    valkey: Callable[..., Valkey], tmp_path: Path
) -> None:
    (tmp_path / "master.keys").write_text("A" * 43 + "=\n")
    (tmp_path / "master.keys").chmod(0o600)
    keys, _ = make_key(f"file:{tmp_path / 'master.keys'}")
    server = valkey()
    server.client.set("secret", 1)
    add_proof_keys(server.client)
    taken = write_piece(server, tmp_path / "0001.rdb", "0001", ("0-16383",))
    with encrypted(DataFile(tmp_path / "0001.rdb"), keys) as received:
        snapshot, path = without_excluded_keys(taken, DataFile(received, keys))
        assert all(b"REDIS" not in it.read_bytes() for it in path.parent.iterdir())
        assert all(b"VALKEY" not in it.read_bytes() for it in path.parent.iterdir())
        with loaded(find_engine(None), check_file("test", snapshot, DataFile(path, keys)), "test") as scratch:
            assert (scratch.client.keys(), scratch.digest()) == ([b"secret"], snapshot.digest)


OWN = ("4000-12999",)
# The slots up to 12999 have arrived already.
MOVING = (
    SlotRecord(
        3,
        incoming=Incoming(MoveId("0002", 1, 1), frozenset(range(12_000, 16_384))),
        leftovers=frozenset(range(4_000)),
    )
    .encode()
    .hex()
)


def is_own(key: bytes) -> bool:
    return 4_000 <= key_slot(key) < 13_000


def test_arriving_and_left_over_keys_are_removed_in_batches(valkey, tmp_path, monkeypatch) -> None:
    server = valkey()
    fill_with_everything(server.client)
    server.client.mset({f"large:{number}": os.urandom(300_000) for number in range(12)})
    taken = replace(write_piece(server, tmp_path / "0001.rdb", "0001", OWN), moves=MOVING)
    server.client.delete(*(key for key in server.client.scan_iter() if not is_own(key)))
    monkeypatch.setattr(excluded_keys, "BATCH_BYTES", 1)

    snapshot, path = without_excluded_keys(taken, DataFile(tmp_path / "0001.rdb"))

    assert decode_record(bytes.fromhex(snapshot.moves)) == SlotRecord(3)
    with loaded(find_engine(None), check_file("test", snapshot, DataFile(path)), "test") as scratch:
        expected = server.client.execute_command("DEBUG", "DIGEST").decode()
        assert scratch.digest() == snapshot.digest == expected != taken.digest


@needs_modules
def test_an_engine_removes_foreign_keys_from_a_file_with_the_data_of_modules(tmp_path) -> None:
    engine, modules, file = find_engine(None), find_modules([JSON, SEARCH]), DataFile(tmp_path / "0001.rdb")
    keys = [b"document:%d" % number for number in range(50)]
    with loaded(engine, DataFile(tmp_path / "none.rdb"), "no data", modules=modules) as scratch:
        scratch.client.execute_command(
            *["FT.CREATE", "index", "ON", "JSON", "SCHEMA", "$.n", "AS", "n", "NUMERIC"]
        )
        for key in keys:
            scratch.client.execute_command("JSON.SET", key, "$", '{"n": 1}')
        directory = Path(scratch.client.config_get("dir")["dir"])
        scratch.client.save()
        (directory / "data.rdb").rename(directory / "dump.rdb")
        server = SimpleNamespace(client=scratch.client, directory=directory)
        taken = replace(write_piece(server, file.path, "0001", OWN), moves=MOVING)
    with pytest.raises(Unknown):
        without_excluded_keys(taken, file)

    config = SimpleNamespace(engine_path=None, modules=(JSON, SEARCH))
    snapshot, path = only_own_slots(taken, file, config, tmp_path, no_report)

    assert (snapshot.slots, snapshot.offset) == (OWN, taken.offset)
    with loaded(engine, check_file("test", snapshot, DataFile(path)), "test", modules=modules) as scratch:
        assert sorted(scratch.client.keys()) == sorted(filter(is_own, keys))
        assert scratch.digest() == snapshot.digest and len(scratch.client.execute_command("FT._LIST")) == 1
