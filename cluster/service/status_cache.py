"""How a cluster is now, for many requests at once: its nodes are asked once, and a request that comes soon
after gets the same answer. Without requests no node is asked.
"""

import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Generic, TypeVar

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.cluster_directory import STATE_NAME
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.status import collect
from azimuth.cluster.control.monitoring.events import Event, read_history
from azimuth.cluster.control.operations.users import read_access
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.shard.acl import ALL_USERS, OPEN_ACCESS

OVERVIEW_S: Final = 1.0
EVENTS_S: Final = 2.0
ACL_S: Final = 30.0
Value = TypeVar("Value")


class _Kept(Generic[Value]):
    """What `read` gave, for some seconds."""

    def __init__(self, read: Callable[[], Value], lasts_s: float) -> None:
        self._read = read
        self._lasts_s = lasts_s
        self._value: Value | None = None
        self._at = 0.0

    def get(self) -> Value:
        if self._value is None or time.monotonic() - self._at > self._lasts_s:
            self._value = self._read()
            self._at = time.monotonic()
        return self._value

    def forget(self) -> None:
        self._value = None


class CachedStatus:
    """At one cluster, for all threads."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._reading = threading.Lock()  # the description; never held for long
        self._seen: tuple[int, int] | None = None
        self._launcher = Launcher(directory)
        self._asking = threading.Lock()  # the nodes
        self._asked: Launcher | None = None
        self._admin: AdminClient | None = None
        self._overview = _Kept(self._collect, OVERVIEW_S)
        self._events = _Kept(self._read_events, EVENTS_S)
        self._acl = _Kept(self._read_acl, ACL_S)

    def launcher(self) -> Launcher:
        """Only for reading its description, which is loaded again when it has changed. Raises ConfigError."""
        with self._reading:
            try:
                found = self._launcher.config_path.stat()
                state = found.st_mtime_ns, found.st_ino
            except OSError:
                state = 0, 0
            if state != self._seen:
                self._launcher = Launcher(self._directory)
                self._seen = state
            _ = self._launcher.config
            return self._launcher

    def runs(self) -> bool:
        """Whether any of its nodes runs, also under a supervisor."""
        try:
            launcher = self.launcher()
            if launcher.running():
                return True
            if not _is_supervised(launcher):
                return False
            return any(node["alive"] for shard in self.overview()["shards"] for node in shard["nodes"])
        except AzimuthError:
            return False

    def overview(self) -> dict[str, Any]:
        """As `azimuth status --json`. Raises AzimuthError."""
        with self._asking:
            return self._overview.get()

    def events(self) -> list[Event]:
        """Raises AzimuthError."""
        with self._asking:
            return self._events.get()

    def acl(self) -> str:
        """Which list of users is in force there. Raises AzimuthError."""
        with self._asking:
            return self._acl.get()

    def renew(self) -> None:
        """The cluster was changed: every later request sees that."""
        with self._asking:
            for kept in (self._overview, self._events, self._acl):
                kept.forget()

    def close(self) -> None:
        with self._asking:
            self._hang_up()

    def _hang_up(self) -> None:
        if self._admin is not None:
            self._admin.close()
            self._admin = None

    def _collect(self) -> dict[str, Any]:
        launcher = self.launcher()
        if self._admin is None or launcher is not self._asked:
            self._hang_up()
            self._admin, self._asked = launcher.admin(), launcher
        return collect(launcher, self._admin)

    def _read_events(self) -> list[Event]:
        launcher = self.launcher()
        is_here = all(launcher.node_directory(node).exists() for node in launcher.node_ids())
        return read_history(launcher, ask=not is_here)

    def _read_acl(self) -> str:
        access = read_access(self.launcher())
        return access.in_force or (ALL_USERS if access.users else OPEN_ACCESS)


def _is_supervised(launcher: Launcher) -> bool:
    """Whether others start its nodes, so that these must be asked. Of our own we know which ones run."""
    return not (launcher.directory / STATE_NAME).exists()
