"""Measurements of a node's own disk and engine, one sample per round."""

from collections.abc import Callable
from functools import partial
from typing import Final

from azimuth.cluster.engine.protocol import Engine
from azimuth.cluster.node.grace import BYTES_A_US
from azimuth.cluster.node.health.slowness import Sample
from azimuth.cluster.raft import RaftNode
from azimuth.cluster.wal.writer import DiskTotals

BUSY_SHARE: Final = 20  # an engine that gets a twentieth of a core is running a command, and not stalled


class DiskSampler:
    """The source of samples of the time that a synced write of the log takes."""

    def __init__(self, totals: Callable[[], DiskTotals]) -> None:
        self._totals = totals
        self._before = totals()
        self._waiting: tuple[int, int] | None = None  # a durable index with entries behind it, and since when
        self.round_bytes = 0  # written in the last round

    def sample(self, raft: RaftNode, now_us: int) -> Sample | None:
        """Return the mean time of the writes since the last call, or the age of a write that has not ended
        since then. Returns None if the disk was idle."""
        before, totals = self._before, self._totals()
        self._before, self.round_bytes = totals, totals.written_bytes - before.written_bytes
        if raft.stable_index == raft.last_index:
            self._waiting = None
        elif self._waiting is None or self._waiting[0] != raft.stable_index:
            self._waiting = raft.stable_index, now_us
        if writes := totals.writes - before.writes:
            write_us = totals.write_us - before.write_us
            return Sample(write_us // writes, self.round_bytes // BYTES_A_US // writes)
        if self._waiting is not None and self._waiting[1] < now_us:
            return Sample(now_us - self._waiting[1])
        return None


class EngineSampler:
    """The source of samples of the time that the engine takes to answer a PING.

    A slow command delays the answer too, but then the engine uses CPU time, which explains the latency.
    """

    def __init__(self, now_us: Callable[[], int]) -> None:
        self._now_us = now_us
        self._pending: tuple[int, int] | None = None  # when the PING was sent, and the CPU time until then
        self._answered: Sample | None = None

    def sample(self, engine: Engine) -> Sample | None:
        """Return the latency of the last PING, or its age if it is unanswered, and send the next one. Returns
        None on the first call."""
        if self._pending is not None:
            return self._measure(engine, self._pending)
        sample, self._answered = self._answered, None
        self._pending = self._now_us(), engine.cpu_us()
        engine.ping(partial(self._on_answer, engine, self._pending))
        return sample

    def reset(self) -> None:
        """Forget the last PING, because the engine restarts or loads data."""
        self._pending = self._answered = None

    def _on_answer(self, engine: Engine, ping: tuple[int, int]) -> None:
        if ping is self._pending:
            self._pending, self._answered = None, self._measure(engine, ping)

    def _measure(self, engine: Engine, ping: tuple[int, int]) -> Sample:
        sent_us, cpu_us = ping
        return Sample(self._now_us() - sent_us, BUSY_SHARE * max(0, engine.cpu_us() - cpu_us))
