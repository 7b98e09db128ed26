"""The Unix socket on which a router listens, and its file."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from azimuth.cluster.errors import ConfigError


@contextmanager
def bind_unix(path: Path, mode: int) -> Iterator[socket.socket]:
    """Yield a socket that is bound to `path` but not yet listening, and remove its file afterwards.

    The file gets the permissions `mode`. A socket file that a killed process has left is replaced. Raises
    ConfigError if the path cannot be used, or holds anything else.
    """
    with socket.socket(socket.AF_UNIX) as bound:
        try:
            if _is_abandoned(path):
                path.unlink()
            bound.bind(str(path))
            path.chmod(mode)
            made = path.stat()
        except OSError as error:
            raise ConfigError(f"cannot listen on {path}: {error.strerror or error}") from None
        try:
            yield bound
        finally:
            with suppress(OSError):
                if path.stat().st_ino == made.st_ino:  # or a successor has replaced it
                    path.unlink()


def _is_abandoned(path: Path) -> bool:
    """Return whether `path` is a socket file on which no process listens."""
    if not path.is_socket():
        return False
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except OSError as error:
            return isinstance(error, ConnectionRefusedError)
    return False
