"""A shard serves only the slots that its own log has, whatever cluster.toml and gossip say."""

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node.first_slots import FirstSlots
from azimuth.cluster.node.shard_changes import ShardStep
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import GONE_VERSION, Members
from azimuth.cluster.shard.routing.slots import key_slot
from tests.node.sharded_world import FIRST, SECOND, SECOND_SHARD, THIRD, commit, key_of, move, stop
from tests.support.memory_storage import MemoryStorage
from tests.support.node_world import Member, World, text_code
from tests.support.topologies import make_topology


class FormingWorld(World):
    """A world whose shards log their first slots, as real ones do."""

    lost = ()  # the shards whose loss was accepted

    def start(self, node_id):
        super().start(node_id)
        node = self.members[node_id].node
        node.first_slots._is_enabled, node.moves.was_lost = True, lambda: node_id.startswith(self.lost)

    def deliver(self, sender, to, message):
        if to in self.members:
            super().deliver(sender, to, message)

    def start_shards(self, *shards, empty=False):
        for node in self.topology.nodes:
            if node.shard in shards:
                member = self.members.setdefault(node.id, Member(node.id))
                member.storage = MemoryStorage() if empty else member.storage
                self.start(node.id)
        self.run(2 * SECOND)

    def write(self, shard, key):
        reply = self.client(self.primary(shard)).call("SET", key, 1)
        return text_code(reply) or reply.decode()


def formed(shards):
    world = FormingWorld(seed=3, shards=shards)
    world.run(SECOND)
    return world


def test_slots_that_the_file_gives_to_a_new_shard_stay_with_their_keys():
    world = formed(1)
    stop(world, FIRST)
    world.topology = make_topology(shards=2)
    key = key_of(world, SECOND_SHARD)
    world.start_shards(SECOND_SHARD)
    assert world.write(SECOND_SHARD, key) != "OK"
    assert "primary of shard 0001" in world.primary(SECOND_SHARD).node.first_slots.problems()[0]
    world.start_shards(FIRST)
    assert (world.write(FIRST, key), world.write(SECOND_SHARD, key)) == ("OK", "MOVED")


@pytest.mark.ci
def test_shard_with_an_accepted_loss_waits_for_every_shard_and_remembers_the_moves():
    world = formed(3)
    given, received = key_of(world, FIRST), key_of(world, THIRD)
    stop(world, SECOND_SHARD)
    move(world, given, FIRST, THIRD)
    move(world, received, THIRD, FIRST)
    stop(world, FIRST, THIRD)
    world.lost = (FIRST,)
    world.start_shards(SECOND_SHARD)
    world.start_shards(FIRST, empty=True)
    assert world.write(FIRST, given) != "OK"
    world.start_shards(THIRD)
    stop(world, FIRST, SECOND_SHARD, THIRD)
    world.start_shards(FIRST)
    assert (world.write(FIRST, given), world.write(FIRST, received)) == ("MOVED", "OK")


@pytest.mark.ci
def test_move_from_a_lost_log_ends_although_the_new_log_has_a_lower_term():
    world = formed(2)
    stop(world, SECOND_SHARD)
    world.start_shards(SECOND_SHARD)
    key = key_of(world, SECOND_SHARD)
    export = world.primary(SECOND_SHARD).node.moves.start({key_slot(key.encode())}, FIRST)
    world.run_until(lambda: world.primary(FIRST).node.moves.record.incoming is not None)
    stop(world, FIRST, SECOND_SHARD)
    world.start_shards(SECOND_SHARD, empty=True)
    world.start_shards(FIRST)
    target = world.primary(FIRST).node.moves
    assert world.primary(SECOND_SHARD).node.raft.term < export.move.term
    assert target.record.incoming is not None, "the volumes may only be unmounted"
    world.lost = (SECOND_SHARD,)
    world.run_until(lambda: not target.busy)
    move(world, key, SECOND_SHARD, FIRST)


@pytest.mark.ci
def test_two_lost_shards_agree_on_one_owner_for_the_slots_of_a_removed_shard():
    world = formed(3)
    stop(world, FIRST, SECOND_SHARD, THIRD)
    world.lost = (FIRST, SECOND_SHARD)
    world.start_shards(*world.lost, empty=True)
    world.primary().node.on_members_record(MembersRecord(THIRD, GONE_VERSION, Members((), 0).encode()))
    world.run(3 * SECOND)
    assert [world.write(shard, key_of(world, THIRD)) for shard in world.lost] == ["OK", "MOVED"]
    assert [world.write(shard, key_of(world, SECOND_SHARD)) for shard in world.lost] == ["MOVED", "OK"]


@pytest.mark.ci
def test_slot_that_was_moved_to_another_log_of_the_shard_is_served_only_once_its_loss_is_accepted():
    world = formed(2)
    key = key_of(world, FIRST)
    move(world, key, FIRST, SECOND_SHARD)
    stop(world, SECOND_SHARD, FIRST)
    world.start_shards(FIRST)
    world.start_shards(SECOND_SHARD, empty=True)
    move(world, key_of(world, SECOND_SHARD), SECOND_SHARD, FIRST, wait=False)
    node = world.primary(SECOND_SHARD).node
    assert world.write(SECOND_SHARD, key) != "OK"
    assert f"slots {key_slot(key.encode())} were moved" in node.moves.problems()[0]
    with pytest.raises(ConfigError, match="another primary"):
        commit(world, SECOND_SHARD, ShardStep.ACCEPT_MISSING_SLOTS, SECOND_SHARD, b"7")
    seen = b"%d" % node.settings.incarnation
    commit(world, SECOND_SHARD, ShardStep.ACCEPT_MISSING_SLOTS, SECOND_SHARD, seen)
    assert world.write(SECOND_SHARD, key) == "OK" and not node.moves.problems()


def test_log_with_data_gets_its_first_owners_while_another_shard_is_down(monkeypatch):
    shards = (FIRST, SECOND_SHARD)
    with monkeypatch.context() as before:
        before.setattr(FirstSlots, "_advance", lambda self: None)  # as in storage format 4
        world = formed(2)
        assert all(world.write(shard, key_of(world, shard)) == "OK" for shard in shards)
        assert not world.primary(SECOND_SHARD).node.moves.record.first_owners
        stop(world, *shards)
    world.start_shards(SECOND_SHARD)
    assert world.client(world.primary(SECOND_SHARD)).call("GET", key_of(world, SECOND_SHARD)) == b"1"
    assert world.primary(SECOND_SHARD).node.moves.record.first_owners
