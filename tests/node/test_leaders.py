"""A leader's view of the other members."""

from dataclasses import replace

import pytest

from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.member_change import Change
from azimuth.cluster.shard.routing.members import members_of
from tests.sim.regressions.stage import MS, SECOND, SHARD, Stage

pytestmark = pytest.mark.nightly


def test_leader_can_add_a_member_that_it_already_knows_from_gossip() -> None:
    """A deposed leader may learn by gossip of a membership that its successor has committed."""
    stage = Stage("list", snapshot_bytes=1 << 20)
    stage.sim._boot()
    stage.acked(stage.rpush())
    node = stage.node(stage.primary()).inner
    goes = node.shard.nodes[-1]
    comes = replace(goes, id="0001-004", port=goes.port + 1, peer_port=goes.peer_port + 1)
    gossiped = members_of([*node.shard.nodes, replace(comes, joining=True)])
    node.on_members_record(MembersRecord(SHARD, 99, gossiped.encode()))
    assert comes.id in {member.id for member in node.shard.nodes}
    assert node.member_changes.advance(Change([comes], [goes.id]), can_serve=True)
    assert comes.id in node.raft.membership.learners


def test_idle_leader_can_always_transfer_leadership_but_not_to_a_dead_member() -> None:
    stage = Stage("list", native=True)
    stage.sim._boot()
    stage.acked(stage.rpush())
    stage.go(2 * SECOND)
    primary = stage.primary()
    node, (first, second) = stage.node(primary).inner, stage.others(primary)
    assert primary.process is not None
    for step in range(2_000):
        stage.go(2 * MS)
        if step % 333 == 0:
            primary.process.guarded(node.host.end_quiescence)
        assert sorted(node.raft.successors()) == [first.id, second.id], step
    stage.kill(first)
    stage.go(2 * SECOND)
    assert node.raft.successors() == [second.id]
