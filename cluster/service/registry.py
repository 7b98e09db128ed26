"""The set of clusters that the service manages, and the layout of its root directory.

    ROOT/service.db          records.py
    ROOT/clusters/NAME/      a cluster that the service created, laid out as by `azimuth up --dir`
    ROOT/snapshots/          the snapshots of all these clusters
    ROOT/tls/                the certificate authority of all these clusters
    ROOT/iam-keys.json       access keys, if the API requires them (`azimuth iam key create --dir ROOT`)
    ROOT/audit.jsonl         the executed requests (audit.py)
    ROOT/token               the token that the console sends with every change
    ROOT/lock                held by the one service that uses this directory

Clusters under `clusters` are registered automatically. `adopt` registers a cluster in another directory,
running or not, and leaves it in place.

Rules:
1. A cluster's directory is the source of truth. A record only adds what no file there holds.
2. Each `Launcher` belongs to one thread. `Cluster.launcher()` creates a new one.
3. A thread that holds the records' lock (`changing`) calls no node and waits for nothing.
"""

import fcntl
import logging
import os
import re
import secrets
import shutil
import threading
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psutil

from azimuth.cluster.control.audit import RECORDS_NAME
from azimuth.cluster.control.local.cluster_directory import STATE_NAME
from azimuth.cluster.control.local.launcher import NODE_COMMAND, Launcher
from azimuth.cluster.control.local.up import HOST, UpOptions, free_base_port
from azimuth.cluster.control.monitoring.events import Event
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.service.records import ClusterRecord, Records
from azimuth.cluster.service.status_cache import CachedStatus
from azimuth.cluster.system.config import CONFIG_NAME, TLS_NAME
from azimuth.cluster.system.directory import make_directories
from azimuth.cluster.system.security.tls import AUTHORITY

log = logging.getLogger(__name__)

NAME_CHARS_MAX: Final = 40
SPARE_PORTS: Final = 20  # spare ports reserved above a new cluster
PORT_TRIES: Final = 200
AZS: Final = ("a", "b", "c")  # placeholder names; only their number matters
NAME: Final = re.compile(r"[a-z](-?[a-z0-9])*")


class NoSuchCluster(AzimuthError):
    """There is no cluster of that name."""


@dataclass(frozen=True, slots=True)
class Cluster:
    """A cluster that `azimuth serve` manages, with its database record and its cached status.

    The record is read again for each request.
    """

    record: ClusterRecord
    cache: CachedStatus

    @property
    def name(self) -> str:
        return self.record.name

    @property
    def directory(self) -> Path:
        return self.record.directory

    @property
    def status(self) -> str:
        """The cluster's status for API clients. While a job runs it is, for example, "creating" or
        "updating". Otherwise it is "available", "stopped", "create-failed" or "update-failed"."""
        if self.record.status != "available":
            return self.record.status
        if not self.cache.runs():
            return "stopped"
        return "update-failed" if self.record.shown_failures else "available"

    def launcher(self) -> Launcher:
        """Return a new `Launcher`, the object through which the functions of cluster/control/ manage this
        cluster. A launcher must be used by only one thread."""
        return Launcher(self.directory)

    def overview(self) -> dict[str, Any]:
        """Return the status as in `azimuth status --json`, at most a second old. Raises AzimuthError."""
        return self.cache.overview()

    def events(self) -> list[Event]:
        """Return the events as in `azimuth events`, at most a few seconds old. Raises AzimuthError."""
        return self.cache.events()


class Registry:
    """The set of clusters that `azimuth serve` manages, with its records in one root directory. The
    constructor raises AzimuthError if the directory is unusable or another service is using it."""

    def __init__(self, root: Path, adopted: list[Path] | None = None, host: str = "") -> None:
        """Open the service's directory `root`. Register the clusters in it, and the clusters in the
        directories `adopted`. New clusters listen on the local address `host`, or on loopback if `host` is
        empty."""
        self.root = root.absolute()
        self.host = host
        try:
            make_directories(self.root)
            self._lock_descriptor = _take_lock(self.root / "lock")
            self.token = _token(self.root / "token")
        except OSError as error:
            raise ConfigError(f"--root {root}: {error.strerror}") from None
        self.records = Records(self.root / RECORDS_NAME)
        self._caches: dict[Path, CachedStatus] = {}
        self._ports: dict[str, range] = {}  # reserved for clusters that may have no cluster.toml yet
        self._port_lock = threading.Lock()
        self.take_in(config.parent for config in (self.root / "clusters").glob(f"*/{CONFIG_NAME}"))
        for directory in adopted or []:
            self.adopt(directory)

    def close(self) -> None:
        """Release the database, connections and lock. The clusters keep running."""
        for cache in self._caches.values():
            cache.close()
        self.records.close()
        os.close(self._lock_descriptor)

    @property
    def snapshots(self) -> Path:
        """The snapshot store of the clusters that the service created."""
        return self.root / "snapshots"

    # -- the clusters --------------------------------------------------------------------------------------

    def clusters(self) -> list[Cluster]:
        """Return all clusters, and forget those that were deleted with `azimuth down --wipe`."""
        found = [self._cluster(record) for record in self.records.clusters()]
        for cluster in found:
            if _is_gone(cluster.record):
                self.forget(cluster)
        return [cluster for cluster in found if not _is_gone(cluster.record)]

    def launchers(self) -> list[Launcher]:
        """Return the launchers of the clusters whose cluster.toml can be read."""
        found = []
        for launcher in (cluster.launcher() for cluster in self.clusters()):
            with suppress(AzimuthError):
                launcher.config  # noqa: B018  # reads the file
                found.append(launcher)
        return found

    def cluster(self, name: str) -> Cluster:
        """Return the cluster called `name`. Raises NoSuchCluster."""
        record = self.records.cluster(name.lower())
        if record is None:
            raise NoSuchCluster(f"there is no cluster {name[:80]!r}")
        return self._cluster(record)

    def _cluster(self, record: ClusterRecord) -> Cluster:
        cache = self._caches.get(record.directory)
        if cache is None:  # with concurrent callers, `setdefault` keeps a single cache
            cache = self._caches.setdefault(record.directory, CachedStatus(record.directory))
        return Cluster(record, cache)

    def take_in(self, directories: Iterable[Path]) -> None:
        """Register the existing clusters in `directories` with the service, skipping any whose cluster.toml
        cannot be read."""
        for directory in sorted(directories):
            try:
                self.adopt(directory)
            except ConfigError as error:
                log.warning("skipped a cluster: %s", error)

    def adopt(self, directory: Path) -> Cluster:
        """Register and return a cluster that was created elsewhere, for example by `azimuth up`. Idempotent.
        Raises ConfigError."""
        launcher = Launcher(directory)
        topology = launcher.topology
        with self.records.changing():
            known = {record.directory: record for record in self.records.clusters()}
            record = known.get(launcher.directory)
            if record is None:
                created = launcher.config_path.stat().st_mtime_ns // 1_000_000
                name = self._free_name(_name_for(launcher.directory, topology.name))
                record = ClusterRecord(name, launcher.directory, created, "available")
                self.records.put_cluster(record)
                self.records.add_event("cluster", name, f"Cluster in {launcher.directory} adopted")
        return self._cluster(record)

    def _free_name(self, wanted: str) -> str:
        name, number = wanted, 1
        while self.records.cluster(name) is not None:
            number += 1
            name = f"{wanted[: NAME_CHARS_MAX - 4]}-{number}"
        return name

    def is_ours(self, directory: Path) -> bool:
        """Return whether the service itself created the cluster directory `directory`. Only such a directory
        is removed when its cluster is deleted."""
        return directory.parent == self.root / "clusters"

    def forget(self, cluster: Cluster) -> None:
        """Remove a deleted cluster's records, tags, status cache and port reservation."""
        cache = self._caches.pop(cluster.directory, None)
        self._ports.pop(cluster.name, None)
        if cache is not None:
            cache.close()
        with self.records.changing():
            self.records.drop_cluster(cluster.name)
            self.records.remove_resource("tags", f"cluster/{cluster.name}")

    # -- directories and ports for new clusters ------------------------------------------------------------

    def prepare(self, directory: Path, *, tls: bool) -> None:
        """Prepare the directory for a new cluster. With `tls`, copy in the certificate authority that all the
        service's clusters share, so that clients need only one CA certificate."""
        make_directories(directory.parent)
        if tls:
            from azimuth.cluster.control.certificates import ensure_authority

            ensure_authority(self.root / TLS_NAME, "azimuth serve")
            make_directories(directory / TLS_NAME)
            for kind in ("crt", "key"):
                shutil.copy2(self.root / TLS_NAME / f"{AUTHORITY}.{kind}", directory / TLS_NAME)

    def free_port(self, options: UpOptions) -> int:
        """Reserve a range of ports for a new cluster, with some spare for growth, and return the first port.
        The range does not overlap the ports of any other cluster, even a stopped one. Raises ConfigError."""
        with self._port_lock:
            taken = [*self._ports.values(), *(_ports_of(cluster) for cluster in self.clusters())]
            wide = (options.shards or 1) * ((options.replicas or 0) + 3) + SPARE_PORTS
            for _ in range(PORT_TRIES):
                first = free_base_port(
                    options.shards or 1, options.replicas or 0, options.azs or AZS, host=options.host or HOST
                )
                ports = range(first, first + wide)
                if not any(ports.start < other.stop and other.start < ports.stop for other in taken):
                    self._ports[str(options.name)] = ports
                    return first
        raise ConfigError("no free range of ports found")


def _is_gone(record: ClusterRecord) -> bool:
    """Return whether a cluster was deleted outside the service, for example by `azimuth down --wipe`.

    That is assumed if an "available" cluster has no cluster.toml. If the parent of the cluster's directory is
    missing too, the result is False, because the volume may only be unmounted.
    """
    return (
        record.status == "available"
        and record.directory.parent.is_dir()
        and not (record.directory / CONFIG_NAME).exists()
    )


def running_clusters() -> list[Path]:
    """Return the directories of this user's clusters that have running nodes, found by scanning the process
    table. Clusters that only a supervisor such as systemd has started are left out."""
    found: set[Path] = set()
    for process in psutil.process_iter():
        with suppress(psutil.Error, ValueError):
            words = process.cmdline()
            if NODE_COMMAND[-1] in words and process.uids().real == os.getuid():
                config = Path(words[words.index("--config") + 1])
                if config.name == CONFIG_NAME and (config.parent / STATE_NAME).exists():
                    found.add(config.parent)
    return sorted(found)


def _ports_of(cluster: Cluster) -> range:
    """Return the range of a cluster's client ports, which is empty if it has no cluster.toml yet."""
    try:
        ports = [node.port for node in cluster.cache.launcher().topology.nodes]
    except ConfigError:
        return range(0)
    return range(min(ports), max(ports) + 1)


def check_name(name: str) -> str:
    """Return a cluster name in lower case, as MemoryDB stores it. Raises ConfigError if it is invalid."""
    if not NAME.fullmatch(name.lower()) or len(name) > NAME_CHARS_MAX:
        raise ConfigError(
            f"cluster name {name[:80]!r}: must begin with a letter and have letters, digits and single "
            f"hyphens between them, at most {NAME_CHARS_MAX}"
        )
    return name.lower()


def _name_for(directory: Path, topology_name: str) -> str:
    """Derive a cluster name from its directory, such as `shop` for shop/.azimuth."""
    for candidate in (directory.name, directory.parent.name, topology_name):
        name = re.sub(r"[^a-z0-9]+", "-", candidate.lower()).strip("-")[:NAME_CHARS_MAX].strip("-")
        if NAME.fullmatch(name) and name != "azimuth":
            return name
    return "azimuth"


def _take_lock(path: Path) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise ConfigError(
            f"another `azimuth serve` works in {path.parent}: use that, or another --root"
        ) from None
    return descriptor


def _token(path: Path) -> str:
    """Read the web console's CSRF token from `path`, or create it. The token is kept in a file so that open
    pages keep working after the service restarts."""
    with open(path, "a+", encoding="ascii", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.seek(0)
        token = file.read().strip()
        if not token:  # also after a crash before the write: an empty token protects nothing
            token = secrets.token_urlsafe(32)
            file.write(token)
    return token
