"""The model engine's data commands, with the replies and effects of Valkey 9.1.

A handler takes the keyspace and a command's arguments, changes data, and returns a reply value. As in Valkey,
three rules decide what enters the effect stream:

1. A command that changed something is propagated as the client sent it, unless its handler sets
   `Keyspace.rewrite` (`EX` becomes `PXAT`, `SPOP` becomes `SREM`, a past expiry becomes `UNLINK`).
2. A command that changed nothing is not propagated.
3. A primary deletes an expired key on access, with a separate `UNLINK` before the command's effect. A replica
   only hides the key from clients, and commands from the feed still see it.

Reply values: `Status`, int, bytes, None (null), NULL_ARRAY, list, dict (a map in RESP3), `SetReply`, float,
and `Refused` (an error, raised). `encode` writes them as RESP2 or RESP3.

Not modelled: commands missing from `HANDLERS`, stream trimming, ZRANGE by score or name, key eviction, and
GEOSEARCH other than by radius around a point. Sets, hashes and KEYS are returned in insertion order, which
matches Valkey only for small ones. GEOSEARCH without ASC or DESC returns members in score order. Scores
between 1e-4 and 1e16 are formatted as in Valkey.
"""

import re
from collections.abc import Callable, Iterable, Sequence

from azimuth.cluster.sim.model.commands import COMMAND_TABLE, FUNCTION_COMMANDS
from azimuth.cluster.sim.model.keyspace import (
    INT64_MAX,
    OVERFLOW,
    SYNTAX,
    TYPE_NAMES,
    HashValue,
    Keyspace,
    SetValue,
    SortedSet,
    Stream,
    as_slice,
    integer,
    read_count,
)
from azimuth.cluster.sim.model.replies import NULL_ARRAY, OK, Refused, Reply, SetReply, Status, wrong_arity
from azimuth.cluster.sim.model.sorted_sets import geoadd, geopos, geosearch, zadd, zincrby, zrange, zscore
from azimuth.cluster.sim.model.streams import xadd, xrange

ARITIES: dict[bytes, int] = {}
FLAGS: dict[bytes, frozenset[bytes]] = {}


def _index_commands(rows: Iterable[object]) -> None:
    for row in rows:
        match row:
            case [bytes(name), int(arity), list(flags), *_, list(inner)]:
                ARITIES[name], FLAGS[name] = arity, frozenset(flags)
                _index_commands(inner)


_index_commands([*COMMAND_TABLE, *FUNCTION_COMMANDS])


# ---------------------------------------------------------------- strings


def _get(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    return db.typed(argv[1], bytes)


def _mget(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    return [value if isinstance(value, bytes) else None for value in map(db.find, argv[1:])]


def _set_options(words: Sequence[bytes]) -> tuple[frozenset[bytes], bytes, bytes]:
    """Parse SET's options into (flags among NX XX GET KEEPTTL, expiry unit or b"", raw expiry value)."""
    flags: set[bytes] = set()
    unit = raw = b""
    rest = iter(words)
    for word in rest:
        option = word.upper()
        if option in (b"NX", b"XX", b"GET") or (option == b"KEEPTTL" and not unit):
            flags.add(option)
        elif option in (b"EX", b"PX", b"EXAT", b"PXAT") and not unit and b"KEEPTTL" not in flags:
            unit, raw = option, next(rest, b"")
            if not raw:
                raise SYNTAX
        else:
            raise SYNTAX
    if {b"NX", b"XX"} <= flags:
        raise SYNTAX
    return frozenset(flags), unit, raw


def _set_expiry(db: Keyspace, unit: bytes, raw: bytes) -> int:
    when = integer(raw)
    if unit.startswith(b"EX"):
        when *= 1000
    if not unit.endswith(b"AT"):
        when += db.now_ms
    if integer(raw) <= 0 or when > INT64_MAX:
        raise Refused("ERR invalid expire time in 'set' command")
    return when


def _set(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    key, value = argv[1], argv[2]
    flags, unit, raw = _set_options(argv[3:])
    when = _set_expiry(db, unit, raw) if unit else None
    old = db.typed(key, bytes) if b"GET" in flags else None
    reply: Reply = old if b"GET" in flags else OK
    found = db.find(key) is not None
    if (b"NX" in flags and found) or (b"XX" in flags and not found):
        return old
    if when is not None and db.already_past(when):
        if db.delete(key):
            db.rewrite = [b"UNLINK", key]
        return reply
    db.put(key, value, keep_ttl=b"KEEPTTL" in flags)
    if when is not None:
        db.expires[key] = when
        db.rewrite = [*argv[:3], b"PXAT", b"%d" % when]
    elif b"GET" in flags:
        db.rewrite = [*argv[:3], *(word for word in argv[3:] if word.upper() != b"GET")]
    return reply


def _setnx(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    if db.find(argv[1]) is not None:
        return 0
    db.put(argv[1], argv[2])
    return 1


def _mset(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    if len(argv) % 2 == 0:
        raise wrong_arity(b"mset")
    for key, value in zip(argv[1::2], argv[2::2], strict=True):
        db.put(key, value)
    return OK


def _getset(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    old = db.typed(argv[1], bytes)
    db.put(argv[1], argv[2])
    db.rewrite = [b"SET", argv[1], argv[2]]
    return old


def _getdel(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    old = db.typed(argv[1], bytes)
    if db.delete(argv[1]):
        db.rewrite = [b"DEL", argv[1]]
    return old


def _add(db: Keyspace, key: bytes, delta: int) -> int:
    old = db.typed(key, bytes)
    number = (0 if old is None else integer(old)) + delta
    if not -INT64_MAX - 1 <= number <= INT64_MAX:
        raise OVERFLOW
    db.put(key, b"%d" % number, keep_ttl=True)
    return number


def _decrby(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    delta = integer(argv[2])
    if delta == -INT64_MAX - 1:
        raise Refused("ERR decrement would overflow")
    return _add(db, argv[1], -delta)


def _append(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    value = (db.typed(argv[1], bytes) or b"") + argv[2]
    db.put(argv[1], value, keep_ttl=True)
    return len(value)


# ---------------------------------------------------------------- any key


def _delete(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    return sum(db.delete(key) for key in argv[1:])


def _exists(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    return sum(db.find(key) is not None for key in argv[1:])


def _expiry_options(words: Sequence[bytes]) -> frozenset[bytes]:
    options = frozenset(word.upper() for word in words)
    for word in words:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise Refused("ERR Unsupported option " + word.decode("utf-8", "replace"))
    if b"NX" in options and len(options) > 1:
        raise Refused("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= options:
        raise Refused("ERR GT and LT options at the same time are not compatible")
    return options


def _expiry_applies(options: frozenset[bytes], current: int | None, when: int) -> bool:
    """Return whether the `options` of EXPIRE (NX, XX, GT, LT) allow changing a key's expiry time from
    `current` to `when`.

    `current` is None if the key has no expiry, which GT and LT treat as infinitely late.
    """
    if current is None:
        return not options & {b"XX", b"GT"}
    if b"NX" in options or (b"GT" in options and when <= current):
        return False
    return not (b"LT" in options and when >= current)


def _expire(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    """Handle EXPIRE, PEXPIRE, EXPIREAT and PEXPIREAT."""
    name, key = argv[0].lower(), argv[1]
    options = _expiry_options(argv[3:])
    when = integer(argv[2]) * (1 if name.startswith(b"p") else 1000)
    when += 0 if name.endswith(b"at") else db.now_ms
    if not -INT64_MAX <= when <= INT64_MAX:
        raise Refused(f"ERR invalid expire time in '{name.decode()}' command")
    if db.find(key) is None or not _expiry_applies(options, db.expires.get(key), when):
        return 0
    if db.already_past(when):
        db.delete(key)
        db.rewrite = [b"UNLINK", key]
        return 1
    db.expires[key] = when
    db.touch(key)
    if name != b"pexpireat":
        db.rewrite = [b"PEXPIREAT", key, b"%d" % when, *argv[3:]]
    return 1


def _ttl_ms(db: Keyspace, argv: Sequence[bytes]) -> int:
    if db.find(argv[1]) is None:
        return -2
    return max(0, db.expires[argv[1]] - db.now_ms) if argv[1] in db.expires else -1


def _ttl(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    left = _ttl_ms(db, argv)
    return left if left < 0 else (left + 500) // 1000


def _persist(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    if db.find(argv[1]) is None or db.expires.pop(argv[1], None) is None:
        return 0
    db.touch(argv[1])
    return 1


def _memory_usage(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    """Return a rough size of a key. Like Valkey, this also finds a key that has expired, and keeps it."""
    if len(argv) > 3 and (len(argv) != 5 or argv[3].upper() != b"SAMPLES" or integer(argv[4]) < 0):
        raise SYNTAX
    if (value := db.data.get(argv[2])) is None:
        return None
    return len(argv[2]) + len(value.entries if isinstance(value, Stream) else value)


def _info(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    """Return the section `keyspace`, which is the only one in the model. No field of a hash expires."""
    if len(argv) > 1 and b"keyspace" not in map(bytes.lower, argv[1:]):
        return b""
    selected, text = db.database, "# Keyspace\r\n"
    for database in db.databases:
        db.select(database)
        if db.data:
            counts = f"keys={len(db.data)},expires={len(db.expires)},avg_ttl=0,keys_with_volatile_items=0"
            text += f"db{database}:{counts}\r\n"
    db.select(selected)
    return text.encode()


def _type(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    value = db.find(argv[1])
    return Status(b"none" if value is None else TYPE_NAMES[type(value)])


def _glob(pattern: bytes) -> re.Pattern[bytes]:
    """Compile a Redis glob pattern: `*`, `?`, `[a-c]`, `[^a]` and backslash escapes."""
    out = b""
    for token in re.findall(rb"\\.|\[[^\]]*\]|.", pattern, re.DOTALL):
        if token in (b"*", b"?"):
            out += {b"*": b".*", b"?": b"."}[token]
        elif token[:1] == b"[" and len(token) > 2:
            out += token
        else:
            out += re.escape(token[-1:])
    return re.compile(out, re.DOTALL)


def _keys(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    pattern = _glob(argv[1])
    return [key for key in db.data if pattern.fullmatch(key) and not db.is_expired(key)]


def _flush(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    """Handle FLUSHALL and FLUSHDB, which are propagated even if there was nothing to flush."""
    if len(argv) > 2 or (len(argv) == 2 and argv[1].upper() not in (b"SYNC", b"ASYNC")):
        raise SYNTAX
    here = db.database
    for database in db.databases if argv[0].lower() == b"flushall" else [here]:
        db.select(database)
        db.clear()
    db.select(here)
    db.changes += 1
    return OK


# ---------------------------------------------------------------- lists


def _push(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    items = db.typed(argv[1], list)
    if items is None:
        items = db.data[argv[1]] = []
    if argv[0].lower() == b"rpush":
        items.extend(argv[2:])
    else:
        items[:0] = reversed(argv[2:])
    db.touch(argv[1])
    return len(items)


def _pop(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    if len(argv) > 3:
        raise wrong_arity(argv[0].lower())
    count = read_count(argv[2]) if len(argv) == 3 else None
    items = db.typed(argv[1], list)
    if items is None:
        return None if count is None else NULL_ARRAY
    wanted = min(len(items), 1 if count is None else count)
    if wanted == 0:
        return []
    if argv[0].lower() == b"lpop":
        taken = items[:wanted]
        del items[:wanted]
    else:
        taken = items[-wanted:][::-1]
        del items[-wanted:]
    db.drop_if_empty(argv[1])
    db.touch(argv[1])
    return taken[0] if count is None else [*taken]


def _lrange(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    start, stop = integer(argv[2]), integer(argv[3])
    items = db.typed(argv[1], list) or []
    return [*items[as_slice(start, stop, len(items))]]


# ---------------------------------------------------------------- sets


def _sadd(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    members = db.typed(argv[1], SetValue)
    if members is None:
        members = SetValue()
        db.data[argv[1]] = members
    before = len(members)
    members.update(dict.fromkeys(argv[2:]))
    if len(members) > before:
        db.touch(argv[1])
    return len(members) - before


def _remove_members[T](
    db: Keyspace, key: bytes, members: dict[bytes, T] | None, gone: Iterable[bytes]
) -> int:
    """Remove members for SREM, HDEL or ZREM and return how many existed."""
    if members is None:
        return 0
    before = len(members)
    for member in gone:
        members.pop(member, None)
    removed = before - len(members)
    if removed:
        db.drop_if_empty(key)
        db.touch(key)
    return removed


def _spop(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    if len(argv) > 3:
        raise SYNTAX
    count = read_count(argv[2]) if len(argv) == 3 else None
    key = argv[1]
    members = db.typed(key, SetValue)
    if members is None:
        return None if count is None else SetReply()
    if count == 0:
        return SetReply()
    if count is not None and count >= len(members):
        taken = list(members)
        db.delete(key)
        db.rewrite = [b"UNLINK", key]
        return SetReply(taken)
    taken = db.choose(list(members), 1 if count is None else count)
    _remove_members(db, key, members, taken)
    db.rewrite = [b"SREM", key, *taken]
    return taken[0] if count is None else SetReply(taken)


# ---------------------------------------------------------------- hashes


def _hset(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    if len(argv) % 2:
        raise wrong_arity(b"hset")
    fields = db.typed(argv[1], HashValue)
    if fields is None:
        fields = HashValue()
        db.data[argv[1]] = fields
    before = len(fields)
    fields.update(zip(argv[2::2], argv[3::2], strict=True))
    db.touch(argv[1])
    return len(fields) - before


def _hincrby(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    delta = integer(argv[3])
    fields = db.typed(argv[1], HashValue) or HashValue()
    number = integer(fields.get(argv[2], b"0"), Refused("ERR hash value is not an integer")) + delta
    if not -INT64_MAX - 1 <= number <= INT64_MAX:
        raise OVERFLOW
    fields[argv[2]] = b"%d" % number
    db.data[argv[1]] = fields
    db.touch(argv[1])
    return number


def _hgetall(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    return dict(db.typed(argv[1], HashValue) or {})


# ---------------------------------------------------------------- the table

Handler = Callable[[Keyspace, Sequence[bytes]], Reply]


def _size_of[V: (bytes, list[bytes], SetValue, HashValue, SortedSet, Stream)](kind: type[V]) -> Handler:
    def size(db: Keyspace, argv: Sequence[bytes]) -> Reply:
        value = db.typed(argv[1], kind)
        return 0 if value is None else len(value.entries if isinstance(value, Stream) else value)

    return size


HANDLERS: dict[bytes, Handler] = {
    b"get": _get,
    b"set": _set,
    b"setnx": _setnx,
    b"mget": _mget,
    b"mset": _mset,
    b"getset": _getset,
    b"getdel": _getdel,
    b"incr": lambda db, argv: _add(db, argv[1], 1),
    b"decr": lambda db, argv: _add(db, argv[1], -1),
    b"incrby": lambda db, argv: _add(db, argv[1], integer(argv[2])),
    b"decrby": _decrby,
    b"append": _append,
    b"strlen": _size_of(bytes),
    b"del": _delete,
    b"unlink": _delete,
    b"exists": _exists,
    b"touch": _exists,
    b"expire": _expire,
    b"pexpire": _expire,
    b"expireat": _expire,
    b"pexpireat": _expire,
    b"ttl": _ttl,
    b"pttl": _ttl_ms,
    b"persist": _persist,
    b"type": _type,
    b"memory": _memory_usage,
    b"info": _info,
    b"keys": _keys,
    b"dbsize": lambda db, argv: len(db.data),
    b"flushall": _flush,
    b"flushdb": _flush,
    b"rpush": _push,
    b"lpush": _push,
    b"lpop": _pop,
    b"rpop": _pop,
    b"lrange": _lrange,
    b"llen": _size_of(list),
    b"sadd": _sadd,
    b"srem": lambda db, argv: _remove_members(db, argv[1], db.typed(argv[1], SetValue), argv[2:]),
    b"smembers": lambda db, argv: SetReply(db.typed(argv[1], SetValue) or ()),
    b"sismember": lambda db, argv: int(argv[2] in (db.typed(argv[1], SetValue) or ())),
    b"scard": _size_of(SetValue),
    b"spop": _spop,
    b"hset": _hset,
    b"hget": lambda db, argv: (db.typed(argv[1], HashValue) or HashValue()).get(argv[2]),
    b"hgetall": _hgetall,
    b"hdel": lambda db, argv: _remove_members(db, argv[1], db.typed(argv[1], HashValue), argv[2:]),
    b"hincrby": _hincrby,
    b"hlen": _size_of(HashValue),
    b"zadd": zadd,
    b"zscore": zscore,
    b"zrange": zrange,
    b"zrem": lambda db, argv: _remove_members(db, argv[1], db.typed(argv[1], SortedSet), argv[2:]),
    b"zcard": _size_of(SortedSet),
    b"zincrby": zincrby,
    b"geoadd": geoadd,
    b"geopos": geopos,
    b"geosearch": geosearch,
    b"xadd": xadd,
    b"xlen": _size_of(Stream),
    b"xrange": xrange,
    b"xrevrange": xrange,
}
