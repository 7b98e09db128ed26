"""Mutants of the consistency check."""

from tests.mutants import Mutant

COMPARE = "cluster/runtime/consistency/compare.py"
TESTS = "tests/runtime/consistency/test_compare.py"

MUTANTS = (
    Mutant(
        why="keys that only a replica has are not looked for",
        file=COMPARE,
        old="if size != sizes.primary or replica in suspects:",
        new="if size != sizes.primary:",
        test=f"{TESTS}::test_a_missing_and_an_extra_key_are_both_found_in_any_database",
    ),
    Mutant(
        why="streams are compared by digest, which omits their consumer groups",
        file=COMPARE,
        old="size > BATCH_BYTES or key in streams:",
        new="size > BATCH_BYTES:",
        test=f"{TESTS}::test_a_difference_is_found_and_named",
    ),
    Mutant(
        why="a replica is fed past the offset at which it is to be read",
        file="cluster/runtime/valkey/feed_pause.py",
        old="if len(data) > size:",
        new="if False:",
        test="tests/runtime/valkey/test_feed_pause.py",
    ),
)
