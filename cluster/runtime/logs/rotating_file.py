"""Lines that a process appends to a file of its own, and others read: the newest in one file, those before in
another, so that they never take more than twice `bytes_max`.

What cannot be written is left out: a node does not end for it. A line outlives the process at once, and a
power cut after `sync`.

`read_after` gives the lines behind a position. It also reads a file whose owner does not know of this one and
only appends, as an engine's log: then rotation copies and empties it.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

PIECE_BYTES_MAX: Final = 1 << 20


class LineFile:
    def __init__(self, path: Path, bytes_max: int) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self.is_synced = True

    def add(self, line: str) -> None:
        with suppress(OSError):
            flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC
            file = os.open(self._path, flags, 0o600)  # no file object: live/faults/shim.py must see each call
            try:
                end = os.fstat(file).st_size
                is_torn = end > 0 and os.pread(file, 1, end - 1) != b"\n"
                size = end + os.write(file, ("\n" * is_torn + line + "\n").encode())
                self.is_synced = False
            finally:
                os.close(file)
            if size > self._bytes_max:
                os.replace(self._path, old_of(self._path))

    def sync(self) -> None:
        """From any thread."""
        self.is_synced = True  # before: what is added meanwhile needs another one
        for path in (old_of(self._path), self._path):
            with suppress(OSError):
                file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                try:
                    os.fsync(file)
                finally:
                    os.close(file)


def old_of(path: Path) -> Path:
    """events.jsonl → events.old.jsonl"""
    return path.with_name(f"{path.stem}.old{path.suffix}")


def read_after(path: Path, after: str = "") -> tuple[bytes, str]:
    """Whole lines, at most a piece, and the position behind them. `after`: such a position; "": from the
    oldest line that is kept. ValueError if it is none.

    A position is a place in the newest file, and when the file before that was last written: if that has
    changed, the newest one has become the one before."""
    seen, offset = (int(part) for part in after.split(":")) if after else (-1, 0)
    old = old_of(path)
    rotated = old.stat().st_mtime_ns if old.exists() else 0
    if seen != rotated and old.exists():
        begin = offset if offset <= old.stat().st_size else 0  # else it has happened twice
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
