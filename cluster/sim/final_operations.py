"""Operations that must succeed once a cluster has healed.

Under faults, a slot move or a planned failover may fail for many reasons. So only these checks notice one
that can never succeed.
"""

import random
from collections.abc import Callable
from itertools import permutations
from typing import Final

from azimuth.cluster.operations.failover import fail_over
from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.sim.key_slots import slots_with_keys
from azimuth.cluster.sim.operators.planned import OperatedCluster
from azimuth.cluster.sim.operators.runner import ignore
from azimuth.cluster.slot_moves.manager import HOLD_US_MAX
from azimuth.cluster.types import ShardId

DEADLINE_US: Final = 50_000_000  # less than a move waits for the answer to its offer
LOSS_US: Final = 1_000_000  # at the start of a move, in which the links between shards lose messages
LOSS_PERCENT: Final = 30.0

Go = Callable[[int, Callable[[], bool]], bool]  # `Simulation.go`


class FinalOperations:
    """An operator who runs the operations that the run's configuration names, and retries each of them."""

    def __init__(self, sim: OperatedCluster, go: Go) -> None:
        self._sim = sim
        self._go = go
        self._rng = random.Random(f"final operations {sim.config.seed}")

    def run(self) -> str | None:
        """Run the operations, and return the text of the first failure or None."""
        sim, wanted = self._sim, self._sim.config.final_operations
        if "move" in wanted and not self._move_slots():
            return "a slot move does not succeed although everything is healed"
        if "failover" in wanted and not self._fail_over(self._rng.choice(sim.shards)):
            return "a planned failover does not succeed although everything is healed"
        return None

    def _move_slots(self) -> bool:
        """Move some slots with keys to another shard, over links that lose messages at first."""
        sim = self._sim
        slots = slots_with_keys(sim, self._rng.choice(sim.shards))
        to = self._rng.choice([shard for shard in sim.shards if shard != sim.owner(slots[0])])
        for one, other in permutations(sim.machines_in_order, 2):
            if one.shard != other.shard:
                sim.network.links[one.id, other.id].drop_percent = LOSS_PERCENT
        sim.world.after(LOSS_US, sim.network.heal)
        job = sim.planned.move(ranges_of(slots), to, HOLD_US_MAX // 1000)
        return self._go(DEADLINE_US, lambda: job.is_done)

    def _fail_over(self, shard: ShardId) -> bool:
        """Repeat `azimuth failover` until it succeeds, if `shard` has a replica."""
        sim = self._sim

        def has_no_replica() -> bool:
            return sum(not sim.machines[node].corrupt for node in sim.serving_nodes[shard]) < 2

        job = sim.operators.run(
            "failover", lambda platform: fail_over(platform, platform.admin(), shard, ignore)
        )
        is_over = self._go(DEADLINE_US, lambda: job.is_done or has_no_replica())
        job.kill()
        return is_over
