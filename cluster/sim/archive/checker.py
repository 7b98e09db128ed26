"""Restores a time from a simulated archive, and compares the result with the committed history.

1. **One owner**: every slot is restored exactly once, from a position at which that shard owned it.
2. **Same data**: the restored keys are those that the committed log gives at that position.
3. **Right time**: the result has every write that was executed before the time, and none that was executed
   after it. The tolerance is how far the engines' clocks were from the true time.
4. **No silent gap**: without one of its objects, the archive gives an error or still satisfies 1 to 3.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import cast

from azimuth.cluster.archive.catalog import Catalog
from azimuth.cluster.archive.plan import Replay, RestorePlan, plan_restore
from azimuth.cluster.archive.replay import ReplayReader
from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.errors import ConfigError, SnapshotInvalid
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.shard.routing.slots import check_coverage
from azimuth.cluster.sim.archive.history import ShardHistory
from azimuth.cluster.sim.archive.store import MemoryStore
from azimuth.cluster.sim.model.engine import NEWER_VERSION
from azimuth.cluster.sim.model.replay import replayed
from azimuth.cluster.types import ShardId, Slot
from azimuth.cluster.wal.encryption import FileKeys


class RestoreChecker:
    """The checker of restores from one archive. Its methods yield a text for each violation."""

    def __init__(
        self,
        histories: Mapping[ShardId, ShardHistory],
        keys: FileKeys | None,
        skew_ms: int,
        marks: Counter[str],
    ) -> None:
        """Create the checker. `skew_ms` is the furthest that a primary's clock was from the true time.
        Excuses are counted in `marks`."""
        self._marks = marks
        self._histories = histories
        self._keys = keys
        self._skew_ms = skew_ms

    def check(self, catalog: Catalog, plan: RestorePlan) -> Iterator[str]:
        """Check rules 1 to 3. Raises SnapshotInvalid if the archive cannot be read."""
        try:
            check_coverage([slots for replay in plan.replays for slots in replay.slots])
        except ConfigError as error:
            yield str(error)
            return
        for replay in plan.replays:
            yield from self._check_replay(catalog, replay)
        yield from self._check_time(plan)

    def check_without(self, catalog: Catalog, plan: RestorePlan, name: str) -> Iterator[str]:
        """Check rule 4 for the object `name`."""
        objects = cast(MemoryStore, catalog.store).objects
        damaged = Catalog(MemoryStore({it: objects[it] for it in objects if it != name}), catalog.cluster_id)
        with suppress(SnapshotInvalid):
            for text in list(self.check(damaged, plan_restore(damaged, plan.time_ms))):
                yield f"without {name}: {text}"

    def _check_replay(self, catalog: Catalog, replay: Replay) -> Iterator[str]:
        history, where = self._histories[replay.shard], f"shard {replay.shard} at offset {replay.offset}"
        for slot in (slot for slots in replay.slots for slot in slots):
            if history.epoch_at(replay.offset, slot) is None:
                yield f"slot {slot} is restored from {where}, which did not own it"
        reader = ReplayReader(catalog, replay, self._keys, NEWER_VERSION)
        restored = replayed(b"".join(reader.base_file()), b"".join(reader.effects()))
        if restored != replayed(*history.data_until(replay.offset)):
            yield f"the restored data of {where} differ from the committed data"

    def _check_time(self, plan: RestorePlan) -> Iterator[str]:
        sources: dict[Slot, tuple[int, int]] = {}
        for history in self._histories.values():
            for write in history.writes:
                slot, execution = write.slot, write.execution
                if slot not in sources:
                    replay = next(it for it in plan.replays if _contains(it.slots, slot))
                    sources[slot] = (
                        self._histories[replay.shard].epoch_at(replay.offset, slot) or 0,
                        replay.offset,
                    )
                is_included = (write.epoch, execution.end) <= sources[slot]
                what = f"a write to slot {slot} at {execution.true_ms}"
                if is_included:
                    error_ms = 0 if write.follows_marks else execution.true_ms - plan.time_ms
                else:
                    error_ms = 0 if write.precedes_marks else plan.complete_ms - 1 - execution.true_ms
                if error_ms > 0 and not Excuse.RESTORE_CLOCK_SKEW.use_if(
                    error_ms <= self._skew_ms, self._marks
                ):
                    yield f"it {'includes' if is_included else 'lacks'} {what}"
                    return


def _contains(ranges: tuple[SlotRange, ...], slot: Slot) -> bool:
    return any(first <= slot <= last for first, last in ranges)
