"""A short-lived cache of a cluster's status, so that many requests share one poll. Without requests, no node
is polled."""

import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from azimuth.cluster.access.acl import ALL_USERS, OPEN_ACCESS
from azimuth.cluster.access.operations import read_access
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.cluster_directory import STATE_NAME
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.status import collect
from azimuth.cluster.control.monitoring.events import Event, read_history
from azimuth.cluster.errors import AzimuthError

OVERVIEW_S: Final = 1.0
EVENTS_S: Final = 2.0
ACL_S: Final = 30.0


class _Kept[Value]:
    """A cached value that is refreshed by calling `read` when it is older than `lasts_s` seconds."""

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
    """The cached status, events and ACL of one cluster. Thread-safe."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._reading = threading.Lock()  # guards reloading cluster.toml; never held for long
        self._seen: tuple[int, int] | None = None
        self._launcher = Launcher(directory)
        self._asking = threading.Lock()  # held while nodes are polled
        self._asked: Launcher | None = None
        self._admin: AdminClient | None = None
        self._overview = _Kept(self._collect, OVERVIEW_S)
        self._events = _Kept(self._read_events, EVENTS_S)
        self._acl = _Kept(self._read_acl, ACL_S)

    def launcher(self) -> Launcher:
        """Return the cluster's shared `Launcher`, which callers may use only to read the configuration. The
        configuration is reloaded when cluster.toml changes. Raises ConfigError."""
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
        """Return whether any node of the cluster is running, including supervised nodes."""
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
        """Return the status as in `azimuth status --json`. Raises AzimuthError."""
        with self._asking:
            return self._overview.get()

    def events(self) -> list[Event]:
        """Return the cluster's events, oldest first. Raises AzimuthError."""
        with self._asking:
            return self._events.get()

    def acl(self) -> str:
        """Return the name of the ACL in force in the cluster. Raises AzimuthError."""
        with self._asking:
            return self._acl.get()

    def renew(self) -> None:
        """Invalidate the cache, so that later requests see a change to the cluster."""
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
    """Return whether a supervisor such as systemd seems to run the cluster's nodes.

    That is assumed if there is no state.json, the file in which `azimuth` commands save the pids of the nodes
    that they start. Commands such as `shard add` also write that file under a supervisor, so the cluster's
    other files are consulted too.
    """
    nodes = launcher.topology.nodes
    return (
        not (launcher.directory / STATE_NAME).exists()
        or len({node.host for node in nodes}) > 1
        or any(launcher.is_supervised(node.id) for node in nodes)
    )
