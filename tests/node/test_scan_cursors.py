"""SCAN with a cursor that another engine has issued, in a sharded cluster."""

import pytest

from azimuth.cluster.front.commands.cursors import mark_of
from tests.node.sharded_world import FIRST, SECOND, SECOND_SHARD, key_of, with_shards
from tests.support.node_world import text

KEYS = 40


@pytest.fixture
def world():
    world = with_shards(2)
    for number, member in enumerate(world.members.values(), 1):
        member.node.clients.engine_mark = mark_of(f"{number:02}" * 20)  # model engines have the same run id
        member.node.clients.publish_state()
    for shard in (FIRST, SECOND_SHARD):
        tag = key_of(world, shard)
        pairs = (word for number in range(KEYS) for word in (f"{{{tag}}}{number}", 1))
        world.client(world.primary(shard)).call("MSET", *pairs)
    return world


def test_scan_that_alternates_between_shards_ends_with_an_error(world):
    first, second = (world.client(world.primary(shard)) for shard in (FIRST, SECOND_SHARD))
    cursor, _ = first.call("SCAN", 0, "COUNT", 5)
    cursor, _ = second.call("SCAN", cursor, "COUNT", 5)
    assert "belongs to another shard" in text(first.call("SCAN", cursor, "COUNT", 5))


def test_scan_that_restarts_at_another_member_of_its_shard_finds_all_keys(world):
    cursor, found = 0, set()
    for calls in range(KEYS):
        primary = world.primary()
        cursor, keys = world.client(primary).call("SCAN", cursor, "COUNT", 5)
        found.update(keys)
        if cursor == b"0":
            break
        if calls < 2:  # a failover before the second call, and another before the third
            world.crash(primary.id)
            world.primary()
            world.start(primary.id)
            world.run(SECOND)
    assert (cursor, len(found)) == (b"0", KEYS)
