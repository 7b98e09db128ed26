"""Which shard owns a slot, and which node leads a shard, as far as this node knows.

Owners come from the topology until slots move. Leaders are learned: from the node's own Raft group, and by
gossip from others. Rules:

1. The highest term wins. A term that is not above the known one changes nothing, so gossip may arrive late,
   twice and in any order.
2. One term has one leader (3.2). A peer that claims otherwise is not believed; the first word stands.
   (Our own Raft core asserts the same; here the claim comes from outside, so it is no assertion.)
3. A leader that is lost (`lose`) stays known as the last one, until a higher term names another or a peer
   hears from it again in the same term.

4. Slots that have moved belong to the shard that the highest epoch names (slot_ownership.py); all others are
   where the topology has them.

Left out: config epochs of slots. To clients a shard's config epoch is its term.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from azimuth.cluster.az.topology import NodeSpec, SlotRange, Topology
from azimuth.cluster.shard.routing.health import KnownHealth
from azimuth.cluster.shard.routing.slot_ownership import Ownership
from azimuth.cluster.types import NodeId, ShardId, Slot, Term

KnownLeader = tuple[ShardId, Term, NodeId]


@dataclass(slots=True)
class _Known:
    term: Term
    leader: NodeSpec
    lost: bool = False


class ShardMap:
    """See the module."""

    def __init__(self, topology: Topology) -> None:
        self.topology = topology
        self.health = KnownHealth()
        self.on_slots_moved: Callable[[], None] = lambda: None
        self._known: dict[ShardId, _Known] = {}
        self.ownership = Ownership()  # all that we have heard of; it may be newer than any log here
        self._ranges: tuple[tuple[object, ...], dict[ShardId, list[SlotRange]]] | None = None  # made of what

    def learn(self, shard: ShardId, term: Term, leader: NodeId) -> bool:
        """A peer says that `leader` leads `shard` in `term`. True if that was news; nonsense is ignored."""
        node = self._member(shard, leader)
        if node is None or term < 1:
            return False
        known = self._known.get(shard)
        if known is None or term > known.term:
            self._known[shard] = _Known(term, node)
            return True
        if term == known.term and node.id == known.leader.id and known.lost:
            known.lost = False
            return True
        return False

    def lose(self, shard: ShardId) -> bool:
        """The shard has no leader that is known to live. True if that was news."""
        known = self._known.get(shard)
        if known is None or known.lost:
            return False
        known.lost = True
        return True

    def leader(self, shard: ShardId) -> NodeSpec | None:
        """The leader, unless none is known or it was lost."""
        known = self._known.get(shard)
        return None if known is None or known.lost else known.leader

    def last_leader(self, shard: ShardId) -> NodeSpec | None:
        """The leader, or the last known one."""
        known = self._known.get(shard)
        return None if known is None else known.leader

    def term(self, shard: ShardId) -> Term:
        """The term of `last_leader`; 0 if none is known."""
        known = self._known.get(shard)
        return Term(0) if known is None else known.term

    def owner(self, slot: Slot) -> ShardId:
        """Whose the slot is now."""
        since = self.ownership.since(slot) if self.ownership.runs else None
        return self.topology.shard_of_slot(slot).id if since is None else since.shard

    def slots_of(self, shard: ShardId) -> list[SlotRange]:
        """What a shard owns now, ascending; nothing if all of it was moved away."""
        if not self.ownership.runs:
            return sorted(self.topology.shard(shard).slots)
        rules = self.topology, self.ownership
        if self._ranges is None or any(a is not b for a, b in zip(self._ranges[0], rules, strict=True)):
            owned: dict[ShardId, list[SlotRange]] = {}
            for slots, owner in self._owners():
                mine = owned.setdefault(owner, [])
                if mine and mine[-1].last + 1 == slots.first:
                    mine[-1] = SlotRange(mine[-1].first, slots.last)
                else:
                    mine.append(slots)
            self._ranges = rules, owned
        return self._ranges[1].get(shard, [])

    def _owners(self) -> Iterator[tuple[SlotRange, ShardId]]:
        """Every slot, ascending."""
        first = 0
        bounds = {slots.last + 1 for shard in self.topology.shards for slots in shard.slots}
        for run in self.ownership.runs:
            bounds |= {run.first, run.last + 1}
        for following in sorted(bounds - {0}):
            yield SlotRange(Slot(first), Slot(following - 1)), self.owner(Slot(first))
            first = following

    def learn_slots(self, ownership: Ownership) -> bool:
        """A peer's committed record of moved slots. True if that was news."""
        before, self.ownership = self.ownership, self.ownership.merged(ownership)
        if self.ownership is not before:
            self.on_slots_moved()
        return self.ownership is not before

    def config_epoch(self, shard: ShardId) -> int:
        """Grows with every change that clients of the shard must hear of."""
        return self.term(shard)

    @property
    def current_epoch(self) -> int:
        """The highest config epoch of all shards."""
        return max((known.term for known in self._known.values()), default=0)

    def snapshot(self) -> tuple[KnownLeader, ...]:
        """Everything that is known, in the order of the shards' ids; what a peer needs to `learn` it."""
        return tuple(
            (shard, self._known[shard].term, self._known[shard].leader.id) for shard in sorted(self._known)
        )

    def _member(self, shard: ShardId, leader: NodeId) -> NodeSpec | None:
        node = self.topology.find(leader)
        return node if node is not None and node.shard == shard else None
