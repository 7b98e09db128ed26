"""The logs refuse a step of `shard add` or `shard remove` whose condition no longer holds."""

from dataclasses import replace

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node.shard_changes import ShardStep, check_introduction, take_step
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import FIRST_VERSION, GONE_VERSION, Members, members_of
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.slot_moves.source import Phase
from tests.node.sharded_world import (
    FIRST,
    SECOND_SHARD,
    THIRD,
    commit,
    key_of,
    move,
    stop,
    with_shards,
)
from tests.support import node_world
from tests.support.topologies import make_topology

NODES = make_topology(shards=2).shard(SECOND_SHARD).nodes
OURS, THEIRS = (members_of(replace(node, host=host) for node in NODES).encode() for host in ("a", "b"))
GONE = MembersRecord(THIRD, GONE_VERSION, Members((), 0).encode())


@pytest.fixture
def world(monkeypatch):
    """Return three shards, of which the first has all slots."""
    three = make_topology(shards=3)
    shards = (make_topology().shards[0], *(replace(shard, slots=()) for shard in three.shards[1:]))
    monkeypatch.setattr(node_world, "make_topology", lambda **_: replace(three, shards=shards))
    return with_shards(3)


def start_move(world, source, to):
    return world.primary(source).node.moves.start({key_slot(key_of(world, FIRST).encode())}, to)


def test_id_is_reserved_for_one_set_of_nodes_also_after_a_failover():
    world = with_shards(1)
    assert take_step(world.primary().node, ShardStep.RESERVE, SECOND_SHARD, OURS)
    with pytest.raises(ConfigError, match="azimuth shard add --id 0002"):
        commit(world, FIRST, ShardStep.RESERVE, SECOND_SHARD, THEIRS)
    world.crash(world.primary().id)
    commit(world, FIRST, ShardStep.RESERVE, SECOND_SHARD, OURS)
    commit(world, FIRST, ShardStep.FINISH_ADDING, SECOND_SHARD)
    with pytest.raises(ConfigError, match="added meanwhile"):
        commit(world, FIRST, ShardStep.RESERVE, SECOND_SHARD, THEIRS)


def test_cancelled_addition_cannot_be_finished_or_repeated():
    world = with_shards(1)
    commit(world, FIRST, ShardStep.RESERVE, SECOND_SHARD, OURS)
    commit(world, FIRST, ShardStep.CLOSE, SECOND_SHARD)
    for step in ShardStep.FINISH_ADDING, ShardStep.RESERVE:
        with pytest.raises(ConfigError, match="never used again"):
            commit(world, FIRST, step, SECOND_SHARD, OURS)
    moves = world.primary().node.moves
    assert (moves.record.reservation, moves.shard_numbers_named) == (None, 2)


def test_slot_cannot_reach_a_closed_shard_by_way_of_one_that_has_missed_the_closing(world):
    commit(world, FIRST, ShardStep.CLOSE, THIRD)
    move(world, key_of(world, FIRST), FIRST, SECOND_SHARD)
    world.crash(world.primary(SECOND_SHARD).id)
    with pytest.raises(ValueError, match="being removed"):
        start_move(world, SECOND_SHARD, THIRD)


def test_move_that_begins_before_the_commit_of_a_closing_gives_nothing(world):
    take_step(world.primary().node, ShardStep.CLOSE, THIRD)
    export = start_move(world, FIRST, THIRD)
    world.run_until(lambda: export.phase is Phase.OVER)
    assert export.left and "removal of a shard" in export.trouble


def test_shard_that_has_closed_itself_refuses_a_move(world):
    commit(world, THIRD, ShardStep.CLOSE, THIRD)
    export = start_move(world, FIRST, THIRD)
    world.run_until(lambda: export.phase is Phase.OVER)
    assert export.left and "being removed" in export.trouble


def test_shard_is_not_closed_while_the_decision_of_a_move_to_it_can_still_commit(world):
    export = start_move(world, FIRST, THIRD)
    world.run_until(lambda: not export.can_stop)
    with pytest.raises(ConfigError, match="slots are moving"):
        commit(world, THIRD, ShardStep.CLOSE, THIRD)
    export.stop("the engine has died")
    with pytest.raises(ConfigError, match="owns 1 slots"):
        commit(world, FIRST, ShardStep.CLOSE, THIRD)
    with pytest.raises(ConfigError, match="owns 1 slots"):
        check_introduction(world.primary().node, GONE)


def test_shard_that_was_down_during_the_removal_of_its_source_ends_the_incoming_move(world):
    key = key_of(world, FIRST)
    world.client(world.primary()).call("SET", key, "kept")
    move(world, key, FIRST, THIRD)
    start_move(world, THIRD, SECOND_SHARD)
    world.run_until(lambda: world.primary(SECOND_SHARD).node.moves.record.incoming is not None)
    stop(world, SECOND_SHARD)
    world.crash(world.primary(THIRD).id)
    move(world, key, THIRD, FIRST)
    commit(world, FIRST, ShardStep.CLOSE, THIRD)
    stop(world, THIRD)
    world.primary().node.on_members_record(GONE)
    for node in NODES:
        world.start(node.id)
    move(world, key, FIRST, SECOND_SHARD)
    assert world.client(world.primary(SECOND_SHARD)).call("GET", key) == b"kept"


def test_reserved_shard_is_not_announced_after_another_node_has_taken_one_of_its_addresses():
    world = with_shards(1)
    node, members = world.primary().node, members_of(NODES).encode()
    commit(world, FIRST, ShardStep.RESERVE, SECOND_SHARD, members)
    other = replace(NODES[0], id="0003-001", shard=THIRD)
    node.on_members_record(MembersRecord(THIRD, FIRST_VERSION, members_of([other]).encode()))
    with pytest.raises(ConfigError, match=r"already used.*azimuth shard remove 0002"):
        commit(world, FIRST, ShardStep.RESERVE, SECOND_SHARD, members)
    with pytest.raises(ConfigError, match="already used"):
        check_introduction(node, MembersRecord(SECOND_SHARD, FIRST_VERSION, members))
