"""The simulator's operator, who replaces nodes as the command line does."""

import random

from azimuth.cluster.shard.slot_export import Phase
from azimuth.cluster.sim.members import Replacement
from tests.sim.regressions.slots import TARGET, Move
from tests.sim.regressions.stage import SECOND


def test_the_only_engine_of_a_shard_is_lost_for_good_while_slots_come() -> None:
    move = Move("list", replicas=0, spare_azs=("az-a", "az-b", "az-c"))
    stage, sim = move.stage, move.stage.sim

    def script() -> None:
        stage.acked(stage.rpush())
        move.fill(120)
        lost = move.primary(TARGET)
        move.until_phase(move.start(), Phase.COPY)
        comes = next(spare for spare in sim.spares if (spare.shard, spare.az) == (TARGET, lost.az))
        replacement = Replacement(sim, comes, lost, random.Random(1))
        replacement.begin(lost=True)
        stage.until(lambda: replacement.over and sim.primary_of(TARGET) is comes, "it serves", 10 * SECOND)

    assert stage.play(script) == []
