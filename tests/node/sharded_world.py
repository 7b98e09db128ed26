"""Nodes of several shards in memory, and slot moves between them."""

from collections.abc import Callable, Sequence

import pytest

from azimuth.cluster.node.shard_changes import ShardStep, take_step
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.model.scripts import SCRIPTS
from azimuth.cluster.types import ShardId
from tests.support.node_world import World

SECOND = 1_000_000
FIRST, SECOND_SHARD, THIRD = ShardId("0001"), ShardId("0002"), ShardId("0003")
STRAY = b"redis.call('SET', ARGV[1], 'by script') return redis.call('INCR', KEYS[1])"
Call = Callable[[list[bytes]], object]


def with_shards(shards: int = 2) -> World:
    world = World(seed=3, shards=shards)
    for shard in world.topology.shards:
        world.primary(shard.id)
    world.run(2 * SECOND)
    return world


def key_of(world: World, shard: ShardId, beginning: str = "k") -> str:
    keys = (f"{beginning}{number}" for number in range(1000))
    return next(key for key in keys if world.topology.shard_of_slot(key_slot(key.encode())).id == shard)


def move(world: World, key: str, source: ShardId, target: ShardId, *, wait: bool = True) -> None:
    """Migrate the key's slot from `source` to `target`, and wait until that has succeeded. With `wait`,
    first wait until the source has no unfinished work."""
    moves = world.primary(source).node.moves
    world.run_until(lambda: not (wait and moves.busy), 20 * SECOND)
    moves.start({key_slot(key.encode())}, target)
    world.run_until(lambda: moves.export is None, 20 * SECOND)
    assert moves.last is not None and not moves.last.trouble


def stop(world: World, *shards: str) -> None:
    for name, member in world.members.items():
        if name.startswith(shards) and member.alive:
            world.crash(name)


def commit(world: World, at: str, step: ShardStep, shard: str, expected: bytes = b"") -> None:
    """Commit a step of adding or removing `shard` in the log of the shard `at`."""
    node = world.primary(at).node
    world.run_until(lambda: not take_step(node, step, shard, expected))


@pytest.fixture
def undeclared_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """Teach the model engine STRAY, a script that writes an undeclared key. front/rules/key_guard.py is
    disabled, to simulate the cases of docs/reference/differences.md that it misses."""

    def stray_script(call: Call, keys: Sequence[bytes], args: Sequence[bytes]) -> object:
        call([b"SET", args[0], b"by script"])
        return call([b"INCR", keys[0]])

    monkeypatch.setitem(SCRIPTS, STRAY, stray_script)
    monkeypatch.setattr("azimuth.cluster.front.commands.scripts.guarded", lambda text, *_, **__: text)
