"""The reads with which the source examines the target's copy. A part of a value travels only as a
checksum."""

from collections import deque
from collections.abc import Sequence
from typing import Any, Final
from zlib import crc32

import hiredis
import msgpack

from azimuth.cluster.slot_moves.messages import DIGEST, Command
from azimuth.cluster.value_types.table import STREAM, VALUE_TYPES

WINDOW_ELEMENTS_MAX: Final = 4_000
WINDOW_BYTES_MAX: Final = 16 << 20
_BY_ADD_COMMAND: Final = {kind.add_command: kind for kind in VALUE_TYPES.values()}
_OF_CONTENT: Final = frozenset(b"BF.SCANDUMP GETRANGE HMGET LRANGE SMISMEMBER XRANGE ZRANGE".split())
_OTHERS: Final = frozenset(
    {b"EXISTS", b"SCAN", b"TYPE", *(kind.length_command for kind in VALUE_TYPES.values())}
)


class WindowLimit:
    """The number of consecutive elements that fit into a window anywhere in a value. One limit applies to all
    windows, because writes shift the elements."""

    def __init__(self) -> None:
        self.elements_max = WINDOW_ELEMENTS_MAX
        self.is_one_payload = False  # the value has come from RESTORE alone, so its elements are unknown
        self._recent: deque[tuple[int, int]] = deque()  # the elements and bytes of the last commands
        self._elements = self._bytes = 0  # their sums

    def add(self, command: Sequence[bytes], size: int) -> None:
        """Count the next command that builds the value, which writes `size` bytes."""
        self.is_one_payload = command[0] == b"RESTORE"
        if (kind := _BY_ADD_COMMAND.get(command[0])) is None:
            return
        while self._recent and self._elements - self._recent[0][0] >= self.elements_max:
            self._drop_oldest()
        elements = 1 if kind is STREAM else (len(command) - 2) // kind.words_per_element
        size = min(size, WINDOW_BYTES_MAX // 2)  # a single huge element must be read in any case
        self._recent.append((elements, size))
        self._elements, self._bytes = self._elements + elements, self._bytes + size
        while self._bytes > WINDOW_BYTES_MAX:
            self._drop_oldest()
            self.elements_max = min(self.elements_max, self._elements)

    def _drop_oldest(self) -> None:
        elements, size = self._recent.popleft()
        self._elements, self._bytes = self._elements - elements, self._bytes - size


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
