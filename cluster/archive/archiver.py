"""Archives a shard's log while this node is its primary, and keeps the log that is not archived yet.

1. Archiving never delays a write. After an error the primary starts a new session, with backoff.
2. Every member keeps a log reader open at the end of the archive, which it learns from the time marks. So the
   next primary can continue the archive, unless it is too far behind (shard/log_reader.py).
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from azimuth.cluster.archive.completeness import CompletenessLog
from azimuth.cluster.archive.marks import MarkKind
from azimuth.cluster.archive.session import ArchiveSetup, ArchiveWorker, NodeParts, Session
from azimuth.cluster.archive.takeover import OTHER_COPY, WAITING
from azimuth.cluster.archive.time_marker import Execute, TimeMarker
from azimuth.cluster.archive.writer import ArchivePolicy, Progress
from azimuth.cluster.archive.writer_records import OWNER_CHANGED
from azimuth.cluster.node.part import Part
from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.shard.log_reader import LogReader
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.types import Offset, Term

LAG_MS_MAX: Final = 60_000
HURRY_US: Final = 2_000_000
HURRIED_RETRY_US: Final = 500_000


class Archiver(Part):
    """A node's archiving: its settings, its time marks, its current session and its health."""

    def __init__(self, node: NodeParts, execute: Execute) -> None:
        """Create the archiver, which is off until `configure` is called. `execute(words, on_reply)` runs a
        command on the primary's engine."""
        self.marker = TimeMarker(node.context, execute, node.wall_ms)
        self.hurried_ms = 0  # when the current series of calls to `hurry` began, in Unix time
        self.failures = 0
        self.failure = ""  # why the last session ended, until one stores something
        self._node = node
        self._context = node.context
        self._now_us = node.context.host.now_us
        self._setup: ArchiveSetup | None = None
        self._worker: ArchiveWorker | None = None  # exists while this node archives
        self._session: Session | None = None
        self._kept: LogReader | None = None
        self._completeness = CompletenessLog()
        self._started_us = self._failed_us = self._hurry_until_us = 0
        self._backoff_us = 0  # the delay between the last failure and the next session

    @property
    def is_enabled(self) -> bool:
        return self._setup is not None

    @property
    def is_active(self) -> bool:
        """Whether this node is responsible for its shard's archive now."""
        return self._worker is not None

    def configure(self, setup: ArchiveSetup | None) -> None:
        """Turn archiving on with `setup`, or off if it is None."""
        if setup is None and self.is_active:
            self.marker.write(MarkKind.LAST)
        self.stop()
        self._setup = setup
        if setup is None:
            self.marker.forget()
            self._keep_log(None)
        elif self._context.is_primary:
            self._start(setup)

    def on_serving_changed(self, serving: Serving) -> None:
        if not self._context.is_primary:
            self.stop()
            self.marker.forget()  # a snapshot may have replaced the data
        elif self._setup is not None and not self.is_active:
            self._start(self._setup)
            self._context.host.call_soon(self.marker.on_promoted)

    def _start(self, setup: ArchiveSetup) -> None:
        self._worker, self._started_us = setup.open_worker(), self._now_us()
        self._backoff_us = 0
        self._set_timer(self._worker)

    def on_stop(self) -> None:
        self.stop()

    def stop(self) -> None:
        """Stop archiving until this node is promoted or configured again."""
        self._end_session()
        if self._worker is not None:
            self._worker.close()
        self._worker, self.failure = None, ""

    # -- the log --

    def on_committed(self, entries: Sequence[Entry]) -> None:
        self._completeness.on_committed(entries, self._node.incomplete_reason())
        self._completeness.forget_before(self._context.raft.first_index)
        if self._setup is None:
            return
        for entry in entries:
            self.marker.on_committed(entry)
        index, offset, _ = self.marker.archived
        if self._kept is None or self._kept.position.index != index:
            self._keep_log(StreamPoint(index, Term(0), offset, 0))  # never read, so it needs no checksum

    def _keep_log(self, position: StreamPoint | None) -> None:
        if self._kept is not None:
            self._kept.close()
        self._kept = None if position is None else self._context.committed_log.read_after(position)

    def before_upload(self, seen: Offset) -> Offset:
        """Prepare for a bulk load whose caller has seen the shard's data at offset `seen`. Returns the
        current offset if only time marks have followed, and otherwise `seen`."""
        self.marker.pause_for_upload()
        committed = self._context.replica.commit_offset
        return committed if seen <= committed and self.marker.only_marks_since(seen) else seen

    # -- sessions --

    def _set_timer(self, worker: ArchiveWorker) -> None:
        self._context.host.call_later(self.marker.delay_us(), partial(self._on_timer, worker))

    def _on_timer(self, worker: ArchiveWorker) -> None:
        if self._worker is worker:
            self._set_timer(worker)
            self._context.host.call_soon(partial(self._work, worker))  # after the new entries are applied

    def _work(self, worker: ArchiveWorker) -> None:
        setup, now_us = self._setup, self._now_us()
        if self._worker is not worker or setup is None or self._context.moves.awaits_owners:
            return
        self.marker.on_timer()
        is_hurried = now_us < self._hurry_until_us
        if self._session is not None:
            if is_hurried:
                self._session.flush_soon()
            self._session.poll()
        elif now_us - self._failed_us >= min(
            self._backoff_us, HURRIED_RETRY_US if is_hurried else self._backoff_us
        ):
            on_failed = partial(self._on_failed, setup.policy)
            self._session = Session(
                self._node,
                self.marker,
                self._completeness,
                setup,
                worker,
                on_stored=self._on_stored,
                on_failed=on_failed,
            )

    def _end_session(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            session.close()

    def _on_stored(self) -> None:
        if self.failure:
            self._context.log.info("archive_resumed")
        self.failure, self._backoff_us = "", 0

    def _on_failed(self, policy: ArchivePolicy, reason: str) -> None:
        self._end_session()
        if reason == OWNER_CHANGED:  # the next session finds out whether this copy is the owner
            return
        self._backoff_us = min(max(policy.retry_us, 2 * self._backoff_us), policy.retry_us_max)
        if not self.failure:
            self._context.log.warning("archive_failed", reason=reason)
        self.failures, self.failure, self._failed_us = self.failures + 1, reason, self._now_us()

    def hurry(self) -> None:
        """Store every new entry at once for the next seconds, and retry sooner after an error."""
        if self._now_us() >= self._hurry_until_us:
            self.hurried_ms = self._node.wall_ms()
            self.marker.settled_ms = 0  # commands in flight must precede the mark that counts
        self._hurry_until_us = self._now_us() + HURRY_US
        if self.is_active and self.marker.last_ms // 1000 < self._node.wall_ms() // 1000:
            self.marker.write(MarkKind.REGULAR)  # makes the current whole second restorable

    # -- health --

    def lag_ms(self) -> int:
        """Return the age of the newest time that can be restored. If there is none, return how long this
        node has been archiving. The time marks of an idle shard do not count as lag."""
        progress = self._progress()
        archived_ms = max(self.marker.archived.time_ms, 0 if progress is None else progress.idle_ms)
        return max(0, self._node.wall_ms() - archived_ms) if archived_ms else self._active_ms()

    @property
    def backlog_done(self) -> int:
        """A number that changes while this node stores a base snapshot, catches up with its log, or waits for
        the last writer."""
        return 0 if self._session is None or self.failure == OTHER_COPY else self._session.backlog_done

    def _progress(self) -> Progress | None:
        return None if self._session is None else self._session.progress

    def lost_ms(self) -> int:
        """Return the last archived time of the data that the shard has lost with all its disks. Returns 0 if
        there are none."""
        progress = self._progress()
        return 0 if progress is None else progress.history.lost_ms

    def _active_ms(self) -> int:
        return (self._now_us() - self._started_us) // 1000

    def problem(self) -> str:
        """Describe why the shard's archive is not current, or return "" if it is or this node is not
        responsible for it."""
        if not self.is_active:
            return ""
        if self.failure:
            return f"it cannot archive the log ({self.failure})"
        if self._session is not None and self._session.is_waiting:
            return WAITING
        if min(self.lag_ms(), self._active_ms()) > LAG_MS_MAX:
            cause = self.marker.failure or "the store is slow, or a base snapshot is being uploaded"
            return f"the log archive is {self.lag_ms() // 1000} s behind ({cause})"
        if (progress := self._progress()) is None:
            return ""
        if progress.prune_failure:
            return f"it cannot delete expired objects of the log archive ({progress.prune_failure})"
        return progress.store_warning
