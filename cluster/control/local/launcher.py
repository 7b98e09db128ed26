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
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import psutil

from azimuth.cluster.control.admin_client import Unreachable
from azimuth.cluster.control.cluster_status import describe_states, extend_while_loading, primaries_by_shard
from azimuth.cluster.control.local.bootstrap import has_log_entries, why_majority_lost, why_not_formed
from azimuth.cluster.control.local.cluster_directory import (
    CONFIG_NAME,
    LOCK_NAME,
    LOG_NAMES,
    RESTORING_NAME,
    STATE_NAME,
    ClusterDirectory,
    State,
    unit_name,
)
from azimuth.cluster.control.local.cluster_directory import LaunchError as LaunchError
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
from azimuth.cluster.control.progress import Progress as Progress
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.control.waiting import Waiter
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime import fork_server
from azimuth.cluster.runtime.config import check_survives_a_zone
from azimuth.cluster.runtime.delayed_start import describe_delay
from azimuth.cluster.runtime.node_status import NodeStatus
from azimuth.cluster.runtime.security import iam_keys
from azimuth.cluster.runtime.system.directory import make_directories
from azimuth.cluster.runtime.system.markers import MARKERS_NAME
from azimuth.cluster.runtime.system.socket_directory import remove_socket_directories
from azimuth.cluster.shard.modules import missing as missing_modules
from azimuth.cluster.types import Az, NodeId, ShardId

ENDED_AT_ONCE = "ended at once"  # stands in for the start time of a process that exited immediately
LAUNCHED = '{"event": "launched"'  # prefix of the first log line of each incarnation of a node

NODE_COMMAND = (sys.executable, "-P", "-m", "azimuth.cluster.runtime.main")
ASYNC_NODE_COMMAND = (sys.executable, "-P", "-m", "azimuth.cluster.runtime.async_node")
RELEASED_COMMANDS = {  # the command lines of version 0.1, whose nodes may still be running
    NODE_COMMAND: (sys.executable, "-P", "-m", "cluster.runtime.main"),
    ASYNC_NODE_COMMAND: (sys.executable, "-P", "-m", "cluster.runtime.async_node"),
}
TERM_TIMEOUT_S = 10.0
SPAWN_BATCH_MAX = 100  # maximum of nodes started at once: each node's log takes a file descriptor
ENGINE_DEATHS_MAX = 3  # this many consecutive crashes, half a second apart, are not transient
SERVE_S = 60.0


class ShardLost(LaunchError):
    """An error raised when a shard has lost a majority or all of its disks. The shard's nodes keep running,
    and wait for the operator."""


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

    # -- processes -----------------------------------------------------------------------------------------

    def running(self) -> dict[NodeId, ProcessRef]:
        """Return the process of each node that is alive, including paused nodes."""
        reap_children()
        return {node: ref for node, ref in sorted(self.state().nodes.items()) if is_alive(ref)}

    def supervised(self, nodes: Iterable[NodeId] | None = None) -> list[NodeId]:
        """Return those of `nodes` (default all) that a supervisor such as systemd runs, on any machine.

        `azimuth` commands must not start or stop these nodes. A node counts as supervised if the cluster's
        files say so. It also counts if it answers requests although no `Launcher` started it.
        """
        running = self.running()
        others = [node for node in (self.node_ids() if nodes is None else nodes) if node not in running]
        recorded = {node for node in others if self.is_supervised(node)}
        return sorted(recorded.union(self.answering_elsewhere(set(others) - recorded)))

    def answering_elsewhere(self, nodes: Iterable[NodeId] | None = None) -> list[NodeId]:
        """Return those of `nodes` (default all) that are running but were not started by a `Launcher`.

        For example, systemd may have started them. They are detected by a status request.
        """
        running, ours = self.running(), self.topology.cluster_id
        others = [node for node in (self.node_ids() if nodes is None else nodes) if node not in running]
        if not others:
            return []
        with self.admin(allow_expired_certificate=True) as admin:
            answers = admin.statuses(others)
        answering = {node for node, it in answers.items() if (it.cluster_id, it.node) == (ours, node)}
        if unmarked := {node for node in answering if not self.is_supervised(node)}:
            # A killed command may have started one of them without recording it.
            answering -= unmarked.intersection(node for node, _ in self._find_processes())
        return sorted(answering)

    def check_unsupervised(self, nodes: Iterable[NodeId] | None = None) -> None:
        """Raise ConfigError if a supervisor runs one of `nodes` (default all)."""
        self._refuse(self.supervised(nodes))

    def startable(self) -> list[NodeId]:
        """Return the nodes that the launcher may start, which are those that no supervisor such as systemd
        runs. Raises ConfigError if there are none."""
        ours = [node for node in self.node_ids() if not self.is_supervised(node)]
        self._refuse([] if ours else self.node_ids())
        return ours

    def _refuse(self, supervised: Sequence[NodeId]) -> None:
        if supervised:
            first = self.node(supervised[0])
            raise ConfigError(
                f"a supervisor runs {', '.join(supervised)}: start and stop nodes there, for example with "
                f"`systemctl start {unit_name(first.id)}` or `azimuth node run` on {first.host}"
            )

    # -- starting ------------------------------------------------------------------------------------------

    def start(self, nodes: Sequence[NodeId], on_progress: Progress | None = None) -> list[NodeId]:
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
            known = self.node_ids()  # one of `nodes` may have been replaced while we waited
            missing = [
                n for n in nodes if n in known and (n not in state.nodes or not is_alive(state.nodes[n]))
            ]
            self._refuse([node for node in missing if self.is_supervised(node)])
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

    def _find_processes(self) -> Iterator[tuple[NodeId, ProcessRef]]:
        """Yield the processes that have the command line with which a `Launcher` starts a node."""
        wanted = {tuple(self._argv(node)): node for node in self.node_ids()}
        for command, released in RELEASED_COMMANDS.items():
            wanted |= {
                (*released, *argv[len(command) :]): node
                for argv, node in list(wanted.items())
                if argv[: len(command)] == command
            }
        for process in psutil.process_iter():
            try:
                node = wanted.get(tuple(command_line(process)))
            except psutil.Error:
                continue
            if node is not None and (ref := identify(process.pid)) is not None:
                yield node, ref

    # -- waiting -------------------------------------------------------------------------------------------

    def wait_serving(
        self,
        nodes: Sequence[NodeId] | None = None,
        timeout_s: float = SERVE_S,
        on_progress: Progress | None = None,
        *,
        spare_the_rest: bool = False,
    ) -> dict[NodeId, str]:
        """Wait until `nodes` answer and every shard with a running majority has a serving primary.

        `nodes` defaults to all nodes that no supervisor runs. Raises LaunchError if the timeout expires, one
        of `nodes` exits, or a shard's engines keep crashing. The timeout restarts while engines load data.

        With `spare_the_rest`, an exited node is not an error as long as every shard keeps a majority. Returns
        a dict that maps each such node to its last line of output.
        """
        wanted = list(nodes) if nodes is not None else sorted({*self.node_ids()} - {*self.supervised()})
        waiter = Waiter(timeout_s * slowness())
        lost_before: set[ShardId] = set()
        with self.admin() as admin:
            for _ in waiter.polls():
                ended = self._ended(wanted)
                electable = self.electable_shards()
                if ended and not (spare_the_rest and len(electable) == len(self.topology.shards)):
                    raise LaunchError(next(f"node {node} ended: {words}" for node, words in ended.items()))
                answers = admin.statuses(self.node_ids())
                silent = [node for node in wanted if node not in answers and node not in ended]
                primaries = primaries_by_shard(answers.values())
                waiting = [shard for shard in electable if shard not in primaries]
                if not silent and not waiting:
                    return ended
                self._check_engines([answer for answer in answers.values() if answer.shard in waiting])
                problems = [why_not_formed(self.topology.shard(shard), answers) for shard in waiting]
                if losses := [
                    problem.text for problem in problems if problem is not None and problem.is_loss
                ]:
                    raise ShardLost(losses[0])
                extend_while_loading(waiter.deadline, (it for it in answers.values() if it.shard in waiting))
                lost_now = set()
                for spec in map(self.topology.shard, waiting):
                    if lost := why_majority_lost(spec, answers):
                        # The nodes answer at different moments, so one round of answers is no proof.
                        if waiter.deadline.has_passed or spec.id in lost_before:
                            raise ShardLost(lost.text)
                        if has_log_entries(spec, answers):
                            lost_now.add(spec.id)
                lost_before = lost_now
                if on_progress is not None:
                    shards = len(self.topology.shards)
                    answering = f"{len(wanted) - len(silent) - len(ended)} of {len(wanted)} nodes answer"
                    on_progress(f"{answering}, {shards - len(waiting)} of {shards} shards serve")
        missing = [f"node {node}" for node in silent] or [f"a primary of shard {shard}" for shard in waiting]
        causes = dict.fromkeys(filter(None, map(self.why_start_is_delayed, silent)))
        members = [node.id for shard in waiting for node in self.topology.shard(shard).nodes]
        seen = "; ".join(causes) if silent else describe_states(members, answers)
        raise LaunchError(waiter.timeout_message(", ".join(missing), seen))

    def electable_shards(self, answering: Iterable[NodeId] = ()) -> list[ShardId]:
        """Return the shards in which a majority of voters is running and not paused. Nodes in `answering`
        count as running, even if a supervisor started them."""
        up = (set(self.running()) - self.paused()).union(answering)
        shards = self.topology.shards
        voters = {shard.id: [node.id for node in shard.nodes if not node.joining] for shard in shards}
        return sorted(
            shard for shard, ids in voters.items() if 2 * sum(node in up for node in ids) > len(ids)
        )

    def _ended(self, nodes: Sequence[NodeId]) -> dict[NodeId, str]:
        """Return the last output line of each of `nodes` that is not running."""
        running = self.running()
        return {node: self.last_words(node) for node in nodes if node not in running}

    def _check_engines(self, answers: Sequence[NodeStatus]) -> None:
        able = {it.shard for it in answers if not missing_modules(it.needed_modules, it.installed_modules)}
        for answer in sorted(answers, key=lambda answer: answer.node):
            members = {node.id for node in self.topology.shard(answer.shard).nodes}
            if answer.shard not in able and members <= {it.node for it in answers} and answer.engine_trouble:
                raise LaunchError(f"the engine of node {answer.node} {answer.engine_trouble}")
            if answer.engine_deaths >= ENGINE_DEATHS_MAX:
                deaths, problem = answer.engine_deaths, answer.engine_trouble
                raise LaunchError(
                    f"the engine of node {answer.node} died {deaths} times at its start: {problem}"
                )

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
        without first draining their clients (runtime/shutdown.py).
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

    def wipe(self) -> None:
        """Delete the cluster's files and keys, and the directory if it is then empty. No node may be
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
            self._config = None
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
