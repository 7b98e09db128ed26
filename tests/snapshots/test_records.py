"""Files of a real engine, cut into their records."""

import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.control.launcher import Launcher
from azimuth.cluster.control.snapshots import records
from azimuth.cluster.control.snapshots.records import Reader, Unknown
from azimuth.cluster.control.snapshots.repository import DirectoryRepository
from azimuth.cluster.control.snapshots.seeding import Source
from azimuth.cluster.control.snapshots.sets import fetched
from tests.snapshots.conftest import Valkey, connect, fill_with_everything, make_set
from tests.snapshots.test_seeding import options, seed

AT_MS = 1 << 45


def fill(client: Any) -> None:
    """Every way in which a key, a length and a value are written."""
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


@pytest.mark.parametrize("policy", ["noeviction", "allkeys-lru", "allkeys-lfu"])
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
    assert len(reader.functions) == 1
    for size in (1, 7, 1000):
        again, same = read(data, size)
        assert same == found and again.functions == reader.functions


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
def test_what_it_does_not_know_is_left_to_an_engine(data: bytes) -> None:
    with pytest.raises(Unknown):
        read(data, 3)


@pytest.mark.parametrize("knows_streams", [True, False])
def test_shards_are_made_of_records_or_of_dumps_if_the_reader_gives_up_halfway(
    knows_streams: bool,
    store: DirectoryRepository,
    valkey: Callable[..., Valkey],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Seeding fails unless the digests are equal."""
    server, counts = valkey(), list[int]()

    def make_data(client: Any) -> None:
        fill(client)
        counts.append(client.dbsize())

    pieces = make_set(store, "it", server, tmp_path, fill=make_data).pieces
    monkeypatch.setattr("azimuth.cluster.control.snapshots.data_files.PIECE_BYTES", 1000)
    if knows_streams:
        monkeypatch.delattr("azimuth.cluster.control.snapshots.scratch.Scratch.everything")
    else:
        monkeypatch.delitem(records._VALUES, 21)
    sources = [Source("it", 0, partial(fetched, store, "it", piece), piece.snapshot) for piece in pieces]
    files = seed(Launcher(tmp_path / "new"), options(3), *sources)
    assert [sum(file.counts[0][0] for file in files)] == counts
    assert not list((tmp_path / "new").rglob("*.tmp"))
