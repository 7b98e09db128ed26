"""Opens stores on behalf of a cluster, which remembers their identities (runtime/settings/stores.py).

1. A command makes the cluster remember a store before it writes there, so a key rotation finds the backup.
   The nodes do the same for the store of the schedule (backups/process/store_watch.py).
2. A remembered store without its identity is never written, and never counts as empty.
3. Backups that are there can always be read, because a restore must not depend on the cluster.
4. A directory that is evidently no empty mount point is exempt from the second rule, if neither the nodes nor
   a key rotation rely on it.
5. The directory of an encrypted cluster also lists the stores that its commands have used, because the
   settings are lost with the nodes' disks.
"""

import json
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
    on_this_host,
    remembered_stores,
    store_setting,
)
from azimuth.cluster.shard.settings import Changes, Values
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.directory import make_directories, save_atomically
from azimuth.cluster.system.markers import shared_marker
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
    if config.durability == "async":
        return store
    if differs_by_host(store.location, config, launcher.directory):
        if config.encryption:
            _remember(launcher, on_this_host(store.location), "", warn)
    elif not _maybe_expect(launcher, store):
        store.expect(_remember(launcher, store.location, store.adopt(), warn))
    elif "://" not in store.location:  # an exempt directory gets an identity of its own
        note_locally(launcher, store.location, store.adopt())
    else:
        note_locally(launcher, store.location, "")
    return store


def _remember(launcher: Launcher, location: str, identity: str, warn: Callable[[str], None]) -> str:
    """Make the cluster remember a store, and return the identity that it has for that `location`."""
    name = store_setting(location)

    def remember(values: Values) -> Changes:
        if len(remembered_stores(values)) >= STORES_MAX:
            raise ConfigError(f"it has {STORES_MAX} stores already")
        return {} if name in values else {name: identity}

    try:
        identity = change_settings(launcher, remember).values.get(name, identity)
    except AzimuthError as error:
        if launcher.config.encryption:
            warn(
                f"the cluster cannot remember the store {location} ({error}), so give it to "
                "`azimuth keys rotate` with --store"
            )
    note_locally(launcher, location, identity)
    return identity


def _local_list(launcher: Launcher) -> Path:
    return shared_marker(launcher.directory, launcher.topology.cluster_id, "stores", "json")


def locally_noted_stores(launcher: Launcher) -> dict[str, str]:
    """Return the settings of the stores that commands in the launcher's directory have used. Raises
    ConfigError if their list cannot be read."""
    try:
        return dict(json.loads(_local_list(launcher).read_bytes()))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(f"{_local_list(launcher)}: the list of stores cannot be read: {error}") from None


def note_locally(launcher: Launcher, location: str, identity: str | None) -> None:
    """Add a store to the list in an encrypted cluster's directory, or remove it if `identity` is None. A
    directory that cannot be written, as in a pod, has no list."""
    with suppress(OSError, ConfigError):
        noted, name = locally_noted_stores(launcher), store_setting(location)
        if launcher.config.encryption and (name in noted) == (identity is None):
            noted = {it: value for it, value in {**noted, name: identity}.items() if value is not None}
            make_directories(_local_list(launcher).parent)
            save_atomically(_local_list(launcher), json.dumps(noted).encode())


def remember_local_store(launcher: Launcher, config: ClusterConfig, warn: Callable[[str], None]) -> None:
    """Make a cluster on this machine remember the directory that its settings `config` name as the store, so
    that the next command finds it remembered. A failure is passed to `warn`."""
    location = config.snapshots.store_in(launcher.directory)
    if "://" in location:
        note_locally(launcher, location, "")
    elif config.snapshots.store and launcher.running():
        try:
            open_for_writing(launcher, location, warn)
        except StoreError as error:
            warn(str(error))


def forget_store(launcher: Launcher, location: str) -> Settings:
    """Make the cluster forget a store, so that its next use adopts whatever is there. Raises ConfigError if
    the cluster does not remember it."""
    place = location if "://" in location else open_repository(location).location
    name = store_setting(place)
    is_noted = name in locally_noted_stores(launcher)

    def forget(values: Values) -> Changes:
        if name not in values and not is_noted:
            known = ", ".join(remembered_stores(values)) or "none"
            raise ConfigError(f"the cluster remembers no store {location}; its stores are: {known}")
        return {name: None} if name in values else {}

    settings = change_settings(launcher, forget)
    note_locally(launcher, place, None)
    return settings
