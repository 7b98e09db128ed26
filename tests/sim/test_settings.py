"""Cluster-wide settings in the simulator: under random faults, and across compaction and power cuts."""

from functools import partial

import pytest

from azimuth.cluster.errors import NotLeader
from azimuth.cluster.node.settings import ClusterSettings, Proposal, SettingsConflict
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.simulation import Simulation
from tests.sim.regressions.stage import SECOND, Stage
from tests.support.node_world import operator_settings
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly

LIST = "list"
OPERATORS = 3


def settings_of(machine: Machine) -> ClusterSettings:
    return machine.node.inner.cluster_settings


class Administered(Simulation):
    """A seed's random run in which several operators append numbers to one setting, as `network allow` does.

    Meanwhile random nodes change other settings by themselves, as for CONFIG SET.
    """

    def __init__(self, seed: int) -> None:
        super().__init__(swarm.draw_base_config(seed, draws_routers=False))
        self.proposals: dict[str, Proposal] = {}
        self._is_over = False

    def _safety_phase(self) -> None:
        for _ in range(OPERATORS):
            self._later(self._read)
        super()._safety_phase()
        self._is_over = True

    def _later(self, step) -> None:
        if not self._is_over:
            self.world.after(self.fault_rng.randrange(80_000), step)

    def _read(self) -> None:
        running = [machine for machine in self.machines_in_order if machine.node is not None]
        if running and self.fault_rng.random() < 0.2:
            machine = self.fault_rng.choice(running)
            machine.process.guarded(partial(settings_of(machine).set, {"other": str(self.world.now)}))
        running = [
            machine for machine in running if machine.node is not None
        ]  # a crash point may have struck
        leaders = [machine for machine in running if settings_of(machine).accepts_changes]
        if not leaders:
            self._later(self._read)
            return
        leader = self.fault_rng.choice(leaders)
        settings, process, number = settings_of(leader), leader.process, str(self.unique())
        changes = {LIST: f"{settings.values.get(LIST, '')} {number}"}
        seen = {LIST: settings.record.version(LIST)}

        def propose() -> None:
            try:
                self.proposals[number] = settings.propose(changes, seen)
            except NotLeader, SettingsConflict:
                pass

        def send() -> None:
            process.guarded(propose)
            self._later(self._read)

        self._later(send)

    def running(self) -> list[Machine]:
        return [self.machines[node.id] for node in self.topology.nodes if self.machines[node.id].node]

    def _settled(self) -> bool:
        return super()._settled() and len({settings_of(it).record.digest for it in self.running()}) == 1


@pytest.mark.parametrize("seed", seeds(1, range(1, 81)))
def test_no_confirmed_change_is_lost_under_all_faults(seed: int) -> None:
    sim = Administered(seed)
    assert sim.run().violations == []
    confirmed = {number for number, proposal in sim.proposals.items() if proposal.is_committed}
    assert confirmed, "a run without a confirmed change proves nothing"
    for machine in sim.running():
        assert confirmed <= set(settings_of(machine).values[LIST].split())


def change(stage: Stage, value: str) -> int:
    """Commit `value` for the setting, and return the index of its entry."""
    settings = settings_of(stage.primary())
    stage.until(lambda: settings.accepts_changes, "the leader accepts changes")
    proposal = settings.propose({LIST: value}, {LIST: settings.record.version(LIST)})
    stage.until(lambda: proposal.is_committed, "the change commits")
    return proposal.index


def compact_past(stage: Stage, index: int, machines: list[Machine]) -> None:
    for _ in range(2_000):
        if all(stage.raft(machine).first_index > index for machine in machines):
            return
        stage.acked(stage.set())
    raise AssertionError("the logs were not compacted")


def compacting(**settings: object) -> Stage:
    return Stage("register", snapshot_bytes=2_000, segment_bytes=8_192, **settings)


@pytest.mark.parametrize("encrypted", [False, True])
def test_settings_are_in_force_at_startup_after_compaction_and_a_power_cut(encrypted: bool) -> None:
    stage = compacting(encrypted=encrypted)

    def script() -> None:
        compact_past(stage, change(stage, "kept"), stage.others())
        stage.spoil_disks()
        stage.kill(*stage.others(), power=True)
        for machine in stage.others():
            stage.isolate(machine)
            stage.start(machine)
            stage.until(lambda machine=machine: machine.node is not None, "the node starts")
            assert operator_settings(settings_of(machine).values) == {LIST: "kept"}

    assert stage.play(script) == []


def test_follower_has_the_settings_before_it_installs_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise it could become leader and accept a command that is based on an outdated value."""
    stage = compacting()

    def script() -> None:
        away = stage.others(stage.primary())[0]
        stage.kill(away)
        compact_past(stage, change(stage, "missed"), stage.others(away))
        on_update = ClusterSettings.on_update

        def without_replies(self: ClusterSettings, sender: str, data: bytes) -> None:
            send, self._send = self._send, lambda peer, update: None
            on_update(self, sender, data)
            self._send = send

        monkeypatch.setattr(ClusterSettings, "on_update", without_replies)
        stage.start(away)
        stage.until(lambda: away.node is not None and away.node.inner.installing, "an install", 20 * SECOND)
        assert operator_settings(settings_of(away).values) == {LIST: "missed"}

    assert stage.play(script) == []


def test_node_with_a_full_disk_reports_it_and_saves_the_settings_later() -> None:
    stage = compacting()

    def script() -> None:
        follower = stage.others(stage.primary())[0]
        settings = settings_of(follower)
        follower.disk.full = True
        change(stage, "late")
        stage.until(lambda: bool(settings.save_failure), "the failure is reported")
        assert not settings.is_saved
        follower.free_disk()
        stage.until(lambda: settings.is_saved and not settings.save_failure, "the settings are saved")

    assert stage.play(script) == []
