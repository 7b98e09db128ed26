"""Empties the directory of a dead node, as if its disk had been replaced."""

import shutil
from pathlib import Path

from azimuth.cluster.live.faults.shim_control import CONTROL_NAME
from azimuth.cluster.live.faults.tmpfs import FILLER_NAME

# Files that belong to the test run, not to the node's state: its output, and the files of other faults.
KEPT = frozenset({"node.log", CONTROL_NAME, FILLER_NAME})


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
