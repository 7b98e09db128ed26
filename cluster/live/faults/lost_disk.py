"""Empties the directory of a dead node, as if its disk had been replaced."""

import shutil
from pathlib import Path

from azimuth.cluster.live.faults.shim_control import CONTROL_NAME
from azimuth.cluster.live.faults.tmpfs import FILLER_NAME

# Files of the test run, not of the node's state: its output, and what other faults use.
KEPT = frozenset({"node.log", CONTROL_NAME, FILLER_NAME})


def erase_data(directory: Path) -> None:
    """Removes everything that a node has stored. The directory stays, because it may be a mount point."""
    for path in directory.iterdir():
        if path.name in KEPT:
            continue
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
