"""Makes the cluster remember the store of its schedule, and reports when that store is missing.

The primary of the first shard adopts the store, and then checks a directory every second. A bucket cannot be
unmounted, so only its writers check it. Without a schedule, nodes on several hosts need no access to the
store.
"""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.runtime.settings.stores import differs_by_host, has_one_host, on_this_host, store_setting
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.store_identity import adopt_directory, describe_absent, has_identity

POLL_S: Final = 1.0
BUCKET_RETRY_S: Final = 30.0  # each attempt starts a process
OnIdentity = Callable[[str | Exception], None]


class StoreWatch:
    """The periodic check of the schedule's store on one node."""

    def __init__(
        self,
        settings: ClusterSettings,
        config: Callable[[], ClusterConfig],
        directory: Path,
        adopt_bucket: Callable[[str, OnIdentity], None],
    ) -> None:
        """Create the watch. `config()` has the settings in effect, and `directory` holds cluster.toml."""
        self._settings = settings
        self._config = config
        self._directory = directory
        self._adopt_bucket = adopt_bucket
        self._loop = asyncio.get_running_loop()
        self._busy: set[str] = set()  # the locations with a running check, which a hung mount never ends
        self._absent: tuple[str, str] | None = None  # the location and the identity that it lacks

    def _watched(self) -> tuple[str, str]:
        """Return the location that this node must check, or "", and the identity that is remembered."""
        config = self._config()
        snapshots, location = config.snapshots, config.snapshots.store_in(self._directory)
        is_local = snapshots.store and "://" not in location and has_one_host(config)
        is_used = snapshots.archive_days or snapshots.retention_days or is_local
        if (
            is_used
            and self._settings.accepts_changes
            and not differs_by_host(location, config, self._directory)
        ):
            return location, self._settings.values.get(store_setting(location), "")
        return "", ""

    def problems(self) -> list[str]:
        return [describe_absent(self._absent[0])] if self._absent and self._absent == self._watched() else []

    def poll(self) -> None:
        """Begin a check now, and again after each `POLL_S`."""
        self._loop.call_later(POLL_S, self.poll)
        self._remember_own_store()
        location, identity = self._watched()
        if not location or location in self._busy or (identity and "://" in location):
            return
        self._busy.add(location)
        if "://" in location:
            self._adopt_bucket(location, partial(self._on_checked, location, identity))
        else:
            threading.Thread(target=self._check_directory, args=(location, identity), daemon=True).start()

    def _remember_own_store(self) -> None:
        """Make an encrypted cluster remember a scheduled store that only this host has, so that a key
        rotation on another host does not overlook it."""
        config = self._config()
        snapshots, location = config.snapshots, config.snapshots.store_in(self._directory)
        is_used = config.encryption and (snapshots.archive_days or snapshots.retention_days)
        if is_used and self._settings.accepts_changes and differs_by_host(location, config, self._directory):
            name = store_setting(on_this_host(location))
            if name not in self._settings.values:
                self._settings.set({name: ""})

    def _check_directory(self, location: str, identity: str) -> None:
        found: str | Exception
        try:
            if identity:
                found = identity if has_identity(Path(location), identity) else ""
            else:
                found = adopt_directory(Path(location))
        except (OSError, ValueError) as error:
            found = error
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._on_checked, location, identity, found)

    def _on_checked(self, location: str, identity: str, found: str | Exception) -> None:
        if isinstance(found, Exception):  # the archive and the daily snapshot report it
            self._loop.call_later(BUCKET_RETRY_S if "://" in location else 0, self._busy.discard, location)
            return
        self._busy.discard(location)
        if (location, identity) == self._watched():
            self._absent = None if found else (location, identity)
            if not identity:
                self._settings.set({store_setting(location): found})
