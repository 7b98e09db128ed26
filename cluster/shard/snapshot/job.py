"""The steps shared by the ways of getting a snapshot: fork_job.py, replay_job.py and copy_check.py. Pure.

1. A file counts only after it has been synced, checksummed and given a manifest.
2. A failed job removes its files. The files of an aborted job are removed by the next job before it starts.
3. A job that makes no progress for `STALL_US` fails, because a job that never ends would block all later
   ones. An engine reports no progress while it digests or saves, so its CPU time counts too, for at most
   `WORK_US_MAX`.
4. A job fails if the log lacks free space. The writer of the file stops at the log's reserve, and a timer
   ends the job if the log or another program has used the space meanwhile.

Left out: resuming a job after a restart of the node. It starts over.
"""

import errno
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import ClassVar

from azimuth.cluster.engine.forks import CheckIncomplete, DumpCheck
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.shard.snapshot import store
from azimuth.cluster.shard.snapshot.manifest import Snapshot, StreamPoint
from azimuth.cluster.shard.snapshot.store import Checksums, DumpValidation, SnapshotFiles
from azimuth.cluster.types import Index, Log
from azimuth.cluster.wal.format import Directory

NO_SPACE = "No space left on device"  # an engine reports ENOSPC only as this text
_DOES_NOT_FIT = "It does not fit on the disk beside the log"
FREE_SPACE_POLL_US = 50_000
STALL_US = 30_000_000
WORK_US_MAX = 1_800_000_000
PROGRESS_POLL_US = 5_000_000
WORK_US_MIN = PROGRESS_POLL_US // 100  # CPU time in one interval; an idle engine uses less


class Phase(Enum):
    BOOT = "boot"
    FILL = "fill"
    DIGEST = "digest"
    FORK = "fork"
    DUMP = "dump"
    CHECKSUM = "seal"
    REHEARSE = "rehearse"
    PUBLISH = "publish"
    OVER = "over"


@dataclass(frozen=True, slots=True)
class Origin:
    """The cluster, shard and slots that a snapshot belongs to."""

    cluster_id: str
    shard: str
    slots: tuple[str, ...]
    moves: str = ""  # the slot record in hex, as in a manifest
    modules: tuple[tuple[str, int], ...] = ()  # those that the snapshot's engine loads, as in a manifest
    following: str = ""  # the record of a migration from another server in hex, as in a manifest
    history: str = ""  # the history record in hex, as in a manifest


@dataclass(frozen=True, slots=True)
class Target:
    """The committed position that a snapshot covers, and the shard's state at that position."""

    point: StreamPoint
    origin: Origin
    members: str = ""  # as in a manifest
    members_index: int = 0


@dataclass(frozen=True, slots=True)
class JobServices:
    """The services that every snapshot job needs."""

    files: SnapshotFiles
    call_later: Callable[[int, Callable[[], None]], None]
    wall_ms: Callable[[], int]
    access: Callable[[], str]  # returns the encoded users and ACLs for the manifest
    has_free_space: Callable[[int], bool]  # whether so many bytes fit beside the log's reserve
    log: Log
    on_done: Callable[[Snapshot | None, str], None]  # gets the snapshot, or None and a one-line reason


class SnapshotJob(ABC):
    """A task that creates one snapshot. A subclass produces and verifies the data file."""

    method: ClassVar[str]  # for the event log

    def __init__(self, services: JobServices, phase: Phase, index: Index) -> None:
        """Create a job in its first `phase`. The log `index` names the temporary file."""
        self.phase = phase
        self.target: Target | None = None  # the position that the snapshot will cover, once it is chosen
        self.failed_in: Phase | None = None
        self.lacked_space = False  # there was too little disk space to start
        self.outgrew_space = False  # disk space ran out while the job was running
        self.done_bytes = self.total_bytes = 0  # of the effect stream that the job has to replay
        self._services = services
        self._files = services.files
        self._call_later = services.call_later
        self._log = services.log
        self._index = index
        self._temporary = store.temporary_name(index)
        self._published: Snapshot | None = None  # set once the files begin to get their final names
        self._validation: DumpValidation | None = None
        self._written_bytes = 0  # of the data file, when it was last measured

    @abstractmethod
    def _begin(self) -> None:
        """Start producing the data file. The files of earlier jobs have been removed."""

    @abstractmethod
    def _stop_engine(self) -> None:
        """End all work that an engine does for this job."""

    def start(self) -> None:
        self._files.run(store.sweep, self._on_swept)
        self._watch()

    def _on_swept(self, result: Exception | None) -> None:
        if not self.over:  # a failed sweep does not prevent the job
            self._begin()

    def abort(self) -> None:
        """Stop the job without calling `on_done`."""
        self.phase = Phase.OVER
        self._stop_engine()

    def _watch(self) -> None:
        """Fail the job if it makes no progress for `STALL_US`.

        Time is counted in polls, so that a pause of this process does not look like a hung job.
        """
        progress, cpu_us, idle_us, working_us = self._progress(), 0, 0, 0

        def check() -> None:
            nonlocal progress, cpu_us, idle_us, working_us
            if self.over:
                return
            before, progress = progress, self._progress()
            cpu_before_us, cpu_us = cpu_us, self._cpu_us()
            if progress != before:
                idle_us = working_us = 0
            elif cpu_us - cpu_before_us >= WORK_US_MIN:
                idle_us, working_us = 0, working_us + PROGRESS_POLL_US
            else:
                idle_us += PROGRESS_POLL_US
            if idle_us >= STALL_US or working_us >= WORK_US_MAX:
                self._fail(f"it made no progress for {(idle_us + working_us) // 1_000_000} s")
                return
            if self.phase is Phase.DUMP:
                self._files.run(store.temporary_bytes, self._on_measured)
            self._call_later(PROGRESS_POLL_US, check)

        self._call_later(PROGRESS_POLL_US, check)

    def _on_measured(self, size: int | Exception) -> None:
        if isinstance(size, int):
            self._written_bytes = size

    def _progress(self) -> tuple[object, ...]:
        """Return a value that changes as long as the job advances."""
        validated = None if self._validation is None else self._validation.progress
        return self.phase, self.done_bytes, self._written_bytes, validated

    def _cpu_us(self) -> int:
        """Return the CPU time of the engine that works only for this job, or 0 if there is none."""
        return 0

    def _validate(self, name: str, check: DumpCheck | None, on_valid: Callable[[Checksums], None]) -> None:
        """Sync and checksum the file `name`, and run `check` on it. Calls `on_valid` only if the check has
        passed, and fails the job otherwise."""
        self.phase = Phase.CHECKSUM
        validation = self._validation = DumpValidation(name, check)

        def on_step(result: Checksums | Exception | None) -> None:
            if result is None and not self.over:
                self._files.run(validation.step, on_step)
                return
            if check is not None:
                self._files.run(validation.close, self._on_cleaned_up)
            if result is None or self.over:
                return
            if isinstance(result, SnapshotInvalid):
                self._quarantine(name, index=self._index, reason=str(result))
                self._fail(f"its file is damaged: {result}")
            elif isinstance(result, CheckIncomplete):
                self._on_incomplete(result)
            elif isinstance(result, Exception):
                self._fail_with("it could not be made durable", result)
            else:
                on_valid(result)

        self._files.run(validation.step, on_step)

    def _on_incomplete(self, error: CheckIncomplete) -> None:
        self._fail(f"its file could not be checked: {error}")

    def _maybe_begin_writing(self, expected_bytes: int) -> bool:
        """Start watching the free disk space, or fail the job if `expected_bytes` do not fit. Returns whether
        the job goes on."""
        if self._services.has_free_space(expected_bytes):
            self._watch_free_space()
        else:
            self.lacked_space = True
            self._fail("the disk has no room for it beside the log")
        return not self.over

    def _watch_free_space(self) -> None:
        """Poll the free disk space, and fail the job if less is free than is reserved for the Raft log."""
        if self.over:
            return
        if self._services.has_free_space(0):
            self._call_later(FREE_SPACE_POLL_US, self._watch_free_space)
        else:
            self.outgrew_space = True
            self._fail("it took the disk space that the log needs")

    @property
    def over(self) -> bool:
        return self.phase is Phase.OVER

    def _fail_with(self, what: str, error: Exception) -> None:
        """Fail the job because a file operation has raised `error`. `what` describes the consequence."""
        is_full = isinstance(error, OSError) and error.errno == errno.ENOSPC
        self.outgrew_space |= is_full
        self._fail(f"{what}: {_DOES_NOT_FIT if is_full else error}")

    def _fail_to_write(self, reason: str) -> None:
        """Fail the job because the engine could not write the file. ENOSPC usually means that the writer has
        stopped at the reserve, and not that the disk is full."""
        self.outgrew_space |= NO_SPACE in reason
        self._fail(f"the engine could not write it: {reason.replace(NO_SPACE, _DOES_NOT_FIT)}")

    def _fail(self, reason: str) -> None:
        if not self.over:
            self._log.warning("snapshot_failed", phase=self.phase.value, reason=reason)
            self.failed_in = self.phase
            self._give_up(reason)

    def _give_up(self, reason: str) -> None:
        """End the job without a snapshot, and remove its files."""
        self.abort()
        self._files.run(self._clean_up, self._on_cleaned_up)
        self._services.on_done(None, reason)

    def _clean_up(self, directory: Directory) -> None:
        """Remove the files that the failed job wrote."""
        self._withdraw(directory)
        store.sweep(directory)

    def _withdraw(self, directory: Directory) -> None:
        """Delete the snapshot that a failed or aborted job may already have published. Does nothing if the
        job never began to give its files their final names."""
        if self._published is not None:
            store.remove(directory, self._published)

    def _on_cleaned_up(self, result: Exception | None) -> None:
        if isinstance(result, Exception):
            self._log.warning("snapshot_leftovers", reason=str(result))

    def _quarantine(self, name: str, **details: object) -> None:
        """Keep the file `name` for inspection under a name that is never used, because it failed a check."""
        self._log.error("snapshot_quarantined", **details)
        self._files.run(lambda directory: store.set_aside(directory, name), self._on_cleaned_up)

    def _make_manifest(self, target: Target, file: Checksums, digest: str, engine_version: str) -> Snapshot:
        point, origin = target.point, target.origin
        return Snapshot(
            cluster_id=origin.cluster_id,
            shard=origin.shard,
            slots=origin.slots,
            index=point.index,
            term=point.term,
            offset=point.offset,
            stream_crc32c=point.crc,
            digest=digest,
            engine_version=engine_version,
            size=file.size,
            sha256=file.sha256,
            crc32c=file.crc32c,
            created_ms=self._services.wall_ms(),
            access=self._services.access(),
            members=target.members,
            members_index=target.members_index,
            moves=origin.moves,
            modules=origin.modules,
            following=origin.following,
            history=origin.history,
        )

    def _publish(self, snapshot: Snapshot) -> None:
        """Give the verified data file its final name and its manifest, and report the snapshot."""
        self.phase = Phase.PUBLISH
        self._published = snapshot
        self._files.run(
            lambda directory: store.publish(directory, self._temporary, snapshot), self._on_published
        )

    def _on_published(self, result: Exception | None) -> None:
        if self.over:  # the job was aborted while publishing
            self._files.run(self._withdraw, self._on_cleaned_up)
            return
        if isinstance(result, Exception):
            self._fail_with("it could not be published", result)
            return
        snapshot = self._published
        assert snapshot is not None
        self.phase = Phase.OVER
        self._log.info(
            "snapshot_made",
            index=snapshot.index,
            offset=snapshot.offset,
            bytes=snapshot.size,
            method=self.method,
        )
        self._services.on_done(snapshot, "")
