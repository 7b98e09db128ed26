"""Commits the steps of node/shard_changes.py in the shards' logs, and reads which changes are unfinished."""

from collections.abc import Iterable
from typing import Final

from azimuth.cluster.az.topology import ShardSpec, SlotRange, Topology
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.cluster_status import primaries_by_shard
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.unfinished import Unfinished
from azimuth.cluster.runtime.pb.admin_pb2 import ChangeShardsRequest
from azimuth.cluster.shard.routing.slot_ownership import ShardStep
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.types import ShardId

COMMIT_S: Final = 30.0


def commit_step(
    admin: Admin, at: ShardSpec, step: ShardStep, shard: ShardId, expected: bytes = b""
) -> list[SlotRange]:
    """Commit a `step` for `shard` in the log of the shard `at`, and return slots that `at` has owned since.
    Raises ConfigError if its primary refuses, and AzimuthError at the timeout."""
    request = ChangeShardsRequest(step=step, shard=shard, expected=expected)
    waiter = admin.clock.waiter(COMMIT_S, advice="see `azimuth status`, then run the command again")
    while True:
        leaders = [it for it in admin.statuses([node.id for node in at.nodes]).values() if it.is_leader]
        leader = max(leaders, key=lambda it: it.term, default=None)
        if leader is None or (reply := admin.change_shards(leader.node, request)) is None:
            waiter.sleep_or_raise(f"a primary in shard {at.id}")
        elif not reply.accepted:
            raise ConfigError(reply.reason)
        elif reply.waits_for:
            waiter.sleep_or_raise(reply.waits_for)
        else:
            return [parse_slot_range(text) for text in reply.slots]


def accept_missing_slots(admin: Admin, shard: ShardSpec, seen: Iterable[NodeStatus]) -> None:
    """Let `shard` serve, without keys, the slots that its primary lacks according to the statuses `seen`.
    Raises AzimuthError, also if another process is the primary by now."""
    if primary := max((it for it in seen if it.lacks_slots), key=lambda it: it.term, default=None):
        commit_step(admin, shard, ShardStep.ACCEPT_MISSING_SLOTS, shard.id, b"%d" % primary.incarnation)


def shards_being_removed(topology: Topology, statuses: Iterable[NodeStatus]) -> list[ShardId]:
    """Return the shards of `topology` that one of the nodes with these `statuses` has closed."""
    closed = {shard for it in statuses for shard in it.closed_shards}
    return [shard.id for shard in topology.shards if shard.id in closed]


def unfinished_shard_changes(topology: Topology, statuses: Iterable[NodeStatus]) -> list[Unfinished]:
    """Return the additions and removals of shards that the primaries among `statuses` report as begun."""
    primaries = primaries_by_shard(statuses).values()
    closed = {shard for it in primaries for shard in it.closed_shards}
    adding = {it.reserved_shard for it in primaries if it.reserved_shard}
    found = []
    for shard in sorted(adding | (closed & {it.id for it in topology.shards})):
        add, remove = f"azimuth shard add --id {shard}", f"azimuth shard remove {shard}"
        if shard not in closed:
            found.append(Unfinished(shard, f"shard {shard} is being added", add, remove))
            continue
        if any(it.shard == shard and it.slots for it in primaries):
            remove = f"azimuth slots rebalance --without {shard} && {remove}"
        found.append(Unfinished(shard, f"shard {shard} is being removed", remove))
    return found
