"""The phases of the feed in a run: its consumers read during the faults, and catch up at the end."""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.tokens import Token
from azimuth.cluster.sim.archive.run import SimArchive
from azimuth.cluster.sim.changes.consumers import Consumer, ReaderProcess, Setting
from azimuth.cluster.sim.changes.stream import Stream
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.kernel.config import LoweredLimit, SimConfig
from azimuth.cluster.sim.limits import FEED_LIMITS
from azimuth.cluster.types import ShardId

SHARE: Final = 0.1  # of the runs without slot moves
SHARE_WITH_MOVES: Final = 0.4
ARCHIVE_SHARE: Final = 0.4
STREAM_SHARE: Final = 0.4
CATCH_UP_US: Final = 60_000_000
_FILTERS: Final = (KeyFilter(), KeyFilter(), KeyFilter([b"moving:*"]), KeyFilter([b"*[02468t]"]))

Go = Callable[[int, Callable[[], bool]], bool]  # `Simulation.go`


def draw_feed(config: SimConfig) -> SimConfig:
    """Return `config`, with readers of the change feed for some seeds."""
    rng = random.Random(f"change feed {config.seed}")
    moves = any(it.kind in ("move_slots", "empty_shard") for it in config.faults) or any(
        it.kind.startswith(("slots", "shard")) for it in config.commands
    )
    return with_feed(config) if rng.random() < (SHARE_WITH_MOVES if moves else SHARE) else config


def with_feed(config: SimConfig) -> SimConfig:
    rng = random.Random(f"feed settings {config.seed}")
    limits = tuple(LoweredLimit(name, rng.choice(values)) for name, values in FEED_LIMITS.items())
    archives = rng.random() < ARCHIVE_SHARE and bool(config.snapshot_bytes) and not config.commands
    return replace(config, feed=True, limits=config.limits + limits, archive=config.archive or archives)


class SimFeed:
    """The consumers of one run's feed."""

    def __init__(self, sim: SimCluster, archive: SimArchive | None, go: Go) -> None:
        rng = random.Random(f"feed {sim.config.seed}")
        self._sim, self._go = sim, go
        self.setting = setting = Setting(sim, archive)
        self.consumers = [
            Consumer(setting, random.Random(rng.random()), keys)
            for keys in (KeyFilter(), rng.choice(_FILTERS))
        ]
        self._stream = Stream(setting, rng) if rng.random() < STREAM_SHARE else None
        if self._stream is not None:
            del self.consumers[1]
        self._processes: list[ReaderProcess] = [
            *self.consumers,
            *(self._stream.writers if self._stream else ()),
        ]
        self._logs: dict[ShardId, object] = {}

    def start(self) -> None:
        for process in self._processes:
            process.start()

    def finish(self) -> None:
        """Let all consumers read up to the present, and check their changes. The cluster must be healthy."""
        setting, stream = self.setting, self._stream
        setting.has_faults = False
        committed = setting.committed()
        for process in self._processes:
            process.stop_at_now()

        def have_caught_up() -> bool:
            has_appended = stream is None or any(writer.has_caught_up for writer in stream.writers)
            return has_appended and all(it.reader and it.reader.is_finished for it in self.consumers)

        if not self._go(CATCH_UP_US, have_caught_up):
            setting.report("the readers do not catch up although everything is healed")
            return
        for process in self._processes:
            process.stop()
        for consumer in self.consumers:
            consumer.check()
        tokens: list[Token | None] = [consumer.checkpoints[-1].token for consumer in self.consumers]
        if stream is not None:
            stream.check()
            tokens.append(stream.token)
        for token in tokens:
            offsets = {} if token is None else {at: it.position.offset for at, it in token.shards.items()}
            if any(offsets.get(shard, 0) < offset for shard, offset in committed.items()):
                setting.report(f"a reader has finished at {offsets}, before {committed}")
        assert self._sim.safety is not None
        self._logs = {**self._sim.safety.shards}

    def check_lost_logs(self) -> None:
        """Check that a reader fails at its last token, if a shard has lost its log since `finish`."""
        sim, consumer = self._sim, self.consumers[0]
        assert sim.safety is not None
        shards = consumer.checkpoints[-1].token.shards
        if not any(it in shards and sim.safety.shards[it] is not self._logs[it] for it in sim.shards):
            return
        self.setting.has_lost_log, before = True, consumer.times_gone
        sim.trace.marks["feed_log_lost"] += 1
        consumer.start()
        if not self._go(CATCH_UP_US, lambda: consumer.times_gone > before):
            self.setting.report("a reader does not fail although a shard has lost its log")
        consumer.stop()
