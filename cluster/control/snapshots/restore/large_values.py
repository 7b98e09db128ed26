"""Splits values that are too large for one command into parts that can be written and compared.

A value can grow over many commands, so a single RESTORE of it may exceed `command_bytes_max`. Such a value is
built under a temporary name in the same slot and renamed when it is complete (key_writer.py). Every write of
a part is idempotent: if a repeat returns an error, the first attempt was executed. A module's value has no
elements, so its DUMP payload is built as a string, which a script then restores.

To compare values, both engines run the same reads. Left out: single elements that are too large for a
command, which only scripts can create; and deleted stream entries that are still pending in a group, which
Valkey drops itself when a consumer claims them.
"""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

import redis

from azimuth.cluster.control.snapshots.restore.shard_link import Words
from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.rdb.large_values import VALUE_BYTES_MAX

PART_BYTES: Final = 512 << 10  # half of the smallest command size limit that a cluster may have
PART_ELEMENTS: Final = 2_000  # Lua can unpack only a few thousand values
_PAST_LAST_ID: Final = b"(%d-%d" % (2**64 - 1, 2**64 - 1)  # the engine refuses a range that begins here
_PERMANENT, _EXPIRED = -1, -2  # replies of HPEXPIRETIME
_PUSH: Final = load_lua(__file__, "push_once.lua").decode()
_RESTORE_IN_PLACE: Final = load_lua(__file__, "restore_in_place.lua").decode()
# Bypasses redis-py's reply parsing, which converts scores and merges repeated fields.
_UNPARSED: Final = "return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))"
_SCORES: Final = load_lua(__file__, "read_scores.lua").decode()


class Part(NamedTuple):
    writes: list[Words]  # commands on the temporary name
    reads: list[Words]  # commands on the real key


def parts(client: Any, key: bytes, name: bytes) -> Iterator[Part]:
    """Yield the commands that restore one large value, in several parts.

    The value is read from `key` through `client`. Each part has write commands, which build the value under
    the temporary key `name`. It also has read commands, which verify the value once it has been renamed to
    `key`.
    """
    yield from _SPLITTERS.get(client.type(key), _module_value)(client, key, name)


def is_module_value(client: Any, key: bytes) -> bool:
    """Return whether `key` has a module's type. Such a value is compared by its DUMP payload."""
    return client.type(key) not in _SPLITTERS


def _module_value(client: Any, key: bytes, name: bytes) -> Iterator[Part]:
    payload = client.dump(key)
    if len(payload) > VALUE_BYTES_MAX:
        raise ConfigError(
            f"the module value of the key {shown(key.decode(errors='backslashreplace'))} is larger than "
            f"{VALUE_BYTES_MAX >> 20} MB, so it cannot be written key by key: leave --no-pause out, or "
            "restore into a new cluster"
        )
    for begin in range(0, len(payload), PART_BYTES):
        yield Part([("SETRANGE", name, begin, payload[begin : begin + PART_BYTES])], [])
    yield Part([("EVAL", _RESTORE_IN_PLACE, 1, name)], [("DUMP", key)])


def _string(client: Any, key: bytes, name: bytes) -> Iterator[Part]:
    for begin in range(0, client.strlen(key), PART_BYTES):
        read: Words = ("GETRANGE", key, begin, begin + PART_BYTES - 1)
        yield Part([("SETRANGE", name, begin, client.execute_command(*read))], [read])
    yield Part([], [("STRLEN", key)])


def _list(client: Any, key: bytes, name: bytes) -> Iterator[Part]:
    begin, count = 0, client.llen(key)
    while begin < count:
        for some in _split(client.lrange(key, begin, begin + _step(client, key, count) - 1)):
            yield Part(
                [("EVAL", _PUSH, 1, name, begin, *some)], [("LRANGE", key, begin, begin + len(some) - 1)]
            )
            begin += len(some)
    yield Part([], [("LLEN", key)])


def _set(client: Any, key: bytes, name: bytes) -> Iterator[Part]:
    cursor, step = -1, _step(client, key, client.scard(key))
    while cursor:
        cursor, members = client.sscan(key, max(cursor, 0), count=step)
        for some in _split(list(members)):
            yield Part([("SADD", name, *some)], [("SMISMEMBER", key, *some)])
    yield Part([], [("SCARD", key)])


def _sorted_set(client: Any, key: bytes, name: bytes) -> Iterator[Part]:
    count = client.zcard(key)
    step = _step(client, key, count)
    for begin in range(0, count, step):
        read: Words = ("EVAL", _SCORES, 1, key, begin, begin + step - 1)
        flat = client.eval(_UNPARSED, 1, key, "ZRANGE", begin, begin + step - 1, "WITHSCORES")
        scores = dict(zip(flat[::2], flat[1::2], strict=True))
        writes: list[Words] = [
            ("ZADD", name, *(word for member in some for word in (scores[member], member)))
            for some in _split(flat[::2])
        ]
        yield Part(writes, [read])
    yield Part([], [("ZCARD", key)])


def _hash(client: Any, key: bytes, name: bytes) -> Iterator[Part]:
    cursor, step = -1, _step(client, key, client.hlen(key))
    while cursor:
        cursor, values = client.hscan(key, max(cursor, 0), count=step)
        times = _expiries(client, key, list(values))
        for some in _split([field for field, at in times.items() if at != _EXPIRED], values):
            writes: list[Words] = [
                ("HSET", name, *(word for field in some for word in (field, values[field])))
            ]
            writes += [
                ("HPEXPIREAT", name, times[field], "FIELDS", 1, field)
                for field in some
                if times[field] != _PERMANENT
            ]
            yield Part(writes, [("HMGET", key, *some)])


def _expiries(client: Any, key: bytes, fields: Sequence[bytes]) -> dict[bytes, int]:
    """Return the expiry time of each of the hash's `fields`, or `_PERMANENT` or `_EXPIRED`."""
    if not fields:
        return {}
    try:
        times = client.execute_command("HPEXPIRETIME", key, "FIELDS", len(fields), *fields)
    except redis.exceptions.ResponseError:  # the engine is too old to support field expiry
        return dict.fromkeys(fields, _PERMANENT)
    return dict(zip(fields, times, strict=True))


def _stream(client: Any, key: bytes, name: bytes) -> Iterator[Part]:
    writes: list[Words]
    step, after = _step(client, key, client.xlen(key)), b"-"
    while after != _PAST_LAST_ID and (
        entries := client.eval(_UNPARSED, 1, key, "XRANGE", after, "+", "COUNT", step)
    ):
        writes = [("XADD", name, number, *fields) for number, fields in entries]
        yield Part(writes, [("EVAL", _UNPARSED, 1, key, "XRANGE", entries[0][0], entries[-1][0])])
        after = b"(" + entries[-1][0]
    writes_left = _groups(client, key, name)
    while writes := list(itertools.islice(writes_left, PART_ELEMENTS)):
        yield Part(writes, [])
    yield Part([], [("XLEN", key)])


_SPLITTERS: Final = {
    b"string": _string,
    b"list": _list,
    b"set": _set,
    b"zset": _sorted_set,
    b"hash": _hash,
    b"stream": _stream,
}


def _groups(client: Any, key: bytes, name: bytes) -> Iterator[Words]:
    groups = client.xinfo_groups(key)
    for group in groups:
        read = group.get("entries-read")
        yield ("XGROUP", "CREATE", name, group["name"], group["last-delivered-id"], "MKSTREAM",
               "ENTRIESREAD", -1 if read is None else read)  # fmt: skip
        for consumer in client.xinfo_consumers(key, group["name"]):
            yield ("XGROUP", "CREATECONSUMER", name, group["name"], consumer["name"])
    about = client.xinfo_stream(key)
    yield ("XSETID", name, about["last-generated-id"], "ENTRIESADDED", about["entries-added"],
           "MAXDELETEDID", about["max-deleted-entry-id"])  # fmt: skip
    for group in groups:
        after = b"-"
        while after != _PAST_LAST_ID and (
            pending := client.xpending_range(key, group["name"], after, "+", PART_ELEMENTS)
        ):
            for each in pending:
                yield ("XCLAIM", name, group["name"], each["consumer"], 0, each["message_id"],
                       "IDLE", each["time_since_delivered"], "RETRYCOUNT", each["times_delivered"],
                       "FORCE")  # fmt: skip
            after = b"(" + pending[-1]["message_id"]


def _step(client: Any, key: bytes, count: int) -> int:
    """Return how many elements of the collection at `key` to read at a time, so that they take about
    `PART_BYTES`. `count` is its total number of elements."""
    size = client.memory_usage(key, samples=0) or 1
    return max(1, min(PART_ELEMENTS, count * PART_BYTES // size))


def _split(names: Sequence[bytes], values: dict[bytes, bytes] | None = None) -> Iterator[list[bytes]]:
    """Split the elements or hash fields in `names` into groups that are small enough for one command. For
    hash fields, the sizes of their `values` count too."""
    some: list[bytes] = []
    size = 0
    for name in names:
        more = len(name) + (0 if values is None else len(values[name]))
        if some and (size + more > PART_BYTES or len(some) == PART_ELEMENTS):
            yield some
            some, size = [], 0
        some.append(name)
        size += more
    if some:
        yield some
