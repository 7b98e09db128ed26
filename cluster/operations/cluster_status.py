"""Conclusions from the statuses of several nodes: which is the primary, and which has caught up.

Nodes answer at different moments, and a deposed primary may not know yet. So two nodes of a shard can both
report being its primary, and the one with the higher term is right. local/status.py builds the report of
`azimuth status` from the same statuses.
"""

from collections.abc import Collection, Iterable, Mapping

from azimuth.cluster.operations.node_status import NodeStatus, ServingState
from azimuth.cluster.operations.waiting import Deadline
from azimuth.cluster.types import NodeId, ShardId


def primary_of(members: Iterable[NodeStatus], *, confirmed: bool = False) -> NodeStatus | None:
    """Return the primary among the `members` of one shard, or None if none of them reports being one.

    With `confirmed`, only a primary that a majority follows now counts. Pass it if the caller relies on the
    primary to know everything that is committed. An asynchronous cluster has no confirmed primaries.
    """
    candidates = (it for it in members if it.is_primary and (it.confirmed or not confirmed))
    return max(candidates, key=lambda it: (it.term, it.node), default=None)


def primaries_by_shard(
    statuses: Iterable[NodeStatus], *, confirmed: bool = False
) -> dict[ShardId, NodeStatus]:
    """Return the primary of each shard that has one among `statuses`, as `primary_of` chooses it."""
    members: dict[ShardId, list[NodeStatus]] = {}
    for status in statuses:
        members.setdefault(status.shard, []).append(status)
    return {shard: it for shard in members if (it := primary_of(members[shard], confirmed=confirmed))}


def lacks_functions(statuses: Iterable[NodeStatus], shard: ShardId, first: ShardId) -> bool:
    """Return whether `shard` may lack the functions or index definitions of the `first` shard, judging by the
    `statuses` of the nodes of both."""
    primaries = primaries_by_shard(statuses)
    return any(
        it not in primaries or shard in primaries[it].shards_lacking_functions for it in (first, shard)
    )


def may_have_newest_functions(statuses: Collection[NodeStatus], shard: ShardId, first: ShardId) -> bool:
    """Return whether `shard` may have functions or index definitions that the `first` shard has lost with its
    disks, and has not taken back yet (shard/sequencer.py). A shard without a primary must stay removable, so
    it counts only after an accepted loss."""
    primaries = primaries_by_shard(statuses)
    if first not in primaries:
        return True
    lacking = {name: it.shards_lacking_functions for name, it in primaries.items()}
    if first in lacking[first]:
        return shard in primaries or any(it.loss_accepted for it in statuses if it.shard == first)
    return shard in lacking[first] and shard in primaries and shard not in lacking[shard]


def commit_offsets(statuses: Iterable[NodeStatus]) -> dict[ShardId, int]:
    """Return the commit offset of each shard that has a primary among `statuses`."""
    return {shard: primary.commit_offset for shard, primary in primaries_by_shard(statuses).items()}


def has_reached_offset(status: NodeStatus | None, offsets: Mapping[ShardId, int]) -> bool:
    """Return whether a node serves and has reached its shard's entry in `offsets`. A journal-only node must
    have committed that offset, and any other must have applied it."""
    if status is None or status.shard not in offsets:
        return False
    reached = status.commit_offset if status.serving is ServingState.JOURNAL else status.applied_offset
    return status.is_serving and reached >= offsets[status.shard]


def extend_while_loading(deadline: Deadline, statuses: Iterable[NodeStatus]) -> None:
    """Extend `deadline` if an engine that is loading data has got further than before. With search indexes,
    a small snapshot can load for hours."""
    for status in statuses:
        if status.serving is ServingState.REBUILDING:
            # The offset is compared first, so the load of a newer snapshot counts from its first byte.
            position = (status.applied_offset << 64) + (status.engine_loaded_bytes or 0)
            deadline.extend_if_advanced(position, status.node)


def describe_states(nodes: Iterable[NodeId], statuses: Mapping[NodeId, NodeStatus]) -> str:
    """Describe the state of each of `nodes`, for the message of a timeout."""
    return ", ".join(f"{node} {_describe_state(statuses.get(node))}" for node in nodes)


def _describe_state(status: NodeStatus | None) -> str:
    """Describe a node's state in the words that follow its id. None means that it has not answered."""
    if status is None:
        return "does not answer"
    return f"is {status.serving}" + (" and may not vote yet" if status.recovering else "")
