"""A temporary directory for an engine's socket, used if the engine's own path is too long for a unix socket.

A symbolic link in the engine's directory points to the temporary directory. The node removes both when the
engine ends. If the node is killed, the command that killed it or the node's next start removes them.
"""

import os
import shutil
import tempfile
from pathlib import Path

PREFIX = "azimuth-"
LINK = "socket"


def make_socket_directory(engine_directory: Path) -> Path:
    """Create and return a temporary directory whose path is short enough for a unix socket. A symbolic link
    to it is placed in `engine_directory`, so that it can be cleaned up later. Raises OSError."""
    made = Path(tempfile.mkdtemp(prefix=PREFIX))
    (engine_directory / LINK).symlink_to(made)
    return made


def remove_socket_directory(engine_directory: Path) -> None:
    """Remove the temporary socket directory that `engine_directory` links to, and the link, if they exist. A
    link target that Azimuth did not create is left alone."""
    link = engine_directory / LINK
    if not link.is_symlink():
        return
    made = Path(os.readlink(link))
    link.unlink(missing_ok=True)
    if made.parent == Path(tempfile.gettempdir()) and made.name.startswith(PREFIX):
        shutil.rmtree(made, ignore_errors=True)


def remove_socket_directories(node_directory: Path) -> None:
    """Remove the temporary socket directories that a dead node has left behind, including that of an engine
    started to take a snapshot."""
    for link in node_directory.glob(f"*/{LINK}"):
        remove_socket_directory(link.parent)
