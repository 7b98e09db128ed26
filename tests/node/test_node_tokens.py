"""Only a node can act as a node on the client port of a plain cluster."""

import random

import pytest

from azimuth.cluster.access.node_tokens import NodeTokens, farewell_for
from azimuth.cluster.forwarder.handshake import Greeting, LeaderFront
from azimuth.cluster.front.forwarding.identity import NodeIdentity
from azimuth.cluster.types import NodeId
from tests.support.node_world import Client, Member, World

SECOND = 1_000_000
LEADER = NodeId("0001-003")
IDENTITY = (b"+7", b"10.0.0.1:5", b"name", b"lib", b"1.0")


class PlainWorld(World):
    plain = True


@pytest.fixture
def world() -> World:
    world = PlainWorld()
    world.primary()
    world.converge()
    return world


def follower_of(world: World) -> Member:
    return next(member for member in world.members.values() if member is not world.primary())


def is_introduced(client: Client, token: bytes, identity: tuple[bytes, ...] = IDENTITY) -> bool:
    reply = client.call("AZIMUTH.CLIENT", token, *identity)
    assert reply == b"OK" or str(reply).startswith("ERR unknown command")
    assert (client.session.address != "test:1") == (reply == b"OK")
    return reply == b"OK"


def test_only_the_token_of_a_peer_introduces_a_client(world: World) -> None:
    leader = world.primary()
    assert is_introduced(world.client(leader), follower_of(world).node.clients.tokens.own)
    for token in (b"", b"guess", b"\xff" * 64):
        assert not is_introduced(world.client(leader), token)


@pytest.mark.parametrize("place", range(len(IDENTITY)))
@pytest.mark.parametrize("word", [b"\xff", b"two words", b"line\r\nbreak"])
def test_introduction_with_an_invalid_argument_is_refused(world: World, place: int, word: bytes) -> None:
    identity = (*IDENTITY[:place], word, *IDENTITY[place + 1 :])
    assert not is_introduced(
        world.client(world.primary()), follower_of(world).node.clients.tokens.own, identity
    )


def test_introduction_must_be_the_first_command(world: World) -> None:
    client = world.client(world.primary())
    client.call("CLIENT", "SETNAME", "early")
    assert not is_introduced(client, follower_of(world).node.clients.tokens.own)


def test_command_waits_while_the_leader_does_not_know_the_token(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = world.client(follower_of(world))
    with monkeypatch.context() as patch:
        patch.setattr(NodeTokens, "accepts", lambda tokens, token: False)
        client.send("INCR", "n")
        world.run(SECOND // 10)
        assert client.replies == [] and not client.closed
    world.run_until(lambda: client.replies == [1])


@pytest.mark.parametrize("seed", range(5))
def test_farewell_is_recognized_however_it_is_split(seed: int) -> None:
    class Guest:
        is_killed = False

        def retry(self) -> None: ...
        def write(self, data: bytes) -> None: ...
        def kill(self) -> None:
            self.is_killed = True

    guest, callbacks, received = Guest(), [], []
    farewell = farewell_for(b"own")

    def connect(node, on_data, on_closed):
        callbacks.append(on_data)
        return guest

    LeaderFront(
        LEADER,
        connect,
        guest,
        lambda: Greeting([b"hello"], []),
        list,
        farewell,
        list,
        lambda node: NodeIdentity("cluster"),
        on_refused=pytest.fail,
        on_farewell=guest.kill,
    ).open_lane(received.append, list)
    stream, rng = b"+CONFIRMED\r\n+OK\r\n:1\r\n" + farewell + b"-INDOUBT\r\n", random.Random(seed)
    while stream and not guest.is_killed:
        size = rng.randint(1, 30)
        callbacks[0](stream[:size])
        stream = stream[size:]
    assert guest.is_killed and farewell not in b"".join(received)
