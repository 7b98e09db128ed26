"""Limits and conditions for the rules that keep the effects of one command small enough for one log entry.

Most commands are logged as the client sent them, so the limit on a command also bounds its effects.
rule_table.py lists the exceptions. cluster/native/c/translation.c repeats the limit of XREADGROUP.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.options import (
    EXPIRY_OPTIONS,
    STREAM_OPTIONS,
    Option,
    last_options,
    option_name,
    words_per_field,
)
from azimuth.cluster.front.protocol.resp import strict_integer
from azimuth.cluster.rdb.payload import has_expiring_fields
from azimuth.cluster.rdb.values import EXPIRING_FIELD_BYTES_MAX, HASH_NAME_BYTES_MAX

# Well below the 72 MB of an entry, because the size of SPOP's effects is an estimate.
EFFECT_BYTES_MAX: Final = 48 << 20
CLAIM_BYTES: Final = 240  # of the longest XCLAIM effect, without the names of key, group and consumer
_AUTOCLAIM_DEFAULT_COUNT: Final = 100
# With only these options, NOACK logs no entries. CLAIM logs them anyway, and so might an unknown option.
_NOACK_OPTIONS: Final = frozenset({b"group", b"count", b"block", b"noack", b"streams"})
# XREADGROUP may also log a new consumer and the group's position for each stream. Each of them may take this
# fraction of the limit, so that all effects together fit into an entry.
_STREAM_BYTES_DIVISOR: Final = 4
LONG_HASH_NAME: Final = (
    f"on Redis 7.4, the name of a hash with expiring fields may have at most {HASH_NAME_BYTES_MAX} bytes; "
    "the command was not executed: use a shorter name, or Redis 8"
)


def effect_bytes_max(entry_bytes_max: int) -> int:
    """Return the limit on the effects of these commands if a log entry may have only `entry_bytes_max`."""
    return min(entry_bytes_max * 2 // 3, EFFECT_BYTES_MAX)


def limit_xreadgroup(args: list[bytes], bytes_max: int) -> list[bytes] | None:
    """Return XREADGROUP with a lower COUNT, or None if its effects fit. Raises Err if no COUNT fits."""
    options = last_options(args, 1, STREAM_OPTIONS)
    if b"streams" not in options:
        return None
    names = options[b"group"].values if b"group" in options else ()
    _, streams_at, words = options[b"streams"]
    keys, ids = words[: len(words) // 2], words[len(words) // 2 :]
    sizes = [_claim_bytes(key, *names) for key in keys]
    if sum(sizes) > bytes_max // _STREAM_BYTES_DIVISOR:
        raise too_large_error("XREADGROUP", bytes_max, "read fewer streams at a time, or use shorter names")
    is_unlogged = b"noack" in options and _NOACK_OPTIONS.issuperset(options)
    # COUNT applies to each stream. NOACK applies only to new entries.
    logged = zip(sizes, map(option_name, ids), strict=False)
    if not (bytes_per_count := sum(size for size, id_ in logged if id_ != b">" or not is_unlogged)):
        return None
    count_max = bytes_max // bytes_per_count
    if 0 < _count(options, default=0) <= count_max:
        return None
    return [*args[:streams_at], b"COUNT", b"%d" % count_max, *args[streams_at:]]  # the last COUNT applies


def limit_xautoclaim(args: list[bytes], bytes_max: int) -> list[bytes] | None:
    """Return XAUTOCLAIM with a lower COUNT, or None if its effects fit."""
    count = _count(last_options(args, 6, {b"count": 1}), default=_AUTOCLAIM_DEFAULT_COUNT)
    count_max = max(1, bytes_max // _claim_bytes(*args[1:4]))
    return [*args, b"COUNT", b"%d" % count_max] if count > count_max else None


def limit_xclaim(args: list[bytes], bytes_max: int) -> None:
    """Raise Err if XCLAIM has too many IDs."""
    ids_max = max(1, bytes_max // _claim_bytes(*args[1:4]))
    if len(args) - 5 > ids_max:  # options count as IDs
        raise too_large_error("XCLAIM", bytes_max, f"claim at most {ids_max} IDs at a time")


def expires_long_field(args: Sequence[bytes]) -> bool:
    """Return whether a hash command gives an expiry time to a field whose name exceeds the limit."""
    always_expires = b"expire" in args[0].lower()
    options = last_options(args, 3 if always_expires else 2, EXPIRY_OPTIONS)
    if b"fields" not in options or not (always_expires or EXPIRY_OPTIONS.keys() & options):
        return False
    fields = options[b"fields"].values[1 :: words_per_field(args)]
    return max(map(len, fields), default=0) > EXPIRING_FIELD_BYTES_MAX


def expires_in_long_hash(args: Sequence[bytes]) -> bool:
    """Return whether a hash command or RESTORE gives an expiry time to a field of a hash whose name exceeds
    the limit."""
    if len(args) < 4 or len(args[1]) <= HASH_NAME_BYTES_MAX:
        return False
    if args[0].lower().startswith(b"restore"):
        return bool(args[3]) and has_expiring_fields(args[3])
    return b"expire" in args[0].lower() or bool(EXPIRY_OPTIONS.keys() & last_options(args, 2, EXPIRY_OPTIONS))


def has_long_destination(args: Sequence[bytes]) -> bool:
    """Return whether the new name in RENAME or RENAMENX is too long for a hash with expiring fields."""
    return len(args) > 2 and len(args[2]) > HASH_NAME_BYTES_MAX


def _claim_bytes(*names: bytes) -> int:
    return CLAIM_BYTES + sum(map(len, names))


def _count(options: Mapping[bytes, Option], *, default: int) -> int:
    """Return the value of the option COUNT, `default` if there is no such option, or 0 if it is invalid."""
    return (strict_integer(b"".join(options[b"count"].values)) or 0) if b"count" in options else default


def too_large_error(name: str, bytes_max: int, advice: str) -> Err:
    """Return the error for the command `name`, whose effects would not fit into a log entry."""
    if bytes_max < EFFECT_BYTES_MAX:
        advice += ", or raise client_memory_bytes_max"
    return Err(f"{name} would write more than {bytes_max >> 20} MB to the log; it was not executed: {advice}")
