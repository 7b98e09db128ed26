"""Conditions and no-op calls for the rules about writes that a replica would execute differently.

The engine replicates these commands as they were typed, although their result depends on the process.
rule_table.py assigns the functions to commands.

Left out: delivery counts and idle consumers of streams (decision 21).
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

OPTIONS_END: Final = 64  # options are searched for in this many words
_ABSENT_FIELD: Final = b"\0azimuth.absent\0"


def _first_field(args: Sequence[bytes]) -> int:
    """Return the position of a hash command's first field, or len(args) if the keyword FIELDS is missing."""
    name = args[0].lower()
    if b"expire" not in name:
        return 2 if name == b"hdel" else 4
    return next((at + 2 for at in range(3, len(args)) if args[at].lower() == b"fields"), len(args))


def has_several_fields(args: Sequence[bytes]) -> bool:
    """Return whether a hash command names more than one field."""
    return len(args) - _first_field(args) > 1


def flushes_in_background(args: Sequence[bytes]) -> bool:
    """Return whether a FLUSHALL or FLUSHDB has the option ASYNC."""
    return len(args) == 2 and args[1].lower() == b"async"


def rejected_flush(args: Sequence[bytes]) -> list[bytes]:
    """Return a FLUSHALL or FLUSHDB that can be queued, and then fails with a syntax error."""
    return [args[0], b"?"]


def keeps_ttl(args: Sequence[bytes]) -> bool:
    """Return whether an HSETEX command appears to have the option KEEPTTL. False positives are possible."""
    return any(word.lower() == b"keepttl" for word in args[2:OPTIONS_END])


def depends_on_existing_fields(args: Sequence[bytes]) -> bool:
    """Return whether an HSETEX command appears to have the option KEEPTTL or FNX. False positives are
    possible."""
    return any(word.lower() in (b"keepttl", b"fnx") for word in args[2:OPTIONS_END])


def stores_by_pattern(args: Sequence[bytes]) -> bool:
    """Return whether a SORT … STORE may store different results on the primary and on a replica.

    That can happen if it reads hash fields (`->`) or combines BY with ALPHA. False positives are harmless:
    such a SORT is replaced with a Lua script, which parses the options exactly.
    """
    words = {word.lower() for word in args[2:]}
    reads_fields = not words.isdisjoint((b"by", b"get")) and any(b"->" in word for word in words)
    return b"store" in words and ({b"by", b"alpha"} <= words or reads_fields)


def stores_by_encoding(args: Sequence[bytes]) -> bool:
    """Return whether a ZRANGESTORE has BYLEX or a negative LIMIT offset. The result then depends on the
    sorted set's internal encoding, which may differ on a replica."""
    options = [word.lower() for word in args[5:]]
    offsets = [word for option, word in pairwise(options) if option == b"limit"]
    return b"bylex" in options or any(offset.startswith(b"-") for offset in offsets)


def with_absent_field(args: Sequence[bytes]) -> list[bytes]:
    """Return a call of a hash command whose only field does not exist."""
    if args[0].lower() == b"hdel":
        return [*args[:2], _ABSENT_FIELD]
    return [*args[: _first_field(args) - 1], b"1", _ABSENT_FIELD]


def with_contradicting_options(args: Sequence[bytes]) -> list[bytes]:
    """Return a call of HSETEX that requires a new key and an existing field."""
    return [*args[:2], b"NX", b"FXX", b"FIELDS", b"1", _ABSENT_FIELD, b""]


def with_invalid_field_count(args: Sequence[bytes]) -> list[bytes]:
    """Return a call of HSETEX that can be queued, and then fails because its count is not a number."""
    return [*args[:2], b"FIELDS", b"?", _ABSENT_FIELD, b""]


def with_invalid_increment(args: Sequence[bytes]) -> list[bytes]:
    """Return a call of HINCRBY or HINCRBYFLOAT whose increment is not a number."""
    return [*args[:3], b"?"]


def with_empty_range(args: Sequence[bytes]) -> list[bytes]:
    """Return a call of ZREMRANGEBYLEX whose range has no members."""
    return [*args[:2], b"+", b"-"]


def with_syntax_error(args: Sequence[bytes]) -> list[bytes]:
    """Return the call with unknown options at its end. The command must end with options, not with values."""
    return [*args, b"azimuth.probe", b"azimuth.probe", b"azimuth.probe"]
