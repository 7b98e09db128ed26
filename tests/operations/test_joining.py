"""When `node replace` and `replica add` let a joining node become a voter."""

from azimuth.cluster.operations.change_members import can_become_voter
from tests.support.statuses import node_status


def test_joining_node_is_not_promoted_while_it_recovers() -> None:
    assert not can_become_voter(node_status(serving="replica", counters={"recovering": 1}))
    assert not can_become_voter(node_status(serving="rebuilding", counters={"recovering": 0}))
    assert can_become_voter(node_status(serving="replica", counters={"recovering": 0}))
