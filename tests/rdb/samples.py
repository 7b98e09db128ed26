"""Data in every RDB encoding: written by real servers where they exist, and encoded here for the others."""

import random
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.rdb.encoding import crc64, encode_length, encode_string, encode_time
from azimuth.cluster.rdb.engine_format import EngineFormat
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.system.valkey.trial import probe_format
from tests.backups.stock_server import LIBRARY, Valkey, connect
from tests.support.stock_engine import redis8_binary, redis_binary, valkey90_binary, valkey_binary

AT_MS = 1 << 45
BINARIES = {"redis7": redis_binary, "redis8": redis8_binary, "valkey": valkey_binary}
ENGINES = {"valkey": valkey_binary, "valkey90": valkey90_binary, "redis8": redis8_binary}


@contextmanager
def server_of(kind: str, directory: Path) -> Iterator[Valkey]:
    if (binary := (BINARIES | ENGINES)[kind]()) is None:
        pytest.skip(f"{kind} is not installed")
    server = Valkey(directory / kind, Path(binary))
    try:
        yield server
    finally:
        server.close()


def format_of(kind: str) -> EngineFormat:
    return probe_format(Path((BINARIES | ENGINES)[kind]() or pytest.skip(f"{kind} is not installed")))


def saved(server: Valkey) -> bytes:
    server.client.save()
    return (server.directory / "dump.rdb").read_bytes()


def fill(client: Any, kind: str) -> None:
    """Write a key in each encoding that a server of this kind has."""
    rng, run = random.Random(1), client.execute_command
    numbers = [0, 127, 128, -1, -4096, 4095, 40_000, -(1 << 23), 1 << 30, -(1 << 62)]
    texts = [b"", b"\xff\0\r\n", b"ab" * 300, *(rng.randbytes(size) for size in (63, 64, 125, 126, 5000))]
    for number, value in enumerate([*numbers, *texts, rng.randbytes(70_000), b"z" * 300_000]):
        client.set(f"string:{number}", value, pxat=AT_MS + number if number % 2 else None)
    client.set(b"k" * 100, 1)
    client.set(12345, 1)
    client.rpush("list", *numbers, *texts, *range(3000), rng.randbytes(16_378), rng.randbytes(20_000))
    client.rpush("short list", "a", 1)
    client.rpush("padded list", b"x" * 16_378)
    client.pexpireat("list", AT_MS)
    client.sadd("intset", *numbers)
    client.sadd("small set", "a", 1)
    client.sadd("set", *texts, *range(600))
    client.zadd("small zset", {"a": 1.5, "b": float("inf"), 7: -3})
    client.zadd("zset", {**{f"m{n}": n / 7 for n in range(300)}, "low": float("-inf"), "tiny": 5e-324})
    client.hset("small hash", mapping={"a": 1, 2: "b"})
    client.config_set("hash-max-listpack-value", 20_000)
    client.hset("padded hash", mapping={"a": b"x" * 16_378, "b": b"\0\xff\xff"})
    client.config_set("hash-max-listpack-value", 64)
    client.hset("hash", mapping={f"f{n}": texts[n % 4] for n in range(700)})
    for n in range(1, 301):
        client.xadd(
            "stream", {"n": n} if n % 7 else {"other": "x" * n, "b": ""}, id=f"{n // 2 + 1}-{n % 2 * 9}"
        )
    client.xadd("stream", {"padded in Redis 7.0": b"x" * 16_378, "and": b"y" * 2_097_146}, id="200-0")
    client.xdel("stream", "140-0")
    client.xgroup_create("stream", "idle")
    client.xgroup_create("stream", "group", id="0")
    client.xgroup_createconsumer("stream", "group", "nobody")
    for consumer in ("me", "you", "me"):
        client.xreadgroup("group", consumer, {"stream": ">"}, count=20)
    client.xclaim("stream", "group", "you", 0, ["3-0"])
    client.xgroup_create("empty stream", "group", mkstream=True)
    client.function_load(LIBRARY)
    if kind != "redis7":
        client.hset("small expiring", mapping={"a": 1, "b": "x", 3: 4})
        client.hpexpireat("small expiring", AT_MS, "a", 3)
        client.hset("expiring", mapping={f"f{n}": "v" * (n % 90) for n in range(700)})
        for n in (1, 2, 500):
            client.hpexpireat("expiring", AT_MS + n * 100_000, f"f{n}")
    if kind == "redis8":
        run("XADD", "idempotent", "IDMP", "producer", "once", "*", "a", 1)


def contents(client: Any) -> dict[bytes, Any]:
    """Return everything that commands can tell about each key, in a form that all servers agree on."""
    return {key: (client.pexpiretime(key), _value(client, key)) for key in client.keys("*")}


def _value(client: Any, key: bytes) -> Any:
    match client.type(key):
        case b"string":
            return client.get(key)
        case b"list":
            return client.lrange(key, 0, -1)
        case b"set":
            return set(client.smembers(key))
        case b"zset":
            return client.zrange(key, 0, -1, withscores=True)
        case b"hash":
            fields = client.hgetall(key)
            times = client.hpexpiretime(key, *fields) if b"expiring" in key else [-1] * len(fields)
            return {name: (value, at) for (name, value), at in zip(fields.items(), times, strict=True)}
    about = client.xinfo_stream(key, full=True)
    groups = {
        group["name"]: (
            group["last-delivered-id"],
            group["entries-read"],
            sorted(it["name"] for it in client.xinfo_consumers(key, group["name"])),
            [
                (it["message_id"], it["consumer"], it["times_delivered"])
                for it in client.xpending_range(key, group["name"], "-", "+", 10_000)
            ],
            group["pending"],  # the first ten, with their delivery times
        )
        for group in about["groups"]
    }
    names = ("last-generated-id", "entries-added", "max-deleted-entry-id")
    return client.xrange(key), [about[name] for name in names], groups


def in_database(server: Valkey, database: int) -> Any:
    return connect(unix_socket_path=str(server.door), db=database)


# -- encoders for the formats of servers that cannot be installed --------------------------------------------


def rdb_file(version: int, *records: bytes) -> bytes:
    data = (
        (b"VALKEY%03d" if version >= 80 else b"REDIS%04d") % version + b"\xfe\0" + b"".join(records) + b"\xff"
    )
    return data + crc64(data).to_bytes(8, "little") if version >= 5 else data


def small_hash(form: ListpackForm) -> bytes:
    """Return the encoded listpack of a hash whose only value has 16,378 bytes."""
    size = b"\0\xff\xff" if form is ListpackForm.PADDED else b"\x7f\xff"
    body = b"\2\0\x81f\2\xf0" + (16_378).to_bytes(4, "little") + b"x" * 16_378 + size + b"\xff"
    return strings((4 + len(body)).to_bytes(4, "little") + body)


def record(value_type: int, key: bytes, *value: bytes) -> bytes:
    return bytes([value_type]) + encode_string(key) + b"".join(value)


def dump(version: int, value_type: int, *value: bytes) -> bytes:
    data = bytes([value_type]) + b"".join(value) + version.to_bytes(2, "little")
    return data + crc64(data).to_bytes(8, "little")


def strings(*texts: bytes) -> bytes:
    return b"".join(map(encode_string, texts))


def lengths(*numbers: int) -> bytes:
    return b"".join(map(encode_length, numbers))


def compressed_run(size: int) -> bytes:
    """Encode a string of `size` equal bytes with LZF. `size` must be 1 more than a multiple of 264."""
    lzf = b"\0x" + b"\xe0\xff\0" * (size // 264)
    return b"\xc3" + lengths(len(lzf), size) + lzf


def ziplist(*items: bytes | int) -> bytes:
    body, previous = b"", 0
    for item in items:
        entry = bytes([previous]) if previous < 254 else b"\xfe" + struct.pack("<I", previous)
        if isinstance(item, bytes):
            entry += encode_string(item)  # the same sizes as in RDB strings
        elif 0 <= item <= 12:
            entry += bytes([0xF1 + item])
        else:
            codes = {1: 0xFE, 2: 0xC0, 3: 0xF0, 4: 0xD0, 8: 0xE0}
            size = min(size for size in codes if abs(item) < 1 << 8 * size - 1)
            entry += bytes([codes[size]]) + item.to_bytes(size, "little", signed=True)
        body, previous = body + entry, len(entry)
    header = struct.pack("<IIH", len(body) + 11, len(body) + 10 - previous, len(items))
    return encode_string(header + body + b"\xff")


def zipmap(fields: dict[bytes, bytes]) -> bytes:
    def size(text: bytes) -> bytes:
        return bytes([len(text)]) if len(text) < 254 else b"\xfe" + struct.pack("<I", len(text))

    body = b"".join(size(name) + name + size(value) + b"\2" + value + b"--" for name, value in fields.items())
    return encode_string(bytes([len(fields)]) + body + b"\xff")


def listpack(*items: bytes | int) -> bytes:
    """Encode integers, and strings of less than 64 bytes."""
    entries = [
        bytes([0x80 | len(it)]) + it if isinstance(it, bytes) else b"\xf4" + struct.pack("<q", it)
        for it in items
    ]
    body = b"".join(entry + bytes([len(entry)]) for entry in entries)
    return encode_string(struct.pack("<IH", len(body) + 7, len(items)) + body + b"\xff")


def module_id(name: str) -> bytes:
    letters = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
    return b"\x81" + (sum(letters.index(it) << 58 - 6 * at for at, it in enumerate(name)) | 3).to_bytes(8)


MODULE_ITEMS = b"\1\5\2\6\3" + bytes(4) + b"\4" + bytes(8) + b"\5" + strings(b"{}") + b"\0"
_ITEMS: list[bytes | int] = [
    b"a",
    0,
    12,
    -100,
    30_000,
    1 << 22,
    -(1 << 30),
    1 << 50,
    b"b" * 300,
    b"c" * 20_000,
]
_TEXTS = [it if isinstance(it, bytes) else b"%d" % it for it in _ITEMS]
_HASH = {b"a": (b"1", -1), b"b": (b"x", -1)}
_EXPIRING = {b"a": (b"1", AT_MS), b"b": (b"x", -1)}
_ID = struct.pack(">QQ", 5, 0)
_STREAM_1 = (
    lengths(1) + strings(_ID) + listpack(1, 0, 1, b"f", 0, 2, 0, 0, b"v", 4) + lengths(1, 5, 0)
    + lengths(1) + strings(b"g") + lengths(5, 0) + lengths(1) + _ID + encode_time(1000) + lengths(2)
    + lengths(1) + strings(b"me") + encode_time(1000) + lengths(1) + _ID
)  # fmt: skip
_TEMPLATE = b"\xf2" + lengths(4, 2) + strings(b"a", b"b")

# By name: a file with one key, and what `contents` finds as its value.
ENCODED: dict[str, tuple[bytes, Any]] = {
    "linked list": (rdb_file(1, record(1, b"k", lengths(2), strings(b"a", b"b"))), [b"a", b"b"]),
    "text scores": (
        rdb_file(
            2, record(3, b"k", lengths(3), strings(b"a", b"1.5", b"b"), b"\xfe", strings(b"c"), b"\xff")
        ),
        [(b"c", float("-inf")), (b"a", 1.5), (b"b", float("inf"))],
    ),
    "zipmap": (
        rdb_file(3, record(9, b"k", zipmap({b"a": b"1", b"b" * 300: b"c" * 254}))),
        {b"a": (b"1", -1), b"b" * 300: (b"c" * 254, -1)},
    ),
    "list ziplist": (rdb_file(4, record(10, b"k", ziplist(*_ITEMS))), _TEXTS),
    "zset ziplist": (rdb_file(6, record(12, b"k", ziplist(b"a", 1, 5, b"2.5"))), [(b"a", 1.0), (b"5", 2.5)]),
    "hash ziplist": (rdb_file(6, record(13, b"k", ziplist(b"a", 1, b"b", b"x"))), _HASH),
    "quicklist": (rdb_file(7, record(14, b"k", lengths(2), ziplist(*_ITEMS), ziplist(1))), [*_TEXTS, b"1"]),
    "stream 1": (
        rdb_file(9, b"\xf8\5", record(15, b"k", _STREAM_1)),
        ([(b"5-0", {b"f": b"v"})], [b"5-0", 1, b"0-0"], [(b"5-0", b"me", 2)]),
    ),
    "prerelease hash": (
        rdb_file(
            12, record(22, b"expiring", lengths(2, AT_MS), strings(b"a", b"1"), b"\0", strings(b"b", b"x"))
        ),
        _EXPIRING,
    ),
    "prerelease listpack": (
        rdb_file(12, b"\xf4\1\2\3\xf9\7", record(23, b"expiring", listpack(b"a", 1, AT_MS, b"b", b"x", 0))),
        _EXPIRING,
    ),
    "key metadata": (rdb_file(13, b"\xf3\1meta" + MODULE_ITEMS, record(0, b"k", strings(b"v"))), b"v"),
    "packed template": (rdb_file(15, _TEMPLATE, record(30, b"k", listpack(4, 1, b"x"))), _HASH),
    "template": (rdb_file(15, _TEMPLATE, record(32, b"k", lengths(4), strings(b"1", b"x"))), _HASH),
    "own packed template": (
        rdb_file(15, record(29, b"k", b"\0", listpack(b"a", b"b"), listpack(9, 1, b"x"))),
        _HASH,
    ),
    "own template": (rdb_file(15, record(31, b"k", lengths(1, 2), strings(b"a", b"b", b"1", b"x"))), _HASH),
}
