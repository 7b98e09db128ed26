"""The identity of a store of backups, which tells the store from an empty mount point.

An identity is a random id in the name of an empty file, so checking it needs no permission to read a file.
If two processes each give a store an identity at once, both are valid.
"""

import os
import secrets
from pathlib import Path
from shlex import quote
from typing import Final

from azimuth.cluster.system.directory import sync_directory
from azimuth.cluster.system.volumes import make_store_directory

IDENTITY_NAME: Final = ".azimuth-store"
_PREFIX: Final = IDENTITY_NAME + "-"


def new_identity() -> str:
    return secrets.token_hex(8)


def has_identity(root: Path, identity: str) -> bool:
    """Return whether the directory `root` is the store with `identity`. Raises OSError if it is
    unreadable."""
    return (root / (_PREFIX + identity)).exists()


def list_identities(root: Path) -> list[str]:
    """Return the identities in the directory `root`. Raises OSError."""
    return [name.removeprefix(_PREFIX) for name in os.listdir(root) if name.startswith(_PREFIX)]


def adopt_directory(root: Path) -> str:
    """Return the identity of the store in `root`, and create both if necessary. Raises OSError."""
    make_store_directory(root)
    if identities := list_identities(root):
        return min(identities)
    identity = new_identity()
    (root / (_PREFIX + identity)).touch(0o600)
    sync_directory(root)
    return identity


def describe_absent(location: str) -> str:
    """Return the error message for a store that lacks the identity that a cluster remembers."""
    advice = "check the endpoint" if "://" in location else "mount its volume"
    return (
        f"the store {location} is missing, or is not the one that the cluster has used: {advice}. If it is "
        f"gone for good or was replaced, run `azimuth snapshot schedule --forget-store {quote(location)}`"
    )
