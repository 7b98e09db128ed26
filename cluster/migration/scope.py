"""The part of one source's data that belongs to this shard."""

from collections.abc import Iterable
from typing import Final

from azimuth.cluster.migration.record import Source
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import SLOT_COUNT

OURS: Final = 0
OTHER_SHARD: Final = 1  # the source has the slot, and another of our shards follows it
OTHER_SOURCE: Final = 2  # the source did not have the slot when the migration started


class Scope:
    """The slots of one source, each classified as `OURS`, `OTHER_SHARD` or `OTHER_SOURCE`."""

    def __init__(
        self, source: Source, own_slots: Iterable[tuple[int, int]], databases: int, *, is_first_shard: bool
    ) -> None:
        """Compare the slots of `source` with the inclusive ranges `own_slots` of this shard, whose clients
        can select `databases` databases."""
        self.databases = databases
        self.is_first_shard = is_first_shard  # it applies functions and messages, for the whole cluster
        ours = {slot for first, last in own_slots for slot in range(first, last + 1)}
        self.kinds = bytearray([OTHER_SOURCE]) * SLOT_COUNT
        for first, last in source.slots:
            self.kinds[first : last + 1] = (
                OURS if slot in ours else OTHER_SHARD for slot in range(first, last + 1)
            )
        shared = self.kinds.count(OURS)
        self.has_slots = shared > 0
        self.is_only_source = self.has_slots and shared == len(ours)  # of this shard's keys
        self.has_all_slots = shared == SLOT_COUNT
        # True for one source of the first shard. It is the only source whose FLUSHALL that engine may
        # execute.
        self.supplies_indexes = is_first_shard and self.kinds[min(ours, default=0)] != OTHER_SOURCE

    def owns(self, key: bytes) -> bool:
        """Return whether this shard gets `key` from this source."""
        return self.has_all_slots or self.kinds[key_slot(key)] == OURS
