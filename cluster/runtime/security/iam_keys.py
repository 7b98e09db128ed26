"""The access keys that sign identity tokens (iam.py): one file beside cluster.toml, 0600.

Checking a signature needs the key itself, so this is not in the cluster's record of users, which only
has hashes. With nodes on several hosts the file goes to all of them, as certificates do.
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

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.security.iam import IamKey
from azimuth.cluster.runtime.system.directory import save_atomically

NAME: Final = "iam-keys.json"
_LETTERS: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"


def load(directory: Path) -> dict[str, IamKey]:
    """`directory` holds cluster.toml. Without the file there are none. ConfigError (one line)."""
    path = directory / NAME
    try:
        told = json.loads(path.read_text(encoding="utf-8"))
        return {
            str(name): IamKey(str(key["secret"]), str(key["region"]), tuple(map(str, key["users"])))
            for name, key in told.items()
        }
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise ConfigError(f"{path}: {(error.strerror or '').lower()}") from None
    except (ValueError, KeyError, TypeError, AttributeError):
        raise ConfigError(f"{path}: not a file of access keys") from None


def save(directory: Path, keys: Mapping[str, IamKey]) -> None:
    """Atomically. ConfigError (one line)."""
    path = directory / NAME
    text = json.dumps({name: key._asdict() for name, key in keys.items()}, indent=2)
    try:
        save_atomically(path, f"{text}\n".encode())
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written: {(error.strerror or '').lower()}") from None


@contextmanager
def changing(directory: Path) -> Iterator[dict[str, IamKey]]:
    """The keys, which are saved as the block leaves them. One at a time, or a deleted key could come back."""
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
    """A new key, in the shape that AWS' tools expect. ConfigError."""
    if not re.fullmatch(r"[a-z0-9-]{1,63}", region):
        raise ConfigError(f"{region[:80]!r} is not a region; use a name like us-east-1")
    name = "AZIA" + "".join(secrets.choice(_LETTERS) for _ in range(16))
    return name, IamKey(secrets.token_urlsafe(30), region, users)


class KeyFile:
    """Reads the file again when it has changed."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._seen: tuple[int, int] | None = None
        self._keys: dict[str, IamKey] = {}

    def keys(self) -> dict[str, IamKey]:
        """For a node, which must outlive a file that is being copied to its host: then no token is right."""
        try:
            return self.read()
        except (ConfigError, OSError):
            return {}

    def read(self) -> dict[str, IamKey]:
        """ConfigError if it cannot be read now."""
        try:
            found = os.stat(self._directory / NAME)
        except FileNotFoundError:
            return {}
        state = found.st_mtime_ns, found.st_ino
        if state != self._seen:
            self._keys = load(self._directory)
            self._seen = state
        return self._keys
