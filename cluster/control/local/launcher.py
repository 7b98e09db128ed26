"""Starts and stops the processes of a cluster on this machine. cluster_directory.py manages its files.

Rules:
1. Everything that can be checked is checked before anything is created or started.
2. state.json is replaced atomically after every start, so a command that dies leaves at most one unrecorded
   process. `_adopt` finds that process by its command line, and finds all of them if the file is lost.
3. Signals are sent only through `ProcessRef`s (cluster/control/local/processes.py).
4. A partial failure is rolled back: processes are stopped, and a directory that `up` created is removed.
5. The launcher manages only this machine. Multi-host clusters use `azimuth node run` under a supervisor.
"""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import psutil

from azimuth.cluster.access.process import iam_keys
from azimuth.cluster.control.local.cluster_directory import (
    LOCK_NAME,
    LOG_NAMES,
    RESTORING_NAME,
    STATE_NAME,
    ClusterDirectory,
    State,
)
from azimuth.cluster.control.local.ports import check_ports_free, once_released
from azimuth.cluster.control.local.processes import (
    ProcessRef,
    command_line,
    family,
    identify,
    is_alive,
    is_stopped,
    keep_child,
    kill_families,
    reap_children,
    send_signal,
    signal_all,
    uninterrupted,
    wait_gone,
    wait_held,
)
from azimuth.cluster.control.local.stopped_settings import config_with, read_stored
from azimuth.cluster.control.modules import configured_modules
from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.runtime import fork_server
from azimuth.cluster.runtime.delayed_start import describe_delay
from azimuth.cluster.runtime.settings.schema import values_of
from azimuth.cluster.shard.modules import Versions
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.system.config import CONFIG_NAME, check_survives_a_zone
from azimuth.cluster.system.directory import make_directories
from azimuth.cluster.system.markers import MARKERS_NAME
from azimuth.cluster.system.socket_directory import remove_socket_directories
from azimuth.cluster.system.valkey.modules import versions_of
from azimuth.cluster.types import Az, NodeId

ENDED_AT_ONCE = "ended at once"  # stands in for the start time of a process that exited immediately
LAUNCHED = '{"event": "launched"'  # prefix of the first log line of each incarnation of a node

NODE_COMMAND = (sys.executable, "-P", "-m", "azimuth.cluster.runtime.main")
ASYNC_NODE_COMMAND = (sys.executable, "-P", "-m", "azimuth.cluster.runtime.async_node")
TERM_TIMEOUT_S = 10.0
SPAWN_BATCH_MAX = 100  # maximum of nodes started at once: each node's log takes a file descriptor


class Launcher(ClusterDirectory):
    """A manager that starts, stops and pauses the node processes of one cluster on this machine. Methods that
    change something take the file lock of the cluster's directory."""

    def __init__(
        self,
        directory: Path,
        node_command: Sequence[str] = NODE_COMMAND,
        argv_of: Callable[[NodeId], Sequence[str]] | None = None,
    ) -> None:
        """Create a launcher for the cluster in `directory`.

        `argv_of` overrides a node's whole command line, for example to run it in a wrapper. It must return
        the same arguments for a node throughout the cluster's lifetime.
        """
        super().__init__(directory)
        self.node_command = tuple(node_command)
        self._argv_of = argv_of

    @property
    def owner(self) -> str:
        return f"{socket.gethostname()}:{self.directory.resolve()}"

    # -- settings and modules -------------------------------------------------------------------------------

    def stored_settings(self) -> Values:
        return values_of(self.config) if self.config.durability == "async" else read_stored(self)

    def disabled_backups(self, settings: Values | None) -> list[str]:
        snapshots = config_with(self.config, settings).snapshots
        days = {"log archive": snapshots.archive_days, "daily snapshot": snapshots.retention_days}
        return [backup for backup, kept_days in days.items() if not kept_days]

    def installed_modules(self) -> Versions:
        return versions_of(configured_modules(self))

    # -- processes -----------------------------------------------------------------------------------------

    def running(self) -> dict[NodeId, ProcessRef]:
        """Return the process of each node that is alive, including paused nodes."""
        reap_children()
        return {node: ref for node, ref in sorted(self.state().nodes.items()) if is_alive(ref)}

    # -- starting ------------------------------------------------------------------------------------------

    def check_releases(self, nodes: Collection[NodeId]) -> None:
        """Raise UnsupportedRelease if one of `nodes` answers and is too old."""
        if awake := sorted({*nodes} - self.paused()):
            with self.admin(allow_expired_certificate=True) as admin:
                admin.statuses(awake)

    def start(
        self, nodes: Sequence[NodeId], on_progress: Progress | None = None, *, are_logged: bool = False
    ) -> list[NodeId]:
        """Start the stopped nodes among `nodes` and return them, without waiting until they serve.

        If a process cannot be started, kills the processes started so far and raises LaunchError. Raises
        ConfigError if a supervisor runs a node, a port is taken, or the configuration would not survive the
        loss of a zone. A port in TIME_WAIT counts as taken, unless `on_progress` is given; then the method
        waits for the port.
        """
        with self.locked():
            check_survives_a_zone(self.config, self.config_path)
            state = self.state()
            self._adopt(state)
            running = [node for node, it in state.nodes.items() if is_alive(it)]
            missing = self.nodes_to_start(nodes, running, are_logged)
            once_released(lambda: self._check_ports(missing), on_progress)
            started: list[NodeId] = []
            try:
                for begin in range(0, len(missing), SPAWN_BATCH_MAX):
                    for node, process in self._spawn(missing[begin : begin + SPAWN_BATCH_MAX]):
                        state.nodes[node], state.is_stopped = process, False
                        started.append(node)
                        self._write_state(state)
            except BaseException as error:
                with uninterrupted():
                    kill_families([state.nodes[node] for node in started])
                if isinstance(error, OSError):
                    where = "" if error.filename is None else f"{error.filename}: "
                    raise LaunchError(f"cannot start a node: {where}{error.strerror}") from None
                raise
            return started

    def _check_ports(self, nodes: Sequence[NodeId]) -> None:
        """Raise ConfigError if another process uses a port of `nodes`."""
        try:
            check_ports_free(self.config, nodes)
        except ConfigError:
            self.check_unsupervised(nodes)
            raise

    def _spawn(self, nodes: Sequence[NodeId]) -> Iterator[tuple[NodeId, ProcessRef]]:
        """Start a detached process for each node and yield it. Each has its own session, inherits no file
        descriptors, and writes stderr to the node's log."""
        commands = {node: self._argv(node) for node in nodes}
        with ExitStack() as opened:
            logs = {node: opened.enter_context(self._opened_log(node)) for node in nodes}
            if len(nodes) > 1 and fork_server.is_possible(list(commands.values())):
                home = opened.enter_context(fork_server.forker(list(commands.values()), list(logs.values())))
                for node, argv in commands.items():
                    pid = home.spawn(
                        fork_server.SpawnRequest(argv, str(self.node_directory(node)), logs[node])
                    )
                    yield node, identify(pid) or ProcessRef(pid, ENDED_AT_ONCE)
                return
            for node, argv in commands.items():
                child = subprocess.Popen(
                    argv,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=logs[node],
                    cwd=self.node_directory(node),
                    start_new_session=True,
                )
                keep_child(child)
                # The child is not reaped yet, so its pid cannot be reused. If it has exited, it counts as
                # dead.
                yield node, identify(child.pid) or ProcessRef(child.pid, ENDED_AT_ONCE)

    @contextmanager
    def _opened_log(self, node: NodeId) -> Iterator[int]:
        make_directories(self.node_directory(node))
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW
        log = os.open(self.log_path(node), flags, 0o600)
        try:
            # This also allocates a whole disk block, so the node can log even if the disk fills up.
            now = datetime.now(UTC).isoformat()
            os.write(log, f'{LAUNCHED}, "level": "info", "timestamp": "{now}"}}\n'.encode())
            yield log
        finally:
            os.close(log)

    def _argv(self, node: NodeId) -> list[str]:
        if self._argv_of is not None:
            return list(self._argv_of(node))
        command, data = self.node_command, str(self.node_directory(node))
        if command == NODE_COMMAND and self.config.durability == "async":
            command = ASYNC_NODE_COMMAND
        return [*command, "--config", str(self.config_path), "--node", node, "--data", data]

    def _adopt(self, state: State) -> None:
        """Find running node processes that `state` does not list, and add them to it. A process can be
        missing because the command that started it was killed before saving state.json."""
        for node, ref in self._find_processes():
            if not (node in state.nodes and is_alive(state.nodes[node])):
                state.nodes[node] = ref
                with suppress(LaunchError):  # the next command finds the process again
                    self._write_state(state)

    def unrecorded_nodes(self) -> list[NodeId]:
        return [node for node, _ in self._find_processes()]

    def _find_processes(self, nodes: Sequence[NodeId] = ()) -> Iterator[tuple[NodeId, ProcessRef]]:
        """Yield the processes that have the command line with which a `Launcher` starts one of `nodes`, or by
        default any node of the cluster."""
        wanted = {tuple(self._argv(node)): node for node in nodes or self.node_ids()}
        for process in psutil.process_iter():
            try:
                node = wanted.get(tuple(command_line(process)))
            except psutil.Error:
                continue
            if node is not None and (ref := identify(process.pid)) is not None:
                yield node, ref

    # -- logs -----------------------------------------------------------------------------------------------

    def last_words(self, node: NodeId) -> str:
        """Return the last line that an exited node logged, preferring human-readable text to JSON."""
        lines: list[str] = []
        for line in tail(self.log_path(node), 5):
            lines = [] if line.startswith(LAUNCHED) else [*lines, line]
        plain = [line for line in lines if line.strip() and not line.startswith("{")]
        return (plain or lines or ["it wrote nothing"])[-1].strip().removeprefix("azimuth: ")

    def why_start_is_delayed(self, node: NodeId) -> str:
        """Describe the outside service for which a running node waits at its start, or return "". The reason
        is read from its log, because a node that cannot look up its name cannot listen."""
        for line in tail(self.log_path(node), 1):
            with suppress(ValueError):
                match json.loads(line):
                    case {"event": "start_delayed", "reason": str(reason)}:
                        return describe_delay(reason)
        return ""

    # -- stopping and pausing --------------------------------------------------------------------------------

    def stop(self, nodes: Sequence[NodeId]) -> list[NodeId]:
        """Stop `nodes` gracefully, then SIGKILL any process that remains, including engines. Returns the
        nodes that were running.

        The nodes normally get SIGTERM. If the whole cluster stops they get SIGINT, which makes them exit
        without first draining their clients (node/shutdown.py).
        """
        with self.locked():
            state = self.state()
            self._adopt(state)
            refs = {node: state.nodes[node] for node in nodes if node in state.nodes}
            alive = {node: ref for node, ref in refs.items() if is_alive(ref)}
            members = [member for ref in alive.values() for member in family(ref)]
            is_all = len(alive) == sum(map(is_alive, state.nodes.values()))
            signal_all(alive.values(), signal.SIGINT if is_all else signal.SIGTERM)
            signal_all(members, signal.SIGCONT)  # a paused process handles the signal only after it resumes
            wait_gone(list(alive.values()), TERM_TIMEOUT_S)
            kill_families([ref for ref in alive.values() if is_alive(ref)])
            # An engine normally exits with its node. Kill any that did not.
            signal_all(members, signal.SIGKILL)
            state.is_stopped |= set(self.node_ids()) <= set(nodes)
            self._forget(state, list(refs), wait_gone(members, TERM_TIMEOUT_S))
            return sorted(alive)

    def kill(self, nodes: Sequence[NodeId]) -> list[NodeId]:
        """SIGKILL `nodes` and their engines at once and wait for them to exit. Returns the nodes that were
        running."""
        with self.locked():
            state = self.state()
            self._adopt(state)
            alive = {n: state.nodes[n] for n in nodes if n in state.nodes and is_alive(state.nodes[n])}
            survivors = kill_families([alive[node] for node in sorted(alive)])
            self._forget(state, [node for node in nodes if node in state.nodes], survivors)
            return sorted(alive)

    def _forget(self, state: State, nodes: Sequence[NodeId], survivors: Sequence[ProcessRef]) -> None:
        for node in nodes:
            if not is_alive(state.nodes[node]):
                del state.nodes[node]
                remove_socket_directories(self.node_directory(node))
        if not state.nodes:
            state.isolated = []  # isolation is state in the node processes, so it ends with them
        try:
            self._write_state(state)
        except LaunchError:  # the disk is full; a stale entry is harmless, because liveness is always checked
            if not state.nodes:
                (self.directory / STATE_NAME).unlink(missing_ok=True)
        if survivors:
            pids = ", ".join(str(ref.pid) for ref in survivors)
            raise LaunchError(f"could not end process {pids}")

    def pause(self, nodes: Sequence[NodeId]) -> list[NodeId]:
        """Send SIGSTOP to `nodes` and their engines. Returns the nodes that were not paused before."""
        with self.locked():
            refs = self._running_of(nodes)
            fresh = [node for node, ref in refs.items() if not is_stopped(ref)]
            for ref in refs.values():
                send_signal(ref, signal.SIGSTOP)
            wait_held(list(refs.values()), True)
            members = [member for ref in refs.values() for member in family(ref)]
            signal_all(members, signal.SIGSTOP)
            wait_held(members, True)
            return fresh

    def resume(self, nodes: Sequence[NodeId]) -> list[NodeId]:
        """Send SIGCONT to `nodes` and their engines. Returns the nodes that were paused."""
        with self.locked():
            refs = self._running_of(nodes)
            held = [node for node, ref in refs.items() if is_stopped(ref)]
            members = [member for ref in refs.values() for member in family(ref)]
            signal_all(members, signal.SIGCONT)
            wait_held(members, False)
            return held

    def paused(self) -> set[NodeId]:
        return {node for node, ref in self.running().items() if is_stopped(ref)}

    def _running_of(self, nodes: Sequence[NodeId]) -> dict[NodeId, ProcessRef]:
        self._adopt(self.state())
        running = self.running()
        return {node: running[node] for node in nodes if node in running}

    def delete_node(self, node: NodeId) -> None:
        """Delete a node's files, after killing any process that was started on them since the node's stop.
        The end of an injected fault starts nodes without the directory's lock."""
        if self.exists() and (processes := [ref for _, ref in self._find_processes([node])]):
            kill_families(processes)
            remove_socket_directories(self.node_directory(node))
        super().delete_node(node)

    def wipe(self) -> None:
        """Delete the cluster's files and certificates, and the directory if it is then empty. No node may be
        running."""
        from azimuth.cluster.control.local.leftovers import delete_keys  # slow to import

        with self.locked():
            assert not self.running(), "wipe of a running cluster"
            config = self.config
            for name in ("nodes", MARKERS_NAME):
                shutil.rmtree(self.directory / name, ignore_errors=True)
            (self.directory / iam_keys.NAME).unlink(missing_ok=True)
            # cluster.toml after the data: an interrupted wipe leaves a directory that is still recognised.
            for name in (STATE_NAME, "state.tmp", CONFIG_NAME, RESTORING_NAME, *LOG_NAMES):
                (self.directory / name).unlink(missing_ok=True)
            delete_keys(self.directory, config)  # last, because commands need them while cluster.toml exists
            (self.directory / LOCK_NAME).unlink(missing_ok=True)
            self.reload()
            try:
                self.directory.rmdir()
            except OSError:
                pass

    # -- links ---------------------------------------------------------------------------------------------

    def isolate(self, az: str, cut: bool) -> bool:
        """Cut or heal all links between an AZ and the others. Returns whether that changed anything."""
        self.nodes_of_az(az)
        if cut and self.config.durability == "async":
            raise LaunchError(
                "the nodes of an asynchronous cluster cannot cut links: Valkey makes its connections itself"
            )
        with self.locked():
            state = self.state()
            self._adopt(state)
            changes = (az in state.isolated) != cut
            state.isolated = sorted({*state.isolated, Az(az)} if cut else {*state.isolated} - {Az(az)})
            self._write_state(state)
            self.apply_isolation()  # even without a change: an earlier attempt may have missed some nodes
            return changes

    def restore_isolation(self) -> None:
        if self.state().isolated:
            self.apply_isolation()

    def apply_isolation(self, timeout_s: float = 5.0) -> None:
        """Make all running nodes enforce the network partition that `azimuth az isolate` has configured.

        The caller must call this again after a node starts, because a new process does not know about the
        partition.
        """
        isolated = self.state().isolated
        # Paused nodes are updated when they resume
        awake = {*self.running(), *self.answering_elsewhere()} - self.paused()
        with self.admin() as admin:
            for node in sorted(awake):
                own = self.node(node).az
                others = [az for az in self.topology.azs if az != own]
                blocked = others if own in isolated else [az for az in others if az in isolated]
                try:
                    admin.isolate(node, blocked, timeout_s)
                except Unreachable as error:
                    raise LaunchError(f"cannot cut the links of {node}: {error}") from None


def tail(path: Path, lines: int) -> list[str]:
    """Return the last `lines` lines of a text file, or [] if it is missing. Reads only the end of the
    file."""
    try:
        with open(path, "rb") as file:
            position = file.seek(0, os.SEEK_END)
            data = b""
            while position > 0 and data.count(b"\n") <= lines:
                step = min(1 << 16, position)
                position = file.seek(position - step)
                data = file.read(step) + data
    except OSError:
        return []
    return data.decode(errors="replace").splitlines()[-lines:] if lines > 0 else []
