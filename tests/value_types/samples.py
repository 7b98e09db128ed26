"""A small and a large value of each type, and a reader of values that does not use the table of types."""

import json
import random
import re

from azimuth.cluster.rdb.payload import make_payload

FAR_MS = 2**45
ITEMS = [f"item-{number}" for number in range(20)]


def _string(call, key, chunks):
    call("SET", key, b"".join(chunks))


def _list(call, key, chunks):
    call("RPUSH", key, *chunks, 7, "", 7)


def _set(call, key, chunks):
    call("SADD", key, *chunks, 7)


def _sorted_set(call, key, chunks):
    call("ZADD", key, *(word for rank, chunk in enumerate(chunks) for word in (repr(rank / 7), chunk)))
    call("ZADD", key, 1, "x" * 100, "-0", "zero", "-inf", "first", "5e-324", "tiny")
    call("ZREM", key, "x" * 100)  # a small set stays a skiplist, which keeps the sign of zero


def _hash(call, key, chunks):
    call("HSET", key, *(word for pair in enumerate(chunks) for word in pair))
    call("HPEXPIREAT", key, FAR_MS, "FIELDS", 1, 1)


def _stream(call, key, chunks):
    for number, chunk in enumerate([b"deleted", *chunks], start=1):
        call("XADD", key, f"{number}-1", "field", chunk, "field", "repeated")
    call("XDEL", key, "1-1")
    call("XGROUP", "CREATE", key, "unread", "$")
    call("XGROUP", "CREATE", key, "group", 0)
    call("XGROUP", "CREATECONSUMER", key, "group", "idle")
    call("XREADGROUP", "GROUP", "group", "reader", "COUNT", 2, "STREAMS", key, ">")
    call("XCLAIM", key, "group", "other", 0, "3-1", "RETRYCOUNT", 5, "JUSTID")


def _document(call, key, chunks):
    rng = random.Random(1)
    floats = [rng.random() * 10 ** rng.randint(-20, 20) for _ in range(8 if len(chunks) < 5 else 100)]
    call("JSON.SET", key, "$", json.dumps({"floats": floats, "texts": [chunk.hex() for chunk in chunks]}))


def _with_random_buckets(call, key):
    """Fill the empty buckets of a filter or sketch with random bytes, so that it cannot be compressed."""
    call("CONFIG", "SET", "rdbcompression", "no")
    payload = call("DUMP", key)
    call("CONFIG", "SET", "rdbcompression", "yes")
    rng = random.Random(1)
    value = re.sub(b"(?<=\0{8})\0{32,}(?=\0{8})", lambda run: rng.randbytes(len(run[0])), payload[1:-10])
    call("RESTORE", key, 0, make_payload(payload[0], value), "REPLACE")


def _bloom(call, key, chunks):
    call("BF.RESERVE", key, 0.01, sum(map(len, chunks)))
    call("BF.ADD", key, ITEMS[0])
    _with_random_buckets(call, key)


def _cuckoo(call, key, chunks):
    call("CF.RESERVE", key, sum(map(len, chunks)))
    call("CF.ADD", key, ITEMS[0])
    _with_random_buckets(call, key)


def _sketch(call, key, chunks):
    call("CMS.INITBYDIM", key, sum(map(len, chunks)) // 4, 1)
    call("CMS.INCRBY", key, ITEMS[0], 3)
    _with_random_buckets(call, key)


# By the name of the type: the function that writes a value, and commands that change it but not its length.
SAMPLES = {
    b"string": (_string, ["SETRANGE KEY 9 changed"]),
    b"list": (_list, ["LSET KEY -1 8"]),
    b"set": (_set, ["SREM KEY 7", "SADD KEY 8"]),
    b"zset": (_sorted_set, ["ZADD KEY 1e-323 tiny"]),
    b"hash": (_hash, ["HSET KEY 0 changed"]),
    b"stream": (_stream, ["XDEL KEY 2-1", "XADD KEY * field changed"]),
    b"ReJSON-RL": (_document, ["JSON.NUMINCRBY KEY $.floats[*] 0.001"]),
    b"MBbloom--": (_bloom, [f"BF.MADD KEY {' '.join(ITEMS)}"]),
    b"MBbloomCF": (_cuckoo, [f"CF.DEL KEY {ITEMS[0]}"]),
    b"CMSk-TYPE": (_sketch, [f"CMS.INCRBY KEY {ITEMS[1]} 1"]),
}
CORE_TYPES = (b"string", b"list", b"set", b"zset", b"hash", b"stream")


def raw_caller(client):
    """Return a function that sends a command through a RESP2 client, and returns its unconverted reply."""
    client.response_callbacks.clear()
    return client.execute_command


def write_samples(call, names, large_bytes):
    """Write the keys `small TYPE` and `large TYPE` for each type in `names`. Each large key expires, and its
    DUMP payload exceeds `large_bytes`."""
    rng = random.Random(1)
    for name in names:
        write, _ = SAMPLES[name]
        write(call, b"small " + name, [rng.randbytes(20) for _ in range(3)])
        write(call, b"large " + name, [rng.randbytes(1000) for _ in range(large_bytes * 11 // 10_000)])
        call("PEXPIREAT", b"large " + name, FAR_MS)
        assert call("TYPE", b"large " + name) == name and len(call("DUMP", b"large " + name)) > large_bytes


def change(call, key):
    """Make a small change to the value of a key that `write_samples` has written."""
    for command in SAMPLES[key.partition(b" ")[2]][1]:
        call(*(key if word == "KEY" else word for word in command.split()))


def read_all(call):
    """Return the type, expiry time and content of each key. A score of -0 is read as 0, and a document's
    floats are rounded, because loading may change both."""
    keys = call("KEYS", "*")
    return {key: (call("TYPE", key), call("PEXPIRETIME", key), _content(call, key)) for key in keys}


def _content(call, key):
    match call("TYPE", key):
        case b"string":
            return call("GET", key)
        case b"list":
            return call("LRANGE", key, 0, -1)
        case b"set":
            return sorted(call("SMEMBERS", key))
        case b"zset":
            flat = call("ZRANGE", key, 0, -1, "WITHSCORES")
            return flat[::2], [float(score) for score in flat[1::2]]
        case b"hash":
            names = sorted(call("HKEYS", key))
            return names, call("HMGET", key, *names), call("HPEXPIRETIME", key, "FIELDS", len(names), *names)
        case b"stream":
            return _stream_content(call, key)
        case b"ReJSON-RL":
            return json.loads(call("JSON.GET", key), parse_float=lambda text: f"{float(text):.9e}")
        case b"CMSk-TYPE":
            return call("CMS.INFO", key), call("CMS.QUERY", key, *ITEMS)
        case name:
            scan, chunks = {b"MBbloom--": "BF.SCANDUMP", b"MBbloomCF": "CF.SCANDUMP"}[name], []
            while not chunks or chunks[-1][0]:
                chunks.append(call(scan, key, chunks[-1][0] if chunks else 0))
            return chunks


def _stream_content(call, key):
    flat = call("XINFO", "STREAM", key)
    info = dict(zip(flat[::2], flat[1::2], strict=True))
    pending = call("XPENDING", key, "group", "-", "+", 10)
    return (
        call("XRANGE", key, "-", "+"),
        [info[name] for name in (b"last-generated-id", b"entries-added", b"max-deleted-entry-id")],
        call("XINFO", "GROUPS", key),
        [consumer[1] for consumer in call("XINFO", "CONSUMERS", key, "group")],
        [(entry, consumer, deliveries) for entry, consumer, _, deliveries in pending],
    )


def differing_keys(ours, theirs):
    """Return the keys that differ in two results of `read_all`, whose values are too large to print."""
    return sorted(key for key in ours.keys() | theirs.keys() if ours.get(key) != theirs.get(key))
