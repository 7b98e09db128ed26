"""Bugs in the detection of gray failures, and in the handover from a slow primary."""

from tests.mutants import Mutant, regression

NO_PROMISE = "it costs time and no promise"
TESTS = "tests/sim/test_gray_failures.py::"

MUTANTS = (
    Mutant(
        why="a handover waits for the commands of a stalled engine",
        file="cluster/node/health/handover.py",
        old="is_forced=True",
        new="is_forced=False",
        test=regression(46),
        not_swept=NO_PROMISE,
    ),
    Mutant(
        why="a member is slow although all others are as slow",
        file="cluster/node/health/slowness.py",
        old="max(self._floor_us, RATIO * (reference_us or 0))",
        new="self._floor_us",
        test=regression(46),
        not_swept=NO_PROMISE,
    ),
    Mutant(
        why="balancing ignores the members' reports",
        file="cluster/node/health/monitor.py",
        old="self.cannot_accept or any(detector.is_suspect for detector in self.detectors.values()),\n"
        "            self.cannot_accept or bool(self.slow),",
        new="False, False,",
        test=regression(46),
        not_swept=NO_PROMISE,
    ),
    Mutant(
        why="a client's slow command counts as a slow engine",
        file="cluster/node/health/samplers.py",
        old="BUSY_SHARE * max(",
        new="0 * max(",
        test=TESTS + "test_engine_that_is_busy_with_a_command_is_not_slow",
    ),
    Mutant(
        why="a planned failover ignores the target's clock",
        file="cluster/node/transfers.py",
        old="        self._health.clocks.check_successor(to)\n",
        new="",
        test=TESTS + "test_clock_skew_is_reported_and_refuses_a_planned_failover",
    ),
    Mutant(
        why="a snapshot is recorded ahead of unwritten entries that it covers",
        file="cluster/node/node.py",
        old="self.raft.log.handed_index < mark.index",
        new="self.raft.last_index < mark.index",
        test="tests/sim/test_slow_leader_disk.py",
    ),
)
