"""A node executes only what a client sent as a command, also when C and Python take turns reading."""

import random
from dataclasses import replace

import pytest

from azimuth.cluster.front.protocol.resp import encode_command
from tests.support.command_streams import TINY, random_reads, random_values
from tests.support.node_world import World, text
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly

BYTES_MAX = 2 * TINY.command_bytes_max  # the nodes of a plain cluster send each other longer commands


def world_with_tiny_limit(monkeypatch: pytest.MonkeyPatch, seed: int = 0, *, plain: bool = False) -> World:
    monkeypatch.setattr(World, "command_bytes_max", BYTES_MAX)
    monkeypatch.setattr(World, "plain", plain)
    world = World(seed)
    for member in world.members.values():
        member.node.settings = replace(member.node.settings, command_bytes_max=BYTES_MAX)
    world.primary()
    world.converge()
    return world


@pytest.mark.parametrize("seed", seeds(2, 20))
@pytest.mark.parametrize("plain", [False, True], ids=["at the primary", "at a follower of a plain cluster"])
def test_values_are_never_executed_however_the_reads_are_split(
    monkeypatch: pytest.MonkeyPatch, plain: bool, seed: int
) -> None:
    world, rng = world_with_tiny_limit(monkeypatch, seed, plain=plain), random.Random(seed)
    primary = world.primary()
    follower = next(member for member in world.members.values() if member is not primary)
    observer, client = world.client(primary), world.client(follower if plain else primary)
    observer.call("SET", "victim", 1)
    stream, stored, expected = b"", [], []
    for _ in range(60):
        values = random_values(rng)
        raw = encode_command([b"RPUSH", b"k", *values])
        stream += raw
        if len(raw) > BYTES_MAX:
            expected.append(f"ERR command exceeds {BYTES_MAX} bytes; it was not executed")
        else:
            stored += values
            expected.append(len(stored))
        if rng.random() < 0.2:
            stream += b"PING\r\n"
            expected.append(b"PONG")
    for read in random_reads(stream, rng):
        client.connection.receive(read)
        world.run(rng.choice((0, 0, 10, 5_000)))
    client.send("ECHO", "end")
    world.run_until(lambda: client.replies[-1:] == [b"end"])
    replies = [str(reply) if isinstance(reply, Exception) else reply for reply in client.replies[:-1]]
    assert replies == expected
    assert observer.call("LRANGE", "k", 0, -1) == stored
    assert observer.call("GET", "victim") == b"1"


def test_bytes_that_arrive_during_the_hand_over_to_python_stay_in_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = world_with_tiny_limit(monkeypatch)
    client, other = (world.client(world.primary()) for _ in range(2))
    other.call("SET", "victim", 1)
    disguised = encode_command([b"DEL", b"victim"])
    stream = encode_command([b"SET", b"k", b"x" * BYTES_MAX + disguised])
    cut = stream.index(disguised)
    client.connection.receive(stream[:cut])
    other.session.disconnect()  # collects the unread bytes of all clients, which get them in the next turn
    client.connection.receive(stream[cut:])
    client.send("GET", "victim")
    world.run_until(lambda: len(client.replies) >= 2)
    assert "exceeds" in text(client.replies[0]) and client.replies[1:] == [b"1"]


def test_nothing_is_executed_after_a_protocol_error(monkeypatch: pytest.MonkeyPatch) -> None:
    world = world_with_tiny_limit(monkeypatch)
    client, observer = (world.client(world.primary()) for _ in range(2))
    client.send("SET", "victim", 1)
    client.connection.receive(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2\r\nlonger\r\n")
    for _ in range(3):
        client.send("DEL", "victim")
        world.run(5_000)
    world.run_until(lambda: client.closed)
    assert client.replies[0] == b"OK" and "Protocol error" in text(client.replies[1])
    assert observer.call("GET", "victim") == b"1"
