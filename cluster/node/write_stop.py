"""Stops a shard's writes while its cluster is backed up for the last time (operations/stop_writes.py).

1. While the setting WRITE_STOP exists, a primary refuses writes and slot moves. Reads continue.
2. A primary confirms the stop when the setting is committed in its shard's log, no slot is moving, and all
   earlier commands are committed. Every later primary applies that log before it serves.
3. The promotion of a standby makes its source refuse writes too, with `min-replicas-to-write`.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.setting_names import SUPERSEDED, WRITE_STOP
from azimuth.cluster.node.settings import ClusterSettings

REFUSAL: Final = "the cluster is being deleted"
SUPERSEDED_REFUSAL: Final = (
    "another cluster has taken over from this one; `azimuth parameters set min-replicas-to-write 0` makes it "
    "accept writes again"
)


class WriteStop(Part):
    """The stop of writes on one node."""

    def __init__(
        self, context: NodeContext, settings: ClusterSettings, refuse: Callable[[str], None]
    ) -> None:
        """Create the part. `refuse(reason)` makes the node refuse writes and slot moves, or with "" accept
        them again."""
        self._context = context
        self._settings = settings
        self._refuse = refuse
        self._refusal = ""
        self._drained: tuple[int, int] | None = None  # the term and the setting's version at the last drain
        settings.observers.append(self._apply)
        self._apply()

    def _apply(self) -> None:
        values = self._settings.values
        superseded = SUPERSEDED_REFUSAL if values.get(SUPERSEDED, "0") != "0" else ""
        if (refusal := REFUSAL if WRITE_STOP in values else superseded) != self._refusal:
            self._refusal = refusal
            self._refuse(refusal)

    def _committed_stop(self) -> tuple[int, int] | None:
        """Return the term and the setting's version if only a drain is needed for a confirmation."""
        context, version = self._context, self._settings.record.version(WRITE_STOP)
        is_committed = self._refusal == REFUSAL and self._settings.committed.version(WRITE_STOP) == version
        return (
            (context.raft.term, version)
            if is_committed and context.is_primary and not context.moves.busy
            else None
        )

    def on_slow_tick(self, now_us: int) -> None:
        replica, stop = self._context.replica, self._committed_stop()
        if stop is not None and stop != self._drained and replica.draining_to is None:
            replica.drain(self._context.node_id, partial(self._on_drained, stop))

    def _on_drained(self, stop: tuple[int, int]) -> bool:
        self._drained = stop
        return False  # no transfer of leadership follows

    @property
    def is_confirmed(self) -> bool:
        return self._drained is not None and self._drained == self._committed_stop()

    def problems(self) -> list[str]:
        return (
            [f"it refuses writes, because {self._refusal}"]
            if self._refusal and self._context.is_primary
            else []
        )
