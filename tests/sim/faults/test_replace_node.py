"""The simulated operator: node replacement and maintenance while faults are active."""

import random
from dataclasses import replace
from functools import partial

import pytest

from azimuth.cluster.shard.slot_moves.source import Phase
from azimuth.cluster.sim.client import Connection, SimClient
from azimuth.cluster.sim.faults import maintenance, swarm
from azimuth.cluster.sim.faults.change_replicas import SPARES, scale
from azimuth.cluster.sim.faults.replace_node import Replacement
from azimuth.cluster.sim.model.engine import NEWER_VERSION
from azimuth.cluster.sim.simulation import Simulation
from tests.sim.regressions.slots import TARGET, Move
from tests.sim.regressions.stage import SECOND
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly


def test_only_engine_of_a_shard_is_replaced_after_its_loss_during_a_slot_move() -> None:
    move = Move("list", replicas=0, spare_azs=("az-a", "az-b", "az-c"))
    stage, sim = move.stage, move.stage.sim

    def script() -> None:
        stage.acked(stage.rpush())
        move.fill(120)
        lost = move.primary(TARGET)
        move.until_phase(move.start(), Phase.COPY)
        comes = next(spare for spare in sim.spares if (spare.shard, spare.az) == (TARGET, lost.az))
        replacement = Replacement(sim, {comes: lost}, random.Random(1))
        replacement.begin(lost=lost)
        stage.until(lambda: replacement.over and sim.primary_of(TARGET) is comes, "it serves", 10 * SECOND)

    assert stage.play(script) == []


class Maintained(Simulation):
    """A seed's random run with added maintenance: scaling replicas, draining a zone or upgrading all nodes.

    Every fault ends by itself here, so that the maintenance can finish.
    """

    def __init__(self, seed: int) -> None:
        # Maintenance stops processes. A request that crosses the close of its connection is then in doubt.
        drawn = replace(swarm.draw_base_config(seed, draws_routers=False), leaves_no_doubt=False)
        faults = tuple(fault for fault in drawn.faults if fault.kind not in ("replace", "upgrade"))
        spares = drawn.azs[:1] * SPARES
        super().__init__(replace(drawn, faults=faults, replicas=drawn.replicas or 1, spare_azs=spares))

    def _safety_phase(self) -> None:
        self.world.after(self.config.duration_us // 8, self._operate)
        super()._safety_phase()
        self.faults_are_permanent = False

    def _operate(self) -> None:
        third_us, work = self.config.duration_us // 3, self.config.seed % 3
        if work == 0:
            for number, replicas in enumerate((4, 1, 2)):
                self.world.after(number * third_us, partial(scale, self, self.shards[0], replicas))
        elif work == 1:
            az = self.fault_rng.choice(self.config.azs)
            zone = [machine for machine in self.machines_in_order if machine.az == az]
            self.world.after(2 * third_us, maintenance.Drain(self, zone).come_back)
        else:
            maintenance.Upgrade(self, self.machines_in_order)

    def _liveness_phase(self) -> None:
        """Skip the liveness phase, because a quorum of zones is undefined while the members change."""

    def _settled(self) -> bool:
        versions = {machine.engine_version for machine in self.machines_in_order}
        is_upgraded = self.config.seed % 3 != 2 or versions == {NEWER_VERSION}
        is_over = is_upgraded and not self.scaling_to
        refuses = any(
            machine.corrupt for machine in self.machines_in_order
        )  # the operator would then wait forever
        return (is_over or refuses) and super()._settled()


@pytest.mark.parametrize("seed", seeds(1, 45))
def test_nothing_is_lost_in_maintenance_under_all_faults(seed: int) -> None:
    outcome = Maintained(seed).run()
    assert outcome.violations == []
    assert outcome.acked > 0, "a run without acknowledged operations proves nothing"


def test_connection_close_arrives_after_its_replies(monkeypatch: pytest.MonkeyPatch) -> None:
    """A removed node sends a last reply before it closes each connection, and that reply must arrive."""
    sim, events = Maintained(0), []
    client = SimClient(sim, 99, random.Random(1))
    machine = sim.machines_in_order[0]
    machine.wanted = True
    machine.boot()
    sim.world.run_until(sim.world.now + SECOND)
    connection = Connection(client, machine)
    sim.world.run_until(sim.world.now + SECOND)
    assert connection.open
    monkeypatch.setattr(client, "delay", iter([500, 50]).__next__)
    monkeypatch.setattr(connection, "_deliver", lambda replies: events.append("reply"))
    monkeypatch.setattr(connection, "_closed", lambda: events.append("end"))
    connection.write(b"")
    connection.close()
    sim.world.run_until(sim.world.now + 1_000)
    assert events == ["reply", "end"]
