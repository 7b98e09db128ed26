"""A shard serves again by itself after the failure of an engine, a leader or a disk."""

from unittest.mock import Mock

import pytest

from azimuth.cluster.node.grace import BYTES_A_US
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.raft.election_clock import GRACE_US_MAX
from azimuth.cluster.shard.replica import CRASH_LOOP_US, REBOOT_BACKOFF_US, STUCK_US
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.machine.process import Ending
from azimuth.cluster.sim.simulation import Simulation
from tests.sim.regressions.stage import MS, SECOND, Stage

pytestmark = pytest.mark.nightly

QUICK = RaftConfig(election_timeout_min_ms=100, election_timeout_max_ms=200, heartbeat_ms=25, lease_ms=70)


def serving(*kinds: str, **settings) -> Stage:
    stage = Stage(*kinds, "register", **settings)
    stage.sim._boot()
    stage.acked(stage.set())
    stage.settle()
    return stage


@pytest.mark.parametrize("boot_us", [30 * MS, 250 * MS])
def test_leader_that_waits_for_its_engines_restart_hands_over_to_the_first_ready_member(boot_us) -> None:
    stage = serving(raft=QUICK, engine_boot_us=boot_us)
    primary = stage.primary()
    crashed, behind = stage.others(primary)
    stage.kill(behind)
    stage.acked(stage.set())
    stage.node(crashed).engine.crash("killed")
    stage.kill(primary)
    stage.start(behind)
    assert stage.until(lambda: stage.raft(crashed).is_leader, "the only complete log wins")
    assert stage.until(lambda: not stage.replica(behind).is_loading, "the other engine is ready")
    assert stage.primary(within_us=QUICK.election_timeout_min_ms * MS) is behind


def test_only_engine_of_a_shard_restarts_without_a_backoff_unless_it_is_in_a_crash_loop() -> None:
    stage = serving(replicas=0)
    primary = stage.primary()
    for pause_us, backs_off in ((0, False), (SECOND, True), (CRASH_LOOP_US, False)):
        stage.go(pause_us)
        stage.node(primary).engine.crash("killed")
        stage.go(REBOOT_BACKOFF_US // 2)
        assert stage.replica(primary).serving is (Serving.BOOTING if backs_off else Serving.PRIMARY)


def test_shard_serves_in_time_if_its_only_engine_dies_when_the_faults_are_healed() -> None:
    assert Simulation(swarm.draw_base_config(12440275)).run().violations == []


def test_start_of_a_snapshot_engine_does_not_delay_the_engine_that_serves() -> None:
    stage = serving(engine_boot_us=600 * MS)
    booted = []
    events = Mock(on_booted=lambda *_: booted.append(stage.sim.world.now))
    began_us = stage.sim.world.now
    stage.primary().process.make_snapshot_engine(events).boot()
    stage.acked(stage.set())
    assert stage.sim.world.now < began_us + 100 * MS and not booted
    stage.go(SECOND)
    assert len(booted) == 1 and booted[0] >= began_us + 600 * MS


def test_deadline_of_a_healed_shard_includes_the_backoff_of_its_only_engine() -> None:
    stage = serving(replicas=0, raft=QUICK, engine_boot_us=200 * MS)
    for _ in range(2):
        stage.node(stage.primary()).engine.crash("killed")
        stage.go(MS)
    stage.sim._begin_work()
    stage.sim._liveness_phase()
    stage.sim._heal_everything()
    stage.sim._converge()
    assert stage.sim._outcome().violations == []


def test_journal_only_leader_transfers_leadership_to_the_engine_that_answers_later_than_a_journal() -> None:
    stage = serving(replicas=0)
    primary = stage.primary()
    journals = stage.others(primary)
    stage.isolate(primary)
    assert stage.until(lambda: any(stage.raft(one).is_leader for one in journals), "a journal leads")
    term = stage.highest_term()
    stage.go(40 * MS)
    assert [stage.raft(one).transferring_to for one in journals] == [None, None]
    stage.heal()
    stage.go(200 * MS)
    assert stage.raft(primary).is_leader and stage.highest_term() == term + 1


def test_leadership_reaches_the_only_engine_through_a_member_whose_own_engine_is_stopped() -> None:
    stage = serving(replicas=4)
    primary = stage.primary()
    second, *_, able = stage.others(primary)
    stage.sim.faults.cut([able], [primary, second])
    stage.go(SECOND)
    for machine in [*stage.others(primary, able), primary]:
        machine.process.guarded(lambda machine=machine: stage.replica(machine).stop_engine("is too old"))
    assert stage.primary(but=primary, within_us=3 * SECOND) is able


def test_new_leader_waits_an_election_timeout_for_an_engine_that_applies_nothing() -> None:
    raft = RaftConfig(election_timeout_min_ms=1500, election_timeout_max_ms=3000)
    stage = serving(raft=raft)
    primary = stage.primary()
    slow = stage.others(primary)[0]
    slow.process.hang_engine(8 * SECOND)
    stage.acked(stage.set())
    primary.process.guarded(lambda: stage.node(primary).inner.transfer(slow.id, "requested"))
    assert stage.until(lambda: stage.raft(slow).is_leader, "the node with the hung engine leads")
    stage.go(2 * STUCK_US)
    assert stage.raft(slow).is_leader
    stage.go(2 * SECOND)
    assert stage.primary(within_us=MS) is not slow and stage.lines == []


@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize("full_count", [1, 3])
def test_primary_whose_log_cannot_grow_exits_and_returns_once_there_is_room(full_count, native) -> None:
    stage = Stage("list", "register", segment_bytes=4 << 10, native=native)

    def script() -> None:
        stage.acked(stage.set())
        stage.settle()
        primary = stage.primary()
        free = stage.sim.faults.disk_full([primary, *stage.others(primary)][:full_count])
        for _ in range(200):
            if primary.incarnations == 1 and primary.process is not None:
                stage.done(stage.rpush())
        assert stage.until(lambda: primary.incarnations > 1, "the supervisor restarts the node")
        if full_count == 1:
            stage.go(2 * SECOND)
            wire = stage.wire(stage.primary(but=primary))
            for command in ("SET", "other", "1"), ("GET", "other"), ("DEL", "other"):
                wire.send(*command)
                stage.go(100 * MS)
            assert wire.take() == b"+OK\r\n$1\r\n1\r\n:1\r\n"
        free()
        stage.go(3 * SECOND)
        stage.acked(stage.rpush())
        stage.settle()
        assert stage.replica(primary).stream.crc == stage.replica(stage.primary()).stream.crc

    assert stage.play(script) == []


@pytest.mark.parametrize("is_native", [False, True])
@pytest.mark.parametrize("ending", [Ending.STOPPED, Ending.POWER])
def test_grace_period_of_a_leader_ends_when_its_connections_close(ending, is_native) -> None:
    stage = serving(native=is_native)
    primary = stage.primary()
    stage.node(primary).inner.grace.expect(GRACE_US_MAX * BYTES_A_US)
    stage.go(10 * MS)
    primary.wanted = False
    primary.end(ending)
    stage.go(GRACE_US_MAX // 2)
    has_leader = any(stage.node(other).leads for other in stage.others(primary))
    assert has_leader == (ending is Ending.STOPPED)


def test_node_whose_snapshots_are_all_damaged_exits_after_one_failed_start_of_its_engine() -> None:
    stage = serving(snapshot_bytes=400, engine_boot_us=10 * MS)
    primary = stage.primary()
    while len(stage.node(primary).inner.snapshots.kept) < 2 or stage.raft(primary).first_index == 1:
        stage.acked(stage.set())
    stage.go(2 * SECOND)
    process = primary.process
    for name in [name for name in primary.disk.names if name.endswith(DATA_SUFFIX)]:
        primary.disk.rot_file(name)
    stage.node(primary).engine.crash("killed")
    stage.go(REBOOT_BACKOFF_US * 3 // 2)
    assert not process.alive and stage.sim.trace.marks["snapshot_quarantined"] == 2
    assert stage.sim.violations == []
