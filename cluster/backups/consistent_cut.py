"""A node's steps of a consistent cut, which commands/consistent_cut.py coordinates. Pure.

1. A primary that *holds* proposes no effects, so it acknowledges no later write. Its engine keeps executing
   commands, and reads of unchanged keys are answered. The native path does not get the log meanwhile.
2. A hold ends by itself after the requested time, and with any change of the serving state.
3. One node of each shard *saves* its committed state as an ordinary snapshot. Only the choice of that state
   happens during the hold. A primary replays its log if memory allows, because a fork would delay clients.
4. A saved snapshot is kept until the command discards it. That of a killed command is kept for `KEEP_US`.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.runtime.pb.admin_pb2 import CutReply, CutRequest, ShardState
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.slot_ownership import decode_record
from azimuth.cluster.shard.snapshot.fork_job import can_fork
from azimuth.cluster.shard.snapshot.job import SnapshotJob
from azimuth.cluster.shard.snapshot.manager import OnSnapshot, ShardSnapshots
from azimuth.cluster.shard.snapshot.manifest import Snapshot

HOLD_MS_MAX: Final = 5_000
CATCH_UP_S: Final = 2.0
RESERVE_US: Final = 5_000_000
KEEP_US: Final = 12 * 3_600_000_000  # the other shards may be downloaded first
SAVED_MAX: Final = 4

WaitUntil = Callable[[Callable[[], object], float], Awaitable[bool]]


def state_of(snapshot: Snapshot) -> ShardState:
    """Return the committed state that `snapshot` has."""
    return _state(snapshot.offset, snapshot.stream_crc32c, snapshot.moves)


def _state(offset: int, crc: int, moves: str) -> ShardState:
    version = decode_record(bytes.fromhex(moves)).version if moves else 0
    return ShardState(offset=offset, stream_crc32c=crc, slots_version=version)


@dataclass(slots=True)
class _Saved:
    """The snapshot of one cut. Its job is running while it has neither a `snapshot` nor a `failure`."""

    snapshots: ShardSnapshots
    snapshot: Snapshot | None = None
    failure: str = ""
    waiters: list[Callable[[], None]] = field(default_factory=list)

    def finish(self, snapshot: Snapshot | None, failure: str) -> None:
        """Record the job's result, or with None discard the snapshot, also one that is finished later."""
        if self.failure:
            self.snapshot, snapshot, failure = snapshot, None, self.failure
        if self.snapshot is not None:
            self.snapshots.release(self.snapshot)
        self.snapshot, self.failure = snapshot, failure
        while self.waiters:
            self.waiters.pop()()


class ConsistentCuts(Part):
    """The holds and the saved snapshots of one node, by the id of their cut."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._holds: set[int] = set()
        self._saved: dict[int, _Saved] = {}
        self._job: SnapshotJob | None = None  # set until it has chosen its position

    @property
    def is_holding(self) -> bool:
        """Whether the primary must propose no effects. Its fork for a cut pauses them by itself, but first
        has to commit those that the file will have."""
        job = self._job
        return bool(self._holds) and (job is None or job.over or job.target is not None)

    def on_start(self) -> None:
        self._holds.clear()
        for cut in list(self._saved):
            self._discard(cut)

    def on_serving_changed(self, serving: Serving) -> None:
        if self._holds:
            self._holds.clear()
            self._context.call_later(0, self._context.replica.resume_writes)

    async def answer(self, request: CutRequest, wait_until: WaitUntil) -> CutReply:
        """Take one step of a cut. The caller must confirm the node's leadership after a RELEASE."""
        match request.step:
            case CutRequest.PREPARE:
                return await self._prepare(request, wait_until)
            case CutRequest.HOLD:
                return await self._hold(request, wait_until)
            case CutRequest.SAVE:
                return await self._save(request, wait_until)
            case CutRequest.RELEASE:
                return self._release(request.cut)
            case _:
                self._end_hold(request.cut)
                self._discard(request.cut)
                return CutReply()

    def _has_committed(self, index: int) -> bool:
        self._context.fetch_progress()
        return self._context.replica.stream.index >= index

    async def _prepare(self, request: CutRequest, wait_until: WaitUntil) -> CutReply:
        context = self._context
        if not await wait_until(partial(self._has_committed, request.index), CATCH_UP_S):
            return CutReply(refusal="it has not yet applied all that its shard has committed")
        if context.snapshots is None or not can_fork(context.replica):
            return CutReply(refusal="its engine is not serving")
        context.snapshots.reserve(RESERVE_US)
        return CutReply(is_busy=not context.snapshots.is_idle)

    async def _hold(self, request: CutRequest, wait_until: WaitUntil) -> CutReply:
        context, hold_ms = self._context, min(request.hold_ms, HOLD_MS_MAX)
        context.raft.reclaim_log()
        if context.served_term() is None:
            return CutReply(refusal="it is no longer the primary")
        self._holds.add(request.cut)
        context.call_later(hold_ms * 1000, partial(self._end_hold, request.cut))
        index = context.raft.last_index
        if not await wait_until(partial(self._has_committed, index), hold_ms / 1000):
            return CutReply(refusal="its last writes were not committed in time")
        context.announce_commit()
        return CutReply(index=index)

    async def _save(self, request: CutRequest, wait_until: WaitUntil) -> CutReply:
        context, timeout_s = self._context, min(request.hold_ms, HOLD_MS_MAX) / 1000
        if not await wait_until(partial(self._has_committed, request.index), timeout_s):
            return CutReply(refusal="it did not receive the last writes in time")
        if (snapshots := context.snapshots) is None or not snapshots.is_idle:
            return CutReply(refusal="it is taking another snapshot")
        for cut in [*list(self._saved)[: 1 - SAVED_MAX], request.cut]:
            self._discard(cut)
        saved = self._saved[request.cut] = _Saved(snapshots)
        context.call_later(KEEP_US, partial(self._discard, request.cut))
        neighbours = {node.shard for node in context.topology.nodes if node.host == context.spec.host}
        replays = context.is_primary and snapshots.expects_replay_to_work(len(neighbours))
        snapshots.take(saved.finish, needs_digest=replays, is_urgent=True)
        job = snapshots.job
        if job is not None and job.target is None:
            self._job = job
            context.replica.resume_writes()  # see `is_holding`
            await wait_until(lambda: job.over or job.target is not None, timeout_s)
            self._job = None
        if (snapshot := saved.snapshot) is not None:
            return CutReply(state=state_of(snapshot), slots=snapshot.slots)
        if saved.failure or job is None or (target := job.target) is None:
            return CutReply(refusal=saved.failure or "its snapshot did not begin in time")
        point, origin = target.point, target.origin
        return CutReply(state=_state(point.offset, point.crc, origin.moves), slots=origin.slots)

    def _release(self, cut: int) -> CutReply:
        if cut not in self._holds:
            return CutReply(refusal="its hold has lapsed")
        context, stream = self._context, self._context.replica.stream
        version = context.moves.record.version
        state = ShardState(offset=stream.offset, stream_crc32c=stream.crc, slots_version=version)
        self._end_hold(cut)
        return CutReply(state=state)

    def _end_hold(self, cut: int) -> None:
        if cut in self._holds:
            self._holds.remove(cut)
            self._context.replica.resume_writes()

    def _discard(self, cut: int) -> None:
        if (saved := self._saved.pop(cut, None)) is not None:
            saved.finish(None, "the snapshot was discarded")

    def take(self, cut: int, on_done: OnSnapshot) -> None:
        """Request the snapshot that was saved for `cut`, like `ShardSnapshots.take`."""
        if (saved := self._saved.get(cut)) is None:
            on_done(None, "it no longer has the snapshot that it had begun")
        elif saved.failure:
            on_done(None, saved.failure)
        elif saved.snapshot is None:
            saved.waiters.append(partial(self.take, cut, on_done))
        elif saved.snapshots.kept_as(saved.snapshot.name) is None:
            on_done(None, "the snapshot was deleted for lack of disk space, or was damaged")
        else:
            saved.snapshots.hold(saved.snapshot)
            on_done(saved.snapshot, "")
