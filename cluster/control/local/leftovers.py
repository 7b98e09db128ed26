"""What `azimuth down --wipe` does with a cluster's keys, and the list of what it keeps.

Certificates and their private keys are deleted only if Azimuth has made them for this cluster
(certificates.py). A master key is never deleted, because no command knows all copies of the data.
"""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from azimuth.cluster.control.certificates import generated_files
from azimuth.cluster.runtime.settings.stores import normalized
from azimuth.cluster.system.config import SNAPSHOTS_NAME, ClusterConfig
from azimuth.cluster.system.security.master_keys import default_path, key_file

_BACKUPS: Final = "a backup outlives its cluster"
_MASTER_KEY: Final = "backups, copies or other clusters may need it; delete it when none does"
_NOT_DELETED: Final = "it could not be deleted"


class Kept(NamedTuple):
    """A file, directory or store that remains after its cluster was deleted."""

    what: str
    path: str
    reason: str


def delete_keys(directory: Path, config: ClusterConfig) -> None:
    """Delete the certificates and private keys that Azimuth has made only for the cluster in
    `directory`. A file that cannot be deleted is left for `list_kept` to name."""
    if config.tls:
        for path in generated_files(config.tls_in(directory), config.topology.cluster_id):
            with suppress(OSError):
                path.unlink()
        with suppress(OSError):
            config.tls_in(directory).rmdir()


def list_kept(directory: Path, config: ClusterConfig, remembered: Collection[str]) -> list[Kept]:
    """Return what remains of the deleted cluster that had `directory`, `config` and the `remembered`
    stores."""
    stores = _stores(directory, config)
    stores += sorted(set(remembered) - set(map(normalized, stores)))
    kept = [Kept("snapshots", store, _BACKUPS) for store in stores if "://" in store or os.path.isdir(store)]
    kept += [Kept("master key", str(key), _MASTER_KEY) for key in _key_files(config)]
    if config.tls and (files := _entries(tls := config.tls_in(directory))):
        ours = generated_files(tls, config.topology.cluster_id)
        reason = "it was not made for this cluster alone"
        kept += [Kept("TLS file", str(path), _NOT_DELETED if path in ours else reason) for path in files]
    named = [Path(each.path).absolute() for each in kept]
    for path in _entries(directory):
        if not any(other.is_relative_to(path.absolute()) for other in named):
            is_data = path.name == "nodes"
            reason = _NOT_DELETED if is_data else "`azimuth up` did not make it"
            kept.append(Kept("data" if is_data else "other content", str(path), reason))
    return kept


def backups_and_keys_in(directory: Path, config: ClusterConfig) -> list[str]:
    """Return the existing stores and master key files of a cluster that are inside its `directory`."""
    paths = [*map(Path, _stores(directory, config)), *_key_files(config)]
    return [
        str(it) for it in paths if it.exists() and it.parent.resolve().is_relative_to(directory.resolve())
    ]


def _stores(directory: Path, config: ClusterConfig) -> list[str]:
    """Return the store of the cluster's schedule, and the default store."""
    return list(dict.fromkeys([config.snapshots.store_in(directory), str(directory / SNAPSHOTS_NAME)]))


def _key_files(config: ClusterConfig) -> list[Path]:
    """Return the cluster's existing master key files, including the default one from before a rotation."""
    candidates = [key_file(config.encryption), default_path(config.topology.cluster_id)]
    return [key for key in dict.fromkeys(candidates) if key is not None and os.path.exists(key)]


def _entries(directory: Path) -> list[Path]:
    try:
        return sorted(directory.iterdir())
    except OSError:
        return []
