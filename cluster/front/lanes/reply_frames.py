"""Finds the end of a reply that may not be valid RESP, so that it cannot answer other clients' commands.

For FUNCTION LOAD and RESTORE, engines copy text from the library into the error without replacing its line
breaks. No check of the command can predict that text (protocol/command_table.py refuses what can be
predicted). So a lane sends a *delimiter* before and after such a command: an unknown command with a secret
name, which the engine repeats in its error for every user and in every state. The reply is whatever lies
between.

Some engines, such as Redis 8.8, do the same with the error of a script. Their scripts are delimited too.
"""

import hashlib
import re
from collections import deque
from typing import Final

from azimuth.cluster.errors import InDoubt
from azimuth.cluster.front.protocol.resp import ReplySplitter, encode_command

HOLDS_SHARED_STATE = False

_LIBRARY_COMMAND: Final = rb"function\r\n\$\d\r\n(?:load|restore)"
_LOADS_LIBRARY: Final = re.compile(rb"\*\d+\r\n\$8\r\n%b\r\n" % _LIBRARY_COMMAND, re.I)
_RUNS_LUA: Final = re.compile(
    rb"\*\d+\r\n\$\d+\r\n(?:%b|(?:eval|evalsha|fcall)(?:_ro)?)\r\n" % _LIBRARY_COMMAND, re.I
)
_LINE_BREAK: Final = re.compile(rb"[\r\n]")
_MALFORMED: Final = InDoubt(
    "The transaction has run, but its reply is unreadable: the error of a script or library has a line break"
).resp()


class ReplyFrames:
    """The delimited replies that one connection to the engine still expects."""

    def __init__(self, secret: bytes, *, encloses_scripts: bool = False, has_pushes: bool = False) -> None:
        """Derive the delimiter from `secret`, which no client may know. `has_pushes` is whether the
        connection may receive push messages."""
        self._secret = secret
        self._enclosed = _RUNS_LUA if encloses_scripts else _LOADS_LIBRARY
        self._has_pushes = has_pushes
        self._error = b""  # the beginning of the engine's reply to a delimiter
        self._counts: deque[int] = deque()  # the number of replies in each frame
        self._is_inside = False  # the first delimiter of the oldest frame has arrived
        self._held = bytearray()

    def enclose(self, raw: bytes, replies: int) -> bytes:
        """Return the commands `raw`, between delimiters if one needs them. `replies` is their number."""
        if (self._enclosed.search if replies > 1 else self._enclosed.match)(raw) is None:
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
        each frame's replies as valid RESP. Raises ValueError if that could lose a push message."""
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
            parts.append(self._repaired(before, self._counts.popleft()) if self._is_inside else before)
            self._is_inside, searched = not self._is_inside, 0
        if not self._is_inside:
            line = bytes(held[held.rfind(b"\n") + 1 :])
            may_be_delimiter = bool(self._counts) and self._error.startswith(line[: len(self._error)])
            ready = len(held) - len(line) * may_be_delimiter
            parts.append(bytes(held[:ready]))
            del held[:ready]
        return b"".join(parts)

    def _repaired(self, data: bytes, count: int) -> bytes:
        """Return exactly `count` valid replies for the content of a frame, with its push messages."""
        if self._is_valid(data, count):
            return data
        if self._has_pushes and b"\n>" in b"\n" + data:
            raise ValueError("a push message cannot be separated from an error with a line break")
        if count == 1 and data[:1] == b"-":
            return data[:-2].replace(b"\r", b" ").replace(b"\n", b" ") + b"\r\n"
        return b"+QUEUED\r\n" * (count - 1) + _MALFORMED

    def _is_valid(self, data: bytes, count: int) -> bool:
        splitter = ReplySplitter()
        try:
            replies = splitter.feed(data)
        except ValueError:
            return False
        if any(reply[:1] == b"-" and _LINE_BREAK.search(reply[:-2]) for reply in replies):
            return False
        pushes = sum(reply[:1] == b">" for reply in replies)
        return len(replies) - pushes == count and not splitter.buffered and (self._has_pushes or not pushes)
