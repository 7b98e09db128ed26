"""Destroys the data of a dead node: all of it, as if its disk had been replaced, or one bit of its log."""

import random
import shutil
from pathlib import Path

from azimuth.cluster.live.faults.shim_control import CONTROL_NAME
from azimuth.cluster.live.faults.tmpfs import FILLER_NAME

# Files that belong to the test run, not to the node's state: its output, and the files of other faults.
KEPT = frozenset({"node.log", CONTROL_NAME, FILLER_NAME})
CHUNK_BYTES = 1 << 18


def corrupt_log(directory: Path, chance: random.Random) -> bool:
    """Flip a bit in the node's fullest log segment, and return whether it has a log with data.

    The bit is in the first half of the data, so that it cannot be mistaken for a torn last write.
    """
    sizes = [(_data_end(path), path) for path in directory.rglob("*.wal")]
    size, path = max(sizes, default=(0, directory))
    if size < 2:
        return False
    with path.open("r+b") as file:
        position = file.seek(chance.randrange(size // 2))
        flipped = file.read(1)[0] ^ 1 << chance.randrange(8)
        file.seek(position)
        file.write(bytes([flipped]))
    return True


def _data_end(path: Path) -> int:
    """Return the length of a file without its trailing zeros. A preallocated segment is mostly zeros, and
    stripping them in one call would block the run's other threads."""
    zeros, end = bytes(CHUNK_BYTES), 0
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            if chunk != zeros[: len(chunk)]:
                end = file.tell() - len(chunk) + len(chunk.rstrip(b"\0"))
    return end


def erase_data(directory: Path) -> None:
    """Remove everything that a node has stored. The directory itself stays, because it may be a mount
    point."""
    for path in directory.iterdir():
        if path.name in KEPT:
            continue
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
