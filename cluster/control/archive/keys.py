"""The key of an encrypted log archive.

An archive has one key, which all shards share. It is stored in the archive, wrapped by the cluster's master
key. So the archive can be restored without its cluster, and a rotation replaces one small object.
"""

import os
from collections.abc import Collection
from contextlib import suppress
from dataclasses import asdict

from azimuth.cluster.control.snapshots.data_files import WrappedKey, make_key
from azimuth.cluster.errors import ConfigError, SnapshotInvalid
from azimuth.cluster.runtime.security.master_keys import provider_of, wrap_verified
from azimuth.cluster.runtime.system.process_setup import leave_no_core
from azimuth.cluster.shard.archive.layout import key_object
from azimuth.cluster.shard.archive.objects import (
    ArchiveObjectMissing,
    ArchiveStore,
    encode_object,
    read_fields,
)
from azimuth.cluster.wal.encryption import FileKeys


def read_key(store: ArchiveStore, cluster_id: str) -> WrappedKey | None:
    """Return the wrapped key of a cluster's archive, or None if it has none. Raises ArchiveDamaged."""
    try:
        fields = read_fields(store, key_object(cluster_id))
    except ArchiveObjectMissing:
        return None
    return WrappedKey(fields["key"], fields["provider"])


class MasterKeyUnavailable(SnapshotInvalid):
    """No key provider can decrypt the key of a log archive."""


def unwrap(key: WrappedKey, trusted: Collection[str]) -> bytes:
    """Decrypt an archive's key. Raises MasterKeyUnavailable if no provider can.

    The providers in `trusted` are tried first, because a key file may have moved. The provider that the
    archive names is tried next, unless it is a command: an archive must not be able to run a program.
    """
    for provider in trusted:
        if provider not in ("", key.provider):
            with suppress(ConfigError):
                return provider_of(provider).unwrap(key.key)
    try:
        if key.provider.startswith("command:") and key.provider not in trusted:
            raise ConfigError(f"its key comes from {key.provider!r}, which is run only if you name it")
        return provider_of(key.provider).unwrap(key.key)
    except ConfigError as error:
        raise MasterKeyUnavailable(f"the log archive is encrypted: {error}") from None


def open_keys(store: ArchiveStore, cluster_id: str, trusted: str) -> FileKeys | None:
    """Return the keys that decrypt a cluster's archive, or None if it has no key. Raises SnapshotInvalid."""
    key = read_key(store, cluster_id)
    if key is None:
        return None
    leave_no_core()
    return FileKeys(unwrap(key, [trusted]), os.urandom)


def open_or_create_keys(store: ArchiveStore, cluster_id: str, provider: str) -> FileKeys | None:
    """Return the keys with which a node writes the archive, and create them if the cluster's `provider` is
    set and the archive has none. Raises AzimuthError."""
    if provider and read_key(store, cluster_id) is None:
        name = key_object(cluster_id)
        store.create(name, encode_object(name, asdict(make_key(provider)[1])))  # another shard may be first
    keys = open_keys(store, cluster_id, provider)
    if provider and keys is None:
        raise ArchiveObjectMissing(f"{key_object(cluster_id)} is missing")
    return keys


def rewrap_key(
    store: ArchiveStore, cluster_id: str, key: WrappedKey, provider: str, trusted: Collection[str]
) -> WrappedKey:
    """Wrap an archive's `key` with the current master key of `provider`, store it and verify the result.
    Raises AzimuthError."""
    changed, name = (
        WrappedKey(wrap_verified(provider, unwrap(key, trusted)), provider),
        key_object(cluster_id),
    )
    store.write(name, encode_object(name, asdict(changed)))
    if read_key(store, cluster_id) != changed:
        raise SnapshotInvalid(f"{name}: the store does not return the new key")
    return changed
