"""Bugs that let a primary with a wrong wall clock delete keys."""

from tests.mutants import WRONG_CLOCK_TESTS, Mutant

CLOCKS = "cluster/node/health/clocks.py"

MUTANTS = (
    Mutant(
        why="a leader serves although a better clock disagrees with its own",
        file=CLOCKS,
        old="        if better:\n",
        new="        if False:\n",
        test=WRONG_CLOCK_TESTS + "test_elected_node_whose_clock_is_ahead_gives_way",
    ),
    Mutant(
        why="a primary proposes effects without looking at its clock",
        file="cluster/shard/replica.py",
        old="return leads and self._may_write()",
        new="return leads",
        test=WRONG_CLOCK_TESTS + "test_primary_whose_clock_jumps_ahead_commits_no_expiry",
    ),
    Mutant(
        why="C proposes effects after a jump of the clock",
        file="cluster/native/c/thread.c",
        old='log->stops = "the clock has jumped";',
        new="(void)0;",
        test=WRONG_CLOCK_TESTS + "test_primary_whose_clock_jumps_ahead_commits_no_expiry",
    ),
    Mutant(
        why="effects from between two jumps of the clock are proposed",
        file=CLOCKS,
        old="if was_set and self._has_suspect_effects:",
        new="if False:",
        test=WRONG_CLOCK_TESTS
        + "test_expiry_is_discarded_if_the_clock_is_right_again_before_the_members_answer",
        not_swept="the clock must jump twice within one round trip",
    ),
    Mutant(
        why="a clock that is behind serves although a majority has confirmed another",
        file=CLOCKS,
        old="it.is_confirmed or self._has_majority(it)",
        new="self._has_majority(it)",
        test=WRONG_CLOCK_TESTS
        + "test_clock_that_is_behind_gives_way_to_one_that_the_dead_primary_has_confirmed",
        not_swept="the checkers allow the earliest clock to serve",
    ),
)
