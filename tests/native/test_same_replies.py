"""Two nodes with the same seed get the same randomly split input. One uses the native path and the other pure
Python, and their replies must match at every step.

The commands are mixed so that clients constantly switch between C and Python, and some tests kill the engine.
"""

import random

import pytest

from azimuth.cluster import native
from tests.support.node_world import Client, World
from tests.support.seeds import first_quick

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")

KEYS = (b"a", b"b", b"{a}1", b"{a}2", b"\r\n", b"x" * 70)
COMMON = (
    (b"GET", 1),
    (b"get", 1),
    (b"SET", 2),
    (b"SeT", 2),
    (b"INCR", 1),
    (b"DEL", 1),
    (b"STRLEN", 1),
    (b"MSET", 2),
    (b"RPUSH", 2),
    (b"LRANGE", 3),
    (b"EXISTS", 1),
    (b"HSET", 3),
    (b"HGETALL", 1),
    (b"ZADD", 3),
    (b"ZSCORE", 2),
    (b"SMEMBERS", 1),
)
OTHERS = (
    b"*1\r\n$4\r\nPING\r\n",
    b"PING\r\n",
    b"GET a\r\n",
    b"*1\r\n$5\r\nMULTI\r\n",
    *([b"*1\r\n$4\r\nEXEC\r\n"] * 4),
    b"*2\r\n$5\r\nWATCH\r\n$1\r\na\r\n",
    b"*3\r\n$3\r\nDEL\r\n$1\r\na\r\n$1\r\nb\r\n",  # in two slots
    b"*3\r\n$3\r\nGET\r\n$1\r\na\r\n$1\r\nb\r\n",  # one argument too many
    b"*2\r\n$3\r\nGOT\r\n$1\r\na\r\n",
    b"*2\r\n$4\r\nECHO\r\n$3\r\na\r\n\r\n",
    b"*3\r\n$6\r\nCLIENT\r\n$5\r\nREPLY\r\n$4\r\nSKIP\r\n",
    b"*0\r\n",
    b"*2\r\n$5\r\nHELLO\r\n$1\r\n3\r\n*1\r\n$4\r\nPING\r\n*1\r\n$5\r\nRESET\r\n",
    b"*1\r\n$5\r\nRESET\r\n",
    *([b"*2\r\n$5\r\nHELLO\r\n$1\r\n3\r\n"] * 2),
    b"*2\r\n$5\r\nHELLO\r\n$1\r\n2\r\n",
)
BROKEN = (b"*2\r\n$3\r\nGET\r\n$x\r\n", b"*1\r\n$4\r\nPINGPING\r\n", b"*-5x\r\n")


def command(rng: random.Random, client: bytes) -> bytes:
    return rng.choice(OTHERS) if rng.random() < 0.015 else common(rng, client)


def common(rng: random.Random, client: bytes) -> bytes:
    name, count = rng.choice(COMMON)
    words = [name, rng.choice(KEYS) + client, *(b"%d" % rng.randint(-1, 9) for _ in range(count - 1))]
    if rng.random() < 0.01:
        words[-1] = b"v" * rng.choice((5_000, 70_000))
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class Pair:
    """Two clients that send the same bytes, one to each node."""

    def __init__(self, worlds: list[World], number: int) -> None:
        self.both = [Client(world, world.primary()) for world in worlds]
        self.number = b"%d" % number  # added to its keys, so that its replies do not depend on other clients
        self.unsent = b""

    def receive(self, size: int) -> None:
        for client in self.both:
            if not client.closed:
                client.connection.receive(self.unsent[:size])
        self.unsent = self.unsent[size:]


def both_worlds(seed: int, monkeypatch: pytest.MonkeyPatch) -> list[World]:
    worlds = []
    for in_c in (True, False):
        monkeypatch.setattr(World, "native", in_c)
        worlds.append(World(seed, replicas=0))
    return worlds


def taken_in_c(world: World) -> int:
    native_path = world.primary().node.clients.native_path
    assert native_path is not None
    return native_path.core.counters()[0]


@pytest.mark.parametrize("seed", first_quick(range(12), 3))
def test_both_paths_give_the_same_replies(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    worlds = both_worlds(seed, monkeypatch)
    pairs = [Pair(worlds, number) for number in range(4)]
    for _ in range(20):
        for _ in range(rng.randint(1, 8)):
            pair = rng.choice(pairs)
            pair.unsent += b"".join(command(rng, pair.number) for _ in range(rng.choice((1, 1, 5, 30))))
            if rng.random() < 0.002:
                pair.unsent += rng.choice(BROKEN)
            pair.receive(rng.randint(0, len(pair.unsent)))
            for world in worlds:
                world.run(rng.choice((0, 1, 100, 1_000)))
            for pair in pairs:
                one, other = (client.raw for client in pair.both)
                assert one.startswith(other) or other.startswith(one)
        for world in worlds:
            world.run(30_000)
        for place, pair in enumerate(pairs):
            one, other = pair.both
            assert one.raw == other.raw
            assert one.closed == other.closed
            if one.closed:
                pairs[place] = Pair(worlds, place)
    assert taken_in_c(worlds[0]) > 50, "most commands should have gone that way"


@pytest.mark.parametrize("seed", first_quick(range(4)))
@pytest.mark.usefixtures("without_bulk_lane")  # reads that wait to change lanes are not lost
def test_both_paths_give_the_same_errors_when_the_engine_dies(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Neither are those that wait for their window, and the paths need not hold back the same ones.
    monkeypatch.setattr("azimuth.cluster.front.clients.memory_budget.EXTRA_READS_MAX", 120)
    rng = random.Random(seed)
    worlds = both_worlds(seed, monkeypatch)
    pairs = [Pair(worlds, number) for number in range(4)]
    for _ in range(5):
        for pair in pairs:
            pair.unsent += b"".join(common(rng, pair.number) for _ in range(rng.choice((1, 5, 30))))
            pair.receive(rng.randint(0, len(pair.unsent)))
        for pair in pairs:
            pair.both[0].let_node_read()
        for world in worlds:
            world.primary().engine.crash("as the test wants it")
            world.run(10_000)
            world.primary()
            world.run(100_000)
        for pair in pairs:
            one, other = pair.both
            assert one.raw == other.raw
    assert any(b"-INDOUBT " in pair.both[0].raw for pair in pairs)


def test_client_handed_to_python_on_lane_loss_is_answered_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The commands after the lost one go to a new lane and must not be failed with it."""
    world = both_worlds(1, monkeypatch)[0]
    primary = world.primary()
    client, other = Client(world, primary), Client(world, primary)
    for name in (b"a", b"b"):
        client.connection.receive(b"*3\r\n$3\r\nSET\r\n$1\r\n%s\r\n$1\r\n1\r\n" % name)
        client.connection.receive(b"MULTI\r\n*2\r\n$3\r\nGET\r\n$1\r\na\r\n*1\r\n$4\r\nEXEC\r\n")
        client.let_node_read()
        native_path = primary.node.clients.native_path
        assert native_path is not None and native_path.busy
        native_path._on_lost()
        world.run(300_000)
    assert client.raw.count(b"-INDOUBT ") == 2
    assert client.raw.count(b"+OK\r\n+QUEUED\r\n*1\r\n") == 2
    assert other.call("GET", "x") is None
