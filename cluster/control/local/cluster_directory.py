"""The files of a cluster on this machine, and the lock for changing them. launcher.py manages its processes.

    DIR/cluster.toml         the configuration, written by `create` and when members or shards change
    DIR/state.json           each node's process (pid and start time), the isolated AZs, and the state that
                             an interrupted command needs to resume
    DIR/lock                 held (flock) by whichever command is changing something
    DIR/nodes/<id>/          the node's data, and node.log with its JSON lines
    DIR/markers/             which shards are new or have formed, and which nodes a supervisor runs
    DIR/hosts/               what `azimuth node plan` has packed for each host
    DIR/audit.jsonl          which commands have changed the cluster (control/audit.py)
    DIR/events.jsonl         the events of removed nodes (control/monitoring/events.py)
    DIR/logs-sent.json       the delivery position of each log and destination (cli/monitoring/logs.py)
    DIR/restoring            marks a restore that is running or was killed
    DIR/snapshots/           user snapshots, unless they are kept elsewhere; a wipe leaves them

A directory belongs to Azimuth if it holds cluster.toml. Any other non-empty directory is never written to.
"""

import errno
import fcntl
import json
import os
import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.host_probe import SystemHostProbe
from azimuth.cluster.control.local.processes import ProcessRef
from azimuth.cluster.control.local.upgrade_steps import upgrade_steps
from azimuth.cluster.control.slowness import SystemClock
from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.node.data_directory.files import NEW_NAME
from azimuth.cluster.operations.bootstrap import FirstStart
from azimuth.cluster.operations.platform import Notes, Platform, Topologies, unit_name
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.runtime.logs.events import AUDIT_NAME, BYTES_MAX, read_events
from azimuth.cluster.runtime.logs.events import NAME as EVENTS_NAME
from azimuth.cluster.runtime.logs.rotating_file import LineFile, old_of
from azimuth.cluster.runtime.process_setup import LOG_NAME
from azimuth.cluster.system.config import (
    CONFIG_NAME,
    SNAPSHOTS_NAME,
    TLS_NAME,
    ClusterConfig,
    load_cluster,
    save,
)
from azimuth.cluster.system.directory import (
    GENTLY_BYTES,
    give_back,
    is_ours_alone,
    make_directories,
    sync_directory,
)
from azimuth.cluster.system.markers import FORMED, MARKERS_NAME, NEW, SUPERVISED, mark_shared, shared_marker
from azimuth.cluster.system.security.tls import ADMIN, AUTHORITY, caller
from azimuth.cluster.types import Az, NodeId, ShardId

STATE_NAME = "state.json"
LOCK_NAME = "lock"
RESTORING_NAME = "restoring"
SENT_NAME = "logs-sent.json"
HOSTS_NAME = "hosts"
LOG_NAMES = (
    AUDIT_NAME,
    old_of(Path(AUDIT_NAME)).name,
    EVENTS_NAME,
    old_of(Path(EVENTS_NAME)).name,
    SENT_NAME,
)

LOCK_TIMEOUT_S = 90.0

# By directory: the outdated topology in cluster.toml, and the one that is used instead (`using_topology`).
_replacements: dict[Path, Topologies] = {}


@dataclass(slots=True)
class State:
    """The contents of a cluster's state.json: the process of each node, the isolated zones, and what
    interrupted commands need in order to resume."""

    nodes: dict[NodeId, ProcessRef] = field(default_factory=dict)
    isolated: list[Az] = field(default_factory=list)  # AZs whose links to all others are cut
    # For each unfinished command: the initial value of each node or shard that it changes.
    begun: dict[str, dict[str, int]] = field(default_factory=dict)
    is_stopped: bool = False  # a command has stopped all nodes, and none was started since

    @classmethod
    def read(cls, path: Path) -> State:
        """Read the cluster's state.json from `path`. A missing or damaged file gives an empty state.

        Running nodes are not lost that way, because commands that change the cluster also look for them in
        the process table.
        """
        try:
            raw = json.loads(path.read_text(encoding="utf-8"))
            nodes = {
                NodeId(node): ProcessRef(int(ref["pid"]), str(ref["born"]))
                for node, ref in raw["nodes"].items()
            }
            isolated = [Az(az) for az in raw["isolated"]]
            return cls(nodes, isolated, dict(raw.get("begun", {})), bool(raw.get("stopped")))
        except OSError, ValueError, KeyError, TypeError, AttributeError:
            return cls()

    def write(self, path: Path) -> None:
        """Replace the file at `path` atomically. Raises LaunchError and leaves the file unchanged on
        failure."""
        raw = {
            "nodes": {node: {"pid": ref.pid, "born": ref.born} for node, ref in sorted(self.nodes.items())},
            "isolated": sorted(self.isolated),
            **({"begun": self.begun} if self.begun else {}),
            **({"stopped": True} if self.is_stopped else {}),
        }
        temporary = path.with_suffix(".tmp")
        try:
            with open(temporary, "w", encoding="utf-8") as file:
                json.dump(raw, file, indent=1)
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(path)
        except OSError as error:
            with suppress(OSError):
                temporary.unlink()
            is_read_only = error.errno in (errno.EROFS, errno.EACCES)
            way_out = " (run the command in a writable copy of the directory)" if is_read_only else ""
            raise LaunchError(f"{path} cannot be written: {error.strerror}{way_out}") from error


def ensure_certificates(directory: Path, topology: Topology) -> None:
    """Issue the cluster's missing or expiring TLS certificates. The certificate module is imported only here,
    because the import is slow and most clusters have no TLS."""
    from azimuth.cluster.control import certificates

    certificates.ensure_certificates(directory, topology)


class ClusterDirectory(Platform):
    """The files of one cluster on this machine: its configuration, state and node data. Methods that change
    something take the directory's file lock."""

    directory: Path
    lock_timeout_s = LOCK_TIMEOUT_S

    def __init__(self, directory: Path) -> None:
        super().__init__(directory.absolute(), SystemClock(), SystemHostProbe())
        self._saved_config: ClusterConfig | None = None

    @property
    def config_path(self) -> Path:
        return self.directory / CONFIG_NAME

    @property
    def saved_config(self) -> ClusterConfig:
        """The configuration in cluster.toml. Raises ConfigError if the file is missing or invalid."""
        if (config := self._saved_config) is None:
            config = self._saved_config = load_cluster(self.directory)
        return config

    @property
    def config(self) -> ClusterConfig:
        """The saved configuration, with the topology that commands use."""
        saved, topology = self.saved_config, self.topology
        return saved if topology is saved.topology else replace(saved, topology=topology)

    def load_topology(self) -> Topology:
        return self.saved_config.topology

    def reload(self) -> None:
        self._saved_config = None
        super().reload()

    def _get_replacement(self) -> Topologies | None:
        """Return the replacement that all objects of this process share for the directory."""
        return _replacements.get(self.directory)

    def _set_replacement(self, replacement: Topologies | None) -> None:
        if replacement is None:
            _replacements.pop(self.directory, None)
        else:
            _replacements[self.directory] = replacement

    def admin(self, *, allow_expired_certificate: bool = False) -> AdminClient:
        """Return an admin client for the cluster's nodes, which the caller must close.

        Raises ConfigError if the admin certificate has expired, because no node would answer. Callers that
        only display the cluster's state pass `allow_expired_certificate`.
        """
        if not allow_expired_certificate and (ended := self.ended_certificates([ADMIN])):
            raise ConfigError(ended)
        return AdminClient(
            self.topology.nodes,
            caller(self.config, self.directory),
            self.config.raft.round_trip_ms,
            self.topology.cluster_id,
            self._upgrade_steps,
        )

    def _upgrade_steps(self) -> list[str]:
        local = self.nodes_with_files()
        supervised = [node for node in self.node_ids() if node not in local or self.is_supervised(node)]
        steps = upgrade_steps(self.topology, self.directory, supervised)
        if self.config.durability == "async":
            return ["Save the data that you need, because an asynchronous cluster loses them all.", *steps]
        return steps

    def ended_certificates(self, names: Iterable[str] | None = None) -> str:
        """Return a one-line error message if a certificate in `names` (default all) has expired, otherwise
        ""."""
        if not self.config.tls:
            return ""
        from azimuth.cluster.control.certificates import expiry_message

        return expiry_message(self.config.tls_in(self.directory), names or [ADMIN, *self.node_ids()])

    def renew_certificates(self) -> None:
        """Reissue certificates that expire soon, if the authority's key is in this directory. Raises
        ConfigError if an expired certificate remains."""
        directory = self.config.tls_in(self.directory)
        if self.config.tls and (directory / f"{AUTHORITY}.key").exists():
            try:
                ensure_certificates(directory, self.topology)
            except ConfigError:
                if self.ended_certificates():
                    raise
                # Certificates that are still valid suffice to start. The nodes report other problems.
        if ended := self.ended_certificates():
            raise ConfigError(ended)

    def exists(self) -> bool:
        return self.config_path.is_file()

    @property
    def half_restored(self) -> str:
        """A one-line warning if a restore into this directory is incomplete, otherwise ""."""
        if not (self.directory / RESTORING_NAME).exists():
            return ""
        return (
            f"a restore into {self.directory} is under way, or was killed: not all data are there "
            "(`azimuth down --wipe` removes it)"
        )

    def node_directory(self, node: NodeId) -> Path:
        return self.directory / "nodes" / node

    def log_path(self, node: NodeId) -> Path:
        return self.node_directory(node) / LOG_NAME

    def check_usable(self) -> None:
        """Raise ConfigError unless the directory holds a cluster, is empty, or can be created."""
        path = self.directory
        try:
            if not path.exists():
                if not path.parent.is_dir():
                    raise ConfigError(f"--dir {path}: {path.parent} does not exist")
                if not os.access(path.parent, os.W_OK | os.X_OK):
                    raise ConfigError(f"--dir {path}: cannot write to {path.parent}")
                return
            if not path.is_dir():
                raise ConfigError(f"--dir {path}: not a directory")
            if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
                raise ConfigError(f"--dir {path}: no permission to write there")
            # A command that died before it wrote cluster.toml leaves a lock, markers or `restoring`.
            harmless = [
                LOCK_NAME,
                MARKERS_NAME,
                RESTORING_NAME,
                SNAPSHOTS_NAME,
                TLS_NAME,
                *(["nodes"] if self._only_marked() else []),
            ]
            if not self.exists() and any(entry.name not in harmless for entry in path.iterdir()):
                raise ConfigError(
                    f"--dir {path}: holds other files and no {CONFIG_NAME}; choose an empty one"
                )
        except OSError as error:
            raise ConfigError(f"--dir {path}: {error.strerror}") from None

    def _only_marked(self) -> bool:
        """Return whether `nodes/` contains only directories and marker files, and thus no data.

        An interrupted `azimuth up` leaves it in this state.
        """
        return all(path.name == NEW_NAME or path.is_dir() for path in (self.directory / "nodes").rglob("*"))

    # -- supervised nodes ------------------------------------------------------------------------------------

    def is_supervised(self, node: NodeId) -> bool:
        """Return whether the cluster's files record that a supervisor such as systemd runs this node. The
        node need not be running now."""
        if self.config.supervised or self.config.new_until or os.path.exists(self._marker(node, SUPERVISED)):
            return True
        # Version 0.2.0 left only a unit file for restored clusters and for nodes added with --host.
        spec = self.topology.find(node)
        packed = (
            [self.directory] if spec is None else [self.directory, self.directory / HOSTS_NAME / spec.host]
        )
        return any((path / unit_name(node)).exists() for path in packed) and not self.log_path(node).exists()

    def mark_supervised(self, node: NodeId) -> None:
        """Record that a supervisor such as systemd runs this node, so that commands do not start the node
        themselves. Raises OSError."""
        if not self.config.supervised:
            mark_shared(self._marker(node, SUPERVISED))

    def _marker(self, subject: str, kind: str) -> Path:
        return shared_marker(self.directory, self.topology.cluster_id, subject, kind)

    # -- one command at a time -------------------------------------------------------------------------------

    @contextmanager
    def lock(self, on_wait: Progress | None) -> Iterator[None]:
        descriptor = self._take_lock(on_wait)
        try:
            yield
        finally:
            os.close(descriptor)

    def _take_lock(self, on_wait: Progress | None) -> int:
        path, flags = self.directory / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW
        with suppress(OSError):
            if os.statvfs(self.directory).f_flag & os.ST_RDONLY:  # as in a container: no file can be created
                path, flags = self.directory, os.O_RDONLY
        waiter = Waiter(self.lock_timeout_s, error=LaunchError, clock=time)
        has_reported_wait = False
        while True:
            try:
                descriptor = os.open(path, flags | os.O_CLOEXEC, 0o600)
            except OSError as error:
                raise ConfigError(f"cannot lock {path}: {error.strerror}") from None
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                # A `--wipe` may have removed the file between open and flock. Then the lock is void.
                if path.exists() and path.stat().st_ino == os.fstat(descriptor).st_ino:
                    return descriptor
                os.close(descriptor)
                continue
            except BlockingIOError:
                os.close(descriptor)
            except OSError as error:  # some network file systems have no locks
                os.close(descriptor)
                raise ConfigError(f"cannot lock {path}: {error.strerror}; use a local disk") from None
            except BaseException:
                os.close(descriptor)
                raise
            if not (has_reported_wait or waiter.deadline.has_passed) and on_wait is not None:
                on_wait("waiting for another azimuth command on this directory")
                has_reported_wait = True
            waiter.sleep_or_raise(f"another azimuth command to finish working on {self.directory}")

    def state(self) -> State:
        return State.read(self.directory / STATE_NAME)

    def _write_state(self, state: State) -> None:
        assert self._lock_depth > 0
        state.write(self.directory / STATE_NAME)

    def load_notes(self) -> Notes:
        return self.state().begun

    def store_notes(self, notes: Notes) -> None:
        self._write_state(replace(self.state(), begun=notes))

    def first_start(self, shard: ShardId) -> FirstStart:
        request = self._marker(shard, NEW)
        if os.path.exists(request):
            return FirstStart.REQUESTED
        has_marker = any(request.parent.glob(f"{request.stem}.*"))  # any other marker is of a formed shard
        is_used = has_marker or shard in self.config.formed_shards.split()
        return FirstStart.USED if is_used else FirstStart.UNRECORDED

    def request_first_start(self, shard: ShardId) -> None:
        mark_shared(self._marker(shard, NEW))

    @property
    def can_record_first_start(self) -> bool:
        markers = self.directory / MARKERS_NAME
        return os.access(markers if os.path.exists(markers) else self.directory, os.W_OK)

    def use_up_first_start(self, shard: ShardId) -> None:
        request = self._marker(shard, NEW)
        try:
            if self.can_record_first_start:
                mark_shared(self._marker(shard, FORMED))
            if os.path.exists(request):
                request.unlink(missing_ok=True)
                sync_directory(request.parent)
        except OSError as error:
            raise LaunchError(
                f"cannot record the first start in {request.parent}: {error.strerror}"
            ) from None

    def nodes_with_files(self) -> list[NodeId]:
        paths = self.directory.glob("nodes/*-[0-9][0-9][0-9]")
        return sorted(NodeId(path.name) for path in paths if path.is_dir())

    def delete_node(self, node: NodeId) -> None:
        """Delete a node's files, after copying its events to the cluster's event history."""
        if seen := read_events(self.node_directory(node)):
            kept = LineFile(self.directory / EVENTS_NAME, 4 * BYTES_MAX)
            kept.add(seen.decode(errors="replace").rstrip("\n"))
            kept.sync()
        remove_gently(self.node_directory(node))
        if self.exists():
            self._marker(node, SUPERVISED).unlink(missing_ok=True)

    # -- configuration ------------------------------------------------------------------------------------

    def create(self, config: ClusterConfig, *, restoring: bool = False) -> bool:
        """Create the cluster's directory and its cluster.toml. Returns whether the directory had to be
        created, so that a rollback knows whether to remove it.

        With `restoring`, also create the marker file that shows that a restore is incomplete.
        """
        self.check_usable()
        made = not self.directory.exists()
        try:
            self.directory.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"--dir {self.directory}: {error.strerror}") from None
        try:
            with self.locked():
                if self.exists():
                    raise LaunchError(f"another command has just made a cluster in {self.directory}")
                self._make_node_directories(config.topology.nodes)
                if config.tls:
                    ensure_certificates(config.tls_in(self.directory), config.topology)
                marker = self.directory / RESTORING_NAME
                marker.touch(mode=0o600) if restoring else marker.unlink(missing_ok=True)
                for shard in config.topology.shards:
                    mark_shared(shared_marker(self.directory, config.topology.cluster_id, shard.id, NEW))
                save(config, self.config_path)
        except BaseException:
            if not self.exists():
                (self.directory / RESTORING_NAME).unlink(missing_ok=True)
                shutil.rmtree(self.directory / MARKERS_NAME, ignore_errors=True)
            if not self.exists() and self._only_marked():
                shutil.rmtree(self.directory / "nodes", ignore_errors=True)
            if made and not self.exists():
                (self.directory / LOCK_NAME).unlink(missing_ok=True)
                self.directory.rmdir()
            raise
        return made

    def change(self, config: ClusterConfig) -> None:
        """Replace cluster.toml with `config`. The caller must hold the lock."""
        assert self._lock_depth > 0
        save(config, self.config_path)
        self._saved_config = config
        self._topologies = Topologies(config.topology, config.topology)

    def store_topology(self, topology: Topology) -> None:
        self.change(replace(self.config, topology=topology))

    def issue_certificates(self, topology: Topology) -> None:
        if self.config.tls:
            ensure_certificates(self.config.tls_in(self.directory), topology)

    def _make_node_directories(self, nodes: Iterable[NodeSpec]) -> None:
        """Create the data directories durably. Raises LaunchError."""
        try:
            for node in nodes:
                make_directories(self.node_directory(node.id))
        except OSError as error:
            raise LaunchError(f"cannot make {self.directory / 'nodes'}: {error.strerror}") from None


def remove_gently(directory: Path) -> None:
    """Delete `directory` recursively, ignoring errors.

    The disk space of large files is freed gradually, so that the deletion does not stall running nodes on the
    same disk.
    """
    for _, _, names, parent in os.fwalk(directory) if directory.is_dir() else ():
        for name in names:
            with suppress(OSError):
                if os.stat(name, dir_fd=parent, follow_symlinks=False).st_size >= GENTLY_BYTES:
                    with open(os.open(name, os.O_RDWR | os.O_NOFOLLOW, dir_fd=parent), "rb") as file:
                        os.unlink(name, dir_fd=parent)
                        if is_ours_alone(file.fileno()):
                            give_back(os.dup(file.fileno()))
    shutil.rmtree(directory, ignore_errors=True)
