"""The shards, members and addresses of a cluster as its running nodes know them.

Each host and each operator has a copy of cluster.toml, and a copy may be older than the cluster. The nodes
store every change (cluster/runtime/storage/layout_file.py), so a command can ask them instead of trusting
its file.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from azimuth.cluster.az.topology import ADDRESS_KEYS, NodeSpec, ShardSpec, Topology
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.admin import Admin, Unreachable
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import FIRST_VERSION, decode_nodes, member_spec, number_of
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import decode_ownership
from azimuth.cluster.types import NodeId, ShardId

ANSWER_S: Final = 5.0  # timeout for a node that has just answered a status request
STORE_S: Final = 20.0
LayoutReplies = Mapping[NodeId, admin_pb2.LayoutReply]


def read_records(admin: Admin, topology: Topology) -> dict[ShardId, MembersRecord]:
    """Return the newest member list that any node of `topology` knows, for each shard that was added, removed
    or changed. A removed shard's list has no nodes."""
    return _newest_records(admin.layouts([node.id for node in topology.nodes]), topology)


def _newest_records(replies: LayoutReplies, topology: Topology) -> dict[ShardId, MembersRecord]:
    newest: dict[ShardId, MembersRecord] = {}
    for reply in replies.values():
        for it in reply.records if reply.cluster_id == topology.cluster_id else ():
            shard = ShardId(it.shard)
            if shard not in newest or newest[shard].version < it.version:
                newest[shard] = MembersRecord(shard, it.version, it.members)
    return newest


def current_topology(
    admin: Admin, configured: Topology, keep: Collection[str] = (), replies: LayoutReplies | None = None
) -> Topology:
    """Return the topology `configured`, updated with the changes that the running nodes report.

    The shards in `keep` stay as configured. `admin` learns the addresses of nodes that it did not know.
    Raises ConfigError if the reports contradict `configured`. A caller that has already requested the
    layout from the configured nodes passes their `replies`.
    """
    if replies is None:
        replies = admin.layouts([node.id for node in configured.nodes])
    replies, found = _find_other_nodes(admin, configured, replies)
    reported = _newest_records(replies, configured)
    records = {shard: it for shard, it in reported.items() if shard not in keep}
    shards = {shard.id: shard for shard in configured.shards}
    removed = set[ShardId]()
    for shard_id, record in records.items():
        if decode_nodes(record.data).nodes:
            shards[shard_id] = _updated_shard(shards.get(shard_id, ShardSpec(shard_id, (), ())), record)
        elif shard_id in shards:
            removed.add(shard_id)
    updated = [
        it if it.id in keep else replace(it, nodes=_with_found_addresses(it.nodes, found, replies))
        for _, it in sorted(shards.items())
    ]
    nodes = [node for shard in updated if shard.id not in removed for node in shard.nodes]
    admin.learn(nodes)
    if removed:
        updated = _without(updated, removed, _read_owners(admin, configured, nodes))
    return replace(configured, shards=_without_address_conflicts(updated, reported))


def _without_address_conflicts(
    shards: Sequence[ShardSpec], reported: Collection[ShardId]
) -> tuple[ShardSpec, ...]:
    """Return `shards` without the half-added shards and joining nodes that share an address with another
    node. Commands in two directories can choose the same port, and must still be able to cancel their
    changes. `reported` names the shards for which the nodes have a member list."""
    shared = nodes_with_shared_address([node for shard in shards for node in shard.nodes])
    kept = [
        shard
        for shard in shards
        if shard is shards[0]
        or shard.slots
        or shard.id in reported
        or all(it.joining or it.id not in shared for it in shard.nodes)
    ]
    shared = nodes_with_shared_address([node for shard in kept for node in shard.nodes])
    return tuple(
        replace(shard, nodes=tuple(it for it in shard.nodes if not (it.joining and it.id in shared)))
        for shard in kept
    )


def nodes_with_shared_address(nodes: Collection[NodeSpec]) -> set[NodeId]:
    """Return those of `nodes` that have a port that another of them has too, on the same host."""
    counts = Counter((it.host, port) for it in nodes for port in (it.port, it.peer_port))
    return {it.id for it in nodes if max(counts[it.host, it.port], counts[it.host, it.peer_port]) > 1}


def _updated_shard(shard: ShardSpec, record: MembersRecord) -> ShardSpec:
    """Return `shard` with the members in `record`, unless `shard` is the newer of the two."""
    members, known = decode_nodes(record.data), {node.id: node for node in shard.nodes}
    later = [node for node in shard.nodes if number_of(node.id) > members.numbers_used]
    if any(not node.joining for node in later) or (known and record.version == FIRST_VERSION):
        return shard
    nodes = [replace(member_spec(node, known.get(node.id)), joining=node.joining) for node in members.nodes]
    return replace(shard, nodes=(*nodes, *later))


def _find_other_nodes(
    admin: Admin, configured: Topology, replies: LayoutReplies
) -> tuple[LayoutReplies, dict[NodeId, NodeSpec]]:
    """Request the layout at the addresses that `replies` name and `configured` lacks, until none is left.

    Returns all replies, and the nodes at those addresses. A shard's addresses count only if a node answers at
    one of them, because an operator may have edited the file to move stopped nodes.
    """
    replies, found = dict(replies), dict[NodeId, NodeSpec]()
    tried = {(node.id, _address_of(node)) for node in configured.nodes}
    while True:
        lists = {data: None for reply in replies.values() for data in reply.members}
        named = [node for data in lists for node in decode_nodes(data).nodes if node.id not in replies]
        # A stored record also overrides a node that answers, which may never have joined the cluster.
        for record in _newest_records(replies, configured).values():
            named += decode_nodes(record.data).nodes
        untried = {node.id: node for node in named if (node.id, _address_of(node)) not in tried}
        if not untried:
            return replies, found
        tried |= {(node.id, _address_of(node)) for node in untried.values()}
        admin.learn(untried.values())
        answers = admin.layouts(sorted(untried))
        confirmed = {untried[node].shard for node in answers}
        replies |= answers
        found |= {
            node.id: node
            for node in untried.values()
            if node.id in answers or (node.shard in confirmed and node.id not in replies)
        }


def _address_of(node: NodeSpec) -> tuple[str, int, int]:
    return node.host, node.port, node.peer_port


def _with_found_addresses(
    nodes: Iterable[NodeSpec], found: Mapping[NodeId, NodeSpec], replies: LayoutReplies
) -> tuple[NodeSpec, ...]:
    """Return `nodes`, giving those in `found` that address and their own bind and announce settings."""
    updated = []
    for node in nodes:
        own = {key: getattr(replies.get(node.id, node), key) for key in ADDRESS_KEYS}
        updated.append(replace(found[node.id], joining=node.joining, **own) if node.id in found else node)
    return tuple(updated)


def _read_owners(admin: Admin, configured: Topology, nodes: Iterable[NodeSpec]) -> ShardMap:
    owners = ShardMap(configured)
    for answer in admin.slots([node.id for node in nodes]).values():
        owners.learn_slots(decode_ownership(answer.ownership))
    return owners


def _without(shards: Sequence[ShardSpec], removed: Collection[ShardId], owners: ShardMap) -> list[ShardSpec]:
    """Return `shards` without the `removed` ones, and with the slots that each owns now. Returns them all,
    unchanged, if the nodes that answered do not know the new owner of every slot."""
    left = [shard for shard in shards if shard.id not in removed]
    known = {shard.id for shard in left}
    named = {run.since.shard for run in owners.ownership.runs}
    if named - known or any(owners.slots_of(shard) for shard in removed):
        return list(shards)
    if not owners.ownership.runs:
        return left
    return [replace(shard, slots=tuple(owners.slots_of(shard.id))) for shard in left]


def introduce(
    admin: Admin, shards: Sequence[ShardSpec], record: MembersRecord, on_progress: Progress
) -> list[NodeId]:
    """Notify the nodes of `shards` that a shard was added or removed, and wait until they have stored that.

    Returns the nodes that do not answer; they learn of the change by gossip when they are back. Raises
    AzimuthError if a running node does not store the record, or if no node of some shard has it.
    """
    nodes = [node.id for shard in shards for node in shard.nodes]
    advice = "look for layout_not_written in the node's log, then run the command again"
    waiter = admin.clock.waiter(STORE_S, advice=advice)
    informed = set[NodeId]()
    waiting = sorted(admin.statuses(nodes))
    while waiting:
        on_progress(f"notifying {len(waiting)} nodes")
        informed |= _notify(admin, waiting, record)
        if informed.issuperset(waiting):
            break
        if waiting := sorted(admin.statuses([node for node in nodes if node not in informed])):
            waiter.sleep_or_raise(f"{', '.join(waiting)} to store the change of shard {record.shard}")
    for shard in shards:
        if not any(node.id in informed for node in shard.nodes):
            raise AzimuthError(f"no node of shard {shard.id} answers: start them, then run the command again")
    return [node for node in nodes if node not in informed]


def _notify(admin: Admin, nodes: Iterable[NodeId], record: MembersRecord) -> set[NodeId]:
    """Send `record` to `nodes`, and return those that have it on disk."""
    accepted = set[NodeId]()
    for node in nodes:
        with suppress(Unreachable):
            admin.introduce(node, record)
            accepted.add(node)
    replies = admin.layouts(sorted(accepted), ANSWER_S)
    return {node for node in accepted if node in replies and replies[node].stored}
