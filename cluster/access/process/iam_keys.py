"""The file of access keys that sign IAM tokens (iam.py), with mode 0600.

`azimuth serve` keeps its keys in this file. A cluster keeps them in its cluster-wide settings, and reads such
a file beside cluster.toml as a source of changes (runtime/settings/files.py).
"""

import fcntl
import json
import os
import re
import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from azimuth.cluster.access.process.iam import IamKey
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.directory import save_atomically
from azimuth.cluster.system.text_files import decode_text

HOLDS_SHARED_STATE = False

NAME: Final = "iam-keys.json"
_LETTERS: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"


def load(directory: Path) -> dict[str, IamKey]:
    """Read the IAM access keys from the key file in `directory`, which also holds cluster.toml. Returns {} if
    there is no key file. Raises ConfigError if the file is unreadable or invalid."""
    path = directory / NAME
    try:
        stored = json.loads(decode_text(path.read_bytes(), str(path)))
        return {
            str(name): IamKey(str(key["secret"]), str(key["region"]), tuple(map(str, key["users"])))
            for name, key in stored.items()
        }
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise ConfigError(f"{path}: {(error.strerror or '').lower()}") from None
    except ValueError, KeyError, TypeError, AttributeError:
        raise ConfigError(f"{path}: not a file of access keys") from None


def save(directory: Path, keys: Mapping[str, IamKey]) -> None:
    """Write the file of IAM access keys atomically. Raises ConfigError if it cannot be written."""
    path = directory / NAME
    text = json.dumps({name: key._asdict() for name, key in keys.items()}, indent=2)
    try:
        save_atomically(path, f"{text}\n".encode())
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written: {(error.strerror or '').lower()}") from None


@contextmanager
def changing(directory: Path) -> Iterator[dict[str, IamKey]]:
    """Yield the IAM access keys as a dict to edit, and save them when the block ends. A lock is held
    throughout, so that a concurrent edit cannot restore a deleted key."""
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise ConfigError(f"{directory}: {(error.strerror or '').lower()}") from None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        before = load(directory)
        keys = dict(before)
        yield keys
        if keys != before:
            save(directory, keys)
    finally:
        os.close(descriptor)


def make(region: str, users: tuple[str, ...]) -> tuple[str, IamKey]:
    """Generate an IAM access key in AWS format, and return its id and the key. Raises ConfigError if `region`
    is invalid."""
    if not re.fullmatch(r"[a-z0-9-]{1,63}", region):
        raise ConfigError(f"{region[:80]!r} is not a region; use a name like us-east-1")
    name = "AZIA" + "".join(secrets.choice(_LETTERS) for _ in range(16))
    return name, IamKey(secrets.token_urlsafe(30), region, users)


class KeyFile:
    """A cache of the file of IAM access keys, which is reloaded whenever the file changes."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._seen: tuple[int, int] | None = None
        self._keys: dict[str, IamKey] = {}

    def read(self) -> dict[str, IamKey]:
        """Return the IAM access keys, reloading their file if it has changed. Raises ConfigError if it cannot
        be read."""
        try:
            found = os.stat(self._directory / NAME)
        except FileNotFoundError:
            return {}
        state = found.st_mtime_ns, found.st_ino
        if state != self._seen:
            self._keys = load(self._directory)
            self._seen = state
        return self._keys
