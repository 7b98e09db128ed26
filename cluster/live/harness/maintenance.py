"""`azimuth az drain`, `undrain` and `upgrade` on real processes, while everything else goes on.

They take seconds: so they have a thread, and a launcher of their own, whose lock keeps others' changes apart.
What a fault interrupts is tried again, as an operator would.
"""

import threading
import time
from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.operations import drain
from azimuth.cluster.control.operations.replicas import change_replicas
from azimuth.cluster.control.operations.upgrade import upgrade
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.types import ShardId

PAUSE_S: Final = 0.1


class Work:
    """Something that is done to a cluster by a thread."""

    def __init__(self, launcher: Launcher) -> None:
        self._launcher = copy(launcher)
        self._ended = threading.Event()
        self._thread: threading.Thread

    def is_alive(self) -> bool:
        return self._thread.is_alive()

    def stop(self) -> None:
        """What was begun is finished; nothing is tried again."""
        self._ended.set()

    def _begin(self, work: Callable[[], None]) -> None:
        self._thread = threading.Thread(target=work, name="maintenance", daemon=True)
        self._thread.start()


class Draining(Work):
    def __init__(self, launcher: Launcher, az: str, on_return: Callable[[], None]) -> None:
        """`on_return` is called when the zone may run again."""
        super().__init__(launcher)
        self._az = az
        self._on_return = on_return
        self._begin(lambda: self._insist(drain.drain, until=self._ended))

    def come_back(self) -> None:
        draining = self._thread
        self.stop()

        def work() -> None:
            draining.join()
            self._on_return()
            # A scenario's clients connect again without a pause.
            self._insist(partial(drain.undrain, reconnect_s=0), until=threading.Event())

        self._begin(work)

    def _insist(self, do: Callable[..., object], until: threading.Event) -> None:
        insist(self._launcher, lambda: do(self._launcher, self._az, lambda text: None), until)


class Upgrading(Work):
    """What is installed is started anew; the same version, if there is no other."""

    def __init__(self, launcher: Launcher) -> None:
        super().__init__(launcher)
        restart = partial(upgrade, self._launcher, None, lambda text: None, all_nodes=True)
        self._begin(lambda: insist(self._launcher, restart, until=self._ended))


class Scaling(Work):
    """A shard is to have so many replicas."""

    def __init__(self, launcher: Launcher, shard: ShardId, replicas: int, before: "Scaling | None") -> None:
        """`before`: what was wanted until now."""
        super().__init__(launcher)
        self._shard = shard
        self._replicas = replicas

        def work() -> None:
            if before is not None:
                before.stop()
                before._thread.join()
            insist(self._launcher, self._change, until=self._ended)

        self._begin(work)

    def _change(self) -> None:
        while not self._ended.is_set():
            with self._launcher.locked():  # the description is read again
                nodes = self._launcher.topology.shard(self._shard).nodes
            more = self._replicas + 1 - sum(not (node.journal_only or node.joining) for node in nodes)
            if not more:
                return
            change_replicas(self._launcher, self._shard, 1 if more > 0 else -1, None, lambda text: None)


def insist(launcher: Launcher, do: Callable[[], object], until: threading.Event) -> None:
    while not until.is_set() and launcher.exists():
        try:
            do()
            return
        except (AzimuthError, OSError):
            time.sleep(PAUSE_S)
