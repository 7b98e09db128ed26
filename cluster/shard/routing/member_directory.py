"""The members of each shard, and where they are, as far as this node knows.

It begins with the cluster's description. Then two things change it:

1. For the node's own shard, the newest membership in its log, committed or not: Raft goes by that, and has to
   find every member in it.
2. Records of what is committed (`MembersRecord`), from its own log and, of all shards, by gossip. The highest
   version wins. One of its own shard that is newer than its log helps a node that was away for long: it may
   know no member's current address.

A record of a shard that is not described is one of a **new shard**, which owns no slots yet; one without
nodes says that the shard is **gone**, which owns none any more. The slots that such a one had at first fall
to the first shard, as far as the description goes: in truth each has long been given to another shard
(slot_ownership.py).

A node that is not in the newest record of its own shard **was removed**. It keeps itself in its picture,
hidden from clients, so that it can still say which node it is.
"""

from dataclasses import replace

from azimuth.cluster.az.topology import NodeSpec, ShardSpec, Topology
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.raft.messages import Membership
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import Members, decode_nodes, in_membership, members_of, number_of
from azimuth.cluster.types import Index, Log, NodeId, ShardId, Slot


class Roster:
    def __init__(self, topology: Topology, node_id: NodeId, log: Log) -> None:
        self.topology = topology
        self._me = topology.node(node_id)
        self._log = log
        self._described = topology.shard(self._me.shard).nodes
        self._records: dict[ShardId, MembersRecord] = {}
        self._own: tuple[Index, tuple[NodeSpec, ...]] = (Index(0), self._described)  # what our log says
        self._followed: Membership | None = None
        self.was_removed = False
        self.orphans: frozenset[Slot] = frozenset()  # of shards that are gone: given away long ago

    def described_membership(self) -> Membership:
        """Of our shard, from the description."""
        return Membership(voters=frozenset(node.id for node in self._described if not node.joining))

    def members(self, membership: Membership) -> Members:
        """What `membership`, the newest in our log, says of its members. A node that is to come, as far as
        the description goes, was none yet: or it would seem to come for the second time."""
        if membership.details:
            return decode_nodes(membership.details)
        return members_of(node for node in self._described if not node.joining)

    def follow(self, membership: Membership, index: Index) -> None:
        """Our log says so now."""
        if membership is self._followed:
            return
        self._followed = membership
        self._own = index, in_membership(self.members(membership), membership)
        self._draw()

    def on_committed(self, index: Index, membership: Membership) -> MembersRecord | None:
        """Our log says so for good; the record for the other shards. None in the middle of a change: its end
        follows at once."""
        if membership.outgoing:
            return None
        nodes = in_membership(self.members(membership), membership)
        numbers_used = self.members(membership).numbers_used
        record = MembersRecord(self._me.shard, index, Members(nodes, numbers_used).encode())
        self.hear(record)
        return record

    def hear(self, record: MembersRecord) -> None:
        """That shard's log has committed these members."""
        known = self._records.get(record.shard)
        if known is None or known.version < record.version:
            self._records[record.shard] = record
            self._draw()

    def voters(self) -> tuple[Membership, Index] | None:
        """Of our shard, and since when, if a peer has told us."""
        record = self._records.get(self._me.shard)
        if record is None:
            return None
        nodes = decode_nodes(record.data).nodes
        return Membership(frozenset(node.id for node in nodes if not node.joining)), Index(record.version)

    @property
    def shard_numbers_used(self) -> int:
        """The highest that any shard has or had, as far as we know."""
        return max(int(shard) for shard in {*self._records, *(one.id for one in self.topology.shards)})

    def versions(self) -> tuple[tuple[ShardId, int], ...]:
        """For gossip."""
        return tuple((shard, self._records[shard].version) for shard in sorted(self._records))

    def is_behind(self, versions: tuple[tuple[ShardId, int], ...]) -> bool:
        """Does a peer with these versions know what we don't?"""
        return any(
            shard not in self._records or self._records[shard].version < version
            for shard, version in versions
        )

    def newer_than(self, versions: tuple[tuple[ShardId, int], ...]) -> list[MembersRecord]:
        """What a peer with these versions lacks."""
        known = dict(versions)
        return [
            self._records[shard]
            for shard in sorted(self._records)
            if self._records[shard].version > known.get(shard, 0)
        ]

    def _draw(self) -> None:
        """`topology` anew, from the newest that is known of each shard."""
        own = self._records.get(self._me.shard)
        if own is not None and own.version >= self._own[0]:
            self.was_removed = self._is_without_us(decode_nodes(own.data))
        drawn = [replace(shard, nodes=self._nodes(shard)) for shard in self.topology.shards]
        described = {shard.id for shard in drawn}
        new = [ShardSpec(shard, (), ()) for shard in self._records if shard not in described]
        drawn += [replace(shard, nodes=self._nodes(shard)) for shard in new]
        orphans = tuple(slots for shard in drawn if not shard.nodes for slots in shard.slots)
        self.orphans |= {Slot(slot) for low, high in orphans for slot in range(low, high + 1)}
        first, *others = sorted((shard for shard in drawn if shard.nodes), key=lambda shard: shard.id)
        shards = (replace(first, slots=(*first.slots, *orphans)), *others)
        if shards != self.topology.shards:
            try:
                self.topology = replace(self.topology, shards=shards)
            except ConfigError as error:  # what we know of one shard may be older than of another
                self._log.warning("members_contradict", reason=str(error))

    def _is_without_us(self, members: Members) -> bool:
        """Was this node removed? A node with a higher number than any that they knew is still to come."""
        known = members_of(members.nodes, members.numbers_used).numbers_used
        is_to_come = bool(members.nodes) and number_of(self._me.id) > known
        return not is_to_come and all(node.id != self._me.id for node in members.nodes)

    def _nodes(self, shard: ShardSpec) -> tuple[NodeSpec, ...]:
        record = self._records.get(shard.id)
        if shard.id != self._me.shard:
            return shard.nodes if record is None else decode_nodes(record.data).nodes
        nodes = self._own[1]
        if record is not None and record.version > self._own[0]:
            nodes = decode_nodes(record.data).nodes
        if all(node.id != self._me.id for node in nodes):
            nodes = tuple(sorted((*nodes, replace(self._me, joining=True)), key=lambda node: node.id))
        return nodes
