"""Parse commands from the bytes of a lane or the feed."""

from collections.abc import Sequence
from functools import lru_cache

from azimuth.cluster.errors import EngineError

# ---------------------------------------------------------------- commands as bytes


def pack(argv: Sequence[bytes]) -> bytes:
    """Encode one command as RESP."""
    return b"*%d\r\n" % len(argv) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in argv)


class CommandReader:
    """An incremental RESP command parser: call `feed`, then `next` until it returns None.

    `next` raises EngineError if the input is not RESP.
    """

    def __init__(self) -> None:
        self._buffer = b""
        self._at = 0
        self.consumed = 0  # total size of the commands returned so far

    def feed(self, piece: bytes) -> None:
        self._buffer = self._buffer[self._at :] + piece
        self._at = 0

    @property
    def is_empty(self) -> bool:
        """Whether all input has been returned as commands."""
        return self._at == len(self._buffer)

    def next(self) -> list[bytes] | None:
        buffer, at = self._buffer, self._at
        total, find = len(buffer), buffer.find
        end = find(b"\r\n", at)
        if end < 0:
            return None
        argv = []
        begin = end + 2
        for _ in range(_number(buffer, at, end, b"*")):
            end = find(b"\r\n", begin)
            if end < 0:
                return None
            size = _number(buffer, begin, end, b"$")
            begin = end + size + 4
            if total < begin:
                return None
            argv.append(buffer[end + 2 : begin - 2])
        self.consumed += begin - at
        self._at = begin
        return argv


@lru_cache(maxsize=8192)
def cut_whole(piece: bytes) -> tuple[tuple[tuple[bytes, ...], int], ...] | None:
    """Parse `piece` into (command, size in bytes) pairs. Returns None if it holds anything but complete RESP
    commands.

    Results are cached, because all replicas of a shard receive the same bytes.
    """
    reader = CommandReader()
    reader.feed(piece)
    found = []
    before = 0
    try:
        while (argv := reader.next()) is not None:
            found.append((tuple(argv), reader.consumed - before))
            before = reader.consumed
    except EngineError:
        return None  # the incremental parser will raise the same error
    return tuple(found) if before == len(piece) else None


def _number(buffer: bytes, at: int, end: int, mark: bytes) -> int:
    """Parse the RESP header line `buffer[at:end]`, such as `*3` or `$5`, and return its length field.

    Raises EngineError unless the line consists of the type byte `mark` followed by digits.
    """
    digits = buffer[at + 1 : end]
    if buffer[at : at + 1] != mark or not digits.isdigit():
        raise EngineError(f"expected {mark!r} and a length, got {buffer[at : min(end, at + 40)]!r}")
    return int(digits)
