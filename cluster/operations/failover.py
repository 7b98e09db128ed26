"""`azimuth failover`: a planned change of a shard's primary.

No write is left in doubt: the old primary holds back new commands, waits until all executed ones have
committed, and only then transfers leadership.

The write pause is measured on this process's clock, from the request to the old primary until the new one
began to serve. The new primary reports how long it has been serving, so the poll interval does not matter.
The request's latency is included, so the result is an upper bound.
"""

from collections.abc import Collection
from dataclasses import dataclass

from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.operations.admin import Admin, Unreachable
from azimuth.cluster.operations.cluster_status import describe_states
from azimuth.cluster.operations.find_primary import find_primary
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.settings import effective_topology
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.types import NodeId, ShardId

READY_S = 60.0  # timeout for the next primary to apply what was committed at the time of the request
TAKE_OVER_S = 15.0
POLL_S = 0.005


@dataclass(frozen=True, slots=True)
class FailedOver:
    shard: ShardId
    old: NodeId
    new: NodeId  # equal to `old` if the target was already the primary
    stopped_ms: float  # upper bound of the write pause


def fail_over(
    platform: Platform,
    admin: Admin,
    shard_id: str,
    on_progress: Progress,
    to: str | None = None,
    avoid: Collection[NodeId] = (),
) -> FailedOver:
    """Make the node `to` the shard's primary, and wait until it serves.

    `to` defaults to the most caught-up replica outside `avoid`. On failure, raises ConfigError or
    LaunchError, and the old primary keeps serving.
    """
    shard = check_shard(platform, shard_id)
    if to is not None:
        _check_target(platform, shard, to)
    old = find_primary(admin, platform, shard)
    if old is None:
        raise LaunchError(f"shard {shard} has no primary now; `azimuth status` says why")
    if old == to:
        return FailedOver(shard, old, old, 0.0)
    check_has_successor(platform, shard, [old, *avoid])
    new = _wait_ready(platform, admin, old, NodeId(to) if to else None, avoid, on_progress)
    begin, waiter = 0.0, platform.clock.waiter(TAKE_OVER_S, poll_s=POLL_S)
    on_progress(f"shard {shard}: {old} hands over to {new}")
    refusal = "it does not answer"
    while not waiter.deadline.has_passed:
        asked = platform.clock.monotonic()
        try:
            reply = admin.transfer(old, new)
            refusal = "the transfer did not complete" if reply.accepted else reply.reason
            if reply.is_final:
                break
            begin = begin or (asked if reply.accepted else 0.0)
        except Unreachable:
            pass  # the request may still have arrived
        if (since := _await_primary(admin, old, new, waiter)) is not None:
            return FailedOver(shard, old, new, 1000 * max(0.0, since - (begin or asked)))
        if not waiter.deadline.has_passed and new not in admin.statuses([new]):
            refusal = f"{new} does not answer"  # another attempt would pause the writes again
            break
    raise LaunchError(f"{old} still leads shard {shard}, and could not hand over to {new}: {refusal}")


def check_shard(platform: Platform, shard_id: str) -> ShardId:
    known = [shard.id for shard in platform.topology.shards]
    if shard_id not in known:
        raise ConfigError(f"there is no shard {shard_id!r}; there are {', '.join(known)}")
    return ShardId(shard_id)


def check_has_successor(platform: Platform, shard: ShardId, gone: Collection[NodeId]) -> None:
    """Raise LaunchError if every node of the shard that has an engine is in `gone`."""
    able = [node.id for node in platform.topology.shard(shard).nodes if not node.journal_only]
    if all(node in gone for node in able):
        raise LaunchError(
            f"shard {shard} has no replica that could serve in place of {', '.join(able)}: "
            f"run `azimuth replica add {shard}` first"
        )


def _check_target(platform: Platform, shard: ShardId, to: str) -> None:
    able = [n.id for n in platform.topology.shard(shard).nodes if not (n.journal_only or n.joining)]
    if to not in able:
        platform.node(to)
        raise ConfigError(f"{to} cannot lead shard {shard}; these can: {', '.join(able)}")


def _wait_ready(
    platform: Platform,
    admin: Admin,
    old: NodeId,
    to: NodeId | None,
    avoid: Collection[NodeId],
    on_progress: Progress,
) -> NodeId:
    """Wait until a replica has caught up with the primary `old`, and return that replica.

    Only the replica `to` is considered if it is given, otherwise any replica that is not in `avoid`. Caught
    up means that the replica has applied everything that was committed when the wait began. A failover to a
    lagging replica would stall writes, and a recovering one may not campaign. A replica that is slow or has a
    skewed clock is chosen only if there is no other. Replicas in the preferred region come first, and those
    in a drained zone are never chosen.
    """
    shard = platform.topology.shard(platform.node(old).shard)
    engines = [node.id for node in shard.nodes if not (node.journal_only or node.joining)]
    able = [to] if to else [node for node in engines if node != old and node not in avoid]
    committed, awaited = None, to or "another member with an engine"
    outcome = f"{old} remains the primary of shard {shard.id}"
    waiter = platform.clock.waiter(
        READY_S, poll_s=POLL_S, error=LaunchError, advice=outcome, on_progress=on_progress
    )
    while True:
        answers = admin.statuses([old, *able])
        if committed is None and old in answers:
            committed = answers[old].commit_offset
        drained = sorted({it.az for node, it in answers.items() if node != old and it.is_drained})
        answers = {node: it for node, it in answers.items() if node == old or not it.is_drained}
        replicas = [it for node, it in answers.items() if node != old and it.is_replica and not it.recovering]
        healthy = [answer for answer in replicas if not answer.has_gray_failure]
        ready = [answer for answer in healthy or replicas if answer.applied_offset >= (committed or 0)]
        if ready:
            is_preferred = effective_topology(platform).regions.is_preferred
            return max(ready, key=lambda it: (is_preferred(it.az), it.applied_offset)).node
        if not any(node in answers for node in able):
            why = f"{', '.join(drained)} is drained" if drained else f"{awaited} does not answer"
            raise LaunchError(f"{outcome}: {why}")
        waiter.sleep_or_raise(f"{awaited} to catch up", describe_states(able, answers))


def _await_primary(admin: Admin, old: NodeId, new: NodeId, waiter: Waiter) -> float | None:
    """Wait for the failover from the node `old` to the node `new` to finish.

    Returns the time at which `new` began to serve as primary, on the monotonic clock. Returns None
    if `old` remains primary or the deadline of `waiter` passes.
    """
    for _ in waiter.polls():
        status = admin.statuses([new]).get(new)
        received_at = admin.clock.monotonic()
        if status is not None and status.is_primary:
            return received_at - status.serving_us / 1e6
        left = admin.statuses([old]).get(old)
        if left is not None and left.is_primary and not left.handing_over:
            return None
    return None
