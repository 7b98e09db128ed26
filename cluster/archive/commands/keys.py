"""The key of an encrypted log archive.

An archive has one key, which all shards share. It is stored in the archive, wrapped by the cluster's master
key. So the archive can be restored without its cluster, and a rotation replaces one small object.
"""

import os
from collections.abc import Collection
from contextlib import suppress

from azimuth.cluster.archive.catalog import list_shards
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.layout import key_object
from azimuth.cluster.archive.objects import (
    ArchiveDamaged,
    ArchiveKeyMissing,
    ArchiveObjectMissing,
    ArchiveStore,
    can_decrypt,
    encode_object,
    read_fields,
)
from azimuth.cluster.archive.pages import generation_folders, list_end
from azimuth.cluster.archive.writer_records import list_conflicts
from azimuth.cluster.backups.commands.data_files import (
    WrappedKey,
    decode_key,
    id_of,
    unwrap_key,
    without_other_commands,
    wrap_again,
)
from azimuth.cluster.backups.commands.store import ObjectChanged
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.runtime.process_setup import leave_no_core
from azimuth.cluster.system.security.master_keys import wrap_verified
from azimuth.cluster.wal.encryption import KEY_BYTES, FileKeys


def read_key(store: ArchiveStore, cluster_id: str) -> WrappedKey | None:
    """Return the wrapped key of a cluster's archive, or None if it has none. Raises ArchiveDamaged."""
    try:
        fields = read_fields(store, key_object(cluster_id))
    except ArchiveObjectMissing:
        return None
    return decode_key(fields)


def check_needs_no_key(store: ArchiveStore, cluster_id: str) -> None:
    """Raise ArchiveKeyMissing if the end of an archive that has no key is encrypted."""
    for shard in list_shards(store, cluster_id):
        for folder in generation_folders(store, cluster_id, shard)[-1:]:
            tail, is_encrypted = list_end(store, folder).tail, False
            with suppress(ArchiveDamaged):  # it was replaced meanwhile, or a restore reports it
                is_encrypted = tail is not None and not can_decrypt(store, tail.name, None)
            if is_encrypted:
                raise ArchiveKeyMissing(
                    f"it is encrypted, and {key_object(cluster_id)} is missing: copy that from another copy "
                    "or an earlier version of the store"
                )


def unwrap_archive_key(key: WrappedKey, trusted: Collection[str]) -> bytes:
    """Decrypt the `key` of an archive. Raises MasterKeyUnavailable."""
    return unwrap_key("the log archive", key, trusted)


def open_keys(store: ArchiveStore, cluster_id: str, *trusted: str) -> FileKeys | None:
    """Return the keys that decrypt a cluster's archive, or None if it has no key. Raises SnapshotInvalid."""
    key = read_key(store, cluster_id)
    if key is None:
        return None
    leave_no_core()
    return FileKeys(unwrap_archive_key(key, trusted), os.urandom)


class StoredKey:
    """An `ArchiveKey` in the archive's object `key`. `provider` is the cluster's key provider, or "" if the
    cluster is not encrypted."""

    def __init__(self, store: ArchiveStore, cluster_id: str, provider: str) -> None:
        self._store = store
        self._cluster_id = cluster_id
        self._provider = provider
        self._name = key_object(cluster_id)
        self._wrapped: WrappedKey | None = None  # as it was last read
        self._key = b""

    def open(self) -> tuple[FileKeys | None, str]:
        if (stored := self._read()) is None and (self._key or self._provider):
            self._create()
            if (stored := self._read()) is None:
                raise ArchiveObjectMissing(f"{self._name} is missing")
        if stored is None:
            return None, ""
        if stored != self._wrapped:
            leave_no_core()
            self._key, self._wrapped = self._unwrap(stored), stored
        return FileKeys(self._key, os.urandom), id_of(self._key)

    def maybe_repair(self, *, rewrite: bool) -> bool:
        if not self._key:
            return False
        if was_missing := (stored := self._read()) is None:
            self._create()
            stored = self._read()
        if stored is None:
            raise ArchiveObjectMissing(f"{self._name} is missing")
        if stored != self._wrapped and self._unwrap(stored) != self._key:
            raise ArchiveDamaged(f"{self._name} was replaced by another key")
        if rewrite:
            self._store.touch(self._name)  # writing `stored` could undo a concurrent key rotation
        self._wrapped = stored
        return was_missing

    def _unwrap(self, stored: WrappedKey) -> bytes:
        return unwrap_archive_key(stored, [self._provider])

    def _read(self) -> WrappedKey | None:
        """Return the stored key, or None if there is none. Deletes a damaged one if this object can replace
        it."""
        try:
            return read_key(self._store, self._cluster_id)
        except ArchiveDamaged:
            if not self._key:
                raise
        self._store.delete(self._name)
        return None

    def _create(self) -> None:
        """Store the opened key, or else a new one, unless another shard is first."""
        key, wrapped = self._key or os.urandom(KEY_BYTES), self._wrapped
        if wrapped is None:
            wrapped = WrappedKey(wrap_verified(self._provider, key), self._provider)
        elif wrapped.provider == self._provider:  # the master key may have been rotated
            wrapped = wrap_again(
                wrapped, key, self._provider, revoke=not list_conflicts(self._store, self._cluster_id)
            )
        self._store.create(self._name, _encode(self._name, wrapped, key))


def rewrap_key(
    store: RepositoryStore,
    cluster_id: str,
    key: WrappedKey,
    provider: str,
    trusted: Collection[str],
    *,
    revoke: bool = False,
) -> WrappedKey:
    """Wrap an archive's `key` with the current master key of `provider`, store it and verify the result.
    With `revoke`, no other master key opens it any more. Raises AzimuthError."""
    name, plain = key_object(cluster_id), unwrap_archive_key(key, without_other_commands(key, trusted))
    changed = wrap_again(key, plain, provider, revoke=revoke)
    if (stored := store.read(name)) is None or read_key(store, cluster_id) != key:
        raise ObjectChanged(store.location, name)
    store.replace(name, stored, _encode(name, changed, plain))
    if read_key(store, cluster_id) != changed:
        raise SnapshotInvalid(f"{name}: the store does not return the new key")
    return changed


def _encode(name: str, wrapped: WrappedKey, key: bytes) -> bytes:
    return encode_object(name, {**wrapped.encode(), "id": id_of(key)})
