"""Copies a primary's committed log and base snapshots to the archive, until the first error.

A session continues the archive where it ends, whichever node wrote it. If this node's log does not continue
it, the session begins a new generation from the oldest snapshot that the log does continue. One request to
the worker is outstanding at a time, so a slow store holds back only the session's log reader.

If the log has another history than the archive, the shard has lost all its disks and has started again. The
new generation is then marked as a new history (archive/histories.py). So is a generation after a gap,
if another running copy of the cluster has written the end of the archive.

A session changes nothing while another copy of the cluster may be writing the archive (takeover.py).
"""

import hashlib
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.archive.completeness import CompletenessLog
from azimuth.cluster.archive.copy_ids import CopyIds
from azimuth.cluster.archive.layout import BaseHeader
from azimuth.cluster.archive.takeover import (
    FLUSHES_OVERDUE,
    OTHER_COPY,
    is_successor,
    own_record,
)
from azimuth.cluster.archive.time_marker import TimeMarker
from azimuth.cluster.archive.writer import ArchiveEnd, ArchivePolicy, LastWriter, Progress, ShardWriter
from azimuth.cluster.migration.completeness import incomplete_reason_of
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.shard.log_reader import LOG_START, DataReplaced, LogPositionGone, LogReader, OtherLog
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord, decode_record
from azimuth.cluster.shard.routing.slots import parse_slot_range, ranges_of
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot
from azimuth.cluster.shard.snapshot.store import SnapshotFiles
from azimuth.cluster.types import Index, Offset
from azimuth.cluster.wal.format import Directory

READS_MAX: Final = 8  # of the log for one request, so that catching up does not delay the event loop
CATCH_UP_PAUSE_US: Final = 1_000
SNAPSHOT_RETRY_US: Final = 600_000_000
EMPTY_BASE: Final = BaseHeader(Offset(0), 0, 0, hashlib.sha256().hexdigest(), "")


class ArchiveWorker(Protocol):
    """A `ShardWriter` that runs outside the node's event loop."""

    def run[T](self, work: Callable[[ShardWriter], T], on_done: Callable[[T | Exception], None]) -> None:
        """Call `work`, which can be pickled, and pass its result or error to `on_done`. Calls keep their
        order."""
        ...

    def close(self) -> None:
        """Stop the worker. The outstanding work may or may not be done."""
        ...


@dataclass(frozen=True, slots=True)
class ArchiveSetup:
    """The archive settings of a cluster, and the way to reach its store."""

    open_worker: Callable[[], ArchiveWorker]
    retention_ms: int
    policy: ArchivePolicy = field(default_factory=ArchivePolicy)


@dataclass(frozen=True, slots=True)
class NodeParts:
    """The parts of a node that archiving uses."""

    context: NodeContext
    files: SnapshotFiles | None
    wall_ms: Callable[[], int]
    modules: Callable[[], Mapping[str, int]]  # returns those that the shard's data need
    incomplete_reason: Callable[[], str]  # returns why the committed data are incomplete, or ""
    origin_id: Callable[[], int]  # returns that of the history record
    loss_accepted_ms: Callable[[], int]  # returns when an operator last gave up the shard's data, or 0
    clock_skew_ms: Callable[[], int]  # returns how far this node's clock is ahead of most other members
    copy_ids: CopyIds


@dataclass(slots=True)
class _BaseUpload:
    header: BaseHeader
    snapshot: Snapshot | None  # None for a shard without data
    parts_done: int = 0


class Session:
    """One attempt to keep a shard's archive current. It ends with `close`, or by calling `on_failed`."""

    def __init__(
        self,
        node: NodeParts,
        marker: TimeMarker,
        completeness: CompletenessLog,
        setup: ArchiveSetup,
        worker: ArchiveWorker,
        *,
        on_stored: Callable[[], None],
        on_failed: Callable[[str], None],
    ) -> None:
        self.backlog_done = 0  # requests after which more work was already waiting
        self.is_waiting = False  # the archive's owner may be another running copy
        self._writes: frozenset[tuple[int, int]] | None = None  # `last_writes`, when they were first read
        self._writes_read_us = 0
        self._have_writers_stopped = self._was_displaced = False
        self._last_writer: LastWriter | None = None  # set until this session takes over
        self._node = node
        self._context = node.context
        self._snapshots = node.context.snapshots
        self._marker = marker
        self._completeness = completeness
        self._setup = setup
        self._policy = setup.policy
        self._worker = worker
        self._on_stored = on_stored
        self._on_failed = on_failed
        self._now_us = node.context.host.now_us
        self._reader: LogReader | None = None
        self._upload: _BaseUpload | None = None
        self._progress: Progress | None = None
        self._newest_end: ArchiveEnd | None = None  # of the archive, when the session began
        self._defective_end: ArchiveEnd | None = None  # is being compared with the log
        self._gap: tuple[int, str] | None = None  # its start and cause; logged when the archive continues
        self._is_busy = self._is_closed = self._was_batch_full = False
        self._log_has_turn = self._is_first_turn = True
        self._last_prune_us = 0
        self._resumed_us = self._next_flush_us = self._next_prune_us = self._next_snapshot_us = 0
        self._run(ShardWriter.resume, self._on_resumed)

    @property
    def progress(self) -> Progress | None:
        """The writer's last report about the current generation."""
        return self._progress

    def close(self) -> None:
        self._is_closed = True
        self._close_reader()
        self._end_upload()

    def flush_soon(self) -> None:
        self._next_flush_us = 0

    def poll(self) -> None:
        """Send the worker its next request, if it is idle and there is work. Log entries take turns with
        base snapshots and pruning."""
        if self._is_busy or self._is_closed:
            return
        if self._last_writer is not None:
            self._take_over_or_wait(self._last_writer)
            return
        if self._defective_end is not None:
            self._compare_with_log(self._defective_end)
            return
        steps = (self._maybe_append, self._maybe_upload_or_prune)
        self._log_has_turn = not self._log_has_turn
        any(step() for step in (steps if self._log_has_turn else reversed(steps)))

    # -- requests --

    def _run[T](self, work: Callable[[ShardWriter], T], on_result: Callable[[T], None]) -> None:
        self._is_busy = True
        self._worker.run(work, partial(self._on_done, on_result))

    def _on_done[T](self, on_result: Callable[[T], None], result: T | Exception) -> None:
        if self._is_closed:
            return
        if isinstance(result, Exception):
            self._on_failed(str(result))
            return
        self._is_busy = False
        on_result(result)

    def _on_progress(self, progress: Progress) -> None:
        before, self._progress = self._progress, progress
        if progress.copy_id:
            self._node.copy_ids.announce(progress.copy_id)
        if progress.archived.time_ms:
            self._marker.archived = progress.archived
            if self._gap is not None:
                self._context.log.warning("archive_gap", after_ms=self._gap[0], reason=self._gap[1])
                self._gap = None
            if before is not None and before.archived != progress.archived:
                self._on_stored()
        self._log_changes(before, progress)
        has_backlog = self._was_batch_full or self._upload is not None
        self.backlog_done += has_backlog
        if has_backlog or progress.is_pruning or not self._next_flush_us:
            self._context.call_later(CATCH_UP_PAUSE_US, self.poll)

    def _log_changes(self, before: Progress | None, progress: Progress) -> None:
        log = self._context.log
        if before is not None and progress.repairs > before.repairs:
            log.warning("archive_repaired")
        if progress.prune_failure and not (before and before.prune_failure):
            log.warning("archive_pruning_failed", reason=progress.prune_failure)
        if progress.store_warning and not (before and before.store_warning):
            log.warning("archive_store_unsuitable", reason=progress.store_warning)

    # -- where to start --

    def _on_resumed(self, end: ArchiveEnd | None) -> None:
        self._newest_end = end
        self._run(ShardWriter.last_writer, self._on_last_writer)

    def _on_last_writer(self, last: LastWriter) -> None:
        if self._last_writer is not None and self._last_writer.owner_id != last.owner_id:
            self._writes = None  # the new owner may be this copy
        self._resumed_us, self._last_writer = self._now_us(), last
        self._marker.write_unless_paused()
        if self._writes is not None:
            self._run(ShardWriter.last_writes, self._on_last_writes)

    def _on_last_writes(self, writes: frozenset[tuple[int, int]]) -> None:
        assert self._last_writer is not None
        if self._last_writer.owner_id in self._node.copy_ids.known:
            return
        if self._writes is None:
            self._writes, self._writes_read_us = writes, self._now_us()
        elif self._writes != writes:
            self._was_displaced = self._last_writer.stopped_id in self._node.copy_ids.known
            self._run(ShardWriter.record_conflict, self._on_conflict_recorded)
            return
        else:
            self.is_waiting = True
        read_ms = self._agreed_ms() - (self._now_us() - self._resumed_us) // 1000
        waited_ms = (self._resumed_us - self._writes_read_us) // 1000
        overdue_ms = FLUSHES_OVERDUE * self._policy.flush_us // 1000
        self._have_writers_stopped = all(
            max(read_ms - time_ms, waited_ms) > idle_ms + overdue_ms for time_ms, idle_ms in writes
        )

    def _on_conflict_recorded(self, _: None) -> None:
        if not self._was_displaced:
            self._on_failed(OTHER_COPY)

    def _take_over_or_wait(self, last: LastWriter) -> None:
        """Become the shard's writer if no other running copy of the cluster can own the archive. Otherwise
        read the archive again from time to time."""
        node, known = self._node, self._node.copy_ids.known
        if self._marker.confirmed_us < self._resumed_us:  # a later mark proves that this log is the newest
            return
        new_id = max(node.wall_ms(), last.owner_id, *known) + 1
        if last.owner_id in known:
            self._take_over(last.owner_id)
        elif self._was_displaced or node.loss_accepted_ms() >= last.time_ms:
            self._take_over(new_id)
        elif self._have_writers_stopped or is_successor(self._context, last):
            self._take_over(new_id, stopped_id=last.owner_id)
        elif self._writes is None:
            self._run(ShardWriter.last_writes, self._on_last_writes)
        elif self._now_us() - self._resumed_us >= self._policy.flush_us // FLUSHES_OVERDUE:
            self.backlog_done += 1
            self._run(ShardWriter.resume, self._on_resumed)

    def _take_over(self, copy_id: int, stopped_id: int = 0) -> None:
        self._last_writer, self.is_waiting = None, False
        record, origin_id = own_record(self._context, self._node.wall_ms(), copy_id), self._node.origin_id()
        record = record._replace(stopped_id=stopped_id)
        self._run(partial(ShardWriter.take_over, record=record, origin_id=origin_id), self._on_taken_over)

    def _agreed_ms(self) -> int:
        """Return the Unix time by this node's clock, or by those of most members if that is earlier."""
        return self._node.wall_ms() - max(0, self._node.clock_skew_ms())

    def _on_taken_over(self, _: None) -> None:
        if (end := self._newest_end) is None:
            self._begin_generation(Index(0))
            return
        if end.origin_id != self._node.origin_id():
            self._find_earlier_history()
            return
        self._reader = self._context.committed_log.read_after(end.position)
        if end.defect:
            self._defective_end = end
        else:
            self._run(ShardWriter.progress, self._on_progress)

    def _compare_with_log(self, end: ArchiveEnd) -> None:
        """Begin a new generation after `end`, as soon as the log shows whether it has the same history."""
        assert self._reader is not None
        entries, gone = self._read(self._reader)
        if isinstance(gone, OtherLog):
            self._find_earlier_history()
        elif entries or gone is not None:
            self._gap = end.time_ms, end.defect
            self._begin_generation(gone.index if isinstance(gone, DataReplaced) else Index(0))

    def _find_earlier_history(self) -> None:
        self._close_reader()
        self._run(ShardWriter.find_earlier_history, self._on_earlier_history)

    def _on_earlier_history(self, end: ArchiveEnd | None) -> None:
        if end is not None and end.origin_id != self._node.origin_id():
            self._find_earlier_history()
            return
        if end is not None:
            self._reader, self._defective_end = self._context.committed_log.read_after(end.position), end
            return
        lost = self._newest_end
        if lost is None or not lost.owns_slots:  # a removed shard had the same id
            self._begin_generation(Index(0))
            return
        self._context.log.warning("archive_history_lost", until_ms=lost.time_ms)
        self._begin_generation(Index(0), lost.time_ms)

    def _begin_generation(self, index_min: Index, lost_ms: int = 0) -> None:
        """Begin a new generation from the oldest snapshot at or after `index_min` that the log continues.
        `lost_ms` is as for `ShardWriter.begin`."""
        self._defective_end = None
        context = self._context
        self._close_reader()
        self._end_upload()
        index_min = max(index_min, Index(context.raft.first_index - 1))
        kept = [] if self._snapshots is None else self._snapshots.kept
        snapshot = next((one for one in kept if index_min <= one.index <= context.replica.stream.index), None)
        if index_min == 0 and (snapshot is None or snapshot.index > 1):  # a restored file has index 1
            snapshot, start, record, ranges = None, LOG_START, SlotRecord(), list(context.shard.slots)
        elif snapshot is not None:
            record = decode_record(bytes.fromhex(snapshot.moves)) if snapshot.moves else SlotRecord()
            start, ranges = snapshot.point, [parse_slot_range(text) for text in snapshot.slots]
            if record.awaited or not (record.version or snapshot.offset):
                ranges = list(context.shard.slots)  # the snapshot is older than the log's first owners
        else:
            self._on_failed("this node has no snapshot that its log continues")
            return
        # The first shard's configuration also lists the slots of removed shards, which it does not own.
        slots = {slot for first, last in ranges for slot in range(first, last + 1)} - context.roster.orphans
        self._reader = self._context.committed_log.read_after(start)
        self._begin_upload(snapshot)
        self._progress, self._next_flush_us = None, 0
        initial = [str(each) for each in ranges_of(slots)]
        incomplete = "" if snapshot is None else incomplete_reason_of(snapshot.following, snapshot.slots)
        begin = partial(
            ShardWriter.begin,
            start=start,
            initial_slots=initial,
            record=record,
            lost_ms=lost_ms,
            incomplete=incomplete,
        )
        self._run(begin, self._on_progress)

    def _close_reader(self) -> None:
        if self._reader is not None:
            self._reader.close()

    # -- the log --

    def _maybe_append(self) -> bool:
        """Pass the next committed entries to the worker, and return whether there was anything to do."""
        reader, now_us = self._reader, self._now_us()
        assert reader is not None
        entries, gone = self._read(reader)
        self._was_batch_full = bool(entries) and not reader.has_caught_up
        has_unstored = self._progress is None or reader.offset > self._progress.archived.offset
        flush = gone is not None or (now_us >= self._next_flush_us and has_unstored)
        if not entries and not flush:
            return False
        may_defer = gone is None and self._next_flush_us > 0
        if flush:  # until a time can be restored, every batch is stored at once
            has_time = self._progress is not None and self._progress.archived.time_ms
            self._next_flush_us = now_us + (self._policy.flush_us if has_time else 1)
        append = partial(
            ShardWriter.append,
            entries=entries,
            end=reader.position,
            modules=self._node.modules(),
            flush=flush,
            may_defer=may_defer,
            incomplete=tuple(self._completeness.changes),
        )
        self._run(append, self._on_progress if gone is None else partial(self._on_log_ended, gone))
        return True

    def _read(self, reader: LogReader) -> tuple[list[Entry], LogPositionGone | None]:
        """Read a batch of entries. Also returns the reason if the log does not continue after them."""
        entries: list[Entry] = []
        if reader.position.index > self._context.replica.stream.index:
            return entries, OtherLog("the archive is ahead of the log")
        end = reader.offset + self._policy.batch_bytes
        try:
            for _ in range(READS_MAX):
                entries += reader.read(self._policy.batch_bytes)
                if reader.has_caught_up or reader.offset >= end:
                    break
        except LogPositionGone as gone:
            end_read = self._defective_end or self._newest_end
            if end_read and end_read.position == reader.position and self._is_of_other_copy(end_read):
                return entries, gone if isinstance(gone, DataReplaced) else OtherLog(OTHER_COPY)
            return entries, gone
        return entries, None

    def _is_of_other_copy(self, end: ArchiveEnd) -> bool:
        """Return whether two copies of the cluster have run, and this one is not known to have written
        `end`."""
        return end.conflict_id not in (0, *self._node.copy_ids.known)

    def _on_log_ended(self, gone: LogPositionGone, progress: Progress) -> None:
        if isinstance(gone, DataReplaced):
            self._begin_generation(gone.index)
        elif isinstance(gone, OtherLog):
            self._find_earlier_history()
        else:
            self._gap = progress.archived.time_ms, str(gone)
            self._begin_generation(Index(0))

    # -- base snapshots and pruning --

    def _maybe_upload_or_prune(self) -> bool:
        progress = self._progress
        if self._upload is None and progress is not None and progress.wants_base:
            self._choose_base(progress)
        if self._is_pruning_due():
            self._prune()
        elif self._upload is not None:
            self._continue_upload(self._upload)
        else:
            return False
        return True

    def _is_pruning_due(self) -> bool:
        """Return whether pruning gets the next request. It waits for the log and for a base snapshot, except
        for an occasional step, and for the first request of a session, because the store may be full."""
        now_us, progress = self._now_us(), self._progress
        if self._is_first_turn:
            return True
        is_overdue = now_us - self._last_prune_us >= self._policy.prune_retry_us
        if progress is not None and progress.prune_failure and not progress.is_pruning:
            return is_overdue
        has_work = (progress is not None and progress.is_pruning) or now_us >= self._next_prune_us
        return has_work and (is_overdue or not (self._was_batch_full or self._upload is not None))

    def _prune(self) -> None:
        self._is_first_turn, self._last_prune_us = False, self._now_us()
        self._next_prune_us = self._now_us() + self._policy.prune_us
        shards = [shard.id for shard in self._context.topology.shards]
        prune = partial(
            ShardWriter.prune,
            cutoff_ms=self._agreed_ms() - self._setup.retention_ms,
            shards=shards if self._context.shard.id == shards[0] else None,
        )
        self._run(prune, self._on_progress)

    def _choose_base(self, progress: Progress) -> None:
        """Start uploading the node's newest snapshot that the archive reaches. Asks for a snapshot if the
        node has none that is newer than the last base snapshot."""
        snapshots = self._snapshots
        if snapshots is None:
            return
        newer = [one for one in snapshots.kept if one.offset > (progress.base_offset or 0)]
        if reached := [one for one in newer if one.offset <= progress.archived.offset]:
            self._begin_upload(reached[-1])
        elif not newer and self._now_us() >= self._next_snapshot_us:
            self._next_snapshot_us = self._now_us() + SNAPSHOT_RETRY_US
            snapshots.take(
                lambda snapshot, reason: None if snapshot is None else snapshots.release(snapshot),
                needs_digest=False,
            )

    def _begin_upload(self, snapshot: Snapshot | None) -> None:
        header = EMPTY_BASE
        if snapshot is not None and self._snapshots is not None:
            self._snapshots.hold(snapshot)
            header = BaseHeader(
                Offset(snapshot.offset), snapshot.stream_crc32c, snapshot.size, snapshot.sha256,
                snapshot.engine_version,
            )  # fmt: skip
        self._upload = _BaseUpload(header, snapshot)

    def _end_upload(self) -> None:
        upload, self._upload = self._upload, None
        if upload is not None and upload.snapshot is not None and self._snapshots is not None:
            self._snapshots.release(upload.snapshot)

    def _continue_upload(self, upload: _BaseUpload) -> None:
        position = upload.parts_done * self._policy.part_bytes
        if upload.snapshot is None or position >= upload.header.size:
            self._run(
                partial(ShardWriter.finish_base, header=upload.header), partial(self._on_base_done, upload)
            )
            return
        assert self._node.files is not None, "it has snapshots"
        self._is_busy = True
        size = min(self._policy.part_bytes, upload.header.size - position)
        read = partial(_read_part, upload.snapshot.name + DATA_SUFFIX, position, size)
        self._node.files.run(read, partial(self._on_part_read, upload))

    def _on_part_read(self, upload: _BaseUpload, data: bytes | Exception) -> None:
        if self._is_closed:
            return
        if isinstance(data, Exception):
            self._on_snapshot_unreadable(upload, str(data))
            return
        add = partial(ShardWriter.add_part, header=upload.header, number=upload.parts_done, data=data)
        upload.parts_done += 1
        self._run(add, self._on_progress)

    def _on_base_done(self, upload: _BaseUpload, progress: Progress | None) -> None:
        if progress is None:
            self._on_snapshot_unreadable(upload, "it does not have its SHA-256")
            return
        self._end_upload()
        self._context.log.info("archive_base_stored", offset=upload.header.offset, bytes=upload.header.size)
        self._on_progress(progress)

    def _on_snapshot_unreadable(self, upload: _BaseUpload, reason: str) -> None:
        """End the session, and have the snapshot quarantined if it is damaged."""
        assert upload.snapshot is not None and self._snapshots is not None, "an empty base has no file"
        self._snapshots.reverify(upload.snapshot)
        self._on_failed(f"this node's {upload.snapshot.name} cannot be read: {reason}")


def _read_part(name: str, position: int, size: int, directory: Directory) -> bytes:
    with closing(directory.open(name)) as file:
        return file.read(position, size)
