"""The launcher of a live run. Its faults do not wait for the directory's lock, because an operation may hold
that lock until the fault is over."""

import os
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from pathlib import Path
from typing import Final

from azimuth.cluster.control.local.launcher import SPAWN_BATCH_MAX, TERM_TIMEOUT_S, Launcher
from azimuth.cluster.control.local.processes import (
    ProcessRef,
    family,
    is_alive,
    is_stopped,
    kill_families,
    signal_all,
    wait_held,
)
from azimuth.cluster.control.slowness import SystemClock
from azimuth.cluster.errors import LaunchError
from azimuth.cluster.live.faults.node_wrapper import try_lock_disk
from azimuth.cluster.types import NodeId

RECORD_S: Final = 0.5  # how long a start waits for the lock; otherwise a later command records the process


class LiveLauncher(Launcher):
    """A launcher that can kill, pause and start nodes during an operation. Its copies share their records of
    processes."""

    def __init__(self, directory: Path, argv_of: Callable[[NodeId], Sequence[str]]) -> None:
        super().__init__(directory, argv_of=argv_of)
        self.reachable = True  # False if the nodes' ports are in other network namespaces
        self.killed: set[ProcessRef] = set()  # by `strike`
        self._started: dict[NodeId, ProcessRef] = {}  # state.json may lack them

    def reloaded(self) -> LiveLauncher:
        """Return a copy for use in one thread, which reads cluster.toml again."""
        own = copy(self)
        own._lock_depth = 0
        own.reload()
        return own

    def _check_ports(self, nodes: Sequence[NodeId]) -> None:
        if self.reachable:
            super()._check_ports(nodes)

    def running(self) -> dict[NodeId, ProcessRef]:
        found = super().running()
        return found | {n: ref for n, ref in self._started.copy().items() if n not in found and is_alive(ref)}

    def start_concurrently(self, nodes: Sequence[NodeId]) -> None:
        """Start the stopped nodes among `nodes`. Unlike `start`, this may run in several threads."""
        own = self.reloaded()
        self._started.update(own._find_processes())
        stopped = set(own.node_ids()) - own.running().keys()
        missing = [node for node in nodes if node in stopped]
        for begin in range(0, len(missing), SPAWN_BATCH_MAX):
            try:
                self._started.update(own._spawn(missing[begin : begin + SPAWN_BATCH_MAX]))
            except OSError as error:
                if not isinstance(error, FileNotFoundError):  # a command has just deleted the node
                    raise LaunchError(f"cannot start a node: {error.strerror}") from None
        own.lock_timeout_s = RECORD_S
        with suppress(LaunchError), own.locked():
            state = own.state()
            state.nodes |= {node: self._started[node] for node in missing if node in self._started}
            state.nodes |= own.running()
            own._write_state(state)

    def strike(self, nodes: Sequence[NodeId]) -> None:
        """Kill `nodes` immediately."""
        processes = [ref for node, ref in self.running().items() if node in nodes]
        self.killed.update(processes)
        kill_families(processes)

    @contextmanager
    def disk_locked(self, node: NodeId) -> Iterator[Path]:
        """Yield the directory of the killed `node`, which cannot start during the `with` block. A process
        that a command has started since the kill is killed too."""
        directory, waiter = self.node_directory(node), SystemClock().waiter(TERM_TIMEOUT_S, error=LaunchError)
        while (lock := try_lock_disk(directory)) is None:
            self._started.update(self.reloaded()._find_processes())
            self.strike([node])
            waiter.sleep_or_raise(f"{node} to exit")
        with lock:
            try:
                yield directory
            except FileNotFoundError:
                if directory.exists() and not self._is_locked():  # otherwise a command deletes the node
                    raise

    def _is_locked(self) -> bool:
        own = self.reloaded()
        own.lock_timeout_s = 0
        with suppress(LaunchError), own.locked():
            return False
        return True

    def set_paused(self, nodes: Sequence[NodeId], is_paused: bool) -> list[NodeId]:
        """Pause or resume `nodes` with their engines, and return the nodes whose state has changed."""
        refs = {node: ref for node, ref in self.running().items() if node in nodes}
        changed = [node for node, ref in refs.items() if is_stopped(ref) != is_paused]
        for _ in range(2 if is_paused else 1):  # a node may start an engine before the signal arrives
            members = [member for ref in refs.values() for member in family(ref)]
            signal_all(members, signal.SIGSTOP if is_paused else signal.SIGCONT)
            wait_held(members, is_paused)
        return changed

    def keep_log(self, node: NodeId) -> None:
        """Give the log of `node` a second name, so that it can be read after the node has been deleted."""
        with suppress(OSError):
            self._kept_log(node).parent.mkdir(exist_ok=True)
            os.link(self.log_path(node), self._kept_log(node))

    def readable_log(self, node: NodeId) -> Path:
        """Return the path of the log of `node`, even if the node has been deleted."""
        return self.log_path(node) if self.log_path(node).exists() else self._kept_log(node)

    def _kept_log(self, node: NodeId) -> Path:
        return self.directory / "nodes" / "logs" / node
