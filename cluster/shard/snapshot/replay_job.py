"""Creates one snapshot in a second, short-lived engine, from the last snapshot and the committed log. Pure.

    BOOT ─> FILL ─> DIGEST ─> DUMP ─> CHECKSUM ─> REHEARSE ─> PUBLISH ─> done
      └───────┴────────┴────────┴─────────┴───────────┴──────────┴─────> failed

1. The serving engine is not involved.
2. Each entry is checked against the running checksum that the primary wrote into the log (`CommittedStream`).
   The engine gets exactly a prefix of the log, or the job fails.
3. The dump is valid only after a restarted engine has loaded it and reported the same offset and digest
   (REHEARSE). A file that fails this test is quarantined and reported.
4. The job pauses after each slice of the log, so that other work can run.
"""

from collections.abc import Callable, Sequence

from azimuth.cluster.engine.protocol import Engine, EngineEvents
from azimuth.cluster.raft.log import SLICE_ENTRIES_MAX
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.engine_version import UNKNOWN, can_apply, major_minor_of, major_minor_text
from azimuth.cluster.shard.snapshot.job import JobServices, Phase, SnapshotJob, Target
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot
from azimuth.cluster.shard.snapshot.store import Checksums
from azimuth.cluster.shard.stream import (
    HEADER_BYTES,
    CommittedStream,
    StreamDiverged,
    check_passable,
    major_minor_in,
)
from azimuth.cluster.types import Index, Offset

SLICE_BYTES = 256 << 10
SLICE_PAUSE_US = 1_000
OFFSET_POLL_US = 5_000
REBOOT_PAUSE_US = 50_000


class ReplayJob(SnapshotJob, EngineEvents):
    """A task that creates one snapshot in a temporary engine and verifies it by loading it."""

    method = "replay"

    def __init__(
        self,
        services: JobServices,
        *,
        make_engine: Callable[[EngineEvents], Engine],
        base: Snapshot | None,
        target: Target,
        read: Callable[[Index, Index, int], Sequence[Entry]],
    ) -> None:
        """Create the job. `read(first, last, bytes_max)` returns Raft log entries."""
        assert base is None or base.index < target.point.index, "the base is not older than the target"
        super().__init__(services, Phase.BOOT, target.point.index)
        self.base = base
        self.total_bytes = target.point.offset - (0 if base is None else base.offset)
        self.target = self._target = target
        self._end = target.point
        self._read = read
        self._engine = make_engine(self)
        self._stream = CommittedStream(None if base is None else base.point)
        self._digest = ""
        self._version = ""
        self._major_minor = UNKNOWN
        self._snapshot: Snapshot | None = None  # the manifest, once the file is checksummed
        self._feeding = False
        self._pumping = False
        self._offset = Offset(0)  # the last offset that the engine reported

    def _begin(self) -> None:
        self._engine.boot()

    def _stop_engine(self) -> None:
        self._engine.kill()

    def _progress(self) -> tuple[object, ...]:
        return *super()._progress(), self._offset, self._engine.loaded_bytes

    def _cpu_us(self) -> int:
        return self._engine.cpu_us()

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
            self._engine.feed_full(Offset(self._end.offset), self._temporary)
            self._ask_offset()
            return
        # Checked only now, because the files of dead engines have just been removed.
        expected_bytes = 0 if self.base is None else self.base.size
        if not self._maybe_begin_writing(expected_bytes):
            return
        self.phase = Phase.FILL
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
        if self._stream.index >= self._end.index:
            self._ask_offset()
            return
        try:
            low = Index(self._stream.index + 1)
            high = Index(min(self._end.index, self._stream.index + SLICE_ENTRIES_MAX))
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
        if offset < self._end.offset:
            self._call_later(OFFSET_POLL_US, self._ask_offset)
            return
        if self.phase is Phase.FILL:
            stream = self._stream
            if (stream.offset, stream.crc) != (self._end.offset, self._end.crc):
                self._fail("what was fed is not the committed stream")
                return
            self.phase = Phase.DIGEST
        self._engine.ask_last_digest(self._on_digest, as_saved=self.phase is Phase.DIGEST)

    def _on_digest(self, offset: Offset, digest: str) -> None:
        if self.over:
            return
        if offset != self._end.offset:
            self._fail(f"the engine is at offset {offset}, not at {self._end.offset}")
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
            self._fail_to_write(reason)
            return
        self._validate(self._temporary, None, self._on_checksummed)  # the rehearsal is its check

    def _on_checksummed(self, result: Checksums) -> None:
        self._snapshot = self._make_manifest(self._target, result, self._digest, self._version)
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
            self._quarantine(self._temporary, index=snapshot.index, digest=digest, wanted=self._digest)
            self._fail("its data differ after reloading it")
            return
        self._engine.kill()
        self._publish(snapshot)

    # -- failures and unexpected events --

    def on_feed_lost(self) -> None:
        if self.phase in (Phase.FILL, Phase.REHEARSE):
            self._fail("the engine lost its feed")

    def on_died(self, reason: str) -> None:
        snapshot = self._snapshot
        if self.phase is Phase.REHEARSE and snapshot is not None:
            # The engine may be at fault rather than the file, but an unverified snapshot must not be used.
            self._quarantine(self._temporary, index=snapshot.index, reason=reason)
        self._fail(f"the engine died: {reason}")

    def on_promoted(self, offset: Offset) -> None:
        raise AssertionError("a snapshot's engine is never promoted")

    def on_effects(self, data: bytes) -> None:
        raise AssertionError("a snapshot's engine has no tap")

    def on_tap_lost(self) -> None:
        raise AssertionError("a snapshot's engine has no tap")
