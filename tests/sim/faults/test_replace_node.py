"""The simulated operator: node replacement and maintenance while faults are active."""

import random
from dataclasses import replace
from functools import partial

import pytest

from azimuth import __version__
from azimuth.cluster.operations.drain import drain
from azimuth.cluster.operations.replace_node import replace_node
from azimuth.cluster.operations.upgrade import Upgraded, upgrade_nodes
from azimuth.cluster.sim.client import Connection, SimClient
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.invariants.settlement import SettlementCheck
from azimuth.cluster.sim.model.engine import NEWER_VERSION
from azimuth.cluster.sim.operators import platform as sim_platform
from azimuth.cluster.sim.operators.commands import run_upgrade
from azimuth.cluster.sim.operators.platform import Directory
from azimuth.cluster.sim.operators.runner import ignore
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.slot_moves.source import Phase
from tests.sim.regressions.members import start_scaling
from tests.sim.regressions.slots import TARGET, Move
from tests.sim.regressions.stage import SECOND, Stage
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly


def test_only_engine_of_a_shard_is_replaced_after_its_loss_during_a_slot_move() -> None:
    move = Move("list", replicas=0)
    stage, sim = move.stage, move.stage.sim

    def script() -> None:
        stage.acked(stage.rpush())
        move.fill(120)
        lost = move.primary(TARGET)
        move.until_phase(move.start(), Phase.COPY)
        sim.faults.lose(lost)
        replacement = sim.planned.replace([lost])
        stage.until(lambda: replacement.is_done and sim.primary_of(TARGET), "it serves", 10 * SECOND)

    assert stage.play(script) == []


def interrupt_upgrade(stage: Stage) -> None:
    """Start an upgrade, and kill it once it has noted the nodes to restart."""
    operators = stage.sim.operators
    job = operators.run("upgrade", run_upgrade)
    stage.until(lambda: operators.directory.engine_version != "", "the upgrade has begun")
    job.kill()


@pytest.mark.parametrize("silent_count", [1, 2])
def test_resumed_upgrade_restarts_silent_nodes_only_if_their_shard_can_do_without(silent_count) -> None:
    stage = Stage("counter")
    sim = stage.sim

    def script() -> None:
        silent = stage.others(stage.primary())[:silent_count]
        processes = [machine.process for machine in silent]
        interrupt_upgrade(stage)
        sim.client_cut |= {machine.id for machine in silent}
        job = sim.operators.run("upgrade", run_upgrade)
        stage.until(lambda: bool(job.error) or not processes[0].alive, "it acts", 30 * SECOND)
        assert all(process.alive for process in processes) == (silent_count == 2), job.error
        sim.client_cut.clear()
        stage.until(lambda: job.is_done, "the upgrade ends", 60 * SECOND)

    assert stage.play(script) == []


def test_resumed_upgrade_waits_for_a_supervised_node_that_answers_late(monkeypatch) -> None:
    stage, restarted = Stage("counter"), []
    sim = stage.sim

    def restart(node) -> str:
        restarted.append(node.id)
        return "restart"

    def upgrade(platform) -> None:
        sim.world.after(SECOND // 10, sim.client_cut.clear)  # after the first request for the statuses
        upgrade_nodes(
            platform, Upgraded(__version__, NEWER_VERSION), ignore, all_nodes=False, restart=restart
        )

    def script() -> None:
        late, dead = stage.others(stage.primary())
        interrupt_upgrade(stage)
        monkeypatch.setattr(sim_platform.SimPlatform, "running", lambda self: [])
        stage.kill(dead)
        sim.client_cut.add(late.id)
        job = sim.operators.run("upgrade", upgrade)
        stage.until(lambda: bool(restarted), "a node is restarted", 30 * SECOND)
        job.kill()
        assert restarted == [dead.id]
        stage.start(dead)

    assert stage.play(script) == []


def test_interrupted_replacement_ends_after_all_nodes_of_its_file_have_left_the_shard() -> None:
    stage = Stage("counter", shards=2)
    sim = stage.sim

    def start_replacing(node: str, directory: Directory | None = None):
        return sim.operators.run("node replace", lambda it: replace_node(it, node, ignore), directory)

    def script() -> None:
        stage.primary()
        other, interrupted = Directory("other", sim.topology), start_replacing("0001-002")
        stage.until(lambda: "0001-004" in sim.machines, "the new node starts")
        interrupted.kill()
        for node in ("0001-002", "0001-001", "0001-003", "0001-004"):
            job = start_replacing(node, other)
            stage.until(lambda job=job: job.is_done, f"{node} is replaced", 20 * SECOND)
        stage.go(SECOND)
        resumed = start_replacing("0001-002")
        stage.until(lambda: resumed.is_done, "the first command ends")
        assert sim.operators.directory.topology.shard("0001") == sim.topology.shard("0001")

    assert stage.play(script) == []


class Maintained(Simulation):
    """A seed's random run with added maintenance: scaling replicas, draining a zone or upgrading all nodes.

    Every fault but the loss of two disks ends by itself here, so that the maintenance can finish.
    """

    def __init__(self, seed: int) -> None:
        # Maintenance stops processes. A request that crosses the close of its connection is then in doubt.
        drawn = replace(swarm.draw_base_config(seed, draws_routers=False), leaves_no_doubt=False)
        faults = tuple(fault for fault in drawn.faults if fault.kind not in ("replace", "upgrade"))
        super().__init__(replace(drawn, faults=faults, replicas=drawn.replicas or 1))

    def _safety_phase(self) -> None:
        self.world.after(self.config.duration_us // 8, self._operate)
        super()._safety_phase()
        self.faults_are_permanent = False

    def _operate(self) -> None:
        third_us, work = self.config.duration_us // 3, self.config.seed % 3
        if work == 0:
            for number, replicas in enumerate((4, 1, 2)):
                self.world.after(number * third_us, partial(start_scaling, self, self.shards[0], replicas))
        elif work == 1:
            az = self.fault_rng.choice(self.config.azs)
            job = self.operators.run("az drain", lambda platform: drain(platform, az, ignore))
            self.world.after(2 * third_us, job.kill)
            self.world.after(2 * third_us, self.start_stopped_members)
        else:
            self.operators.run("upgrade", run_upgrade)

    def _liveness_phase(self) -> None:
        """Skip the liveness phase, because a quorum of zones is undefined while the members change."""

    def _finish_operations(self) -> None:
        def is_over():
            refuses = any(machine.corrupt for machine in self.machines_in_order)  # the operator cannot go on
            return refuses or not any(job.is_running for job in self.operators.jobs)

        assert self.go(120 * SECOND, is_over), [job.error for job in self.operators.jobs]
        super()._finish_operations()


@pytest.mark.parametrize("seed", seeds(1, 45))
def test_nothing_is_lost_in_maintenance_under_all_faults(monkeypatch, seed: int) -> None:
    sim, stopping, shut_down = Maintained(seed), [], sim_platform._shut_down
    check_disconnect = SettlementCheck.on_disconnected

    def check_unless_stopping(checker, node, *client):
        """Check a disconnect, unless the node has received SIGTERM and so must close its connections."""
        if node not in sim.machines or sim.machines[node].process not in stopping:  # a router is no machine
            check_disconnect(checker, node, *client)

    monkeypatch.setattr(sim_platform, "_shut_down", lambda it: (stopping.append(it), shut_down(it)))
    monkeypatch.setattr(SettlementCheck, "on_disconnected", check_unless_stopping)
    outcome = sim.run()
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
