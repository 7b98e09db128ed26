"""A client that reads the keys of another client's command while that command is being committed.

A read of one key need not wait for the uncommitted writes of other keys. So the primary must know every key
of each write, and no workload has a command that writes several keys. The reply must not show a value that is
not committed (invariant 8), whichever data path has answered.
"""

import itertools
import random
from functools import partial
from typing import Final

from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.direct_connection import DirectConnection
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.model.parser import pack

KEYS: Final = 3  # in each shard, and in each write
ROUND_US: Final = 300_000
LOGIN_US: Final = 30_000  # from the start of a round until its write
_FIRST_VALUE: Final = 900_000_000  # above those of all other clients


class EarlyReader:
    """The writer and the reader, which repeat this at the primary of a random shard."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self._rng = random.Random(f"early reader {sim.config.seed}")
        self._values = itertools.count(_FIRST_VALUE)

    def start(self) -> None:
        """Begin a round now, and further ones until the faults are permanent."""
        sim = self._sim
        if not sim.accepting or sim.faults_are_permanent:
            return
        sim.world.after(ROUND_US, self.start)
        primary = sim.primary_of(self._rng.choice(sim.shards))
        if primary is not None and primary.process is not None and not sim.lulls:
            primary.process.guarded(partial(self._connect, primary.process))

    def _connect(self, process: SimProcess) -> None:
        config, rng = self._sim.config, self._rng
        keys = [f"{{{self._sim.tags[process.spec.shard]}}}together{one}".encode() for one in range(KEYS)]
        rng.shuffle(keys)
        writer = DirectConnection(process, lambda replies: None)
        reader = DirectConnection(process, partial(self._check, process))
        words = [word for key in keys for word in (key, b"v%d" % next(self._values))]
        process.after(LOGIN_US, partial(writer.send, pack([b"MSET", *words])))
        commit_us = 3 * config.turn_us + 2 * config.delay_min_us + config.sync_max_us // 2
        process.after(
            LOGIN_US + rng.randrange(commit_us), partial(reader.send, pack([b"GET", rng.choice(keys)]))
        )
        process.after(ROUND_US, writer.shut)
        process.after(ROUND_US, reader.shut)

    def _check(self, process: SimProcess, replies: list[object]) -> None:
        sim = self._sim
        assert sim.safety is not None, "the subject is Azimuth"
        values = [reply.decode() for reply in replies if isinstance(reply, bytes)]
        sim.trace.marks["shared_write_checked"] += len(values)
        if (violation := sim.safety.on_shown(None, process.id, values, ())) is not None:
            sim.violate(violation)
