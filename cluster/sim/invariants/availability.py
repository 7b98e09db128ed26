"""Measure when each shard of a simulated cluster served requests, and when its clients waited."""

from collections.abc import Callable

from azimuth.cluster.scenario.result.observations import PrimarySeen
from azimuth.cluster.scenario.workloads.history import Op, Result
from azimuth.cluster.scenario.workloads.kinds import LISTEN
from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.types import NodeId, ShardId

BUCKET_US = 100_000
OUTAGE_POLL_US = 20_000
BLOCKING = (LISTEN, "TAKE")  # these commands block until another client acts


class Availability:
    def __init__(self, sim: Environment, primary_of: Callable[[ShardId], NodeId | None]) -> None:
        self._primary_of = primary_of
        self._last_primary: dict[ShardId, NodeId | None] = {}
        self.primaries: list[PrimarySeen] = []  # as polled
        self._sim = sim
        self._served: dict[ShardId, set[int]] = {shard.id: set() for shard in sim.topology.shards}
        self._waited: dict[ShardId, set[int]] = {shard.id: set() for shard in sim.topology.shards}
        self._outage_began: dict[ShardId, int] = {}
        self._outages: dict[tuple[ShardId, int], int] = {}  # (shard, start time) -> duration

    def on_acknowledged(self, shard: ShardId) -> None:
        self._served[shard].add(self._sim.world.now // BUCKET_US)

    def on_finished(self, op: Op, shard: ShardId) -> None:
        """Count the duration of the finished operation `op` as time that clients waited for `shard`, to
        measure downtime.

        Only unsuccessful or slow operations count. A successful blocking command, such as BLPOP, does not
        count as slow. Operations of the `broadcast` workload never count.
        """
        now = self._sim.world.now
        served = op.result is Result.OK and (now - op.began_us < BUCKET_US or op.command in BLOCKING)
        if not served and op.workload != "broadcast":
            self._waited[shard].update(range(op.began_us // BUCKET_US, now // BUCKET_US + 1))

    def watch(self) -> None:
        """Poll the shards while clients run, and record each period in which a shard has no primary."""
        sim = self._sim
        now = sim.world.now
        for shard in sim.topology.shards:
            primary = self._primary_of(shard.id)
            if primary is not None and primary != self._last_primary.get(shard.id):
                self.primaries.append(PrimarySeen(now, shard.id, primary))
            self._last_primary[shard.id] = primary
            if primary is not None:
                began = self._outage_began.pop(shard.id, now)
            else:
                began = self._outage_began.setdefault(shard.id, now)
            if now > began:
                self._outages[shard.id, began] = now - began
        if sim.accepting:
            sim.world.after(OUTAGE_POLL_US, self.watch)

    def outages_ms(self) -> list[int]:
        return [length // 1000 for length in self._outages.values()]

    def unavailable_ms(self, began_us: int, ended_us: int) -> int:
        """Return the downtime between `began_us` and `ended_us` in milliseconds, summed over all shards.

        A shard counts as down in each 100 ms interval in which it had requests but acknowledged none.
        """
        first, last = began_us // BUCKET_US + 1, ended_us // BUCKET_US
        total = 0
        for shard in sorted(self._served):
            total += sum(first <= bucket < last for bucket in self._waited[shard] - self._served[shard])
        return total * BUCKET_US // 1000
