"""The leader's checks of membership changes. The requests name no voters."""

from dataclasses import replace

import msgpack
import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.raft import Membership
from azimuth.cluster.shard.routing.member_change import Change, UnhealthyMembers, next_step
from azimuth.cluster.shard.routing.members import decode_nodes, members_of, newcomer_like
from tests.support.topologies import make_topology

A, B, C, A2, B2 = make_topology(replicas=4).nodes


def shard(*voters):
    return Membership(frozenset(node.id for node in voters), details=members_of(voters).encode())


def new(like, number=6, **changes):
    return replace(
        newcomer_like(like, number - 1, host="new", port=number, peer_port=100 + number), **changes
    )


def step(membership, comes, goes, dead=()):
    """Return the membership that the leader would propose next."""
    change, healthy = Change(comes, [node.id for node in goes]), membership.members - {it.id for it in dead}
    members = decode_nodes(membership.details)
    return next_step(membership, members, change, decided=True, is_ready=True, healthy=healthy).wanted


REPLACING = step(shard(A, B, C), [new(B)], [B])


def test_goal_is_stored_in_the_format_that_older_releases_read():
    version, _, rows = msgpack.unpackb(REPLACING.details)
    assert (version, {len(row) for row in rows}) == (1, {8})
    assert decode_nodes(REPLACING.details).goal.command == f"azimuth node replace {B.id}"
    assert decode_nodes(step(REPLACING, [new(B)], [B]).details).goal is None


@pytest.mark.parametrize(
    ("comes", "goes"),
    [
        ([new(C, 7, journal_only=True)], [C, new(B)]),
        ([new(B, 7)], [B]),
        ([new(B)], [C]),
        ([new(B, host="other")], [B]),
    ],
)
def test_conflicting_change_is_refused_with_the_name_of_the_running_one(comes, goes):
    with pytest.raises(ConfigError, match=f"`azimuth node replace {B.id}`"):
        step(REPLACING, comes, goes)


def test_learner_can_be_exchanged_for_one_on_another_host():
    assert step(REPLACING, [new(B, 7)], [B, new(B)]).learners == {new(B, 7).id}


def test_learner_of_an_older_leader_blocks_other_changes_and_gets_its_goal():
    old = replace(REPLACING, details=members_of([A, B, C, new(B)]).encode())
    with pytest.raises(ConfigError, match="0001-006 is joining"):
        step(old, [new(C, 7)], [C])
    assert step(old, [new(B)], [B]) == REPLACING


@pytest.mark.parametrize("membership", [REPLACING, shard(A, B, C)])
def test_cancelled_node_never_joins(membership):
    cancelled = step(membership, [B], [new(B)], dead=[B])
    assert cancelled.members == {A.id, B.id, C.id}
    with pytest.raises(ConfigError, match="ids are not used again"):
        step(cancelled, [new(B)], [B])


@pytest.mark.parametrize(
    ("voters", "comes", "goes", "reason"),
    [
        ([A, B, C, A2, B2], [], [C, B2], "without az-a"),
        ([A, B, C, A2, B2], [new(C)], [], "even number"),
        ([A, B, C, A2, B2], [A], [A2, B2], "another command"),
        ([A], [new(A, journal_only=True)], [A], "last member with an engine"),
    ],
)
def test_outdated_plan_is_refused(voters, comes, goes, reason):
    with pytest.raises(ConfigError, match=reason):
        step(shard(*voters), comes, goes)


def test_member_of_a_shard_with_an_unsafe_placement_can_be_replaced():
    assert step(shard(A, B, A2), [new(A)], [A2], dead=[A2])


def test_healthy_members_do_not_leave_before_dead_ones():
    five = shard(A, B, C, A2, B2)
    with pytest.raises(UnhealthyMembers, match="no majority"):
        step(five, [], [A2, B2], dead=[B, C])
    with pytest.raises(UnhealthyMembers, match="healthy voters"):
        step(five, [], [A2, B2], dead=[B])
    assert step(five, [], [A2, B], dead=[B])
    journal = new(B, journal_only=True)
    with pytest.raises(UnhealthyMembers, match="healthy replica"):  # the member dies during the copy
        step(step(shard(A, B, C), [journal], [B]), [journal], [B], dead=[C])
