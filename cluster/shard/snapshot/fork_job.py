"""Creates one snapshot from a fork of the node's serving engine. Pure.

    FORK ─> DUMP ─> CHECKSUM ─> PUBLISH ─> done
      └───────┴─────────┴──────────┴─────> failed or interrupted

1. The engine reports the exact offset of the file. The file is accepted only if the node has seen its
   committed stream end at that offset. The manifest describes the shard at that moment.
2. Equal offsets mean equal data only while the engine follows this log: a former primary's uncommitted writes
   may be replaced by others of the same length. So any change of the serving state interrupts the job, until
   the file is complete and its position is committed. A promotion therefore never waits for a snapshot.
3. To make the fork fall on the end of an entry, a replica pauses its feed there. A primary proposes no new
   entries until it knows the offset, and then ends an entry at it. The pause ends if the fork or the commit
   takes longer than `PAUSE_US_MAX`. Rule 1 does not rely on it.
4. A file is published only after a check has shown that an engine can load all of it. One that fails is
   quarantined and reported. One that cannot be checked is removed and reported.
5. A numbered command that spans the end of an entry would be in doubt after a failover (shard/ledger.py). So
   a primary holds numbered commands while it forks. One may still span the fork, for example a blocked pop
   that a direct client serves. That fork is discarded, and the node's later forks hold all commands.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from azimuth.cluster.engine.forks import ENDED_BY_COMMAND, EngineForks
from azimuth.cluster.shard.ledger import Hold
from azimuth.cluster.shard.replica import ShardReplica
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.snapshot.job import JobServices, Phase, SnapshotJob, Target
from azimuth.cluster.shard.snapshot.manifest import NO_DIGEST
from azimuth.cluster.types import Offset

OFFSET_POLL_US = 1_000
PAUSE_US_MAX = 1_000_000
DRAIN_US = 10_000  # lets the commands in flight finish before a fork that holds all commands


def can_fork(replica: ShardReplica) -> bool:
    """Return whether the node's engine serves, and no planned failover or restore is about to change that."""
    return replica.serving in (Serving.REPLICA, Serving.PRIMARY) and replica.draining_to is None


class ForkJob(SnapshotJob):
    """A task that creates one snapshot by forking the serving engine. The caller must call `on_committed` and
    `on_serving_changed`."""

    method = "fork"

    def __init__(
        self,
        services: JobServices,
        *,
        forks: EngineForks,
        replica: ShardReplica,
        committed: Callable[[], Target],
        expected_bytes: int,
        hold: Hold,
    ) -> None:
        """Create the job. `committed` returns the shard's state at the end of the committed stream. `hold`
        names the commands that a primary holds."""
        assert can_fork(replica), f"a fork while {replica.serving.value}"
        super().__init__(services, Phase.FORK, replica.stream.whole_index)
        self.was_interrupted = False  # ended by a new serving state or by a command, which is no failure
        self.hold = hold  # raised if the next job must hold more
        self._forks = forks
        self._replica = replica
        self._committed = committed
        self._expected_bytes = expected_bytes
        self._serving = replica.serving
        self._term = replica.raft.term
        self._version = replica.engine_version
        self._offset: Offset | None = None  # of the file, once the engine has reported it
        self._is_dumped = False

    def _begin(self) -> None:
        if not self._maybe_begin_writing(self._expected_bytes):
            return
        if self._serving is Serving.REPLICA:
            self.target = self._committed()
            self._replica.pause_feed()
            self._fork_when_applied(self.target.point.offset)
        else:
            self._replica.ledger.set_hold(Hold.NUMBERED)
            self._fork_when_recorded()

    def _stop_engine(self) -> None:
        self._forks.cancel_dump()
        self._replica.end_pause()

    def on_serving_changed(self, serving: Serving) -> None:
        if serving is not self._serving and self.phase in (Phase.FORK, Phase.DUMP):
            self._interrupt(f"the node is {serving.value} now")

    def _interrupt(self, reason: str) -> None:
        self.was_interrupted = True
        self._log.info("snapshot_interrupted", reason=reason)
        self._give_up(reason)

    # -- the position of the fork --

    def _fork_when_applied(self, offset: Offset) -> None:
        """Fork a replica's engine once it has applied the stream up to `offset`."""
        if self.over:
            return
        if self._replica.applied_offset >= offset:
            self._fork()
        else:
            self._replica.poll_offset()
            self._call_later(OFFSET_POLL_US, partial(self._fork_when_applied, offset))

    def _fork_when_recorded(self) -> None:
        """Fork a primary's engine once no numbered command is running."""
        if self.over:
            return
        if self._replica.ledger.has_running:
            self._call_later(OFFSET_POLL_US, self._fork_when_recorded)
        else:
            self._replica.pause_entries()
            self._replica.ledger.set_hold(self.hold)
            if self.hold is Hold.ALL:
                self._call_later(DRAIN_US, self._fork)
            else:
                self._fork()

    def _fork(self) -> None:
        if not self.over:  # taking the log back from the C extension may reveal a newer leader
            self._forks.fork_dump(self._temporary, self._on_forked, self._on_dumped)
            self._end_pause_later()

    def _end_pause_later(self) -> None:
        """Limit the current pause to `PAUSE_US_MAX`."""
        phase = self.phase

        def end() -> None:
            if self.phase is phase and not self.over:
                self._replica.end_pause()

        self._call_later(PAUSE_US_MAX, end)

    def _on_forked(self, offset: Offset) -> None:
        self.phase = Phase.DUMP
        self._offset = offset
        if self._serving is Serving.PRIMARY:
            self._replica.end_entry_at(offset, self._on_spanned)
            self._end_pause_later()
        self.on_committed()

    def _on_spanned(self) -> None:
        if not self.over:
            end = self._fail if self.hold is Hold.ALL else self._interrupt
            self.hold = Hold.ALL
            end("a forwarded command ran while the engine forked")

    def on_committed(self) -> None:
        """Match the file's offset with the committed stream. Call this after each batch of committed entries
        has been applied completely."""
        if self.phase is not Phase.DUMP or self._offset is None:
            return
        if self.target is None:
            if self._replica.stream.offset < self._offset:
                return
            self.target = self._committed()
            assert self.target.point.term <= self._term, "a primary has applied an entry of a later term"
        if self.target.point.offset != self._offset:
            self._fail(f"the engine forked at offset {self._offset}, not at the end of an entry")
            return
        self._replica.end_pause()
        if self._is_dumped:
            self._check_file(self.target)

    # -- the file --

    def _on_dumped(self, error: str) -> None:
        if error == ENDED_BY_COMMAND:
            self._interrupt(error)
        elif error:
            self._fail_to_write(error)
        else:
            self._is_dumped = True
            self.on_committed()

    def _check_file(self, target: Target) -> None:
        # The engine may have loaded a module after `target`, and the file then needs that module too.
        target = replace(target, origin=replace(target.origin, modules=self._committed().origin.modules))
        self._validate(
            self._temporary,
            self._forks.new_check(target.point.offset),
            lambda file: self._publish(self._make_manifest(target, file, NO_DIGEST, self._version)),
        )
