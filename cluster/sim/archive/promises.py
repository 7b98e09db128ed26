"""Checks that a time which was listed as restorable stays so until it leaves the retention period.

A time after the last segment of an idle shard is listed provisionally, on the assumption that the shard has
taken no write. Its next segment ends that assumption, and may not reach the time yet. The product must then
refuse the time, because the archive does not show whether the write came before it. No other event may
withdraw a provisional time.
"""

from collections.abc import Sequence
from typing import NamedTuple

from azimuth.cluster.archive.catalog import Catalog
from azimuth.cluster.archive.layout import Segment
from azimuth.cluster.archive.plan import plan_restore
from azimuth.cluster.types import ShardId


class _Promise(NamedTuple):
    """A range of times that was listed as restorable."""

    first_ms: int
    last_ms: int
    idle_tails: dict[ShardId, Segment]  # the last segments of the shards that were idle at `last_ms`

    def binding_until_ms(self, catalog: Catalog) -> int:
        """Return `last_ms`, or an earlier time if a later segment of an idle shard has withdrawn the rest."""
        until_ms = self.last_ms
        for shard, before in self.idle_tails.items():
            for generation in catalog.shards.get(shard, ()):
                if generation.folder == before.folder and (tail := generation.tail) and tail.end > before.end:
                    idle_until_ms = catalog.header(tail).idle_until_ms
                    until_ms = min(until_ms, max(before.max_ms, generation.max_ms, idle_until_ms))
        return until_ms


class PromiseChecker:
    """The checker of successive listings of one archive, whose times are multiples of `step_ms`."""

    def __init__(self, step_ms: int) -> None:
        self._step_ms = step_ms
        self._promises: list[_Promise] = []

    def check(
        self, catalog: Catalog, ranges: Sequence[tuple[int, int]], cutoff_ms: int
    ) -> list[tuple[int, int]]:
        """Return the ranges of the previous listing that `ranges` wrongly lacks a part of, and remember
        `ranges` for the next call. The times before `cutoff_ms` have expired."""
        step_ms, broken = self._step_ms, []
        for promise in self._promises:
            first = max(promise.first_ms, -(-cutoff_ms // step_ms) * step_ms)
            last = promise.binding_until_ms(catalog) // step_ms * step_ms
            if first <= last and not any(a <= first and last <= b for a, b in ranges):
                broken.append((promise.first_ms, last))
        self._promises = [_Promise(first, last, _idle_tails(catalog, last)) for first, last in ranges]
        return broken


def _idle_tails(catalog: Catalog, time_ms: int) -> dict[ShardId, Segment]:
    """Return the last segment of each idle shard on which the restore of `time_ms` depends."""
    plan = plan_restore(catalog, time_ms)
    return {
        replay.shard: generation.tail
        for replay in plan.replays
        if replay.shard in plan.idle_shards
        for generation in catalog.shards[replay.shard]
        if generation.folder == replay.base.folder and generation.tail is not None
    }
