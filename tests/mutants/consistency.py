"""Mutants of the consistency check."""

from tests.mutants import Mutant

COMPARE = "cluster/runtime/consistency/compare.py"
TESTS = "tests/runtime/consistency/test_compare.py"

_REPAIRS = "tests/sim/faults/test_unlogged_changes.py::"

MUTANTS = (
    Mutant(
        why="a replica that differs keeps its engine, and can become primary",
        file="cluster/node/repairs.py",
        old="replica.stop_engine(DIFFERS)",
        new="pass",
        test=_REPAIRS + "test_replica_does_not_lead_before_it_is_rebuilt",
    ),
    Mutant(
        why="a replica follows each repetition of an order, and is rebuilt again and again",
        file="cluster/node/repairs.py",
        old="index <= self._followed_order or ",
        new="",
        test=_REPAIRS + "test_replicas_are_rebuilt_once_from_the_primary_s_snapshot",
    ),
    Mutant(
        why="replicas wait for ever for the snapshot of a primary that has died",
        file="cluster/node/repairs.py",
        old="if is_repaired or (replica.outdated == DIFFERS and replica.leader_transfer.lacked_candidate):",
        new="if is_repaired:",
        test=_REPAIRS + "test_shard_serves_again_if_the_primary_dies_while_all_replicas_wait",
    ),
    Mutant(
        why="a script may call a flush whose name is its argument",
        file="cluster/front/rules/rule_table.py",
        old="""commands=("flushall", "flushdb"),
        reason="It would also""",
        new="""commands=("flushall",),
        reason="It would also""",
        test=_REPAIRS + "test_script_that_takes_a_flush_as_its_argument_is_refused",
    ),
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
        old="if kind is not STREAM:",
        new="if True:",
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
