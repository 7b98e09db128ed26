"""An `azimuth router` process in front of a temporary cluster, for scenarios, benchmarks and tests."""

import json
import re
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.app.program import APP_DIRECTORY, MARKER, Program
from azimuth.cluster.live.harness.crashes import logged_bugs
from azimuth.cluster.operations.waiting import Waiter

START_TIMEOUT_S: Final = 30.0
THIS_RELEASE: Final = (sys.executable, "-P", "-m", "azimuth")
_LISTENING: Final = re.compile(r'^\{"host": .*\}$', re.MULTILINE)


class TemporaryRouter:
    """A router on a free port. Always call `close`; the cluster's reaper ends it if this process dies."""

    def __init__(
        self,
        launcher: Launcher,
        *arguments: str,
        azimuth: Sequence[str] = THIS_RELEASE,
        requires_tls: bool = True,
    ) -> None:
        """Start the router, and wait until it listens. Raises AzimuthError if it does not.

        `launcher` must belong to `TemporaryClusters`. `arguments` are added to the command line. If the
        cluster has TLS, the router `requires_tls` too, with a node's certificate. `azimuth` is the command.
        """
        words = [*azimuth, "router", "--json", *arguments]
        if launcher.config.tls and requires_tls:
            stem = launcher.config.tls_in(launcher.directory) / launcher.topology.nodes[0].id
            words += ["--certificate", f"{stem}.crt", "--key", f"{stem}.key"]
        marker = launcher.directory.parent / APP_DIRECTORY / "router" / f"{id(self)}" / "done"
        marker.parent.mkdir(parents=True, exist_ok=True)
        self._words = words
        self._variables = {MARKER: str(marker), "AZIMUTH_DIR": str(launcher.directory)}
        self._earlier_output = ""  # of the processes that `kill` has ended
        self._earlier_exits: list[str] = []
        self._is_killed = False
        self._launch(port=0)
        self._wait_until_listening(lambda: True)
        self.address: tuple[str, int] = self.listening["host"], self.listening["port"]

    def _launch(self, port: int) -> None:
        words = [*self._words, *(() if "--port" in self._words else ("--port", str(port)))]
        self.program = Program(f"exec {shlex.join(words)}", self._variables)
        self.listening: dict[str, Any] = {}  # the output of --json

    def kill(self) -> None:
        """Send SIGKILL to the router, as a fault. It stays down until `start` is called."""
        self._earlier_exits, self._is_killed = self._exits(), True
        self.program.kill()

    def start(self, has_running_node: Callable[[], bool]) -> None:
        """Start the router again at its address, if `kill` has ended it. Raises AzimuthError on failure.

        A router listens only after a node has answered, so this waits for that only while `has_running_node`.
        """
        if self._is_killed:
            self._earlier_output = f"{self.output}\n"
            self._launch(self.address[1])
            self._is_killed = False
        if not self.listening:
            self._wait_until_listening(has_running_node)

    @property
    def output(self) -> str:
        """The output of all its processes so far."""
        return self._earlier_output + self.program.output

    def _wait_until_listening(self, has_running_node: Callable[[], bool]) -> None:
        try:
            for _ in Waiter(START_TIMEOUT_S * slowness(), poll_s=0.02, clock=time).polls():
                if found := _LISTENING.search(self.program.output):
                    self.listening = json.loads(found[0])
                    return
                if not self.program.is_running:
                    break
                if not has_running_node():
                    return
            raise AzimuthError(f"the router has not started: {self.program.output.strip()[-500:]}")
        except BaseException:
            self.close()
            raise

    def bugs(self) -> list[str]:
        """Describe each bug that the router has logged, and each exit that `kill` has not caused."""
        return [*logged_bugs(self.output), *self._exits()]

    def _exits(self) -> list[str]:
        last_line = self.program.output.strip().rpartition("\n")[2]
        is_expected = self.program.is_running or self._is_killed
        return [*self._earlier_exits, *([] if is_expected else [f"exited: {last_line}"])]

    def close(self) -> None:
        self.program.kill()

    def __enter__(self) -> TemporaryRouter:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
