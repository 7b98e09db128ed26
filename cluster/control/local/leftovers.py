"""What `azimuth down --wipe` does with a cluster's keys, and the list of what it keeps.

Certificates and keys are deleted only if Azimuth has made them for this cluster. certificates.py recognizes
such certificates, and key_uses.py such master keys.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from azimuth.cluster.control import key_uses
from azimuth.cluster.control.certificates import generated_files
from azimuth.cluster.control.snapshots.catalog import MANIFEST
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.config import SNAPSHOTS_NAME, ClusterConfig
from azimuth.cluster.runtime.security.master_keys import default_path
from azimuth.cluster.shard.archive.layout import key_object

_BACKUPS: Final = "a backup outlives its cluster"
_NOT_DELETED: Final = "it could not be deleted"


class Kept(NamedTuple):
    """A file, directory or store that remains after its cluster was deleted."""

    what: str
    path: str
    reason: str


def delete_keys(directory: Path, config: ClusterConfig) -> None:
    """Delete the certificates, private keys and master keys that Azimuth has made only for the cluster in
    `directory`. A file that cannot be deleted is left for `list_kept` to name."""
    if config.tls:
        for path in generated_files(config.tls_in(directory), config.topology.cluster_id):
            with suppress(OSError):
                path.unlink()
        with suppress(OSError):
            config.tls_in(directory).rmdir()
    for key in _key_files(config):
        with suppress(OSError, ConfigError):
            _record_local_backups(key, directory, config)
            key_uses.delete_if_unneeded(key, directory)


def _record_local_backups(key: Path, directory: Path, config: ClusterConfig) -> None:
    """Record the backups in the cluster's own stores that name the key file `key`. Commands of earlier
    releases make backups without recording them."""
    for store in map(Path, _stores(directory, config)):
        if any(key.name.encode() in path.read_bytes() for path in store.glob(f"*/{MANIFEST}")):
            key_uses.record_use(f"file:{key}", key_uses.SNAPSHOTS)
        if (store / key_object(config.topology.cluster_id)).exists():
            key_uses.record_use(f"file:{key}", key_uses.LOG_ARCHIVE)


def list_kept(directory: Path, config: ClusterConfig) -> list[Kept]:
    """Return what remains of the deleted cluster that had `directory` and the settings `config`."""
    stores = _stores(directory, config)
    kept = [Kept("snapshots", store, _BACKUPS) for store in stores if "://" in store or os.path.isdir(store)]
    kept += [
        Kept("master key", str(key), key_uses.why_needed(key, directory) or _NOT_DELETED)
        for key in _key_files(config)
    ]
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


def _stores(directory: Path, config: ClusterConfig) -> list[str]:
    """Return the store of the cluster's schedule, and the default store."""
    return list(dict.fromkeys([config.snapshots.store_in(directory), str(directory / SNAPSHOTS_NAME)]))


def _key_files(config: ClusterConfig) -> list[Path]:
    """Return the cluster's existing master key files, including the default one from before a rotation."""
    candidates = [key_uses.key_file(config.encryption), default_path(config.topology.cluster_id)]
    return [key for key in dict.fromkeys(candidates) if key is not None and os.path.exists(key)]


def _entries(directory: Path) -> list[Path]:
    try:
        return sorted(directory.iterdir())
    except OSError:
        return []
