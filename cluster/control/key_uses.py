"""The record of what depends on a master key that Azimuth has created for one cluster.

    ~/.config/azimuth/CLUSTER_ID.keys.uses    one use a line: a cluster's directory, snapshots, a log archive

Nothing can be read without its master key, and backups can be copied to places that no command knows. So
`azimuth down --wipe` deletes a key file only if this record shows that the cluster was its only use ever. A
use is recorded before it begins. A key file without a record, such as one that the user has named, is never
deleted.
"""

import json
import os
from pathlib import Path
from typing import Final

from azimuth.cluster.runtime.security.master_keys import KeyUnavailable, default_path
from azimuth.cluster.runtime.system.directory import expanded, make_directories, save_atomically

SNAPSHOTS: Final = "snapshots"
LOG_ARCHIVE: Final = "a log archive"


def key_file(provider: str) -> Path | None:
    """Return the file of a key provider, or None if the provider is of another kind."""
    kind, _, rest = provider.partition(":")
    return Path(expanded(rest)) if kind == "file" else None


def record_cluster(provider: str, directory: Path, cluster_id: str = "") -> None:
    """Record that the cluster in `directory` uses `provider`. Raises KeyUnavailable.

    A caller that creates a missing key file gives the `cluster_id`. If the file is that cluster's default
    key file, its record begins.
    """
    key = key_file(provider)
    if key is not None and cluster_id and key == default_path(cluster_id) and not key.exists():
        try:
            make_directories(key.parent)
            save_atomically(_record_of(key), b"")
        except OSError as error:
            raise _unwritable(key, error) from None
    record_use(provider, _cluster_use(directory))


def record_use(provider: str, use: str) -> None:
    """Add `use` durably to the record of the key file of `provider`, if it has one. Raises KeyUnavailable."""
    key = key_file(provider)
    uses = None if key is None else read_uses(key)
    if key is None or uses is None or use in uses:
        return
    if not os.access(_record_of(key), os.W_OK):  # a read-only copy, as in a container
        return
    try:
        with _record_of(key).open("a", encoding="utf-8") as file:
            file.write(f"{json.dumps(use)}\n")
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        raise _unwritable(key, error) from None


def read_uses(key: Path) -> list[str] | None:
    """Return the recorded uses of the key file `key`, or None if it has no readable record."""
    try:
        return [str(json.loads(line)) for line in _record_of(key).read_bytes().splitlines()]
    except (OSError, ValueError):
        return None


def why_needed(key: Path, directory: Path) -> str:
    """Return why the key file `key` must outlive the cluster in `directory`, or "" if it need not."""
    uses = read_uses(key)
    if not uses:
        return "it was named by you or made by an earlier release, so other data may need it"
    others = [use for use in dict.fromkeys(uses) if use != _cluster_use(directory)]
    return f"it has also encrypted {' and '.join(others)}; delete it when no copy is left" if others else ""


def delete_if_unneeded(key: Path, directory: Path) -> None:
    """Delete the key file `key` and its record if only the cluster in `directory` has used it. Raises
    OSError."""
    if not why_needed(key, directory):
        key.unlink(missing_ok=True)
        _record_of(key).unlink(missing_ok=True)


def _cluster_use(directory: Path) -> str:
    return f"the cluster in {directory.resolve()}"


def _record_of(key: Path) -> Path:
    target = key.resolve()  # a symbolic link to the key shares its record
    return target.with_name(f"{target.name}.uses")


def _unwritable(key: Path, error: OSError) -> KeyUnavailable:
    return KeyUnavailable(f"key file {key}: cannot be written: {(error.strerror or '').lower()}")
