"""The model engine's stream commands: XADD, XRANGE and XREVRANGE."""

import re
from collections.abc import Sequence

from azimuth.cluster.sim.model.keyspace import SYNTAX, UINT64_MAX, Keyspace, Stream, StreamId, integer
from azimuth.cluster.sim.model.replies import NULL_ARRAY, Refused, Reply, wrong_arity

# ---------------------------------------------------------------- streams

_STREAM_ID = re.compile(rb"([0-9]{1,20})(?:-([0-9]{1,20}))?")
_BAD_ID = Refused("ERR Invalid stream ID specified as stream command argument")
_SMALL_ID = Refused("ERR The ID specified in XADD is equal or smaller than the target stream top item")
_LAST_ID = (UINT64_MAX, UINT64_MAX)


def _stream_id(raw: bytes, missing_sequence: int) -> StreamId:
    found = _STREAM_ID.fullmatch(raw)
    if found is None:
        raise _BAD_ID
    ms, sequence = int(found[1]), int(found[2]) if found[2] is not None else missing_sequence
    if max(ms, sequence) > UINT64_MAX:
        raise _BAD_ID
    return ms, sequence


def _after(last: StreamId) -> StreamId:
    return (last[0], last[1] + 1) if last[1] < UINT64_MAX else (last[0] + 1, 0)


def _new_stream_id(raw: bytes, asked: StreamId, last: StreamId) -> StreamId:
    """Return the id for the stream entry that XADD is adding.

    `raw` is XADD's id argument, and `asked` is its parsed value. `last` is the stream's latest id. Raises
    Refused if the new id would not be greater than `last`.
    """
    if last == _LAST_ID:
        raise Refused("ERR The stream has exhausted the last possible ID, unable to add more items")
    if raw == b"*":
        return asked if asked > last else _after(last)
    if raw.endswith(b"-*"):
        asked = (asked[0], last[1] + 1 if asked[0] == last[0] else 0)
        if asked[1] > UINT64_MAX:
            raise _SMALL_ID
    if asked <= last:
        raise _SMALL_ID
    return asked


def xadd(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    at = 3 if argv[2].upper() == b"NOMKSTREAM" else 2
    raw = argv[at] if at < len(argv) else b""
    asked = (db.now_ms, 0) if raw == b"*" else _stream_id(raw.removesuffix(b"-*"), 0)
    if len(argv) - at < 3 or (len(argv) - at) % 2 == 0:
        raise wrong_arity(b"xadd")
    if asked == (0, 0) and not raw.endswith(b"-*"):
        raise Refused("ERR The ID specified in XADD must be greater than 0-0")
    stream = db.typed(argv[1], Stream)
    if stream is None and at == 3:
        return None
    stream = stream or Stream()
    stream.last = _new_stream_id(raw, asked, stream.last)
    stream.entries.append((stream.last, list(argv[at + 1 :])))
    db.data[argv[1]] = stream
    db.touch(argv[1])
    name = b"%d-%d" % stream.last
    if b"*" in raw:
        db.rewrite = [*argv[:at], name, *argv[at + 1 :]]
    return name


def _bound(raw: bytes, missing_sequence: int) -> tuple[StreamId, bool]:
    """Parse a range bound into (id, whether the bound is exclusive)."""
    if raw in (b"-", b"+"):
        return ((0, 0) if raw == b"-" else _LAST_ID), False
    return _stream_id(raw.removeprefix(b"("), missing_sequence), raw.startswith(b"(")


def xrange(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    """Handle XRANGE, and XREVRANGE, whose bounds are in reverse order."""
    backwards = argv[0].lower() == b"xrevrange"
    low, high = (argv[3], argv[2]) if backwards else (argv[2], argv[3])
    (start, start_out), (end, end_out) = _bound(low, 0), _bound(high, UINT64_MAX)
    if start_out and start == _LAST_ID:
        raise Refused("ERR invalid start ID for the interval")
    if end_out and end == (0, 0):
        raise Refused("ERR invalid end ID for the interval")
    count = None
    match [word.upper() for word in argv[4:]]:
        case []:
            pass
        case [b"COUNT", raw]:
            count = max(0, integer(raw))
        case _:
            raise SYNTAX
    stream = db.typed(argv[1], Stream)
    if stream is None:
        return []
    if count == 0:
        return NULL_ARRAY
    found: list[Reply] = [
        [b"%d-%d" % name, [*fields]]
        for name, fields in stream.entries
        if start <= name <= end and not (start_out and name == start) and not (end_out and name == end)
    ]
    if backwards:
        found.reverse()
    return found if count is None else found[:count]
