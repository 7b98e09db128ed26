"""While the node has removed `maxmemory` for its own command, no client's write reaches the engine."""

import pytest

from azimuth.cluster.sim.model import data
from tests.support.node_world import World

pytestmark = pytest.mark.ci


def test_only_the_node_s_own_write_runs_without_the_limit(monkeypatch):
    world = World()
    primary, incr, seen = world.primary(), data.HANDLERS[b"incr"], set()
    limits = {b"maxmemory": b"1", b"maxmemory-policy": b"noeviction"}
    primary.engine.parameters.update(limits)
    clients, writer = primary.node.clients, world.client(primary)

    def record(db, argv):
        if db is primary.engine._db:
            seen.add((argv[1], primary.engine.parameters[b"maxmemory"]))
        return incr(db, argv)

    def send():
        clients.lanes.execute((b"INCR", b"own"), lambda reply: None)
        writer.send("INCR", "held")
        writer.send("GET", "own")
        assert clients.native_policy().holds_commands

    monkeypatch.setitem(data.HANDLERS, b"incr", record)
    writer.send("INCR", "earlier")
    world.run(100)
    primary.node._shard_host.without_memory_limit(send, pytest.fail)
    world.run_until(lambda: len(writer.replies) == 3)
    assert writer.replies == [1, 1, b"1"] and limits.items() <= primary.engine.parameters.items()
    assert seen == {(b"earlier", b"1"), (b"own", b"0"), (b"held", b"1")}


def test_clients_are_not_held_after_the_lanes_are_lost():
    world = World()
    node = world.primary().node
    node._shard_host.without_memory_limit(pytest.fail, pytest.fail)
    node.lose_lanes()
    assert world.client(world.primary()).call("INCR", "k") == 1
