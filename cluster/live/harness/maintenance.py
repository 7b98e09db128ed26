"""Runs `azimuth az drain`, `undrain`, `upgrade` and replica changes in the background of a live run.

These take seconds, so each has its own thread and its own launcher, whose lock serializes it with other
changes. An operation that a fault interrupts is retried, as an operator would do.
"""

import threading
import time
from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.operations.upgrade import upgrade
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations import drain
from azimuth.cluster.operations.progress import Part
from azimuth.cluster.operations.scaling import scale_replicas
from azimuth.cluster.sim.scenario.effects import Progress
from azimuth.cluster.types import ShardId

PAUSE_S: Final = 0.1


class Work:
    """A maintenance task that runs on a cluster in a background thread."""

    def __init__(self, launcher: Launcher) -> None:
        self._launcher = copy(launcher)
        self._ended = threading.Event()
        self._thread: threading.Thread
        self._has_effect = self._is_finished = False

    def progress(self) -> Progress:
        return Progress(self._has_effect, self._is_finished)

    def is_alive(self) -> bool:
        return self._thread.is_alive()

    def stop(self) -> None:
        """Stop retrying the maintenance operation. An attempt that is in progress still finishes."""
        self._ended.set()

    def _begin(self, work: Callable[[], None]) -> None:
        self._thread = threading.Thread(target=work, name="maintenance", daemon=True)
        self._thread.start()


class Draining(Work):
    def __init__(self, launcher: Launcher, az: str, on_return: Callable[[], None]) -> None:
        """Start draining the zone `az` in a background thread.

        The test may later bring the zone back into service. `on_return` is then called before the zone's
        nodes restart.
        """
        super().__init__(launcher)
        self._az = az
        self._on_return = on_return
        self._begin(self._drain)

    def _drain(self) -> None:
        self._has_effect = self._retry(drain.drain, until=self._ended)
        self._is_finished = True

    def come_back(self) -> None:
        draining = self._thread
        self.stop()

        def work() -> None:
            draining.join()
            self._on_return()
            # A scenario's clients reconnect immediately.
            self._retry(partial(drain.undrain, reconnect_s=0), until=threading.Event())

        self._begin(work)

    def _retry(self, do: Callable[..., object], until: threading.Event) -> bool:
        return retry(self._launcher, lambda: do(self._launcher, self._az, lambda text: None), until)


class Upgrading(Work):
    """A background task that performs a rolling upgrade to the installed version. It restarts every node,
    even those that already run that version."""

    def __init__(self, launcher: Launcher) -> None:
        super().__init__(launcher)
        self._begin(self._upgrade)

    def _upgrade(self) -> None:
        restart = partial(upgrade, self._launcher, None, self._on_progress, all_nodes=True)
        self._is_finished = retry(self._launcher, restart, until=self._ended)

    def _on_progress(self, text: str) -> None:
        """Note the effect when the upgrade has started on its first node."""
        self._has_effect = self._has_effect or isinstance(text, Part)


class Scaling(Work):
    """A task that adds or removes replicas until a shard has the requested number."""

    def __init__(self, launcher: Launcher, shard: ShardId, replicas: int, before: "Scaling | None") -> None:
        """Start changing the number of replicas of `shard` to `replicas`, in a background thread. `before` is
        an earlier scaling task for the same shard, if any; it is stopped first."""
        super().__init__(launcher)
        self._shard = shard
        self._replicas = replicas

        def work() -> None:
            if before is not None:
                before.stop()
                before._thread.join()
            retry(self._launcher, self._change, until=self._ended)

        self._begin(work)

    def _change(self) -> None:
        scale_replicas(
            self._launcher,
            self._shard,
            self._replicas,
            lambda text: None,
            cancel_opposite=True,
            on_changed=self._on_changed,
        )
        self._is_finished = True

    def _on_changed(self) -> None:
        self._has_effect = True
        if self._ended.is_set():
            raise AzimuthError("the task was stopped")


def retry(launcher: Launcher, do: Callable[[], object], until: threading.Event) -> bool:
    """Call `do` until it succeeds or `until` is set, and return whether it succeeded."""
    while not until.is_set() and launcher.exists():
        try:
            do()
            return True
        except (AzimuthError, OSError):
            time.sleep(PAUSE_S)
    return False
