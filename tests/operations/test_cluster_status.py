"""The rules that draw conclusions from the statuses of several nodes."""

from itertools import permutations

from azimuth.cluster.operations.cluster_status import (
    describe_states,
    extend_while_loading,
    has_reached_offset,
    primaries_by_shard,
    primary_of,
)
from azimuth.cluster.operations.waiting import Deadline
from tests.support.sleep_clock import SleepClock
from tests.support.statuses import node_status

DEPOSED = node_status(node="0001-003", shard="0001", serving="primary", term=4)
ELECTED = node_status(node="0001-001", shard="0001", serving="primary", term=5, confirmed=True)
REPLICA = node_status(node="0001-002", shard="0001", serving="replica", term=6)


def test_primary_with_the_highest_term_is_chosen_in_any_order():
    for members in permutations([DEPOSED, ELECTED, REPLICA]):
        assert primary_of(members) is primary_of(members, confirmed=True) is ELECTED


def test_primary_without_a_majority_is_not_confirmed():
    assert primary_of([DEPOSED, REPLICA]) is DEPOSED
    assert primary_of([DEPOSED, REPLICA], confirmed=True) is None


def test_terms_of_different_shards_are_not_compared():
    other = node_status(node="0002-001", shard="0002", serving="primary", term=1)
    electing = node_status(node="0003-001", shard="0003", serving="promoting", term=9)
    assert primaries_by_shard([ELECTED, other, DEPOSED, electing]) == {"0001": ELECTED, "0002": other}


def test_journal_only_node_catches_up_by_committing_and_any_other_by_applying():
    def has_reached(serving, **offsets):
        return has_reached_offset(node_status(shard="0001", serving=serving, **offsets), {"0001": 10})

    assert has_reached("journal", commit_offset=10) and has_reached("replica", applied_offset=10)
    assert not has_reached("replica", commit_offset=10, applied_offset=9)
    assert not has_reached("rebuilding", applied_offset=10)
    assert not has_reached_offset(ELECTED, {}) and not has_reached_offset(None, {"0001": 0})


def test_only_a_loading_engine_that_gets_further_extends_the_deadline():
    clock = SleepClock()
    deadline, passed = Deadline(15, clock), []
    for loaded in (10, 20, 30, 5, 25):  # the engine restarts after 30
        clock.sleep(10)
        loading = node_status(node="a", serving="rebuilding", counters={"engine_loaded_bytes": loaded})
        serving = node_status(node="b", serving="replica", applied_offset=int(clock.now))
        extend_while_loading(deadline, [loading, serving])
        passed.append(deadline.has_passed)
    assert passed == [False, False, False, False, True]


def test_description_includes_nodes_that_do_not_answer():
    text = describe_states(["0001-001", "0001-002"], {"0001-002": REPLICA})
    assert text == "0001-001 does not answer, 0001-002 is replica"
