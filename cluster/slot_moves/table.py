"""The one table that says whether a slot is owned, leaving, arriving or left over on a node.

Routing, the pieces of a move, cleanups, the checks of scripts, listings, notifications and searches ask it.
manager.py replaces it whenever the slot record, an owner or the phase of a move changes.
"""

from dataclasses import dataclass
from enum import Enum
from functools import cached_property

from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord
from azimuth.cluster.types import ShardId, Slot


class SlotState(Enum):
    """The state of a slot on one node. Clients may see and change only the keys of slots that are served."""

    OWNED = "owned"
    LEAVING = "leaving"
    ARRIVING = "arriving"
    LEFT_OVER = "left over"
    ABSENT = "absent"

    @property
    def is_served(self) -> bool:
        return self in (SlotState.OWNED, SlotState.LEAVING)


@dataclass(frozen=True)
class SlotTable:
    """The states of all slots on a node of shard `own`, whose last committed slot record is `record`."""

    shard_map: ShardMap
    own: ShardId
    record: SlotRecord
    leaving: frozenset[Slot] = frozenset()
    incomplete: frozenset[Slot] = frozenset()  # this shard's, but its log or engine does not have them yet
    held: frozenset[Slot] = frozenset()  # their commands wait: incomplete ones, and those of a last pause
    is_behind: bool = False  # the log or the engine has not reached the end of a move or of a cleanup

    @cached_property
    def arriving(self) -> frozenset[Slot]:
        """The slots into which a move may copy keys: incoming ones that are not known to have been given."""
        if self.record.incoming is None:
            return frozenset()
        return self.record.incoming.slots - self.left_over - self.shard_map.slot_set_of(self.own)

    @property
    def left_over(self) -> frozenset[Slot]:
        """The slots whose keys a cleanup may delete."""
        return self.record.leftovers

    @property
    def received(self) -> frozenset[Slot]:
        """The slots that moves have given to this shard, according to its log."""
        logged = self.record.ownership
        return self.shard_map.cached(("received", logged), lambda: logged.moved_to(self.own))

    @property
    def foreign(self) -> frozenset[Slot]:
        """The slots whose keys are hidden from clients once the engine has applied the log up to the record.
        Gossip does not count here, because it has no position in the log."""
        incoming = self.record.incoming
        return self.left_over if incoming is None else self.left_over | (incoming.slots - self.received)

    @property
    def has_foreign_keys(self) -> bool:
        """Whether the engine may hold keys of slots that this node does not serve."""
        return bool(self.arriving or self.left_over) or self.is_behind

    def state_of(self, slot: Slot) -> SlotState:
        """Return the state of `slot` on this node. A received slot is arriving until the engine has all its
        keys."""
        if slot in self.arriving or slot in self.incomplete:
            return SlotState.ARRIVING
        if self.shard_map.owner(slot) != self.own:
            return SlotState.LEFT_OVER if slot in self.left_over else SlotState.ABSENT
        return SlotState.LEAVING if slot in self.leaving else SlotState.OWNED
