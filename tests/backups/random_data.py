"""Seeded random commands that build values of every type and encoding, with unusual contents."""

import random
import time
from collections.abc import Iterator

SCORES = (
    "0", "-0", "-0.0", "-0e5", "1", "-1", "inf", "-inf", "0.1", "1e23", "5e-324", "-5e-324", "1e-310",
    "2.2250738585072011e-308", "1.7976931348623157e308", "9007199254740993", "4611686018427387904",
    "9223372036854775807", "-9223372036854775808", "1e17", "123456789012345678", "1e-7",
)  # fmt: skip
WORDS = (
    "", "0", "-0", "00", "+1", " 1", "1.0", "1e3", "127", "128", "-129", "32768", "2147483648", "-2147483649",
    "9223372036854775807", "9223372036854775808", "-9223372036854775808", "nan", "inf", "\0", "\r\n",
    "a" * 64, "a" * 65, "b" * 9000,
)  # fmt: skip
SIZES = (1, 1, 2, 5, 127, 128, 129, 200, 513)  # around the limits of the compact encodings
LAST_ID = f"{2**64 - 1}-{2**64 - 1}"


def random_commands(seed, keys=40, databases=1, expired=False) -> Iterator[tuple]:
    """Yield commands for about `keys` keys. The engine refuses some of them. With `expired`, some keys and
    hash fields expire within milliseconds."""
    rng = random.Random(seed)
    builders = (_string, _list, _set, _sorted_set, _sorted_set, _sorted_set, _hash, _hash, _stream, _stream)
    for number in range(keys):
        if databases > 1:
            yield ("SELECT", rng.randrange(databases))
        key = b"{%d}" % number + rng.choice((b"", b"\xff\0\r\n", b"k" * 100))
        yield from rng.choice(builders)(rng, key, expired)
        if rng.random() < 0.3:
            yield ("PEXPIREAT", key, _deadline(rng, expired))
        if rng.random() < 0.2:
            yield (rng.choice(("COPY", "RENAME")), key, key + b"2")
        elif databases > 1 and rng.random() < 0.2:
            yield ("MOVE", key, rng.randrange(databases))
    yield (
        "FUNCTION", "LOAD", "REPLACE",
        f"#!lua name=lib{seed}\n-- \u00e9 {'x' * rng.choice(SIZES)}\n"
        f"redis.register_function('f{seed}', function() return -0 end)",
    )  # fmt: skip


def _deadline(rng, expired):
    soon = (int(time.time() * 1000) + 30,) * 3 if expired else ()
    return rng.choice((2**45, 2**46 - 1, 2**53 + 1, 2**63 - 1, *soon))


def _word(rng):
    return rng.choice(WORDS) if rng.random() < 0.8 else rng.randbytes(rng.choice(SIZES))


def _members(rng):
    pattern = rng.choice(("%d", "%d", "m%d"))
    return [pattern % number for number in range(rng.choice(SIZES))]


def _string(rng, key, expired):
    yield rng.choice((
        ("SET", key, _word(rng)), ("INCRBYFLOAT", key, rng.choice(SCORES)), ("SETBIT", key, 70_000, 1),
        ("PFADD", key, *_members(rng)), ("PFADD", key, *range(3000)), ("APPEND", key, _word(rng)),
        ("DECRBY", key, 2**63 - 1),
    ))  # fmt: skip
    yield rng.choice((("PFCOUNT", key), ("APPEND", key, ""), ("STRLEN", key)))


def _list(rng, key, expired):
    yield ("RPUSH", key, *_members(rng), *(_word(rng) for _ in range(rng.randrange(6))))
    yield rng.choice((("LTRIM", key, -3, -1), ("LSET", key, 0, _word(rng)), ("LREM", key, 0, _word(rng))))


def _set(rng, key, expired):
    members, unusual = _members(rng), [_word(rng) for _ in range(rng.randrange(3))]
    yield ("SADD", key, *members, *unusual)
    yield ("SREM", key, "none", *rng.choice((members[2:], unusual, [])))


def _sorted_set(rng, key, expired):
    members, unusual = _members(rng), _word(rng)
    yield ("ZADD", key, 1, unusual, *(word for member in members for word in (_score(rng), member)))
    for _ in range(rng.randrange(4)):
        yield rng.choice((
            ("ZADD", key, "-0", _word(rng)), ("ZINCRBY", key, _score(rng), _word(rng)),
            ("ZUNIONSTORE", key, 1, key, "WEIGHTS", rng.choice(("-1", "-0", "1e-320", "inf"))),
            ("ZRANGESTORE", key, key, 0, -1), ("GEOADD", key, 13.36, 38.11, "place"),
        ))  # fmt: skip
    yield ("ZREM", key, unusual, *rng.choice((members[3:], members[100:], [])))


def _score(rng):
    return rng.choice(SCORES) if rng.random() < 0.8 else repr(rng.random() * 10.0 ** rng.randint(-300, 300))


def _hash(rng, key, expired):
    fields = [*_members(rng), _word(rng)]
    yield ("HSET", key, *(word for field in fields for word in (field, rng.choice(WORDS[:-3]))))
    for _ in range(rng.randrange(4)):
        some = rng.sample(fields, rng.choice((1, len(fields))))
        yield rng.choice((
            # Valkey 9.1 deletes the fields of a large hash at once if their deadline is 2**63 - 1.
            ("HPEXPIREAT", key, min(_deadline(rng, expired), 2**53 + 1), "FIELDS", len(some), *some),
            ("HSETEX", key, "PXAT", _deadline(rng, expired), "FIELDS", 1, some[0], _word(rng)),
            ("HPERSIST", key, "FIELDS", len(some), *some), ("HSET", key, some[0], _word(rng)),
            ("HINCRBYFLOAT", key, some[0], _score(rng)), ("HDEL", key, "none", *fields[2:]),
        ))  # fmt: skip


def _stream(rng, key, expired):
    count = rng.choice((0, 1, 5, 101, 250))
    yield ("XGROUP", "CREATE", key, "g", 0, "MKSTREAM")
    for number in range(1, count + 1):
        yield ("XADD", key, f"{number}-1", rng.choice(("f", "f", "0")), rng.choice(WORDS[:-1]))
    for _ in range(rng.randrange(8)):
        entry = f"{rng.randint(1, count + 1)}-1"
        yield rng.choice((
            ("XREADGROUP", "GROUP", "g", _word(rng), "COUNT", rng.choice(SIZES), "STREAMS", key, ">"),
            ("XDEL", key, entry), ("XACK", key, "g", entry), ("XGROUP", "DESTROY", key, "g"),
            ("XTRIM", key, "MAXLEN", rng.choice((0, 1, 100))), ("XTRIM", key, "MINID", entry),
            ("XADD", key, rng.choice((LAST_ID, f"{2**63}-{2**63}")), "f", 1, "f", _word(rng)),
            ("XSETID", key, rng.choice((entry, "999-0", LAST_ID)), "ENTRIESADDED",
             rng.choice((0, count, 2**63 - 1)), "MAXDELETEDID", rng.choice(("0-0", entry))),
            ("XGROUP", "CREATE", key, _word(rng), rng.choice(("$", entry, LAST_ID)), "ENTRIESREAD",
             rng.choice((-1, 0, 2**63 - 1))),
            ("XGROUP", "SETID", key, "g", rng.choice(("0", entry))),
            ("XGROUP", "CREATECONSUMER", key, "g", _word(rng)), ("XGROUP", "DELCONSUMER", key, "g", ""),
            ("XCLAIM", key, "g", "", 0, entry, "TIME", rng.choice((0, 1, 2**62)), "RETRYCOUNT",
             rng.choice((0, 2**63 - 1)), "FORCE"),
        ))  # fmt: skip
