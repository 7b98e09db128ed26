"""Which clusters the service has, and how one gets at them.

    ROOT/service.db          records.py
    ROOT/clusters/NAME/      a cluster that was made here, as `azimuth up --dir` makes it
    ROOT/snapshots/          the snapshots of all of them
    ROOT/tls/                the authority that signs the certificates of all of them
    ROOT/iam-keys.json       access keys, if the API requires them (`azimuth iam key create --dir ROOT`)
    ROOT/audit.jsonl         the requests that it carried out (audit.py)
    ROOT/token               what the console's page sends with every change
    ROOT/lock                held by the one service that works here

What lies in `clusters` is taken in by itself. So is a cluster elsewhere whose directory is named (`adopt`),
whether it runs or not; it stays where it is.

Rules:
1. A cluster's directory is the truth about it. A record only adds what no file there says.
2. Each `Launcher` belongs to one thread. `Cluster.launcher()` makes a new one.
3. A thread that holds the lock of the records (`changing`) asks no node and waits for nothing.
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
from azimuth.cluster.control.local.cluster_directory import CONFIG_NAME, STATE_NAME
from azimuth.cluster.control.local.launcher import NODE_COMMAND, Launcher
from azimuth.cluster.control.local.up import HOST, UpOptions, free_base_port
from azimuth.cluster.control.monitoring.events import Event
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.runtime.config import TLS_NAME
from azimuth.cluster.runtime.security.tls import AUTHORITY
from azimuth.cluster.runtime.system.directory import make_directories
from azimuth.cluster.service.records import ClusterRecord, Records
from azimuth.cluster.service.status_cache import CachedStatus

log = logging.getLogger(__name__)

NAME_CHARS_MAX: Final = 40
ROOM_TO_GROW: Final = 20  # ports
PORT_TRIES: Final = 200
AZS: Final = ("a", "b", "c")  # how many counts
NAME: Final = re.compile(r"[a-z](-?[a-z0-9])*")


class NoSuchCluster(AzimuthError):
    """There is no cluster of that name."""


@dataclass(frozen=True, slots=True)
class Cluster:
    """One cluster as it was at the time of the request."""

    record: ClusterRecord
    look: CachedStatus

    @property
    def name(self) -> str:
        return self.record.name

    @property
    def directory(self) -> Path:
        return self.record.directory

    @property
    def status(self) -> str:
        """What is being done to it; else whether it runs."""
        if self.record.status != "available":
            return self.record.status
        return "available" if self.look.runs() else "stopped"

    def launcher(self) -> Launcher:
        """A new one, for one thread: what every function of cluster/control/ takes."""
        return Launcher(self.directory)

    def overview(self) -> dict[str, Any]:
        """As `azimuth status --json` has it, at most a second old. Raises AzimuthError."""
        return self.look.overview()

    def events(self) -> list[Event]:
        """As `azimuth events` has them, at most some seconds old. Raises AzimuthError."""
        return self.look.events()


class Registry:
    """Raises AzimuthError if the directory cannot be used, or another service works there."""

    def __init__(self, root: Path, adopted: list[Path] | None = None, host: str = "") -> None:
        """`host`: the address of this machine on which new clusters listen; "": loopback only."""
        self.root = root.absolute()
        self.host = host
        try:
            make_directories(self.root)
            self._lock_descriptor = _take_lock(self.root / "lock")
            self.token = _token(self.root / "token")
        except OSError as error:
            raise ConfigError(f"--root {root}: {error.strerror}") from None
        self.records = Records(self.root / RECORDS_NAME)
        self._looks: dict[Path, CachedStatus] = {}
        self._ports: dict[str, range] = {}  # by name: given to one that may not be described yet
        self._port_lock = threading.Lock()
        self.take_in(config.parent for config in (self.root / "clusters").glob(f"*/{CONFIG_NAME}"))
        for directory in adopted or []:
            self.adopt(directory)

    def close(self) -> None:
        """The clusters keep running."""
        for look in self._looks.values():
            look.close()
        self.records.close()
        os.close(self._lock_descriptor)

    @property
    def snapshots(self) -> Path:
        """Where the snapshots of clusters that were made here are kept."""
        return self.root / "snapshots"

    # -- the clusters --------------------------------------------------------------------------------------

    def clusters(self) -> list[Cluster]:
        """Without those that were deleted with `azimuth down --wipe`."""
        found = [self._cluster(record) for record in self.records.clusters()]
        for cluster in found:
            if _is_gone(cluster.record):
                self.forget(cluster)
        return [cluster for cluster in found if not _is_gone(cluster.record)]

    def cluster(self, name: str) -> Cluster:
        """Raises NoSuchCluster."""
        record = self.records.cluster(name.lower())
        if record is None:
            raise NoSuchCluster(f"there is no cluster {name[:80]!r}")
        return self._cluster(record)

    def _cluster(self, record: ClusterRecord) -> Cluster:
        look = self._looks.get(record.directory)
        if look is None:  # of two that come at once, one Look stays
            look = self._looks.setdefault(record.directory, CachedStatus(record.directory))
        return Cluster(record, look)

    def take_in(self, directories: Iterable[Path]) -> None:
        """Those that were found. One whose description cannot be read is skipped."""
        for directory in sorted(directories):
            try:
                self.adopt(directory)
            except ConfigError as error:
                log.warning("left out: %s", error)

    def adopt(self, directory: Path) -> Cluster:
        """A cluster that was made elsewhere, say by `azimuth up`. Known ones are just returned. Raises
        ConfigError."""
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
        """Whether it was made here, and goes with its cluster."""
        return directory.parent == self.root / "clusters"

    def forget(self, cluster: Cluster) -> None:
        """There is no such cluster any more."""
        look = self._looks.pop(cluster.directory, None)
        self._ports.pop(cluster.name, None)
        if look is not None:
            look.close()
        with self.records.changing():
            self.records.drop_cluster(cluster.name)
            self.records.remove_resource("tags", f"cluster/{cluster.name}")

    # -- room for a new one --------------------------------------------------------------------------------

    def prepare(self, directory: Path, *, tls: bool) -> None:
        """A place for a new cluster. All that are made here have one authority, so that clients need to know
        one certificate."""
        make_directories(directory.parent)
        if tls:
            from azimuth.cluster.control.certificates import ensure_authority

            ensure_authority(self.root / TLS_NAME, "azimuth serve")
            make_directories(directory / TLS_NAME)
            for kind in ("crt", "key"):
                shutil.copy2(self.root / TLS_NAME / f"{AUTHORITY}.{kind}", directory / TLS_NAME)

    def free_port(self, options: UpOptions) -> int:
        """Above it are ports for a cluster that is to be made, and some to grow. They are no other cluster's,
        not even of one that does not run. Raises ConfigError."""
        with self._port_lock:
            taken = [*self._ports.values(), *(_ports_of(cluster) for cluster in self.clusters())]
            wide = (options.shards or 1) * ((options.replicas or 0) + 3) + ROOM_TO_GROW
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
    """Its disk is there, and it is not."""
    return (
        record.status == "available"
        and record.directory.parent.is_dir()
        and not (record.directory / CONFIG_NAME).exists()
    )


def running_clusters() -> list[Path]:
    """Directories of this user's clusters, as far as nodes run that a launcher has started."""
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
    """From the first to the last that its clients know; none if there is no description yet."""
    try:
        ports = [node.port for node in cluster.look.launcher().topology.nodes]
    except ConfigError:
        return range(0)
    return range(min(ports), max(ports) + 1)


def check_name(name: str) -> str:
    """In small letters, as MemoryDB keeps it. ConfigError."""
    if not NAME.fullmatch(name.lower()) or len(name) > NAME_CHARS_MAX:
        raise ConfigError(
            f"cluster name {name[:80]!r}: must begin with a letter and have letters, digits and single "
            f"hyphens between them, at most {NAME_CHARS_MAX}"
        )
    return name.lower()


def _name_for(directory: Path, topology_name: str) -> str:
    """`shop` for shop/.azimuth."""
    for told in (directory.name, directory.parent.name, topology_name):
        name = re.sub(r"[^a-z0-9]+", "-", told.lower()).strip("-")[:NAME_CHARS_MAX].strip("-")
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
    """The same after a restart, so that an open page goes on."""
    with open(path, "a+", encoding="ascii", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.seek(0)
        token = file.read().strip()
        if not token:  # also if we were killed before it was written: an empty token protects nothing
            token = secrets.token_urlsafe(32)
            file.write(token)
    return token
