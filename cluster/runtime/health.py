"""Describe the problems of a running node for `azimuth status`."""

from typing import Final

from azimuth.cluster.node import Node
from azimuth.cluster.node.health.monitor import HealthMonitor
from azimuth.cluster.node.health.slowness import Component
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.runtime.valkey.rejections import SKIP_VARIABLE, skips_rejected_writes
from azimuth.cluster.shard.replica_host import Serving

CRASH_LOOP_DEATHS: Final = 3
STABLE_US: Final = 30_000_000  # an engine that has served this long is no longer in a crash loop
_SLOW: Final = {
    Component.DISK: "its disk is slow (a synced write takes {} ms, on another member {} ms)",
    Component.ENGINE: "its engine is slow (an answer takes {} ms, on another member {} ms)",
    Component.LINKS: "its links are slow (a round trip to a majority takes {} ms, from another member {} ms)",
}


class CrashLoop:
    """A crash loop detector, which counts the engine's crashes since it last ran stably."""

    def __init__(self, engine: ValkeyEngine) -> None:
        self._engine = engine
        self._deaths_forgiven = 0
        self._deaths_seen = 0
        self._unstable_at_us = 0

    def update(self, serving: Serving, now_us: int) -> None:
        """Reset the engine's crash count if the engine has been stable for STABLE_US.

        Stable means that the engine has not crashed, and that its state `serving` has been neither booting
        nor rebuilding. The caller must call this about once a second.
        """
        deaths = self._engine.deaths
        if deaths != self._deaths_seen or serving in (Serving.BOOTING, Serving.REBUILDING):
            self._deaths_seen, self._unstable_at_us = deaths, now_us
        elif now_us - self._unstable_at_us >= STABLE_US:
            self._deaths_forgiven = deaths

    def problem(self) -> str:
        """Return a message if the engine has crashed CRASH_LOOP_DEATHS times since it was last stable, else
        ""."""
        deaths = self._engine.deaths - self._deaths_forgiven
        if deaths < CRASH_LOOP_DEATHS:
            return ""
        return f"its engine keeps crashing ({deaths} times; the last one {self._engine.last_death})"


def engine_problems(node: Node, engine: ValkeyEngine, crash_loop: CrashLoop) -> list[str]:
    """Describe why the engine cannot serve, one phrase for each cause."""
    found = [crash_loop.problem()]
    if node.replica.outdated:
        found.append(f"its engine {node.replica.outdated}")
    if skips_rejected_writes():
        found.append(f"its engine may drop acknowledged writes: restart the node without {SKIP_VARIABLE}")
    if engine.memory is not None and engine.pid:
        found.append(engine.memory.problem)
    if engine.busy_reply and engine.pid:
        found.append(
            "a script blocks its engine (SCRIPT KILL or FUNCTION KILL ends one that has not written)"
        )
    return [problem for problem in found if problem]


def snapshot_problems(node: Node) -> list[str]:
    """Return a status message if this node's last snapshot failed or its log is overdue, else []. Without
    snapshots, the Raft log grows until the disk is full."""
    snapshots = node.snapshots
    if snapshots is None:
        return []
    if count := snapshots.failures_in_a_row:
        which = "its last snapshot" if count == 1 else f"its last {count} snapshots"
        return [f"{which} failed ({snapshots.last_failure})"]
    if size := snapshots.overdue_log_bytes:
        return [f"its log is overdue for compaction ({size >> 20} MB since its last snapshot)"]
    return []


def gray_failure_problems(health: HealthMonitor) -> list[str]:
    """Return a status message for each slow component of this node, a failing listener and a skewed
    clock."""
    found = [
        _SLOW[component].format(detector.latency_us // 1000, detector.reference_us // 1000)
        for component, detector in health.detectors.items()
        if detector.is_slow
    ]
    if health.cannot_accept:
        found.append("it cannot accept connections, because it lacks open files or memory (see its log)")
    if skew_ms := health.clocks.skew_ms:
        direction = "ahead of" if skew_ms > 0 else "behind"
        found.append(f"its clock is {round(abs(skew_ms) / 1000)} s {direction} the other members': run NTP")
    return found
