"""A leader that does not know yet that it is none may hear by gossip what its successor has committed."""

from dataclasses import replace

from azimuth.cluster.shard.gossip import MembersRecord
from azimuth.cluster.shard.members import members_of
from azimuth.cluster.types import Az
from tests.sim.regressions.stage import SHARD, Stage


def test_a_newcomer_that_it_has_heard_of_is_no_contradiction() -> None:
    stage = Stage("list", snapshot_bytes=1 << 20, spare_azs=(Az("az-c"),))
    stage.sim._boot()
    stage.acked(stage.rpush())
    node, comes = stage.node(stage.primary()).inner, stage.sim.spares[0].spec
    goes = next(member for member in node.shard.nodes if member.az == comes.az)
    heard = members_of([*node.shard.nodes, replace(comes, joining=True)])
    node.hear_members(MembersRecord(SHARD, 99, heard.encode()))
    assert comes.id in {member.id for member in node.shard.nodes}
    assert node.change_members([comes], [goes.id])
    assert comes.id in node.raft.membership.learners
