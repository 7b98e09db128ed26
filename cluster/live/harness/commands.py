"""Runs the operations of a scenario (cluster/scenario/operations.py) on real nodes, each in a thread."""

import threading
import traceback
from collections.abc import Callable, Collection, Sequence
from contextlib import nullcontext, suppress
from typing import Any, Final

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import ProcessRef
from azimuth.cluster.control.operations.upgrade import upgrade
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.harness.launcher import LiveLauncher
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.topology_refresh import using_real_topology
from azimuth.cluster.types import NodeId, Subscribers

RETRY_S: Final = 0.1


class _Killed(BaseException):
    """Raised in the thread of a killed command, whenever it tries to send a request or change something."""


class LiveCommands:
    """The `CommandRunner` of a real cluster. Its commands start none of the nodes in the set `down`."""

    def __init__(self, launcher: LiveLauncher, down: set[NodeId]) -> None:
        self.launcher = launcher
        self.down = down
        self.before_saving = Subscribers[[Topology]]()  # notified in the command's thread
        self.crashes: list[str] = []  # tracebacks
        self._jobs: list[ThreadJob] = []

    @property
    def is_busy(self) -> bool:
        return any(job.is_alive() for job in self._jobs)

    def run(self, name: str, operation: Callable[[Platform], object]) -> ThreadJob:
        self._jobs.append(job := ThreadJob(self, name, operation))
        job.start()
        return job

    def upgrade(self, platform: Platform, on_progress: Progress) -> None:
        assert isinstance(platform, Launcher)
        upgrade(platform, None, on_progress, all_nodes=True)

    def allow_start(self, nodes: Sequence[NodeId]) -> None:
        self.down.difference_update(nodes)

    def kill_all(self) -> None:
        for job in self._jobs:
            job.kill()


class ThreadJob(threading.Thread):
    """A command that is repeated until it succeeds or is killed."""

    def __init__(self, commands: LiveCommands, name: str, operation: Callable[[Platform], object]) -> None:
        super().__init__(name=name, daemon=True)
        self.is_done = False
        self.error = ""
        self._commands = commands
        self._operation = operation
        self._killed = threading.Event()

    def kill(self) -> None:
        self._killed.set()

    def run(self) -> None:
        with suppress(_Killed):
            while not (self.is_done or self._killed.is_set()):
                try:
                    self._attempt()
                    self.is_done, self.error = True, ""
                except (AzimuthError, OSError) as error:
                    self.error = str(error)
                    self._killed.wait(RETRY_S)
                except Exception:
                    self._commands.crashes.append(f"`{self.name}` crashed: {traceback.format_exc()}")
                    return

    def _attempt(self) -> None:
        platform = _CommandLauncher(self._commands, self._killed)
        is_async = platform.config.durability == "async"
        with nullcontext() if is_async else using_real_topology(platform, self.name, lambda warning: None):
            self._operation(platform)


class _CommandLauncher(Launcher):
    """The platform of one attempt at a command, which does nothing more once `killed` is set."""

    # Like a process, it shares no reported topology with other commands.
    _get_replacement = Platform._get_replacement
    _set_replacement = Platform._set_replacement

    def __init__(self, commands: LiveCommands, killed: threading.Event) -> None:
        super().__init__(commands.launcher.directory, argv_of=commands.launcher._argv)
        self._commands = commands
        self._killed = killed
        self._guard(self, "store_topology", "store_notes", "start", "stop", "kill", "delete_node")
        self._guard(self.clock, "sleep")

    def _guard(self, owner: object, *methods: str) -> None:
        """Make the `methods` of `owner` raise _Killed after the kill."""

        def guarded(method: Callable[..., Any]) -> Callable[..., Any]:
            def call(*arguments: Any, **options: Any) -> Any:
                if self._killed.is_set():
                    raise _Killed
                return method(*arguments, **options)

            return call

        for name in methods:
            setattr(owner, name, guarded(getattr(owner, name)))

    def admin(self, *, allow_expired_certificate: bool = False) -> AdminClient:
        client = super().admin(allow_expired_certificate=allow_expired_certificate)
        self._guard(client, "call", "call_each")
        return client

    def store_topology(self, topology: Topology) -> None:
        self._commands.before_saving.notify(topology)
        super().store_topology(topology)

    def running(self) -> dict[NodeId, ProcessRef]:
        return self._commands.launcher.running()

    def nodes_to_start(
        self, nodes: Sequence[NodeId], running: Collection[NodeId], are_logged: bool
    ) -> list[NodeId]:
        wanted = [node for node in nodes if node not in self._commands.down]
        return super().nodes_to_start(wanted, running, are_logged)

    def _check_ports(self, nodes: Sequence[NodeId]) -> None:
        if self._commands.launcher.reachable:
            super()._check_ports(nodes)
