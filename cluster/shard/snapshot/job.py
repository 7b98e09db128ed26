"""Creates one snapshot off-box: in a short-lived engine, from the last snapshot and the committed log. Pure.

    BOOT ─> FILL ─> DIGEST ─> DUMP ─> CHECKSUM ─> REHEARSE ─> PUBLISH ─> done
      └───────┴────────┴────────┴─────────┴───────────┴──────────┴─────> failed

1. The serving engine is not involved and never forks.
2. Each entry is checked against the running checksum that the primary wrote into the log (`CommittedStream`).
   The engine gets exactly a prefix of the log, or the job fails.
3. The dump is valid only after a restarted engine has loaded it and reported the same offset and digest
   (REHEARSE). A file that fails this test is quarantined and reported.
4. One job runs at a time, and it pauses after each slice of the log so that other work can run.
5. A failed job removes its files. The files of an aborted job are removed by the next job before it starts.
6. A job that makes no progress for `STALL_US` fails, because a job that never ends would block all later
   ones.
7. Once data is being fed, a timer checks that the log has enough free space (`has_free_space`). If not, the
   job fails.

Left out: resuming a job after a restart of the node. It starts over.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum

from azimuth.cluster.engine.protocol import Engine, EngineEvents
from azimuth.cluster.raft.log import SLICE_ENTRIES_MAX
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.engine_version import UNKNOWN, can_apply, major_minor_of, major_minor_text
from azimuth.cluster.shard.snapshot import store
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot, StreamPoint
from azimuth.cluster.shard.snapshot.store import SnapshotFiles
from azimuth.cluster.shard.stream import (
    HEADER_BYTES,
    CommittedStream,
    StreamDiverged,
    check_passable,
    major_minor_in,
)
from azimuth.cluster.types import Index, Log, Offset
from azimuth.cluster.wal.format import Directory

SLICE_BYTES = 256 << 10
SLICE_PAUSE_US = 1_000
OFFSET_POLL_US = 5_000
REBOOT_PAUSE_US = 50_000
FREE_SPACE_POLL_US = 50_000  # even a fast disk cannot use up the log's reserve in this interval
# Digesting and dumping a large data set take minutes and report no progress
STALL_US = 1_800_000_000


class Phase(Enum):
    BOOT = "boot"
    FILL = "fill"
    DIGEST = "digest"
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


class SnapshotJob(EngineEvents):
    """A task that creates one snapshot in a temporary engine and verifies it.

    * `read(first, last, bytes_max)` returns Raft log entries.
    * `members` is the encoded membership and its log index, and `access` returns the encoded users and ACLs.
      Both go into the manifest.
    * `has_free_space(size)` returns whether `size` bytes fit on the disk without using the space reserved for
      the log.
    * `on_done` gets the snapshot, or None and a one-line reason.
    """

    def __init__(
        self,
        *,
        make_engine: Callable[[EngineEvents], Engine],
        base: Snapshot | None,
        target: StreamPoint,
        origin: Origin,
        read: Callable[[Index, Index, int], Sequence[Entry]],
        files: SnapshotFiles,
        call_later: Callable[[int, Callable[[], None]], None],
        wall_ms: Callable[[], int],
        access: Callable[[], str],
        members: tuple[str, int],
        has_free_space: Callable[[int], bool],
        log: Log,
        on_done: Callable[[Snapshot | None, str], None],
    ) -> None:
        assert base is None or base.index < target.index, "nothing new to cover"
        self.phase = Phase.BOOT
        self.target = target
        self.base = base
        self.failed_in: Phase | None = None
        self.lacked_space = False  # there was too little disk space to start
        self.outgrew_space = False  # disk space ran out while the job was running
        self.done_bytes = 0  # bytes of the effect stream fed so far
        self.total_bytes = target.offset - (0 if base is None else base.offset)
        self._origin = origin
        self._read = read
        self._files = files
        self._call_later = call_later
        self._wall_ms = wall_ms
        self._access = access
        self._members = members
        self._has_free_space = has_free_space
        self._log = log
        self._on_done = on_done
        self._engine = make_engine(self)
        self._stream = CommittedStream(None if base is None else base.point)
        self._digest = ""
        self._version = ""
        self._major_minor = UNKNOWN
        self._temporary = store.temporary_name(target.index)
        self._snapshot: Snapshot | None = None  # the manifest, once the file is checksummed
        self._feeding = False
        self._pumping = False
        self._publishing = False
        self._offset = Offset(0)  # the last offset that the engine reported

    def start(self) -> None:
        self._files.run(store.sweep, self._on_swept)
        self._watch()

    def _on_swept(self, result: Exception | None) -> None:
        if not self.over:  # a failed sweep does not prevent the job
            self._engine.boot()

    def abort(self) -> None:
        """Stop the job and its engine without calling `on_done`."""
        self.phase = Phase.OVER
        self._engine.kill()

    def _watch(self) -> None:
        """Fail the job if it makes no progress for `STALL_US`."""
        before = self._progress()

        def check() -> None:
            if self.over:
                return
            if self._progress() == before:
                self._fail("it made no progress for 30 minutes")
            else:
                self._watch()

        self._call_later(STALL_US, check)

    def _progress(self) -> tuple[object, ...]:
        return self.phase, self.done_bytes, self._offset, self._engine.loaded_bytes

    def _watch_free_space(self) -> None:
        """Poll the free disk space, and fail the job if less is free than is reserved for the Raft log."""
        if self.over:
            return
        if self._has_free_space(0):
            self._call_later(FREE_SPACE_POLL_US, self._watch_free_space)
        else:
            self.outgrew_space = True
            self._fail("it took the disk space that the log needs")

    @property
    def over(self) -> bool:
        return self.phase is Phase.OVER

    def _fail(self, reason: str) -> None:
        if not self.over:
            self._log.warning("snapshot_failed", phase=self.phase.value, reason=reason)
            self.failed_in = self.phase
            self.abort()
            self._files.run(self._clean_up, self._on_cleaned_up)
            self._on_done(None, reason)

    def _clean_up(self, directory: Directory) -> None:
        """Remove the files that the failed job wrote."""
        self._withdraw(directory)
        store.sweep(directory)

    def _withdraw(self, directory: Directory) -> None:
        """Delete the snapshot that a failed or aborted job may already have published. Does nothing if the
        job never began to give its files their final names."""
        if self._publishing and self._snapshot is not None:
            store.remove(directory, self._snapshot)

    def _on_cleaned_up(self, result: Exception | None) -> None:
        if isinstance(result, Exception):
            self._log.warning("snapshot_leftovers", reason=str(result))

    # -- filling the engine, and loading what it wrote ---------------------------------------------------

    def on_booted(self, version: str, command_table: object) -> None:
        self._version = version
        self._major_minor = major_minor_of(version)

    def on_feed_requested(self, offset: Offset | None) -> None:
        if self.over:
            return
        if self._feeding or offset is not None:
            self._fail("the engine lost its feed")
            return
        self._feeding = True
        if self._snapshot is not None:
            self._engine.feed_full(Offset(self.target.offset), self._temporary)
            self._ask_offset()
            return
        # Checked only now, because the files of dead engines have just been removed.
        if not self._has_free_space(0 if self.base is None else self.base.size):
            self.lacked_space = True
            self._fail("the disk has no room for it beside the log")
            return
        self.phase = Phase.FILL
        self._watch_free_space()
        if self.base is None:
            self._engine.feed_full(Offset(0), None)
        else:
            self._engine.feed_full(Offset(self.base.offset), self.base.name + DATA_SUFFIX)
        self._pump()

    def on_feed_drained(self) -> None:
        self._pump()

    def _pump(self) -> None:
        """Send the next batch of log entries to the temporary engine that builds the snapshot, and schedule
        the following batch."""
        if self.phase is not Phase.FILL or self._pumping or self._engine.feed_full_up():
            return
        if self._stream.index >= self.target.index:
            self._ask_offset()
            return
        try:
            low = Index(self._stream.index + 1)
            high = Index(min(self.target.index, self._stream.index + SLICE_ENTRIES_MAX))
            for entry in self._read(low, high, SLICE_BYTES):
                check_passable(entry)
                if entry.kind is EntryKind.EFFECTS:
                    major_minor = major_minor_in(entry.payload)
                    if not can_apply(self._major_minor, major_minor):
                        self._fail(
                            f"the engine is {self._version}, "
                            f"and {major_minor_text(major_minor)} wrote the log"
                        )
                        return
                    self._stream.extend(entry.index, entry.payload)
                    self._engine.feed(entry.payload[HEADER_BYTES:])
                    self.done_bytes += len(entry.payload) - HEADER_BYTES
                else:
                    self._stream.skip(entry.index)
        except StreamDiverged as error:
            self._fail(f"the log does not continue the last snapshot: {error}")
            return
        self._pumping = True
        self._call_later(SLICE_PAUSE_US, self._pump_on)

    def _pump_on(self) -> None:
        self._pumping = False
        self._pump()

    def _ask_offset(self) -> None:
        if self.phase in (Phase.FILL, Phase.REHEARSE):
            self._engine.ask_offset()

    def on_offset(self, offset: Offset) -> None:
        if self.phase not in (Phase.FILL, Phase.REHEARSE):
            return
        self._offset = offset
        if offset < self.target.offset:
            self._call_later(OFFSET_POLL_US, self._ask_offset)
            return
        if self.phase is Phase.FILL:
            stream = self._stream
            if (stream.offset, stream.crc) != (self.target.offset, self.target.crc):
                self._fail("what was fed is not the committed stream")
                return
            self.phase = Phase.DIGEST
        self._engine.ask_last_digest(self._on_digest, as_saved=self.phase is Phase.DIGEST)

    def _on_digest(self, offset: Offset, digest: str) -> None:
        if self.over:
            return
        if offset != self.target.offset:
            self._fail(f"the engine is at offset {offset}, not at {self.target.offset}")
        elif self.phase is Phase.DIGEST:
            self._digest = digest
            self.phase = Phase.DUMP
            self._engine.dump(self._temporary, self._on_dumped)
        elif self.phase is Phase.REHEARSE:
            self._on_rehearsed(digest)

    # -- the file ----------------------------------------------------------------------------------------

    def _on_dumped(self, reason: str) -> None:
        if self.over:
            return
        if reason:
            self._fail(f"the engine could not write it: {reason}")
            return
        self.phase = Phase.CHECKSUM
        self._files.run(
            lambda directory: store.checksum_and_sync(directory, self._temporary), self._on_checksummed
        )

    def _on_checksummed(self, result: "tuple[int, str, int] | Exception") -> None:
        if self.over:
            return
        if isinstance(result, Exception):
            self._fail(f"it could not be made durable: {result}")
            return
        size, sha256, crc32c = result
        self._snapshot = Snapshot(
            cluster_id=self._origin.cluster_id,
            shard=self._origin.shard,
            slots=self._origin.slots,
            index=self.target.index,
            term=self.target.term,
            offset=self.target.offset,
            stream_crc32c=self.target.crc,
            digest=self._digest,
            engine_version=self._version,
            size=size,
            sha256=sha256,
            crc32c=crc32c,
            created_ms=self._wall_ms(),
            access=self._access(),
            members=self._members[0],
            members_index=self._members[1],
            moves=self._origin.moves,
            modules=self._origin.modules,
            following=self._origin.following,
        )
        self.phase = Phase.REHEARSE
        self._feeding = False
        self._engine.kill()
        self._call_later(REBOOT_PAUSE_US, self._rehearse)

    def _rehearse(self) -> None:
        if not self.over:
            self._engine.boot()

    def _on_rehearsed(self, digest: str) -> None:
        snapshot = self._snapshot
        assert snapshot is not None
        if digest != self._digest:
            self._log.error("snapshot_quarantined", index=snapshot.index, digest=digest, wanted=self._digest)
            self._set_aside()
            self._fail("its data differ after reloading it")
            return
        self.phase = Phase.PUBLISH
        self._publishing = True
        self._engine.kill()
        self._files.run(
            lambda directory: store.publish(directory, self._temporary, snapshot), self._on_published
        )

    def _set_aside(self) -> None:
        self._files.run(lambda directory: store.set_aside(directory, self._temporary), self._on_cleaned_up)

    def _on_published(self, result: Exception | None) -> None:
        if self.over:  # the job was aborted while publishing
            self._files.run(self._withdraw, self._on_cleaned_up)
            return
        if isinstance(result, Exception):
            self._fail(f"it could not be published: {result}")
            return
        assert self._snapshot is not None
        self.phase = Phase.OVER
        self._log.info(
            "snapshot_made",
            index=self._snapshot.index,
            offset=self._snapshot.offset,
            bytes=self._snapshot.size,
        )
        self._on_done(self._snapshot, "")

    # -- failures and unexpected events --

    def on_feed_lost(self) -> None:
        if self.phase in (Phase.FILL, Phase.REHEARSE):
            self._fail("the engine lost its feed")

    def on_died(self, reason: str) -> None:
        snapshot = self._snapshot
        if self.phase is Phase.REHEARSE and snapshot is not None:
            # The engine may be at fault rather than the file, but an unverified snapshot must not be used.
            self._log.error("snapshot_quarantined", index=snapshot.index, reason=reason)
            self._set_aside()
        self._fail(f"the engine died: {reason}")

    def on_promoted(self, offset: Offset) -> None:
        raise AssertionError("a snapshot's engine is never promoted")

    def on_effects(self, data: bytes) -> None:
        raise AssertionError("a snapshot's engine has no tap")

    def on_tap_lost(self) -> None:
        raise AssertionError("a snapshot's engine has no tap")
