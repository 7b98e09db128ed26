"""Whole nodes detect slow components and clock skew, and move the primary only where that helps."""

from itertools import pairwise

import pytest

from azimuth.cluster.node.admin import gray_failure_counters
from azimuth.cluster.node.health.clocks import ClockDisagrees
from azimuth.cluster.node.health.monitor import HealthMonitor
from azimuth.cluster.node.health.slowness import Component
from azimuth.cluster.node.setting_names import AUTO_HANDOVER
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.runtime.health import gray_failure_problems
from tests.sim.regressions import gray
from tests.sim.regressions.gray import slow_components
from tests.sim.regressions.stage import MS, SECOND, Stage

pytestmark = pytest.mark.nightly


def play(stage, script):
    assert stage.play(lambda: script(stage, stage.primary())) == []


def stays(stage, seconds=10):
    term = stage.highest_term()
    stage.go(seconds * SECOND)
    return stage.highest_term() == term


@pytest.mark.parametrize("component", [Component.DISK, Component.LINKS])
def test_slow_primary_hands_over(component):
    assert gray.slow_primary_hands_over(component) == []


@pytest.mark.parametrize("component", [Component.ENGINE, Component.LINKS])
def test_nothing_moves_if_all_members_are_slow(component):
    assert gray.equally_slow_members_stay(component) == []


def test_engine_that_is_busy_with_a_command_is_not_slow():
    def script(stage, primary):
        stage.replica(primary).engine.cpu_us = lambda: stage.sim.world.now // 10  # on a crowded machine
        primary.process.hang_engine(8 * SECOND)
        assert stays(stage, 7) and not slow_components(stage)

    play(Stage("list"), script)


def test_late_event_loop_is_load_and_no_slow_component():
    def script(stage, primary):
        term = stage.highest_term()
        for _ in range(50):
            primary.process.pause()
            stage.go(190 * MS)
            primary.process.resume()
            stage.go(10)
        assert stage.highest_term() == term and not slow_components(stage)

    raft = RaftConfig(election_timeout_min_ms=1000, election_timeout_max_ms=2000, lease_ms=800)
    play(Stage("list", raft=raft), script)


def test_late_event_loop_causes_no_lasting_extra_probes(monkeypatch):
    extra_probes, run = [], HealthMonitor._run_extra_probe
    monkeypatch.setattr(HealthMonitor, "_run_extra_probe", lambda *given: extra_probes.append(run(*given)))

    def script(stage, primary):
        for _ in range(2):  # the first late answers arrive before any report of the lag
            extra_probes.clear()
            for _ in range(50):
                primary.process.pause()
                stage.go(190 * MS)
                primary.process.resume()
                stage.go(10)
        assert extra_probes == []

    raft = RaftConfig(election_timeout_min_ms=1000, election_timeout_max_ms=2000, lease_ms=800)
    play(Stage("list", raft=raft), script)


def test_distance_within_the_configured_round_trip_is_not_slow():
    def script(stage, primary):
        stage.sim.faults.slow([primary], 75 * MS)
        assert stays(stage) and not slow_components(stage)

    play(Stage("list", raft=RaftConfig.for_round_trip(150)), script)


@pytest.mark.parametrize("is_everywhere", [False, True])
def test_links_that_stall_now_and_then_move_the_primary_unless_all_do(is_everywhere):
    """A lost packet stalls a TCP connection until it is retransmitted. Most probes still pass at once."""

    def script(stage, primary):
        term = stage.highest_term()
        for _ in range(22):
            repairs = [
                stage.sim.faults.clog([one]) for one in (stage.others() if is_everywhere else [primary])
            ]
            stage.go(200 * MS)
            for repair in repairs:
                repair()
            stage.go(410 * MS)
        assert (stage.highest_term() == term) == is_everywhere
        assert slow_components(stage) == ({} if is_everywhere else {primary.id: [Component.LINKS]})

    raft = RaftConfig(election_timeout_min_ms=1000, election_timeout_max_ms=2000, lease_ms=800)
    play(Stage("list", raft=raft), script)


def test_one_slow_link_of_the_primary_does_not_move_it():
    def script(stage, primary):
        stage.sim.network.links[primary.id, stage.others(primary)[0].id].slow_us = 100 * MS
        assert stays(stage) and not slow_components(stage)

    play(Stage("list"), script)


def test_setting_turns_the_handover_off_but_not_the_report():
    def script(stage, primary):
        node = stage.node(primary).inner
        node.cluster_settings.set({AUTO_HANDOVER: "false"})
        stage.sim.faults.slow([primary], 50 * MS)
        assert stays(stage)
        assert gray_failure_problems(node.health)[0].startswith("its links are slow (a round trip")
        assert gray_failure_counters(node.health)["slow_links"] == 1
        node.cluster_settings.set({AUTO_HANDOVER: None})
        stage.primary(but=primary)

    play(Stage("list"), script)


def test_primary_does_not_hand_over_to_a_replica_with_another_slow_component():
    def script(stage, primary):
        sick, healthy = stage.others(primary)
        stage.sim.faults.slow_engine(sick, 5 * SECOND)
        stage.sim.faults.disk_slow([primary], 120 * MS)
        gray.write_for(stage, 10 * SECOND, lambda: stage.highest_term() > 1)
        assert stage.raft(healthy).is_leader and stage.highest_term() == 2

    play(Stage("list"), script)


@pytest.mark.parametrize(("component", "moves"), [(Component.DISK, False), (Component.ENGINE, True)])
def test_primary_that_the_majority_needs_hands_over_only_for_its_engine(component, moves):
    def script(stage, primary):
        term = stage.highest_term()
        stage.others(primary)[0].process.pause()
        gray.FAULTS[component](stage, primary)
        gray.write_for(stage, 10 * SECOND, lambda: stage.highest_term() > term)
        assert stage.node(primary).inner.health.slow == [component]
        assert (stage.highest_term() > term) == moves
        stage.others(primary)[0].process.resume()
        gray.write_for(stage, 10 * SECOND, lambda: stage.highest_term() > term)
        assert stage.highest_term() > term

    play(Stage("list"), script)


@pytest.mark.nightly
def test_handovers_become_rarer_if_the_slowness_follows_the_primary():
    def script(stage, primary):
        times = []
        while len(times) < 13:
            repair = stage.sim.faults.slow([primary], 50 * MS)
            primary = stage.primary(but=primary, within_us=300 * SECOND)
            repair()
            stage.go(SECOND)
            times.append(stage.sim.world.now)
        pauses = [later - earlier for earlier, later in pairwise(times)]
        assert max(pauses[-3:]) > 3 * pauses[0]

    play(Stage("list"), script)


def test_clock_skew_is_reported_and_refuses_a_planned_failover():
    def script(stage, primary):
        node, (ahead, right) = stage.node(primary).inner, stage.others(primary)
        repair = stage.sim.faults.jump_wall([ahead], 600 * SECOND)
        stage.go(3 * SECOND)
        problems = [gray_failure_problems(stage.node(one).inner.health) for one in (primary, ahead, right)]
        assert problems == [[], ["its clock is 600 s ahead of the other members': run NTP"], []]
        with pytest.raises(ClockDisagrees, match=f"{ahead.id} is 600 s ahead"):
            node.transfers.start_on_request(ahead.id)
        assert node.transfers.start_on_request(None) == right.id
        stage.primary(but=primary)
        repair()
        stage.go(3 * SECOND)
        assert not stage.node(ahead).inner.health.clocks.skew_ms
        stage.node(right).inner.transfers.start_on_request(ahead.id)

    play(Stage("session", snapshot_bytes=1 << 30), script)


def test_clock_stays_known_to_be_ahead_while_no_probe_arrives():
    def script(stage, primary):
        ahead = stage.others(primary)[0]
        stage.sim.faults.jump_wall([ahead], 600 * SECOND)
        stage.go(3 * SECOND)
        release = stage.sim.faults.clog([ahead])
        stage.go(5 * SECOND)
        release()
        with pytest.raises(ClockDisagrees):
            stage.node(primary).inner.transfers.start_on_request(ahead.id)

    play(Stage("session", snapshot_bytes=1 << 30), script)


def test_long_round_trip_is_no_clock_skew():
    def script(stage, primary):
        replica = stage.others(primary)[0]
        stage.sim.faults.slow([replica], 3 * SECOND)
        stage.go(12 * SECOND)
        assert slow_components(stage) == {replica.id: [Component.LINKS]}
        assert not any(stage.node(one).inner.health.clocks.skew_ms for one in stage.others())

    play(Stage("session", snapshot_bytes=1 << 30), script)


@pytest.mark.parametrize(
    ("failing_s", "is_everywhere", "moves"), [(1, False, False), (5, False, True), (5, True, False)]
)
def test_primary_that_keeps_failing_to_accept_hands_over_to_one_that_can(failing_s, is_everywhere, moves):
    def script(stage, primary):
        term, health = stage.highest_term(), stage.node(primary).inner.health
        for number in range(30 + failing_s * 10):
            for machine in stage.others(primary) if is_everywhere else ():
                stage.node(machine).inner.health.on_accept_failed()
            if number >= 30:
                health.on_accept_failed()
            stage.go(100 * MS)
        assert (stage.highest_term() > term) == moves
        assert bool(gray_failure_problems(health)) == (failing_s > 2)
        stage.go(2 * SECOND)
        assert not gray_failure_problems(health)

    play(Stage("list"), script)
