"""Opens stores on behalf of a cluster, which remembers their identities (runtime/settings/stores.py).

1. A command makes the cluster remember a store before it writes there, so a key rotation finds the backup.
   The nodes do the same for the store of the schedule (backups/process/store_watch.py).
2. A remembered store without its identity is never written, and never counts as empty.
3. Backups that are there can always be read, because a restore must not depend on the cluster.
4. A directory that is evidently no empty mount point is exempt from the second rule, if neither the nodes nor
   a key rotation rely on it.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from azimuth.cluster.backups.commands.catalog import list_sets
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.store import SnapshotRepository, StoreError
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.stopped_settings import config_with
from azimuth.cluster.control.settings import change_settings
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.operations.settings import Settings, effective_values
from azimuth.cluster.runtime.settings.stores import (
    differs_by_host,
    identity_at,
    remembered_stores,
    store_setting,
)
from azimuth.cluster.shard.settings import Changes, Values
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.store_identity import list_identities

STORES_MAX: Final = 1000  # a job that names a new store every hour must not fill the settings


def open_for_reading(launcher: Launcher, location: str) -> SnapshotRepository:
    """Open a store. Raises StoreAbsent if it looks empty only because it is missing."""
    store, is_empty = open_repository(location), False
    with suppress(StoreError):  # the caller's own request reports the failure
        is_empty = launcher.exists() and not store.folders("")
    if is_empty:
        _maybe_expect(launcher, store)
    return store


def _maybe_expect(launcher: Launcher, store: SnapshotRepository) -> bool:
    """Make `store` expect the identity that the cluster remembers, unless it is exempt. Returns whether the
    cluster remembers one. Raises StoreAbsent."""
    values = effective_values(launcher) or {}
    identity = identity_at(store.location, values)
    if identity and not _is_exempt(launcher, store, identity, values):
        store.expect(identity)
    return bool(identity)


def _is_exempt(launcher: Launcher, store: SnapshotRepository, identity: str, values: Values) -> bool:
    """Return whether `store` may be used although it lacks `identity`: it is another store, as at the same
    path on a second machine, or it was removed from the cluster's directory, where a mount point would
    remain."""
    schedule, path = config_with(launcher.config, values).snapshots, Path(store.location)
    is_scheduled = schedule.store or schedule.archive_days or schedule.retention_days
    if "://" in store.location or launcher.config.encryption:
        return False
    if is_scheduled and identity_at(schedule.store_in(launcher.directory), values) == identity:
        return False
    with suppress(OSError, StoreError):  # `expect` reports the failure
        if not os.path.lexists(path):
            return path.parent.samefile(launcher.directory)
        identities = list_identities(path)
        return identity not in identities and bool(identities or list_sets(store).sets)
    return False


def open_for_writing(launcher: Launcher, location: str, warn: Callable[[str], None]) -> SnapshotRepository:
    """Open a store for a backup of the launcher's cluster. Raises StoreAbsent if it is missing.

    If the cluster cannot remember a new store, for example without a primary, that does not prevent the
    backup. An encrypted cluster then gets a warning.
    """
    store, config = open_repository(location), launcher.config
    if config.durability == "async" or differs_by_host(store.location, config, launcher.directory):
        return store
    if _maybe_expect(launcher, store):
        if "://" not in store.location:  # an exempt directory gets an identity of its own
            store.adopt()
        return store
    name, identity = store_setting(store.location), store.adopt()

    def remember(values: Values) -> Changes:
        if len(remembered_stores(values)) >= STORES_MAX:
            raise ConfigError(f"it has {STORES_MAX} stores already")
        return {} if name in values else {name: identity}

    try:
        identity = change_settings(launcher, remember).values.get(name, identity)
    except AzimuthError as error:
        if config.encryption:
            warn(
                f"the cluster cannot remember the store {store.location} ({error}), so give it to "
                "`azimuth keys rotate` with --store"
            )
    store.expect(identity)
    return store


def remember_local_store(launcher: Launcher, config: ClusterConfig, warn: Callable[[str], None]) -> None:
    """Make a cluster on this machine remember the directory that its settings `config` name as the store, so
    that the next command finds it remembered. A failure is passed to `warn`."""
    location = config.snapshots.store_in(launcher.directory)
    if config.snapshots.store and "://" not in location and launcher.running():
        try:
            open_for_writing(launcher, location, warn)
        except StoreError as error:
            warn(str(error))


def forget_store(launcher: Launcher, location: str) -> Settings:
    """Make the cluster forget a store, so that its next use adopts whatever is there. Raises ConfigError if
    the cluster does not remember it."""
    name = store_setting(location if "://" in location else open_repository(location).location)

    def forget(values: Values) -> Changes:
        if name not in values:
            known = ", ".join(remembered_stores(values)) or "none"
            raise ConfigError(f"the cluster remembers no store {location}; its stores are: {known}")
        return {name: None}

    return change_settings(launcher, forget)
