"""This node's view of which shard owns each slot and which node leads each shard.

Owners come from the topology until slots move. Leaders are learned from the node's own Raft group and from
gossip. Rules:

1. The highest term wins. A term that is not above the known one changes nothing, so gossip may arrive late,
   twice and in any order.
2. A term has one leader (thesis 3.2). A conflicting claim is ignored, and the first one stands. The Raft core
   asserts the same, but here the claim comes from outside, so there is no assertion.
3. A lost leader (`lose`) stays known as the last leader, until a higher term names another or a peer reports
   it again in the same term.
4. A moved slot belongs to the shard with the highest epoch for it (slot_ownership.py). All other slots are
   assigned by the topology.

Left out: config epochs of slots. Clients see a shard's term as its config epoch.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from azimuth.cluster.az.topology import NodeSpec, SlotRange, Topology
from azimuth.cluster.shard.routing.health import KnownHealth
from azimuth.cluster.shard.routing.slot_ownership import Ownership
from azimuth.cluster.shard.routing.slots import slots_in
from azimuth.cluster.types import SLOT_COUNT, NodeId, ShardId, Slot, Subscribers, Term

KnownLeader = tuple[ShardId, Term, NodeId]


@dataclass(slots=True)
class _Known:
    term: Term
    leader: NodeSpec
    lost: bool = False


class ShardMap:
    """The known owner of each slot and the known leader of each shard."""

    def __init__(self, topology: Topology) -> None:
        self.topology = topology
        self.health = KnownHealth()
        self.on_slots_moved = Subscribers[[]]()
        self._known: dict[ShardId, _Known] = {}
        self.ownership = Ownership()  # merged from all sources; may be newer than the local log
        self._cache: dict[object, Any] = {}
        self._cached_for = topology, self.ownership

    def learn(self, shard: ShardId, term: Term, leader: NodeId) -> bool:
        """Record that `leader` leads `shard` in `term`, and return whether the map changed. Invalid or
        outdated claims are ignored."""
        known = self._known.get(shard)
        if known is not None and term <= known.term and not known.lost:  # nearly all gossip
            return False
        node = self._member(shard, leader)
        if node is None or term < 1:
            return False
        if known is None or term > known.term:
            self._known[shard] = _Known(term, node)
            return True
        if term == known.term and node.id == known.leader.id:
            known.lost = False
            return True
        return False

    def lose(self, shard: ShardId) -> bool:
        """Mark `shard` as having no known current leader, and return whether the map changed. `last_leader`
        still returns the previous leader."""
        known = self._known.get(shard)
        if known is None or known.lost:
            return False
        known.lost = True
        return True

    def leader(self, shard: ShardId) -> NodeSpec | None:
        """Return the current leader of `shard`. Returns None if none is known, or if the last known one is no
        longer believed to lead."""
        known = self._known.get(shard)
        return None if known is None or known.lost else self._current(known.leader)

    def last_leader(self, shard: ShardId) -> NodeSpec | None:
        """Return the last known leader of `shard`, even if it is no longer believed to lead. Returns None if
        none is known."""
        known = self._known.get(shard)
        return None if known is None else self._current(known.leader)

    def _current(self, node: NodeSpec) -> NodeSpec:
        """Return `node` as the topology has it now, because its announced address may have changed."""
        return self.topology.find(node.id) or node

    def term(self, shard: ShardId) -> Term:
        """Return the term of the shard's last known leader, or 0 if none is known."""
        known = self._known.get(shard)
        return Term(0) if known is None else known.term

    def owner(self, slot: Slot) -> ShardId:
        """Return the shard that currently owns `slot`."""
        since = self.ownership.since(slot) if self.ownership.runs else None
        return self.topology.shard_of_slot(slot).id if since is None else since.shard

    def cached[T](self, key: object, compute: Callable[[], T]) -> T:
        """Return the result of `compute`, which runs once for each `key` until the slots or the topology
        change. A shard can have thousands of ranges, so no command may loop over them each time."""
        if self._cached_for[0] is not self.topology or self._cached_for[1] is not self.ownership:
            self._cache, self._cached_for = {}, (self.topology, self.ownership)
        if key not in self._cache:
            self._cache[key] = compute()
        result: T = self._cache[key]
        return result

    def slots_of(self, shard: ShardId) -> list[SlotRange]:
        """Return the slot ranges that `shard` currently owns, in ascending order. The list may be empty, and
        must not be changed."""
        return self.cached("ranges", self._ranges_by_shard).get(shard, [])

    def slot_set_of(self, shard: ShardId) -> frozenset[Slot]:
        """Return the slots that `shard` currently owns."""
        return self.cached(("slot set", shard), lambda: slots_in(self.slots_of(shard)))

    def _ranges_by_shard(self) -> dict[ShardId, list[SlotRange]]:
        shards, runs = self.topology.shards, self.ownership.runs
        if not runs:
            return {shard.id: sorted(shard.slots) for shard in shards}
        configured = {slots.first: shard.id for shard in shards for slots in shard.slots}
        moved: dict[int, ShardId | None] = {last + 1: None for _, last, _ in runs}
        moved.update({first: since.shard for first, _, since in runs})
        starts: list[tuple[int, ShardId]] = []  # the slots at which the owner changes
        first_owner, new_owner = shards[0].id, None
        for slot in sorted({*configured, *moved} - {SLOT_COUNT}):
            first_owner, new_owner = configured.get(Slot(slot), first_owner), moved.get(slot, new_owner)
            if not starts or starts[-1][1] != (new_owner or first_owner):
                starts.append((slot, new_owner or first_owner))
        owned: dict[ShardId, list[SlotRange]] = {}
        for (first, owner), (following, _) in pairwise([*starts, (SLOT_COUNT, first_owner)]):
            owned.setdefault(owner, []).append(SlotRange(Slot(first), Slot(following - 1)))
        return owned

    def learn_slots(self, ownership: Ownership) -> bool:
        """Merge a committed record of moved slots, and return whether the map changed."""
        before, self.ownership = self.ownership, self.ownership.merged(ownership)
        if self.ownership is not before:
            self.on_slots_moved.notify()
        return self.ownership is not before

    def config_epoch(self, shard: ShardId) -> int:
        """Return the config epoch that clients see for `shard`. It is the term, so it grows with every change
        of leader."""
        return self.term(shard)

    @property
    def current_epoch(self) -> int:
        """The highest config epoch of all shards."""
        return max((known.term for known in self._known.values()), default=0)

    def snapshot(self, shards: Iterable[ShardId] | None = None) -> tuple[KnownLeader, ...]:
        """Return `(shard, term, leader)` for every known leader, sorted by shard, to be sent to peers in
        gossip. If `shards` is given, only their leaders are returned."""
        known = self._known
        ordered = sorted(known if shards is None else shards)
        return tuple(
            [(shard, known[shard].term, known[shard].leader.id) for shard in ordered if shard in known]
        )

    def _member(self, shard: ShardId, leader: NodeId) -> NodeSpec | None:
        node = self.topology.find(leader)
        return node if node is not None and node.shard == shard else None
