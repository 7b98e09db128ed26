"""Makes the log archive reach the last acknowledged write, before nodes are stopped.

All nodes hold their clients' writes, and the primaries archive without delay. The archive is complete when
every shard reaches a whole second after the last write of any shard, because users restore to seconds.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.waiting import NO_TIMEOUT, CommandClock, Deadline, Waiter
from azimuth.cluster.runtime.pb.admin_pb2 import ArchiveReply
from azimuth.cluster.types import NodeId, ShardId

POLL_S: Final = 0.1
STALL_S: Final = 10.0  # how long a shard's archive may make no progress; enough for an election
NO_PRIMARY_S_MAX: Final = 30.0  # also on a slow machine, because a shard may have lost its majority
FAILURES_MAX: Final = 3


class ArchiveIncomplete(AzimuthError):
    """The log archive may lack writes that were acknowledged."""


def complete_archive(admin: Admin, shards: Sequence[ShardSpec], on_progress: Progress) -> int | None:
    """Hold the writes to `shards` and wait until the archive has all earlier ones.

    Returns the whole second that restores them all, in Unix milliseconds. Returns 0 if the cluster does not
    archive, and None if no node answers. The
    writes stay held for some seconds, in which the caller must stop the nodes. Raises ArchiveIncomplete.
    """
    nodes = [node.id for shard in shards for node in shard.nodes]
    statuses = admin.statuses(nodes)
    if not any(status.archive_enabled for status in statuses.values()):
        return 0 if statuses else None
    on_progress("completing the log archive")
    replies = admin.archive(nodes, pause_writes=True)
    watches = {shard.id: _Watch(shard, replies, admin.clock) for shard in shards}
    waiter = Waiter(NO_TIMEOUT, poll_s=POLL_S, clock=admin.clock)  # each shard has its own deadlines
    while True:
        waiter.sleep()
        replies = admin.archive(nodes, pause_writes=True)
        primaries = {shard: watch.update(replies) for shard, watch in watches.items()}
        wanted_ms = -(-max((it.settled_ms for it in primaries.values() if it), default=0) // 1000) * 1000
        waiting: dict[ShardId, str] = {
            shard: watches[shard].trouble()
            for shard, it in primaries.items()
            if it is None or not it.settled_ms or it.archived_ms < wanted_ms
        }
        if not waiting:
            return wanted_ms
        if all(waiting.values()):
            raise ArchiveIncomplete("; ".join(f"shard {shard}: {why}" for shard, why in waiting.items()))


def complete_and_verify(
    admin: Admin, shards: Sequence[ShardSpec], verify: Callable[[int], None], on_progress: Progress
) -> int:
    """Complete the archive of `shards` before their deletion, and call `verify` with the time that restores
    all their writes. Returns that time, or 0 without an archive. Raises ArchiveIncomplete.

    The logs must already keep clients from writing: by a stop of writes, or because a shard has no slots.
    """
    try:
        if (time_ms := complete_archive(admin, shards, on_progress)) is None:
            raise ArchiveIncomplete("no node answers")
        if time_ms:
            on_progress("verifying the log archive")
            verify(time_ms)
    except AzimuthError as error:
        raise ArchiveIncomplete(f"the log archive is incomplete ({error})") from None
    return time_ms


def verify_on_primary(admin: Admin, shard: ShardSpec, warn: Callable[[str], None], time_ms: int) -> None:
    """Have the primary of `shard` replay its archive up to `time_ms`, as a restore does. Raises
    ArchiveIncomplete if that fails, or if that node stops being the primary. Calls `warn` if the node could
    only compare checksums."""
    nodes, silence = [node.id for node in shard.nodes], Deadline(NO_PRIMARY_S_MAX, clock=admin.clock)
    waiter = Waiter(NO_TIMEOUT, poll_s=POLL_S, clock=admin.clock)  # the node ends a replay that hangs
    while not silence.has_passed:
        for node, reply in admin.verify_archive(nodes, time_ms).items():
            if reply.checksums_only:
                warn(
                    f"{node} lacked the memory to replay the log archive of shard {shard.id}, so only its "
                    "checksums were verified. `azimuth snapshot verify --to-time` replays it, if you give "
                    "a time at which the shard had slots"
                )
            if reply.verified:
                return
            if reply.failure:
                raise ArchiveIncomplete(f"{node} cannot replay it: {reply.failure}")
            if reply.active:  # a replay that kills its node must not be repeated on the others
                nodes = [node]
                silence.extend()
        waiter.sleep()
    raise ArchiveIncomplete(f"shard {shard.id} lost its primary during the verification")


class _Watch:
    """The progress of one shard's archive, as its nodes report it."""

    def __init__(self, shard: ShardSpec, replies: Mapping[NodeId, ArchiveReply], clock: CommandClock) -> None:
        self._nodes = [node.id for node in shard.nodes]
        self._failures_before = {node: reply.failures for node, reply in replies.items()}
        self._primary: tuple[NodeId, ArchiveReply] | None = None
        self._progress: object = None
        self._stall = Deadline(STALL_S * clock.slowness(), clock=clock)
        self._no_primary = Deadline(NO_PRIMARY_S_MAX, clock=clock)

    def update(self, replies: Mapping[NodeId, ArchiveReply]) -> ArchiveReply | None:
        """Record the latest replies, and return the primary's. Returns None unless exactly one node
        archives, because a deposed primary does not know the last writes."""
        active = [(node, replies[node]) for node in self._nodes if node in replies and replies[node].active]
        self._primary = active[0] if len(active) == 1 else None
        if self._primary is None:
            return None
        node, reply = self._primary
        if (node, reply.backlog_done) != self._progress:
            self._progress = node, reply.backlog_done
            self._stall.extend()
            self._no_primary.extend()
        return reply

    def trouble(self) -> str:
        """Return why there is no point in waiting longer, or ""."""
        is_stalled = self._stall.has_passed
        if self._primary is None:
            return "it has no primary" if is_stalled or self._no_primary.has_passed else ""
        node, reply = self._primary
        if reply.failure and reply.failures - self._failures_before.get(node, 0) >= FAILURES_MAX:
            return reply.failure
        if not is_stalled:
            return ""
        return reply.failure or ("the store is too slow" if reply.settled_ms else "it keeps writing")
