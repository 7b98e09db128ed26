"""A node whose wall clock disagrees with the others does not serve as primary, so it deletes nothing."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.node.health.clocks import ClockDisagrees
from azimuth.cluster.shard.replica_host import Serving
from tests.sim.regressions.stage import MS, SECOND, Stage

HOUR = 3600 * SECOND

paths = pytest.mark.parametrize(
    "is_native", [False, True][: 1 + bool(native.core)], ids=["python", "native"].__getitem__
)


def play(script, **settings):
    # With the workload `session`, the machines' clocks agree and the nodes have the default limit.
    stage = Stage("session", **settings)

    def run():
        primary = stage.primary()
        stage.go(1200 * MS)
        assert ask(stage, primary, "SET", "lock", "held", "EX", "3600") == b"+OK\r\n"
        script(stage, primary)

    assert stage.play(run) == []


def ask(stage, machine, *words):
    wire = stage.wire(machine)
    wire.send(*words)
    stage.until(lambda: bool(wire.raw), f"a reply to {words[0]}")
    return wire.take()


def has_lock(stage, machine):
    return ask(stage, machine, "GET", "lock") == b"$4\r\nheld\r\n"


def serves(stage, machine):
    return stage.replica(machine).serving is Serving.PRIMARY


def leave_newest_log_to(stage, primary, winner, other):
    """Stop `primary` so that only `winner` can win the election. `other` restarts without its readings."""
    stage.kill(other)
    assert ask(stage, primary, "SET", "latest", "1") == b"+OK\r\n"
    stage.kill(primary)
    stage.start(other)
    stage.until(lambda: stage.raft(winner).is_leader, "the node with the newest log is elected")


@pytest.mark.parametrize("restarts", [False, True])
def test_elected_node_whose_clock_is_ahead_gives_way(restarts):
    def script(stage, primary):
        ahead, right = stage.others(primary)
        stage.sim.faults.jump_wall([ahead], 2 * HOUR)
        if restarts:
            stage.kill(ahead)
            stage.start(ahead)
        leave_newest_log_to(stage, primary, ahead, right)
        assert stage.primary(within_us=SECOND) is right and has_lock(stage, right)

    play(script)


@paths
@pytest.mark.parametrize("jump", ["jump_wall", "jump_clock"])
def test_primary_whose_clock_jumps_ahead_commits_no_expiry(is_native, jump):
    def script(stage, primary):
        stage.go(SECOND)
        assert (stage.raft(primary).reclaim is not None) == is_native
        wire = stage.wire(primary)
        getattr(stage.sim.faults, jump)([primary], 2 * HOUR)
        wire.send("GET", "lock")
        assert has_lock(stage, stage.primary(but=primary, within_us=SECOND))
        assert wire.raw != b"$-1\r\n"

    play(script, native=is_native)


@paths
def test_primary_whose_clock_steps_back_acknowledges_no_expiry_time_in_the_past(is_native):
    def script(stage, primary):
        stage.go(SECOND)
        wire = stage.wire(primary)
        stage.sim.faults.jump_wall([primary], -2 * HOUR)
        wire.send("SET", "lock", "early", "EX", "3600")
        assert has_lock(stage, stage.primary(but=primary, within_us=SECOND))
        assert wire.raw != b"+OK\r\n"

    play(script, native=is_native)


def test_expiry_is_discarded_if_the_clock_is_right_again_before_the_members_answer():
    def script(stage, primary):
        wire, release = stage.wire(primary), stage.sim.faults.clog([primary])
        repair = stage.sim.faults.jump_wall([primary], 2 * HOUR)
        wire.send("GET", "lock")
        stage.go(30 * MS)
        repair()
        release()
        stage.go(SECOND)
        assert has_lock(stage, stage.primary())

    play(script)


@paths
@pytest.mark.parametrize("jump_us", [HOUR // 2, -HOUR // 2])
def test_primary_keeps_its_engine_if_all_clocks_are_set_together(is_native, jump_us):
    def script(stage, primary):
        since_us = stage.replica(primary).serving_since_us
        stage.sim.faults.jump_wall(stage.others(), jump_us)
        assert ask(stage, primary, "SET", "latest", "1") == b"+OK\r\n"
        stage.go(3 * SECOND)
        assert stage.replica(primary).serving_since_us == since_us and has_lock(stage, primary)

    play(script, native=is_native)


def test_earliest_clock_serves_if_no_majority_agrees():
    def script(stage, primary):
        latest, earliest = stage.others(primary)
        stage.sim.faults.jump_wall([latest], 2 * HOUR)
        stage.sim.faults.jump_wall([earliest], -2 * HOUR)
        stage.go(3 * SECOND)
        assert serves(stage, earliest) and has_lock(stage, earliest)
        stage.kill(earliest)
        assert stage.primary(within_us=2 * SECOND) is primary and has_lock(stage, primary)

    play(script)


@pytest.mark.parametrize("jumps_again", [False, True])
def test_clock_that_is_behind_gives_way_to_one_that_the_dead_primary_has_confirmed(jumps_again):
    def script(stage, primary):
        behind, right = stage.others(primary)
        stage.sim.faults.jump_wall([behind], -2 * HOUR)
        stage.go(2 * SECOND)
        with pytest.raises(ClockDisagrees, match=f"{behind.id} is 7200 s behind"):
            stage.node(primary).inner.transfers.start_on_request(behind.id)
        stage.cut(primary, right)
        assert ask(stage, primary, "SET", "latest", "1") == b"+OK\r\n"
        stage.kill(primary)
        if jumps_again:  # then only `right` remembers the clock of the dead primary
            stage.sim.faults.jump_wall([behind], -HOUR)
        stage.until(lambda: stage.raft(behind).is_leader, "the node with the newest log is elected")
        assert stage.primary(within_us=SECOND) is right

    play(script)


@pytest.mark.parametrize("jumps", [False, True])
def test_restarted_node_learns_from_a_peer_whether_its_clock_is_confirmed(jumps):
    def script(stage, primary):
        behind, restarted = stage.others(primary)
        stage.sim.faults.jump_wall([behind], -2 * HOUR)
        stage.go(2 * SECOND)
        stage.kill(restarted)
        stage.kill(primary)  # now only `behind` knows that the other two clocks agree
        if jumps:  # then that knowledge is outdated, and the earliest clock serves
            stage.sim.faults.jump_wall([restarted], 2 * HOUR)
        stage.start(restarted)
        successor = stage.primary(within_us=2 * SECOND)
        assert successor is (behind if jumps else restarted) and has_lock(stage, successor)

    play(script)


@paths
def test_replica_whose_clock_is_ahead_redirects_reads(is_native):
    def script(stage, primary):
        ahead = stage.others(primary)[0]
        wire = stage.wire(ahead)
        repair = stage.sim.faults.jump_wall([ahead], 2 * HOUR)
        stage.go(2 * SECOND)
        wire.send("READONLY")
        wire.send("GET", "lock")
        stage.go(SECOND)
        assert wire.take().startswith(b"+OK\r\n-MOVED")
        repair()
        stage.go(SECOND)
        wire.send("GET", "lock")
        stage.go(SECOND)
        assert wire.take() == b"$4\r\nheld\r\n"

    play(script, native=is_native)


def test_leadership_does_not_race_between_a_wrong_clock_and_an_engine_that_cannot_serve():
    def script(stage, primary):
        outdated, down = stage.others(primary)
        stage.kill(down)
        outdated.process.guarded(lambda: stage.replica(outdated).stop_engine("is too old"))
        term = stage.raft(primary).term
        repair = stage.sim.faults.jump_wall([primary], 2 * HOUR)
        stage.go(3 * SECOND)
        assert stage.raft(primary).term < term + 25
        outdated.process.guarded(stage.replica(outdated).resume_engine)
        stage.start(down)
        assert has_lock(stage, stage.primary(within_us=3 * SECOND))
        repair()

    play(script)


def test_only_engine_waits_until_its_clock_is_right():
    def script(stage, primary):
        repair = stage.sim.faults.jump_wall([primary], 2 * HOUR)
        stage.go(3 * SECOND)
        assert not serves(stage, primary)
        repair()
        assert has_lock(stage, stage.primary(within_us=3 * SECOND))

    play(script, replicas=0)
