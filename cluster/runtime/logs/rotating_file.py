"""A size-limited file of lines that one process appends to and others read.

The newest lines are in one file and older lines in a second, so together they take about twice `bytes_max` at
most. A line that cannot be written is dropped, and the node continues. A line survives a crash of the process
at once, and a power cut after `sync`.

`read_after` returns the lines after a position. It also works for files that another program appends to, such
as the engine's log, which is rotated by copying and truncating.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

PIECE_BYTES_MAX: Final = 1 << 20


class LineFile:
    def __init__(self, path: Path, bytes_max: int) -> None:
        self.path = path
        self._bytes_max = bytes_max
        self.is_synced = True

    def add(self, line: str) -> None:
        with suppress(OSError):
            flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC
            file = os.open(self.path, flags, 0o600)  # no file object: live/faults/shim.py must see each call
            try:
                end = os.fstat(file).st_size
                is_torn = end > 0 and os.pread(file, 1, end - 1) != b"\n"
                size = end + os.write(file, ("\n" * is_torn + line + "\n").encode())
                self.is_synced = False
            finally:
                os.close(file)
            if size > self._bytes_max:
                os.replace(self.path, old_of(self.path))

    def sync(self) -> None:
        """Flush the current file and the rotated file to disk. May be called from any thread."""
        self.is_synced = True  # set first, so that a line added meanwhile needs another sync
        for path in (old_of(self.path), self.path):
            with suppress(OSError):
                file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                try:
                    os.fsync(file)
                finally:
                    os.close(file)


def old_of(path: Path) -> Path:
    """Return the path of the rotated file: events.jsonl → events.old.jsonl."""
    return path.with_name(f"{path.stem}.old{path.suffix}")


def read_after(path: Path, after: str = "") -> tuple[bytes, str]:
    """Read the next complete lines from a rotating log file. Returns up to PIECE_BYTES_MAX bytes and a cursor
    for the next call.

    `after` is the previous cursor, or "" to start at the oldest line. Raises ValueError if it is invalid. A
    cursor holds a file offset and the rotated file's modification time, which is used to detect a rotation.
    """
    seen, offset = (int(part) for part in after.split(":")) if after else (-1, 0)
    old = old_of(path)
    rotated = old.stat().st_mtime_ns if old.exists() else 0
    if seen != rotated and old.exists():
        begin = offset if offset <= old.stat().st_size else 0  # otherwise it was rotated twice
        if data := _lines_at(old, begin):
            return data, f"{seen}:{begin + len(data)}"
    offset = offset if seen == rotated else 0
    data = _lines_at(path, offset) if path.exists() else b""
    return data, f"{rotated}:{offset + len(data)}"


def _lines_at(path: Path, offset: int) -> bytes:
    with open(path, "rb") as file:
        file.seek(offset)
        data = file.read(PIECE_BYTES_MAX)
    return data[: data.rfind(b"\n") + 1]
