"""The members of a shard end up with the same script cache, whatever messages are lost."""

import random

import msgpack
import pytest

from azimuth.cluster.front.commands.script_cache import ScriptCache
from azimuth.cluster.node.script_replication import decode_update
from tests.support.node_world import World

pytestmark = pytest.mark.nightly

SECOND = 1_000_000


def texts(cache: ScriptCache) -> set[bytes]:
    return {script.text for script in cache.changes_after(0, 1 << 40)[0]}


@pytest.mark.parametrize("seed", range(5))
def test_members_converge_despite_lost_messages_and_restarts(seed: int) -> None:
    world, rng = World(seed), random.Random(seed)
    world.primary()
    source, *others = world.members.values()
    cache, expected = source.node.script_cache, set()
    world.drop_percent = 30
    for step in range(40):
        action = rng.randrange(10)
        if action == 0:
            cache.flush(cache.begin_flush())
            expected.clear()
        elif action == 1:
            member = rng.choice(others)
            world.crash(member.id)
            world.start(member.id)
        else:
            text = b"%d" % step * rng.choice([1, 100_000])
            cache.add(text, is_loaded=rng.random() < 0.5)
            expected.add(text)
        world.run(rng.randrange(1, 100_000))
    world.drop_percent = 0
    world.run_until(lambda: all(texts(member.node.script_cache) == expected for member in others))
    world.run(2 * SECOND)
    world.crash(source.id)
    world.start(source.id)
    world.run_until(lambda: texts(source.node.script_cache) == expected)


def test_scripts_stay_in_their_shard_and_are_not_sent_again() -> None:
    world = World(shards=2)
    world.primary().node.script_cache.add(b"script", is_loaded=True)
    world.run(2 * SECOND)
    assert [len(member.node.script_cache) for member in world.members.values()] == [1, 1, 1, 0, 0, 0]
    updates, deliver = [], world.deliver

    def record(sender, to, message) -> None:
        if body := dict(getattr(message, "envelopes", ())).get("scripts"):
            updates.append(decode_update(body))
        deliver(sender, to, message)

    world.deliver = record
    world.run(10 * SECOND)
    assert updates and not any(update.scripts or update.wants_reply for update in updates)


@pytest.mark.parametrize(
    "data",
    [b"\xc1", b"\x90", msgpack.packb([1, 0, 0, 0, [[1, True, "text"]], 0, 0, False]), msgpack.packb("x")],
)
def test_malformed_update_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match="not an update"):
        decode_update(data)
