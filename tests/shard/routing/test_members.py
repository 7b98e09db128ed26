"""Tests of membership changes and of a node's view of all shards' members."""

from dataclasses import replace

import pytest

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.raft import Membership
from azimuth.cluster.raft.membership import decode_membership, encode_membership
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.member_change import Change, Step, next_step
from azimuth.cluster.shard.routing.member_directory import Roster
from azimuth.cluster.shard.routing.members import (
    Members,
    decode_nodes,
    members_of,
    newcomer_like,
)
from azimuth.cluster.types import Index, NodeId, NullLog, ShardId
from tests.support.topologies import make_topology


def topology() -> Topology:
    return make_topology(shards=2, azs=("a", "b", "c"))


NODES = topology().shards[0].nodes
ONE, TWO, THREE = (node.id for node in NODES)
FOUR = newcomer_like(NODES[2], 3, host="127.0.0.1", port=7100, peer_port=17100)
NOW = Membership(frozenset({ONE, TWO, THREE}))


def step(
    membership: Membership = NOW,
    members: Members | None = None,
    *,
    decided: bool = True,
    is_ready: bool = False,
    comes: NodeSpec | None = FOUR,
    goes: NodeId | None = THREE,
) -> Step:
    members = members or members_of(NODES)
    return next_step(
        membership,
        members,
        Change([comes] if comes else [], [goes] if goes else []),
        decided=decided,
        is_ready=is_ready,
        healthy=membership.members,
    )


def test_new_node_replaces_a_member_step_by_step() -> None:
    assert (FOUR.id, FOUR.az) == ("0001-004", "c")
    learns = step().wanted
    assert learns is not None
    assert (learns.voters, learns.learners) == (NOW.voters, frozenset({FOUR.id}))
    members = decode_nodes(learns.details)
    assert [node.id for node in members.nodes] == [ONE, TWO, THREE, FOUR.id]

    waits = step(learns, members)
    assert (waits.wanted, waits.waits_for) == (None, "0001-004 to catch up")
    votes = step(learns, members, is_ready=True).wanted
    assert votes is not None
    assert (votes.voters, votes.learners) == (frozenset({ONE, TWO, FOUR.id}), frozenset[NodeId]())
    joint = replace(votes, outgoing=NOW.voters)
    assert step(joint, members).wanted is None
    assert step(votes, members, decided=False).waits_for
    assert step(votes, members) == Step()


def test_an_id_is_never_used_twice() -> None:
    members = members_of(NODES[:2], numbers_used=4)
    with pytest.raises(ConfigError, match="0001-004 was a member before"):
        step(Membership(frozenset({ONE, TWO})), members)


def test_last_member_cannot_be_removed() -> None:
    with pytest.raises(ConfigError, match="last member"):
        step(Membership(frozenset({ONE})), comes=None, goes=ONE)


def test_records_round_trip_and_malformed_data_is_rejected() -> None:
    members = members_of([*NODES, FOUR], 9)
    assert decode_nodes(members.encode()) == members
    membership = Membership(frozenset({ONE}), frozenset({TWO}), frozenset({THREE}), b"more")
    assert decode_membership(encode_membership(membership)) == membership
    for data in (b"x", b"\x93\x01\x02", encode_membership(membership)):
        with pytest.raises(ValueError, match="not a record of members"):
            decode_nodes(data)
    for data in (b"", b"x", members.encode()):
        with pytest.raises(ValueError, match="not a membership"):
            decode_membership(data)


# -- a node's view --


def record(shard: str, version: int, *nodes: NodeSpec) -> MembersRecord:
    return MembersRecord(ShardId(shard), version, Members(nodes, 0).encode())


def ids(roster: Roster, shard: str) -> list[str]:
    return [node.id for node in roster.topology.shard(ShardId(shard)).nodes]


def test_newest_of_gossiped_record_and_own_log_wins() -> None:
    roster = Roster(topology(), ONE, NullLog())
    details = members_of([*NODES[:2], FOUR]).encode()
    roster.follow(Membership(frozenset({ONE, TWO, FOUR.id}), details=details), Index(7))
    assert ids(roster, "0001") == [ONE, TWO, FOUR.id]
    roster.hear(record("0001", 5, *NODES))  # old
    assert ids(roster, "0001") == [ONE, TWO, FOUR.id]
    roster.hear(record("0001", 9, NODES[0], FOUR))
    assert ids(roster, "0001") == [ONE, FOUR.id]
    assert roster.versions() == (("0001", 9),)
    assert roster.newer_than(((ShardId("0001"), 8),)) == [record("0001", 9, NODES[0], FOUR)]
    assert roster.newer_than(((ShardId("0001"), 9),)) == []
    assert not roster.is_behind(((ShardId("0001"), 9),))
    assert roster.is_behind(((ShardId("0001"), 10),))
    assert roster.is_behind(((ShardId("0002"), 1),))
    assert not roster.was_removed


def test_member_missing_from_the_newest_record_is_removed_and_hidden() -> None:
    roster = Roster(topology(), THREE, NullLog())
    roster.hear(record("0001", 9, *NODES[:2], FOUR))
    assert roster.was_removed
    assert roster.topology.node(THREE).joining


def test_records_add_and_remove_shards() -> None:
    roster = Roster(topology(), ONE, NullLog())
    new = newcomer_like(NODES[0], 0, host="127.0.0.1", port=7200, peer_port=17200)
    new = replace(new, id=NodeId("0003-001"), shard=ShardId("0003"))
    roster.hear(record("0003", 1, new))
    assert [shard.id for shard in roster.topology.shards] == ["0001", "0002", "0003"]
    assert roster.topology.shard(ShardId("0003")).slots == ()
    roster.hear(record("0002", 50))
    assert [shard.id for shard in roster.topology.shards] == ["0001", "0003"]
    roster.hear(record("0002", 40, *topology().shards[1].nodes))  # from an outdated peer
    assert [shard.id for shard in roster.topology.shards] == ["0001", "0003"]
    assert roster.shard_numbers_used == 3


def test_conflicting_records_are_not_applied_until_a_newer_one_arrives() -> None:
    """An address has moved from one shard to another, and the record of its new shard arrives first."""
    roster = Roster(topology(), ONE, NullLog())
    others = topology().shards[1].nodes
    taken = replace(NODES[1], id=NodeId("0001-004"), port=others[0].port, peer_port=others[0].peer_port)
    before = roster.topology
    roster.hear(record("0001", 9, NODES[0], taken))
    assert roster.topology is before
    roster.hear(record("0002", 9, *others[1:]))
    assert ids(roster, "0001") == [ONE, "0001-004"]


def test_node_configured_as_joining_is_still_added_after_a_restart() -> None:
    """The command was interrupted before the leader learned of the new node, and all nodes were restarted."""
    configured = topology().with_nodes(ShardId("0001"), [*NODES, replace(FOUR, joining=True)])
    members = Roster(configured, ONE, NullLog()).members(NOW)
    assert members == members_of(NODES)
    assert step(members=members).waits_for == "0001-004 to begin"


def test_new_node_cannot_replace_a_second_member() -> None:
    """Repeating a command resumes its interrupted change, but a different command must not reuse the new
    node."""
    nodes = [*NODES[:2], FOUR]
    voters = frozenset(node.id for node in nodes)
    assert step(Membership(voters), members_of(nodes)) == Step()
    with pytest.raises(ConfigError, match="another command has changed the shard's voters"):
        step(Membership(voters), members_of(nodes), goes=TWO)


def test_new_node_does_not_mistake_an_older_record_for_its_removal() -> None:
    """The older record is that of the previous replacement."""
    five = newcomer_like(FOUR, 4, host="127.0.0.1", port=7101, peer_port=17101)
    configured = topology().with_nodes(ShardId("0001"), [*NODES[:2], FOUR, replace(five, joining=True)])
    roster = Roster(configured, five.id, NullLog())
    roster.hear(record("0001", 9, *NODES[:2], FOUR))
    assert not roster.was_removed
    roster.hear(record("0001", 12, *NODES[:2], FOUR, five))
    roster.hear(MembersRecord(ShardId("0001"), 15, members_of([*NODES[:2], FOUR], 5).encode()))
    assert roster.was_removed
