"""This node's view of the members of each shard and their addresses.

The view starts from the cluster's configuration and has two sources of updates:

1. For the node's own shard, the newest membership in its log, committed or not. Raft uses that membership and
   must be able to reach every member in it.
2. Committed records (`MembersRecord`), from the node's own log and, for all shards, from gossip. The highest
   version wins. A record of the own shard that is newer than the log helps a node that was down for long and
   may know no member's current address.

A record of a shard that is not configured announces a **new shard**, which owns no slots yet. A record
without nodes announces a **removed shard**, which owns none any more. In the topology its initial slots fall
to the first shard, although each of them has already moved to some other owner (slot_ownership.py).

A node that is missing from the newest record of its own shard **was removed**. It keeps itself in its view,
hidden from clients, so that it can still identify itself.

The address that a node announces to clients is not part of any record. It comes from the configuration, until
the node itself reports one when it connects.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from azimuth.cluster.az.topology import NodeSpec, ShardSpec, Topology
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.raft.messages import Membership
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import (
    FIRST_VERSION,
    GONE_VERSION,
    Members,
    decode_nodes,
    in_membership,
    members_of,
    number_of,
)
from azimuth.cluster.shard.routing.slot_ownership import FirstOwners, with_first_owners
from azimuth.cluster.types import Index, Log, NodeId, ShardId, Slot, Subscribers

# A record's version is the index of its log entry, with an epoch above these bits. The epoch grows when the
# shard has lost its log, so that the indexes start again (node/history.py).
INDEX_BITS: Final = 48


class Roster:
    def __init__(self, topology: Topology, node_id: NodeId, log: Log) -> None:
        self.topology = topology
        self._me = topology.node(node_id)
        self._log = log
        self._configured = topology.shard(self._me.shard).nodes
        self._records: dict[ShardId, MembersRecord] = {}
        # The index and the nodes of the newest membership in the local log.
        self._own: tuple[Index, tuple[NodeSpec, ...]] = (Index(0), self._configured)
        self._followed: Membership | None = None
        self.epoch = 0
        self.was_removed = False
        self.problems: list[str] = []  # why `topology` lacks the newest records, for `azimuth status`
        self.first_owners: FirstOwners = tuple((it.id, slots) for it in topology.shards for slots in it.slots)
        self.orphans: frozenset[Slot] = frozenset()  # initial slots of removed shards; all have new owners
        self.on_records_changed = Subscribers[[list[MembersRecord]]]()
        self._announced = {node.id: (node.announce_host, node.announce_port) for node in topology.nodes}

    def configured_membership(self) -> Membership:
        """Return the membership of this node's shard according to the configuration."""
        return Membership(voters=frozenset(node.id for node in self._configured if not node.joining))

    def members(self, membership: Membership) -> Members:
        """Return the member nodes of a Raft membership, with their addresses.

        If the membership stores no addresses, the result is the shard's initial members from the cluster
        configuration. Nodes configured as `joining` are left out, because a later membership change adds
        them.
        """
        if membership.details:
            return decode_nodes(membership.details)
        return members_of(node for node in self._configured if not node.joining)

    def follow(self, membership: Membership, index: Index) -> None:
        """Update the known members of this node's shard from the newest membership in the local log,
        committed or not."""
        if membership is self._followed:
            return
        self._followed = membership
        self._own = index, in_membership(self.members(membership), membership)
        self._rebuild_topology()

    def on_committed(self, index: Index, membership: Membership) -> MembersRecord | None:
        """Record a committed Raft membership of this node's shard, and return the message that announces it
        to other shards.

        Returns None for a joint configuration, because the final configuration follows at once.
        """
        if membership.outgoing:
            return None
        nodes = in_membership(self.members(membership), membership)
        numbers_used = self.members(membership).numbers_used
        record = MembersRecord(self._me.shard, self.version_at(index), Members(nodes, numbers_used).encode())
        self.hear(record)
        return record

    def hear(self, record: MembersRecord) -> None:
        """Update the known members of a shard from a committed `record`, unless a newer version is already
        known."""
        self.merge([record])

    def merge(self, records: Iterable[MembersRecord]) -> None:
        """Update the known members of several shards at once, from those of the committed `records` that are
        newer than the known ones."""
        newer = {
            record.shard: record
            for record in records
            if (known := self._records.get(record.shard)) is None or known.version < record.version
        }
        if newer:
            self._records |= newer
            self._rebuild_topology()
            self.on_records_changed.notify(self.records())

    def set_first_owners(self, owners: FirstOwners) -> None:
        """Use the first owners of slots that the log names, in place of the configured ones."""
        if owners != self.first_owners:
            self.first_owners = owners
            self._rebuild_topology()

    def is_removed(self, shard: ShardId) -> bool:
        """Return whether `shard` is known to have been removed from the cluster."""
        return shard in self._records and self._records[shard].version == GONE_VERSION

    def records(self) -> list[MembersRecord]:
        """Return the newest known record of each shard that has one, sorted by shard."""
        return [self._records[shard] for shard in sorted(self._records)]

    def set_announced(self, node: NodeId, host: str, port: int) -> None:
        """Record the address that `node` announces to clients. "" and 0 stand for its own host and port."""
        if self._announced.get(node, ("", 0)) != (host, port):
            self._announced[node] = host, port
            self._rebuild_topology()

    def voters(self) -> tuple[Membership, Index] | None:
        """Return `(voters, log index)` of the newest known committed Raft membership of this node's shard.
        Returns None if none is known."""
        record = self._records.get(self._me.shard)
        if record is None or not (nodes := decode_nodes(record.data).nodes):
            return None
        voters = frozenset(node.id for node in nodes if not node.joining)
        details = members_of(nodes, decode_nodes(record.data).numbers_used).encode()
        return Membership(voters, details=details), Index(record.version % (1 << INDEX_BITS))

    def version_at(self, index: Index) -> int:
        """Return the version of the record for the membership at `index` of this shard's log."""
        return self.epoch << INDEX_BITS | index

    @property
    def changed_members_version(self) -> int:
        """The version of the last known change of this shard's members, or 0 if there is none."""
        record = self._records.get(self._me.shard)
        return record.version if record is not None and FIRST_VERSION < record.version < GONE_VERSION else 0

    @property
    def shard_numbers_used(self) -> int:
        """The highest number of any current or removed shard that this node knows of."""
        return max(int(shard) for shard in {*self._records, *(one.id for one in self.topology.shards)})

    def versions(self) -> tuple[tuple[ShardId, int], ...]:
        """Return `(shard, version)` for each shard whose committed member list is known, to be sent in
        gossip."""
        return tuple((shard, self._records[shard].version) for shard in sorted(self._records))

    def is_behind(self, versions: tuple[tuple[ShardId, int], ...]) -> bool:
        """Return whether a peer knows a newer member list of any shard than this node does. `versions` holds
        the peer's `(shard, version)` pairs."""
        return any(
            shard not in self._records or self._records[shard].version < version
            for shard, version in versions
        )

    def newer_than(self, versions: tuple[tuple[ShardId, int], ...]) -> list[MembersRecord]:
        """Return the shard member lists that a peer is missing or has in an older version. `versions` holds
        the peer's `(shard, version)` pairs."""
        known = dict(versions)
        return [
            self._records[shard]
            for shard in sorted(self._records)
            if self._records[shard].version > known.get(shard, 0)
        ]

    def _rebuild_topology(self) -> None:
        """Rebuild `topology` from the newest known members of each shard."""
        own, was_removed = self._records.get(self._me.shard), self.was_removed
        if own is not None and own.version >= self.version_at(self._own[0]):
            self.was_removed = self._is_without_us(decode_nodes(own.data))
        updated = [replace(shard, nodes=self._nodes(shard)) for shard in self.topology.shards]
        configured = {shard.id for shard in updated}
        new = [ShardSpec(shard, (), ()) for shard in self._records if shard not in configured]
        updated += [replace(shard, nodes=self._nodes(shard)) for shard in new]
        remaining = sorted((shard for shard in updated if shard.nodes), key=lambda shard: shard.id)
        shards, orphans = with_first_owners(remaining, self.first_owners)
        self.orphans = frozenset(Slot(slot) for low, high in orphans for slot in range(low, high + 1))
        self.problems = []
        if shards != self.topology.shards or was_removed != self.was_removed:
            try:
                self.topology = replace(self.topology, shards=shards)
            except ConfigError as error:  # the records of two shards may differ in age and conflict
                self._log.warning("members_contradict", reason=str(error))
                self.problems = [f"the members of two shards conflict ({error}): undo one of the changes"]

    def _is_without_us(self, members: Members) -> bool:
        """Return whether the member list `members` shows that this node has been removed from its shard.

        A node that has not joined yet is also missing from the list, but does not count as removed. Such a
        node is recognized by its node number, which is higher than any that the shard has assigned so far.
        """
        known = members_of(members.nodes, members.numbers_used).numbers_used
        is_to_come = bool(members.nodes) and number_of(self._me.id) > known
        return not is_to_come and all(node.id != self._me.id for node in members.nodes)

    def _nodes(self, shard: ShardSpec) -> tuple[NodeSpec, ...]:
        """Return the newest known members of `shard`, with the addresses that they announce."""
        return tuple(map(self._with_announced, self._members(shard)))

    def _with_announced(self, node: NodeSpec) -> NodeSpec:
        host, port = self._announced.get(node.id, ("", 0))
        if (host, port) == (node.announce_host, node.announce_port):
            return node
        return replace(node, announce_host=host, announce_port=port)

    def _members(self, shard: ShardSpec) -> tuple[NodeSpec, ...]:
        record = self._records.get(shard.id)
        if shard.id != self._me.shard:
            return shard.nodes if record is None else decode_nodes(record.data).nodes
        nodes = self._own[1]
        if record is not None and record.version > self.version_at(self._own[0]):
            nodes = decode_nodes(record.data).nodes or nodes  # a topology must have the node's own shard
        if all(node.id != self._me.id for node in nodes):
            nodes = tuple(sorted((*nodes, replace(self._me, joining=True)), key=lambda node: node.id))
        return nodes
