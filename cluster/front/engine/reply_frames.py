"""Finds the end of a reply that may not be valid RESP, so that it cannot answer other clients' commands.

For FUNCTION LOAD and RESTORE, engines copy text from the library into the error without replacing its line
breaks. No check of the command can predict that text (protocol/line_breaks.py refuses what can be predicted).
So a lane sends a *delimiter* before and after such a command: an unknown command with a secret name, which
the engine repeats in its error for every user and in every state. The reply is whatever lies between.
"""

import hashlib
import re
from collections import deque
from typing import Final

from azimuth.cluster.errors import InDoubt
from azimuth.cluster.front.protocol.resp import ReplySplitter, encode_command

_LOADS_LIBRARY: Final = re.compile(rb"\*\d+\r\n\$8\r\nfunction\r\n\$\d\r\n(?:load|restore)\r\n", re.I)
_MALFORMED: Final = InDoubt(
    "The transaction has run, but its reply is unreadable: the error of a FUNCTION command has a line break"
).resp()


class ReplyFrames:
    """The delimited replies that one connection to the engine still expects."""

    def __init__(self, secret: bytes) -> None:
        """Derive the delimiter from `secret`, which no client may know."""
        self._secret = secret
        self._error = b""  # the beginning of the engine's reply to a delimiter
        self._counts: deque[int] = deque()  # the number of replies in each frame
        self._is_inside = False  # the first delimiter of the oldest frame has arrived
        self._held = bytearray()

    def enclose(self, raw: bytes, replies: int) -> bytes:
        """Return the commands `raw`, between delimiters if one loads a library. `replies` is their number."""
        if (_LOADS_LIBRARY.search if replies > 1 else _LOADS_LIBRARY.match)(raw) is None:
            return raw
        name = hashlib.sha256(b"delimiter " + self._secret).hexdigest().encode()
        self._error = b"-ERR unknown command '%b'" % name
        self._counts.append(replies)
        delimiter = encode_command([name])
        return delimiter + raw + delimiter

    def cancel_newest(self, count: int) -> None:
        """Forget the newest `count` frames, because their commands will not be sent."""
        for _ in range(count):
            self._counts.pop()

    def feed(self, data: bytes) -> bytes:
        """Take bytes from the engine, and return those that can be parsed: without the delimiters, and with
        each frame's replies as valid RESP."""
        if not self._counts:
            return data
        held, parts = self._held, []
        searched = max(0, len(held) - 2 * len(self._error))  # the whole error line is shorter than that
        held += data
        while self._counts:
            start = held.find(self._error, searched)
            if start < 0 or (end := held.find(b"\n", start)) < 0:
                break
            before = bytes(held[:start])
            del held[: end + 1]
            parts.append(_repaired(before, self._counts.popleft()) if self._is_inside else before)
            self._is_inside, searched = not self._is_inside, 0
        if not self._is_inside:
            line = bytes(held[held.rfind(b"\n") + 1 :])
            may_be_delimiter = bool(self._counts) and self._error.startswith(line[: len(self._error)])
            ready = len(held) - len(line) * may_be_delimiter
            parts.append(bytes(held[:ready]))
            del held[:ready]
        return b"".join(parts)


def _repaired(data: bytes, count: int) -> bytes:
    """Return exactly `count` valid replies for the content of a frame."""
    if count == 1 and data[:1] == b"-":
        return data[:-2].replace(b"\r", b" ").replace(b"\n", b" ") + b"\r\n"
    splitter = ReplySplitter()
    try:
        is_valid = len(splitter.feed(data)) == count and not splitter.buffered
    except ValueError:
        is_valid = False
    return data if is_valid else b"+QUEUED\r\n" * (count - 1) + _MALFORMED
