"""The checker's own view of the slot records that one shard has committed."""

from bisect import bisect_right
from collections.abc import Callable, Iterable
from typing import NamedTuple

from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.shard.routing.slot_ownership import MoveId, Ownership, SlotRecord
from azimuth.cluster.types import ShardId, Slot


def slot_mask(ranges: Iterable[tuple[int, int]]) -> int:
    """Return a bit mask of the slots in the disjoint `ranges`. It is much cheaper than a set of slots."""
    return sum((2 << last) - (1 << first) for first, last in ranges)


def highest_slot(mask: int) -> int:
    return mask.bit_length() - 1


class SlotState(NamedTuple):
    """A committed slot record."""

    log_index: int
    record: SlotRecord
    owned: int  # a mask of the slots that belong to the shard according to this record

    def owns(self, slot: Slot) -> bool:
        return bool(self.owned >> slot & 1)

    def is_arriving(self, slot: Slot) -> bool:
        """Return whether `slot` belongs to an incoming move, and is neither owned nor being emptied."""
        is_incoming = self.record.incoming is not None and slot in self.record.incoming.slots
        return is_incoming and not self.owns(slot) and slot not in self.record.leftovers


class SlotLog:
    def __init__(self, shard: ShardId, first_slots: int, lost: SlotLog | None = None) -> None:
        """Create the view of an empty log. `first_slots` is a mask, and `lost` is the shard's previous log if
        an operator has accepted its loss."""
        self._shard, self._first_slots = shard, first_slots
        self.lost = lost
        self.awaits_owners = lost is not None  # it has yet to learn which slots the lost log owned
        self.is_reverted = False  # it is an old copy of the lost log, and nobody has accepted that yet
        self.states = [SlotState(0, SlotRecord(), first_slots)]
        self.index = self.term = 0  # of the last committed entry
        self.decisions: dict[MoveId, int] = {}  # the index of each move's last proposed decision, or 0
        self._waiting: list[tuple[int, Callable[[], None]]] = []

    @property
    def last(self) -> SlotState:
        return self.states[-1]

    def replacement(self) -> SlotLog:
        return SlotLog(self._shard, self._first_slots, self)

    def owned_in(self, ownership: Ownership) -> int:
        """Return a mask of the shard's slots according to `ownership`."""
        moved = slot_mask(run[:2] for run in ownership.runs)
        received = slot_mask(run[:2] for run in ownership.runs if run.since.shard == self._shard)
        return self._first_slots & ~moved | received

    def add(self, index: int, record: SlotRecord) -> None:
        self.states.append(SlotState(index, record, self.owned_in(record.ownership)))

    def expects(self, source: ShardId, slots: Iterable[Slot]) -> bool:
        """Return whether the last record lists `slots` as incoming from the shard `source`."""
        incoming = self.last.record.incoming
        return incoming is not None and incoming.move.source == source and incoming.slots.issuperset(slots)

    def states_between(self, first: int, last: int) -> list[SlotState]:
        """Return the records that were current at any of the indexes from `first` to `last`."""
        begin, end = (bisect_right(self.states, it, key=lambda one: one.log_index) for it in (first, last))
        return self.states[begin - 1 : max(begin, end)]

    def when_committed(self, index: int, check: Callable[[], None]) -> None:
        """Call `check` as soon as this view includes the entry `index`. A node acts on a commit during an
        event, and the checker sees that commit only after the event."""
        if index <= self.index:
            check()
        else:
            self._waiting.append((index, check))

    def on_committed(self, entry: Entry) -> None:
        self.index, self.term = entry.index, entry.term
        waiting, self._waiting = self._waiting, []
        for index, check in waiting:
            self.when_committed(index, check)
