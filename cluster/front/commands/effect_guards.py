"""Limits and conditions for the rules that keep the effects of one command small enough for one log entry.

Most commands are logged as the client sent them, so the limit on a command also bounds its effects.
rule_table.py lists the exceptions. cluster/native/c/translation.c has the same arithmetic.
"""

from collections.abc import Sequence
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import strict_integer
from azimuth.cluster.rdb.values import EXPIRING_FIELD_BYTES_MAX

# Well below the 72 MB of an entry, because the size of SPOP's effects is an estimate.
EFFECT_BYTES_MAX: Final = 48 << 20
CLAIM_BYTES: Final = 240  # of the longest XCLAIM effect, without the names of key, group and consumer
_AUTOCLAIM_DEFAULT_COUNT: Final = 100
_EXPIRY_OPTIONS: Final = frozenset({b"ex", b"px", b"exat", b"pxat"})


def limit_xreadgroup(args: list[bytes]) -> list[bytes] | None:
    """Return XREADGROUP with a lower COUNT, or None if its effects fit. Raises Err if no COUNT fits."""
    count, names, at = 0, [], 1
    while at < len(args) and (option := args[at].lower()) != b"streams":
        if option == b"noack":  # logs only the group's position
            return None
        if option == b"count":
            count = _integer_at(args, at + 1)
        elif option == b"group":
            names = args[at + 1 : at + 3]
        at += 3 if option == b"group" else 2
    streams = (len(args) - at - 1) // 2
    if streams < 1:
        return None
    keys, ids = args[at + 1 : at + 1 + streams], args[at + 1 + streams :]
    # COUNT applies to each stream. Reading a consumer's history logs nothing.
    bytes_per_count = sum(
        _claim_bytes(key, *names) for key, id_ in zip(keys, ids, strict=False) if id_ == b">"
    )
    if not bytes_per_count:
        return None
    count_max = EFFECT_BYTES_MAX // bytes_per_count
    if count_max < 1:
        raise too_large_error("XREADGROUP", "read fewer streams at a time")
    if 0 < count <= count_max:
        return None
    return [*args[:at], b"COUNT", b"%d" % count_max, *args[at:]]  # the last COUNT applies


def limit_xautoclaim(args: list[bytes]) -> list[bytes] | None:
    """Return XAUTOCLAIM with a lower COUNT, or None if its effects fit."""
    count = _AUTOCLAIM_DEFAULT_COUNT
    for at in range(6, len(args)):
        if args[at].lower() == b"count":
            count = _integer_at(args, at + 1)
    count_max = max(1, EFFECT_BYTES_MAX // _claim_bytes(*args[1:4]))
    return [*args, b"COUNT", b"%d" % count_max] if count > count_max else None


def limit_xclaim(args: list[bytes]) -> None:
    """Raise Err if XCLAIM has too many IDs."""
    ids_max = max(1, EFFECT_BYTES_MAX // _claim_bytes(*args[1:4]))
    if len(args) - 5 > ids_max:  # options count as IDs
        raise too_large_error("XCLAIM", f"claim at most {ids_max} IDs at a time")


def expires_long_field(args: Sequence[bytes]) -> bool:
    """Return whether a hash command gives an expiry time to a field whose name exceeds the limit."""
    name, options = args[0].lower(), [word.lower() for word in args[2:10]]
    if b"fields" not in options:
        return False
    options = options[: options.index(b"fields")]
    if name in (b"hgetex", b"hsetex") and _EXPIRY_OPTIONS.isdisjoint(options):
        return False
    fields = args[len(options) + 4 :: 2 if name == b"hsetex" else 1]
    return max(map(len, fields), default=0) > EXPIRING_FIELD_BYTES_MAX


def _claim_bytes(*names: bytes) -> int:
    return CLAIM_BYTES + sum(map(len, names))


def _integer_at(args: list[bytes], at: int) -> int:
    """Return `args[at]` as an integer, or 0 if it is missing or invalid."""
    return (strict_integer(args[at]) or 0) if at < len(args) else 0


def too_large_error(name: str, advice: str) -> Err:
    """Return the error for the command `name`, whose effects would not fit into a log entry."""
    megabytes = EFFECT_BYTES_MAX >> 20
    return Err(f"{name} would write more than {megabytes} MB to the log; it was not executed: {advice}")
