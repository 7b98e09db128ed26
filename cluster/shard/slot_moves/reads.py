"""The reads with which the source examines the target's copy. A part of a value travels only as a
checksum."""

from collections.abc import Sequence
from typing import Any, Final
from zlib import crc32

import hiredis
import msgpack

from azimuth.cluster.shard.slot_moves.messages import DIGEST, Command
from azimuth.cluster.value_types.table import VALUE_TYPES

_OF_CONTENT: Final = frozenset(b"BF.SCANDUMP GETRANGE HMGET LRANGE SMISMEMBER XRANGE ZRANGE".split())
_OTHERS: Final = frozenset(
    {b"EXISTS", b"SCAN", b"TYPE", *(kind.length_command for kind in VALUE_TYPES.values())}
)


def is_allowed(read: Command) -> bool:
    """Return whether a piece may contain `read`."""
    return read[0] in _OF_CONTENT or read[0] in _OTHERS or read[:2] == DIGEST


def without_errors(replies: Sequence[Any]) -> list[Any]:
    """Return `replies` with None for each error."""
    return [None if isinstance(reply, hiredis.ReplyError) else reply for reply in replies]


def summaries(reads: Sequence[Command], replies: Sequence[Any]) -> list[Any]:
    """Return the `replies` to `reads`, with a checksum for each part of a value, and None for other
    errors."""
    return [
        _checksum(read[0], reply) if read[0] in _OF_CONTENT else reply
        for read, reply in zip(reads, without_errors(replies), strict=True)
    ]


def _checksum(name: bytes, reply: Any) -> int:
    """Return the checksum of a reply to the command `name`. It is 0 for the reply about an absent key."""
    if not reply or (type(reply) is list and all(item in (None, 0) for item in reply)):
        return 0
    if name == b"ZRANGE":  # the text of a score, and the sign of a zero, depend on the set's encoding
        reply = reply[::2], [float(score) + 0.0 for score in reply[1::2]]
    return crc32(msgpack.packb(reply))
