"""The processes that read a simulated cluster's feed. They stall, are killed, and resume from old tokens."""

import random
from collections.abc import Sequence
from typing import Final, NamedTuple

from azimuth.cluster.archive.objects import ArchiveDamaged
from azimuth.cluster.changes.archived_logs import ArchivedLogs
from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.log_client import RETRY_US, LogClient
from azimuth.cluster.changes.reader import NOW, FeedGone, Now, Reader
from azimuth.cluster.changes.tokens import Token, decode_token
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.archive.run import SimArchive
from azimuth.cluster.sim.changes.checker import FeedChecker
from azimuth.cluster.sim.changes.links import SimTransport, StoreFailed, UnreliableStore
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.model.commands import NEWER_COMMAND_TABLE
from azimuth.cluster.types import NodeId, ShardId

FEED: Final = "change_feed"  # the kind of the violations
MISHAP_US_MAX: Final = 2_000_000
STALL_US_MAX: Final = 1_000_000


class Setting:
    """The parts of a run that all consumers use."""

    def __init__(self, sim: SimCluster, archive: SimArchive | None) -> None:
        self.sim, self.archive, self.checker = sim, archive, FeedChecker(sim)
        self.table = CommandTable.from_engine(NEWER_COMMAND_TABLE, together=sim.setup.plain)
        self.has_faults = True
        self.has_lost_log = False  # so the checker no longer has the logs that the consumers have read

    def committed(self) -> dict[ShardId, int]:
        """Return the offset at which the committed log of each current shard ends."""
        assert self.sim.safety is not None
        return {shard: len(self.sim.safety.shards[shard].stream) for shard in self.sim.shards}

    def report(self, text: str) -> None:
        self.sim.violate(Violation(FEED, "", text))

    def check(self, start: Token, changes: Sequence[Change], end: Token, keys: KeyFilter) -> None:
        self.sim.trace.marks["feed_changes_checked"] += len(changes)
        self.sim.trace.marks["feed_expiries_in_moves"] += sum(change.may_repeat for change in changes)
        for text in self.checker.check(start, changes, end, keys):
            self.report(text)


class ReaderProcess:
    """A process with a reader, which a supervisor restarts. A subclass handles the changes."""

    def __init__(self, setting: Setting, rng: random.Random, keys: KeyFilter) -> None:
        self.setting, self.rng, self.keys = setting, rng, keys
        self.reader: Reader | None = None
        self.is_running = False
        self._world, self._marks = setting.sim.world, setting.sim.trace.marks
        self._start: Now | int | Token | None = None  # of a reader that waits for the list of shards
        self._is_stopping = self._is_poll_due = False
        self._paused_until_us = 0
        self._committed_at_start: dict[ShardId, int] = {}

    # -- for subclasses --

    def on_started(self) -> None:
        """Begin the work of a new process."""

    def work(self) -> bool:
        """Do the next step, and return whether it has made progress."""
        raise NotImplementedError

    def on_gone(self) -> None:
        """Handle the loss of the reader's position. The process is restarted afterwards."""

    def read_from(self, start: Now | int | Token) -> None:
        self._client.forget_calls()
        self.reader, self._start = None, start

    def poll(self) -> tuple[list[Change], Token] | None:
        """Return the reader's next batch and the token after it, or None if it has made no progress."""
        if (reader := self.reader) is None:
            return None
        while True:
            changes = reader.poll()
            if changes and not changes[-1].is_last:
                self.setting.report(f"a batch ends with {changes[-1].id}, inside a transaction")
            if (token := reader.token()) is not None and not reader.is_idle:
                self._check_start(token)
                return changes, token
            if reader.is_idle:
                return None

    def _check_start(self, token: Token) -> None:
        """Check that a feed from now begins after the writes that were committed before it was started."""
        committed, self._committed_at_start = self._committed_at_start, {}
        for shard, part in token.shards.items():
            if part.position.offset < committed.get(shard, 0):
                self.setting.report(f"a feed from now begins before offset {committed[shard]} of {shard}")

    # -- the process --

    def start(self) -> None:
        self.is_running = True
        self._boot()
        self._world.after(self.rng.randrange(MISHAP_US_MAX), self._on_mishap)
        self._on_timer()

    def _boot(self) -> None:
        sim, archive, rng = self.setting.sim, self.setting.archive, self.rng
        self._transport = SimTransport(sim, rng, self.wake)
        self._client = LogClient(sim.topology, self._transport, lambda: self._world.now)
        self._store = UnreliableStore({} if archive is None else archive.store.objects, rng, self._marks)
        if self.setting.has_faults:
            self._store.failure_percent = rng.choice((0.0, 0.0, 5.0))
            segments = [name for name in self._store.names("") if name.endswith(".log")]
            self._store.lost.update(rng.sample(segments, min(len(segments), rng.choice((0, 0, 0, 2)))))
        self.reader = self._start = None
        self.on_started()

    def restart(self) -> None:
        self._transport.close()
        self._boot()

    def stop(self) -> None:
        self.is_running = False
        self._transport.close()

    def stop_at_now(self) -> None:
        """End the faults of this process, and make its readers finish at the present."""
        self._is_stopping, self._paused_until_us = True, 0
        self._store.failure_percent = 0.0
        if self.reader is not None:
            self.reader.stop_at(NOW)

    def stall(self, shard: ShardId, until_us: int) -> None:
        self._transport.stalled_until_us[shard] = until_us

    def _on_mishap(self) -> None:
        if not (self.setting.has_faults and self.is_running):
            return
        rng, until_us = self.rng, self._world.now + self.rng.randrange(STALL_US_MAX)
        match rng.randrange(4):
            case 0:
                self._paused_until_us = until_us
            case 1:
                self.stall(rng.choice(self.setting.sim.shards), until_us)
            case choice:
                self._marks["feed_reader_killed"] += 1
                self._paused_until_us = until_us if choice == 2 else 0  # the logs are compacted meanwhile
                self.restart()
        self._world.after(rng.randrange(MISHAP_US_MAX), self._on_mishap)

    def _on_timer(self) -> None:
        if self._client.unreachable:
            self._client.add_members(self.setting.sim.topology)
        if self.is_running:
            self.wake()
            self._world.after(RETRY_US, self._on_timer)

    def wake(self) -> None:
        if not self._is_poll_due:
            self._is_poll_due = True
            self._world.after(self.rng.randrange(200), self._step)

    def _step(self) -> None:
        """Do one step at a time, so that a kill can follow any of them."""
        self._is_poll_due = False
        if not self.is_running or self._world.now < self._paused_until_us:
            return
        try:
            self._maybe_create_reader()
            if self.work():
                self.wake()
        except FeedGone as gone:
            self._marks["feed_gone"] += 1
            token = None if self.reader is None else self.reader.token()
            if token and not self.setting.has_lost_log and not self.setting.checker.may_be_gone(token):
                self.setting.report(f"the logs are complete, but the reader fails with: {gone}")
            self.on_gone()
            self.restart()
        except StoreFailed, ArchiveDamaged:
            self._marks["feed_store_failed"] += 1
            self.restart()
        except Exception as bug:
            self.setting.sim.on_bug(NodeId("feed"), bug)

    def _maybe_create_reader(self) -> None:
        if self._start is None or not (self._client.shards() and self._client.has_shards):
            return
        setting, start, self._start = self.setting, self._start, None
        cluster_id, archive = setting.sim.topology.cluster_id, setting.archive
        archived = None if archive is None else ArchivedLogs(self._store, cluster_id, archive.keys)
        self.reader = Reader(cluster_id, self._client, archived, setting.table, self.keys, start)
        self._committed_at_start = setting.committed() if start is NOW else {}
        if self._is_stopping:
            self.reader.stop_at(NOW)


class _Checkpoint(NamedTuple):
    token: Token
    changes: int  # before it


class Consumer(ReaderProcess):
    """A process that stores its changes with a token after each batch. It may resume from an older token."""

    def __init__(self, setting: Setting, rng: random.Random, keys: KeyFilter) -> None:
        super().__init__(setting, rng, keys)
        self.changes: list[Change] = []
        self.checkpoints: list[_Checkpoint] = []
        self.times_gone = 0

    def on_started(self) -> None:
        if self.checkpoints and self.setting.has_faults and self.rng.random() < 0.5:
            del self.checkpoints[max(1, len(self.checkpoints) - int(1 / (1 - self.rng.random()) ** 2)) :]
            del self.changes[self.checkpoints[-1].changes :]
        if self.checkpoints:
            self.read_from(decode_token(self.checkpoints[-1].token.encode()))
        elif self.setting.has_faults and self.rng.random() < 0.5:
            clock = self.rng.choice(self.setting.sim.machines_in_order).clock
            self.read_from(clock.wall_us() // 1000 - self.rng.choice((0, 200, 1_000, 60_000)))
        else:
            self.read_from(NOW)

    def work(self) -> bool:
        if (batch := self.poll()) is None:
            return False
        self.changes += batch[0]
        self.checkpoints.append(_Checkpoint(batch[1], len(self.changes)))
        return True

    def on_gone(self) -> None:
        self.times_gone += 1
        self.check()
        self.changes, self.checkpoints = [], []

    def check(self) -> None:
        if self.checkpoints and not self.setting.has_lost_log:
            self.setting.check(self.checkpoints[0].token, self.changes, self.checkpoints[-1].token, self.keys)
