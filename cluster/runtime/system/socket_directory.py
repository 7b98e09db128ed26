"""Where an engine's socket lies if the name of its own directory is too long for one.

It gets a directory in the system's temporary one; a link in the engine's own directory says which. The
engine's node removes it. A node that was killed cannot: the command that kills nodes does it, or the node at
its next start.
"""

import os
import shutil
import tempfile
from pathlib import Path

PREFIX = "azimuth-"
LINK = "socket"


def make_socket_directory(engine_directory: Path) -> Path:
    """Raises OSError."""
    made = Path(tempfile.mkdtemp(prefix=PREFIX))
    (engine_directory / LINK).symlink_to(made)
    return made


def remove_socket_directory(engine_directory: Path) -> None:
    """What the link names, but only a directory such as we make; and the link. Nothing if there is none."""
    link = engine_directory / LINK
    if not link.is_symlink():
        return
    made = Path(os.readlink(link))
    link.unlink(missing_ok=True)
    if made.parent == Path(tempfile.gettempdir()) and made.name.startswith(PREFIX):
        shutil.rmtree(made, ignore_errors=True)


def remove_socket_directories(node_directory: Path) -> None:
    """Of all engines of a node that is dead: it may have been making a snapshot."""
    for link in node_directory.glob(f"*/{LINK}"):
        remove_socket_directory(link.parent)
