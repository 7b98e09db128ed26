"""Keeps commands that change different shards from starting two nodes at one address.

A command first commits its new nodes: as learners in their shard's log, or as a reservation in the first
shard's. It then reads what the other shards have logged, and starts its nodes only if none has their address.
Of two commands, the one that commits later therefore sees the other's nodes, and withdraws its own. A shard
that does not answer is not awaited, because a repair must need only the majority of its own shard.
"""

from collections.abc import Sequence
from dataclasses import replace

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.layout import current_topology, nodes_with_shared_address
from azimuth.cluster.shard.routing.members import decode_nodes
from azimuth.cluster.shard.routing.slot_ownership import decode_record
from azimuth.cluster.types import ShardId


def read_reserved_nodes(admin: Admin, topology: Topology) -> list[NodeSpec]:
    """Return the nodes of the shard that is being added, if there is one. A caller that also needs the layout
    must read that afterwards, because a reservation ends only after the layout has the new shard."""
    nodes = list[NodeSpec]()
    for reply in admin.slots([node.id for node in topology.shards[0].nodes]).values():
        if reservation := decode_record(reply.record).reservation:
            nodes += decode_nodes(reservation.members).nodes
    return nodes


def read_other_nodes(admin: Admin, topology: Topology, shard: ShardId) -> list[NodeSpec]:
    """Return the voting, joining and reserved nodes of all shards except `shard`."""
    nodes = read_reserved_nodes(admin, topology)
    known = [node for node in current_topology(admin, topology).nodes if node.shard != shard]
    for status in admin.statuses([node.id for node in known]).values():
        members = {*status.voters, *status.learners}
        logged = [node for node in decode_nodes(status.members).nodes if node.id in members]
        nodes += [replace(node, joining=node.id in status.learners) for node in logged]
    return list({(it.id, it.host, it.port): it for it in (*nodes, *known) if it.shard != shard}.values())


def nodes_to_withdraw(admin: Admin, new: Sequence[NodeSpec], others: Sequence[NodeSpec]) -> list[NodeSpec]:
    """Return the `new` nodes that share an address with one of the `others`, and do not run there yet."""
    shared = nodes_with_shared_address([*new, *others])
    conflicting = [node for node in new if node.id in shared]
    admin.learn(conflicting)
    running = {status.node for status in admin.statuses([node.id for node in conflicting]).values()}
    return [node for node in conflicting if node.id not in running]
