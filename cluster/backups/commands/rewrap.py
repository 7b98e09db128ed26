"""Checks and changes the master key of user snapshots.

A snapshot's data key is in its manifest, wrapped by a master key. Wrapping it again replaces only the
manifest, in one step. The data files stay as they are.
"""

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from azimuth.cluster.backups.commands.catalog import MANIFEST, SnapshotSet, decode_set, load_set, new_attempt
from azimuth.cluster.backups.commands.claims import claim_key, holding_claim
from azimuth.cluster.backups.commands.data_files import (
    MasterKeyUnavailable,
    WrappedKey,
    unwrap_key,
    without_other_commands,
    wrap_again,
)
from azimuth.cluster.backups.commands.store import ObjectMissing, SnapshotRepository
from azimuth.cluster.errors import AzimuthError, SnapshotInvalid
from azimuth.cluster.system.security.master_keys import is_command, why_outdated
from azimuth.cluster.wal.encrypted_files import HEAD_BYTES, has_other_key
from azimuth.cluster.wal.encryption import FileKeys

Unwrap = Callable[[WrappedKey, Collection[str]], bytes]  # gets the key and the trusted providers


@dataclass(frozen=True, slots=True)
class SnapshotKey:
    """The result of checking whether the cluster's current master key can decrypt one encrypted snapshot."""

    store: str
    name: str  # "" if the store cannot be listed
    provider: str
    trouble: str  # why the cluster's current master key does not open the snapshot; "" if it does
    other_cluster: bool = False  # another cluster made it, so it may use another key
    has_old_keys: bool = False  # more than one master key opens it


def unwrap_set_key(
    store: SnapshotRepository, found: SnapshotSet, key: WrappedKey, trusted: Collection[str]
) -> bytes:
    """Decrypt the data key of the snapshot `found`. A key from a command is checked against the headers of
    the data files that exist. Raises MasterKeyUnavailable or StoreError."""
    what = f"snapshot {found.name}"
    plain = unwrap_key(what, key, without_other_commands(key, trusted))
    for piece in found.pieces if is_command(key.provider) else ():
        with suppress(ObjectMissing):
            head = store.read_start(f"{found.name}/{piece.file}", HEAD_BYTES)
            if has_other_key(head, FileKeys(plain, os.urandom)):
                raise MasterKeyUnavailable(f"{what} is encrypted: the key command has returned another key")
    return plain


def check_key(store: SnapshotRepository, found: SnapshotSet, provider: str) -> str:
    """Check that the current master key of `provider` can decrypt the snapshot `found`. Returns "" if it can,
    and the reason otherwise."""
    assert found.key is not None
    return check_wrapped_key(found.key, provider, partial(unwrap_set_key, store, found))


def check_wrapped_key(key: WrappedKey, provider: str, unwrap: Unwrap) -> str:
    """Check that the current master key of `provider` unwraps the `key` of a snapshot or log archive. Returns
    "" if it does, and the reason otherwise."""
    reasons = []
    for each in key.alternatives():  # another copy of the cluster may have rotated its master key since
        if not (reason := _check_alternative(each, provider, unwrap)):
            return ""
        reasons.append(reason)
    return reasons[0]


def _check_alternative(key: WrappedKey, provider: str, unwrap: Unwrap) -> str:
    if key.provider != provider:
        return f"still needs {key.provider}"
    try:
        unwrap(key, [provider])
        return why_outdated(provider, key.key)
    except AzimuthError as error:
        return str(error)


def rewrap_set(
    store: SnapshotRepository, found: SnapshotSet, provider: str, trusted: Collection[str], *, revoke: bool
) -> SnapshotSet:
    """Re-encrypt a snapshot's data key with the current master key of `provider`.

    The updated manifest is stored and verified. `trusted` lists the external key commands that may be run to
    decrypt the data key. With `revoke`, no other master key opens it any more. Raises AzimuthError on
    failure.
    """
    assert found.key is not None
    key = unwrap_set_key(store, found, found.key, trusted)
    changed = replace(found, key=wrap_again(found.key, key, provider, revoke=revoke))
    with holding_claim(store, claim_key(found.name, new_attempt()), found.cluster_id):
        stored = store.read(f"{found.name}/{MANIFEST}")
        if decode_set(found.name, stored) != found:
            raise SnapshotInvalid(f"snapshot {found.name} was replaced meanwhile")
        store.replace(f"{found.name}/{MANIFEST}", stored, changed.encode())
        if load_set(store, found.name) != changed:
            raise SnapshotInvalid(f"snapshot {found.name}: the store does not return the new manifest")
    return changed


def follow_rotation(store: SnapshotRepository, made: SnapshotSet, provider: str) -> SnapshotSet:
    """Wrap the key of a snapshot that this process has just `made` again if the cluster's master key, which
    `provider` now has, was rotated meanwhile. Returns the stored manifest."""
    if made.key is None or not check_key(store, made, provider):
        return made
    return rewrap_set(store, load_set(store, made.name), provider, [made.key.provider, provider], revoke=True)
