"""Keeps the cursors of SCAN, HSCAN, SSCAN and ZSCAN correct across a failover.

A cursor is a position in a hash table, and every engine process hashes differently. Passed to another
process, it skips elements without an error. So clients and scripts receive cursors with a mark that
identifies the engine, and a scan with another engine's cursor restarts at 0. That may return an element
twice, which SCAN always allows.

A marked cursor has 14 digits, so it survives as a number in JavaScript, and in Lua's `tostring` and `cjson`.
It consists of one digit for the length of the position, as many digits of the mark as fit, and the position.

A client that sends each SCAN to another shard would restart for ever. So in a sharded cluster, the first page
of a restarted SCAN has a restart cursor, which names the shard. There it means 0, and other shards refuse it.
"""

import zlib
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import encode_bulk, encode_command, strict_integer
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.types import ShardId

HOLDS_SHARED_STATE = False

CURSOR_AT: Final = {"scan": 1, "hscan": 2, "sscan": 2, "zscan": 2}
IN_LUA: Final = load_lua(__file__, "cursors.lua")
_RESTART_CURSORS: Final = range(10**12, 10**12 + (1 << 32))  # 13 digits, so none is a marked cursor
_OF_ANOTHER_SHARD: Final = Err(
    "invalid cursor: it belongs to another shard, so scan each shard with its own cursor"
).resp()


def mark_of(run_id: str) -> int:
    """Derive a 13-digit identifier of an engine process from its run ID. The identifier is embedded in SCAN
    cursors, to detect cursors from another process. It is never 0, because 0 disables that embedding."""
    return int(run_id[:10], 16) + 10**12


def for_engine(args: list[bytes], cursor_at: int, mark: int) -> bytes:
    """Encode a client's SCAN, HSCAN, SSCAN or ZSCAN for the engine, with the cursor translated.

    A cursor is valid only in the engine process that issued it, so a client's cursor embeds that process's
    identifier. `mark` is the identifier of the current process. If the two match, the engine gets its
    original cursor back. Otherwise it gets 0, which restarts the scan. A malformed cursor is left for the
    engine to reject.
    """
    cursor = args[cursor_at]
    if not mark or (strict_integer(cursor) or 0) <= 0:
        return encode_command(args)
    return encode_command([*args[:cursor_at], b"%d" % _place_of(cursor, mark), *args[cursor_at + 1 :]])


def for_client(reply: bytes, mark: int) -> bytes:
    """Embed the engine identifier `mark` in the cursor of a scan reply, so that the cursor is recognized as
    stale after a failover. Errors and the final cursor 0 stay unchanged."""
    head, _, rest = reply.partition(b"\r\n")
    if head != b"*2" or not mark:
        return reply
    size, _, rest = rest.partition(b"\r\n")
    place, rest = int(rest[: int(size[1:])]), rest[int(size[1:]) + 2 :]
    return b"*2\r\n" + encode_bulk(_marked(place, mark)) + rest if place else reply


def for_client_of_shard(reply: bytes, mark: int, cursor: bytes, shard: ShardId) -> bytes:
    """Rewrite the reply to a SCAN with `cursor` like `for_client`, at a node of a sharded cluster. If another
    engine has issued `cursor`, the result has the shard's restart cursor, or is an error."""
    number, restart = strict_integer(cursor) or 0, _RESTART_CURSORS[zlib.crc32(shard.encode())]
    if not mark or number <= 0 or number == restart or _place_of(cursor, mark) or reply[:2] != b"*2":
        return for_client(reply, mark)
    if number in _RESTART_CURSORS:
        return _OF_ANOTHER_SHARD
    _, _, place, keys = reply.split(b"\r\n", 3)
    return reply if place == b"0" else b"*2\r\n" + encode_bulk(b"%d" % restart) + keys


def is_issued_by(cursor: int, mark: int) -> bool:
    """Return whether a marked cursor comes from the engine with `mark`."""
    return bool(_place_of(b"%d" % cursor, mark))


def with_shifted_mark(cursor: int, shift: int) -> int:
    """Add `shift` to the digits of the mark in a marked cursor. The opposite shift restores the cursor."""
    length_digit, rest = divmod(cursor, 10**13)
    return length_digit * 10**13 + (rest + shift * int(10 ** (length_digit + 1))) % 10**13


def _place_of(cursor: bytes, mark: int) -> int:
    """Return the engine's position in a client's positive `cursor`, or 0 if another engine has issued it."""
    place = int(cursor[-1 - int(cursor[:1]) :])
    return place if _marked(place, mark) == cursor else 0


def _marked(place: int, mark: int) -> bytes:
    """Combine the engine's SCAN cursor `place` and the engine identifier `mark` into a 14-digit cursor for
    clients. `place` is assumed to have at most ten digits, which suffices for eight billion elements."""
    digits = b"%02d" % place
    return b"%d%b%b" % (len(digits) - 1, (b"%d" % mark)[len(digits) :], digits)
