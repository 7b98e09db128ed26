"""Opens stores on behalf of a cluster, which remembers their identities (runtime/settings/stores.py).

1. A command makes the cluster remember a store before it writes there, so a key rotation finds the backup.
   The nodes do the same for the store of the schedule (runtime/store_watch.py).
2. A remembered store without its identity is never written, and never counts as empty.
3. Backups that are there can always be read, because a restore must not depend on the cluster.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import change_settings
from azimuth.cluster.control.snapshots.locations import open_repository
from azimuth.cluster.control.snapshots.store import SnapshotRepository, StoreError
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.operations.settings import Settings, effective_values
from azimuth.cluster.runtime.config import ClusterConfig
from azimuth.cluster.runtime.settings.stores import (
    differs_by_host,
    identity_at,
    remembered_stores,
    store_setting,
)
from azimuth.cluster.shard.settings import Changes, Values

STORES_MAX: Final = 1000  # a job that names a new store every hour must not fill the settings


def open_for_reading(launcher: Launcher, location: str) -> SnapshotRepository:
    """Open a store. Raises StoreAbsent if it looks empty only because it is missing."""
    store, is_empty = open_repository(location), False
    with suppress(StoreError):  # the caller's own request reports the failure
        is_empty = launcher.exists() and not store.folders("")
    if is_empty and (identity := identity_at(store.location, effective_values(launcher) or {})):
        store.expect(identity)
    return store


def open_for_writing(launcher: Launcher, location: str, warn: Callable[[str], None]) -> SnapshotRepository:
    """Open a store for a backup of the launcher's cluster. Raises StoreAbsent if it is missing.

    If the cluster cannot remember a new store, for example during an upgrade, that does not prevent the
    backup. An encrypted cluster then gets a warning.
    """
    store, config = open_repository(location), launcher.config
    if config.durability == "async" or differs_by_host(store.location, config, launcher.directory):
        return store
    if identity := identity_at(store.location, effective_values(launcher) or {}):
        store.expect(identity)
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
