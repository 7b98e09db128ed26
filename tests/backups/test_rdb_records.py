"""Tests of splitting a real engine's RDB files into records."""

import random
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.backups.commands import rdb_records
from azimuth.cluster.backups.commands.catalog import Piece, fetched
from azimuth.cluster.backups.commands.data_files import writer
from azimuth.cluster.backups.commands.rdb_records import Reader, Unknown
from azimuth.cluster.backups.commands.restore import new_cluster
from azimuth.cluster.backups.commands.restore.key_writer import RestoreFailed
from azimuth.cluster.backups.commands.restore.new_cluster import Source
from azimuth.cluster.backups.commands.restore.run import file_source
from azimuth.cluster.backups.commands.store import DirectoryRepository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.rdb import values
from azimuth.cluster.rdb.parser import Parser
from azimuth.cluster.shard.snapshot.manifest import NO_DIGEST
from azimuth.cluster.system.valkey.binary import check_engine, find_engine
from tests.backups.restore.seeding import options, seed
from tests.backups.sample_snapshots import make_set, write_piece
from tests.backups.stock_server import Valkey, connect, fill_with_everything
from tests.support.seeds import first_quick
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

AT_MS = 1 << 45


def fill(client: Any) -> None:
    """Write data that uses every encoding of keys, lengths and values."""
    fill_with_everything(client)
    rng = random.Random(1)
    names: list[bytes | int] = [b"", -1, 127, -129, 40_000, -(1 << 31), 1 << 40, b"a" * 20_000]
    names += [rng.randbytes(size) for size in (63, 64, 16_383, 16_384)]
    names += [bytes(rng.choices(b"ab{}", k=rng.randrange(20, 700))) for _ in range(100)]
    for name in names:
        client.set(name, name)
    client.sadd("small set", "a", "b")
    client.zadd("small ranks", {"a": 1})
    client.rpush("long element", rng.randbytes(20_000), 1)
    client.hpexpireat("hash", AT_MS, "field-7")
    for number in range(300):
        client.xadd("stream", {"n": number})
    client.xgroup_create("stream", "idle")
    client.xreadgroup("group", "another", {"stream": ">"}, count=100)


def read(data: bytes, size: int) -> tuple[Reader, dict[tuple[int, bytes], bytes]]:
    reader, pieces = Reader(), (data[at : at + size] for at in range(0, len(data), size))
    return reader, {
        (some.database, key): record
        for some in reader.read(pieces)
        for key, record in zip(some.keys, some.records, strict=True)
    }


@pytest.mark.parametrize("policy", first_quick(["allkeys-lru", "allkeys-lfu", "noeviction"], 2))
def test_every_key_is_found_with_its_value_wherever_the_file_is_cut(
    policy: str, valkey: Callable[..., Valkey]
) -> None:
    server = valkey()
    server.client.config_set("maxmemory-policy", policy)
    fill(server.client)
    connect(unix_socket_path=str(server.door), db=3).set("text", "elsewhere")
    server.client.save()
    data = (server.directory / "dump.rdb").read_bytes()
    reader, found = read(data, len(data))
    keys = server.client.keys()
    assert found.keys() == {(0, key) for key in keys} | {(3, b"text")}
    for key in keys:
        assert found[0, key].endswith(server.client.dump(key)[1:-10]), key
    assert len(reader.functions) == 1 and reader.counts == {0: len(keys), 3: 1}
    for size in (1, 7, 1000):
        again, same = read(data, size)
        assert same == found and (again.functions, again.counts) == (reader.functions, reader.counts)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"REDIS0009\xff",
        b"REDIS0011\x00\x01a\x01b",
        b"REDIS0011\x17\x01a\x01b\xff",
        b"REDIS0011\xfc" + bytes(8) + b"\x17\x01a\x01b\xff",
    ],
)
def test_unsupported_or_truncated_file_raises_unknown(data: bytes) -> None:
    with pytest.raises(Unknown):
        read(data, 3)


def sources_of(store: DirectoryRepository, pieces: Sequence[Piece], engine: str = "") -> list[Source]:
    version = engine or check_engine(find_engine(None))
    return [
        Source("it", 0, partial(fetched, store, "it", piece), replace(piece.snapshot, engine_version=version))
        for piece in pieces
    ]


@pytest.mark.parametrize("knows_streams", [True, False])
def test_shard_files_are_built_from_records_or_from_dumps_if_parsing_fails(
    knows_streams: bool,
    store: DirectoryRepository,
    valkey: Callable[..., Valkey],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The snapshot is from another engine version, so seeding computes the digests and fails unless they
    match."""
    server, counts = valkey(), list[int]()

    def make_data(client: Any) -> None:
        fill(client)
        counts.append(client.dbsize())

    pieces = make_set(store, "it", server, tmp_path, fill=make_data).pieces
    monkeypatch.setattr("azimuth.cluster.backups.commands.data_files.PIECE_BYTES", 1000)
    if knows_streams:
        monkeypatch.delattr("azimuth.cluster.backups.commands.scratch_engine.Scratch.everything")
    else:
        monkeypatch.delitem(values._VALKEY_TYPES, 21)
    files = seed(Launcher(tmp_path / "new"), options(3), *sources_of(store, pieces, "Valkey 9.0.0"))
    assert NO_DIGEST not in {file.manifest.digest for file in files}
    assert [sum(file.counts[0][0] for file in files)] == counts
    assert not list((tmp_path / "new").rglob("*.tmp"))


def test_digest_is_skipped_for_a_snapshot_of_the_same_engine_version(
    valkey: Callable[..., Valkey], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Expired keys are counted on both sides."""
    server, path = valkey(), tmp_path / "it.rdb"
    client = server.client
    client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    client.mset({"a": 1, "b": 2})
    client.pipeline().set("over", 1, px=20).hset("fields", "a", 1).hpexpire("fields", 20, "a").execute()
    over = time.time() + 0.02
    wait_until(lambda: time.time() > over, "their time is over")
    manifest = write_piece(server, path, "0001", ("0-16383",))
    manifest = replace(manifest, engine_version=check_engine(find_engine(None)))
    monkeypatch.delattr("azimuth.cluster.backups.commands.scratch_engine.Scratch.digest")
    files = seed(Launcher(tmp_path / "new"), options(3), file_source(path)._replace(manifest=manifest))
    assert sum(keys for file in files for keys, _ in file.counts.values()) == 4


@pytest.fixture
def seed_letters(store: DirectoryRepository, valkey: Callable[..., Valkey], tmp_path: Path) -> Any:
    data = dict.fromkeys("abcd", "value")
    pieces = make_set(store, "it", valkey(), tmp_path, fill=lambda client: client.mset(data)).pieces
    return partial(seed, Launcher(tmp_path / "new"), options(3), *sources_of(store, pieces))


def test_lost_record_is_detected_without_a_digest(seed_letters: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    take_batch = Parser._take_batch

    def all_but_one(parser: Parser) -> rdb_records.Records:
        found = take_batch(parser)
        del found.keys[-1:], found.records[-1:]
        return found

    monkeypatch.setattr(Parser, "_take_batch", all_but_one)
    with pytest.raises(RestoreFailed, match="another number of keys than their source"):
        seed_letters()


def test_changed_value_is_detected_without_a_digest(
    seed_letters: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def spoiling(*where: Any) -> Callable[[bytes], None]:
        return lambda data: writer(*where)(data.replace(b"value", b"Value"))

    monkeypatch.setattr(new_cluster, "writer", spoiling)
    with pytest.raises(RestoreFailed, match="does not hold what was written to it"):
        seed_letters()
