"""Conditions and no-op calls for the rules about writes that a replica would execute differently.

The engine replicates these commands as they were typed, although their result depends on the process.
rule_table.py assigns the functions to commands.

Left out: the idle times of a stream's consumers (decision 21).
"""

from collections.abc import Sequence
from typing import Final

from azimuth.cluster.front.protocol.options import (
    EXPIRY_OPTIONS,
    SORT_OPTIONS,
    STREAM_OPTIONS,
    each_option,
    last_options,
    option_name,
)

_ABSENT_FIELD: Final = b"\0azimuth.absent\0"
_LUA_ARGUMENTS_MAX: Final = 7900  # of one call
_DIGEST_BYTES: Final = 16
_SET_OPTIONS: Final = dict.fromkeys(b"ex px exat pxat ifeq ifne ifdeq ifdne".split(), 1)


def _field_positions(args: Sequence[bytes]) -> range:
    """Return the positions of a hash command's fields. The range is empty if FIELDS is missing."""
    name = args[0].lower()
    if b"expire" not in name:
        return range(2 if name == b"hdel" else 4, len(args))
    fields = last_options(args, 3, {}).get(b"fields")
    return range(0) if fields is None else range(fields.at + 2, fields.at + 1 + len(fields.values))


def has_several_fields(args: Sequence[bytes]) -> bool:
    """Return whether a hash command names more than one field."""
    return len(_field_positions(args)) > 1


def flushes_in_background(args: Sequence[bytes]) -> bool:
    """Return whether a FLUSHALL or FLUSHDB has the option ASYNC."""
    return len(args) == 2 and option_name(args[1]) == b"async"


def rejected_flush(args: Sequence[bytes]) -> list[bytes]:
    """Return a FLUSHALL or FLUSHDB that can be queued, and then fails with a syntax error."""
    return [args[0], b"?"]


def keeps_ttl(args: Sequence[bytes]) -> bool:
    """Return whether an HSETEX command has the option KEEPTTL."""
    return b"keepttl" in last_options(args, 2, EXPIRY_OPTIONS)


def depends_on_existing_fields(args: Sequence[bytes]) -> bool:
    """Return whether an HSETEX command has the option KEEPTTL or FNX."""
    return any(option.name in (b"keepttl", b"fnx") for option in each_option(args, 2, EXPIRY_OPTIONS))


def stores_by_pattern(args: Sequence[bytes]) -> bool:
    """Return whether a SORT … STORE may store different results on the primary and on a replica. That can
    happen if it reads hash fields (`->`) or combines BY with ALPHA."""
    options = list(each_option(args, 2, SORT_OPTIONS))
    names = {option.name for option in options}
    patterns = (word for option in options if option.name in (b"by", b"get") for word in option.values)
    return b"store" in names and ({b"by", b"alpha"} <= names or any(b"->" in word for word in patterns))


def stores_by_encoding(args: Sequence[bytes]) -> bool:
    """Return whether a ZRANGESTORE has BYLEX or a negative LIMIT offset. The result then depends on the
    sorted set's internal encoding, which may differ on a replica."""
    options = last_options(args, 5, {b"limit": 2})
    return b"bylex" in options or (b"limit" in options and b"".join(options[b"limit"].values[:1])[:1] == b"-")


def reads_pending_entries(args: Sequence[bytes]) -> bool:
    """Return whether XREADGROUP reads entries again that its consumer has already received."""
    streams = last_options(args, 1, STREAM_OPTIONS).get(b"streams")
    words = streams.values if streams and len(args) <= _LUA_ARGUMENTS_MAX else ()
    count = len(words) // 2
    return any(option_name(id_) != b">" for id_ in words[count : 2 * count])


def with_invalid_count(args: Sequence[bytes]) -> list[bytes]:
    """Return a call of XREADGROUP whose COUNT is not a number. The command must have STREAMS."""
    at = last_options(args, 1, STREAM_OPTIONS)[b"streams"].at
    return [*args[:at], b"COUNT", b"?", *args[at:]]


def with_absent_field(args: Sequence[bytes]) -> list[bytes]:
    """Return a call of a hash command whose only field does not exist. The command must name a field."""
    if args[0].lower() == b"hdel":
        return [*args[:2], _ABSENT_FIELD]
    fields = _field_positions(args)
    return [*args[: fields.start - 1], b"1", _ABSENT_FIELD, *args[fields.stop :]]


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


def with_same_name(args: Sequence[bytes]) -> list[bytes]:
    """Return a call of RENAME or RENAMENX whose new name is the old one."""
    return [args[0], args[1], args[1]]


def with_syntax_error(args: Sequence[bytes]) -> list[bytes]:
    """Return the call with unknown options at its end. The command must end with options, not with values."""
    return [*args, b"azimuth.probe", b"azimuth.probe", b"azimuth.probe"]


def gets_with_invalid_digest(args: Sequence[bytes]) -> bool:
    """Return whether SET has the option GET, and a digest of the wrong length."""
    options = last_options(args, 3, _SET_OPTIONS)
    digests = (options[name].values for name in (b"ifdeq", b"ifdne") if name in options)
    return b"get" in options and any(len(digest) != _DIGEST_BYTES for values in digests for digest in values)


def names_database(args: Sequence[bytes]) -> bool:
    """Return whether MOVE or COPY names a database for its destination."""
    return args[0].lower() == b"move" or b"db" in last_options(args, 3, {b"db": 1})
