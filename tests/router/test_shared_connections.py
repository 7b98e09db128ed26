"""A router's clients share one connection to each primary, which gives none of them any right."""

import random
import struct

import hiredis
import pytest

from azimuth.cluster import native
from azimuth.cluster.front.forwarding.multiplexing import FIRST_LOGIN_S, ROUTER, preface
from azimuth.cluster.front.protocol.resp import OK
from tests.node.plain_world import PlainWorld
from tests.router.multiplexed_world import MultiplexingRouter, accept_connections
from tests.router.router_world import SECOND, set_passwords
from tests.support.node_world import Client, text_code

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")

OPEN, DATA, CREDIT, CLOSE = 1, 2, 3, 4
LOGIN = ("AUTH", "app", "secret")


def frame(kind: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack("<QI", stream, kind << 24 | len(payload)) + payload


class Multiplexed(Client):
    """A connection to the primary that has sent a router's preface."""

    def __init__(self, world, expected=None) -> None:
        member = world.primary()
        super().__init__(world, member, address="192.0.2.1:1")
        self.connection.receive((expected or member.node.identity_of(member.id)).command + preface(ROUTER))
        world.run(10_000)
        self.answer, self.raw = self.raw, b""
        self._opened: set[int] = set()

    def write(self, data: bytes) -> None:
        self.raw += data

    def on_stream(self, stream: int, *commands: tuple) -> list[object]:
        """Send `commands` on a stream, which is opened if it is new, and return replies or error codes."""
        opening = b"" if stream in self._opened else frame(OPEN, stream)
        self._opened.add(stream)
        self.connection.receive(opening + frame(DATA, stream, b"".join(map(hiredis.pack_command, commands))))
        self.world.run(100_000)
        reader = hiredis.Reader()
        while self.raw:
            found, word = struct.unpack_from("<QI", self.raw)
            size = word & 0xFFFFFF if word >> 24 == DATA else 0
            reader.feed(self.raw[12 : 12 + size] if found == stream else b"")
            self.raw = self.raw[12 + size :]
        return [text_code(reply) or reply for reply in iter(reader.gets, False)]


@pytest.fixture
def world():
    world = PlainWorld(seed=2)
    set_passwords(world, app="secret", reader="other")
    accept_connections(world.primary())
    return world


def sweep(world, seconds: int) -> None:
    for _ in range(seconds):
        world.primary().node.clients.sweep()
    world.run(10_000)


@pytest.mark.parametrize("are_accepted", [True, False])
def test_clients_share_one_connection_or_else_have_their_own(are_accepted):
    world = PlainWorld(seed=2)
    set_passwords(world, app="secret", reader="other")
    router = MultiplexingRouter(world, are_accepted=are_accepted)
    writers, reader = [router.client() for _ in range(3)], router.client()
    assert [one.pipeline(LOGIN, ("INCR", "n"))[1] for one in writers] == [1, 2, 3]
    replies = reader.pipeline(("AUTH", "reader", "other"), ("GET", "n"), ("INCR", "n"))
    assert (replies[1], text_code(replies[2])) == (b"3", "NOPERM")
    clients = world.primary().node.clients.native_path.clients.values()
    assert len(router.dialed) == 1
    assert sum(client._socket < 0 for client in clients) == (4 if are_accepted else 0)


def test_each_stream_logs_in_for_itself(world):
    connection = Multiplexed(world)
    assert connection.on_stream(1, ("GET", "a"), LOGIN, ("SET", "a", 1)) == ["NOAUTH", b"OK", b"OK"]
    assert connection.on_stream(2, ("GET", "a")) == ["NOAUTH"]


def test_stream_cannot_claim_another_address_or_carry_streams(world):
    connection = Multiplexed(world)
    introduction = ("AZIMUTH.CLIENT", "router", "+7", "198.51.100.1:1", "", "", "")
    assert connection.on_stream(1, LOGIN, introduction) == [b"OK", "ERR"]
    assert [one.address for one in world.primary().node.clients.sessions.values()] == ["192.0.2.1:1"]
    assert connection.on_stream(2, ("AZIMUTH.MULTIPLEX", "router", "1")) == ["NOAUTH"]


def test_streams_count_against_the_limit_on_connections(world):
    clients = world.primary().node.clients
    clients.connection_limit._sessions_max = lambda: 6  # half of them for one address
    connection = Multiplexed(world)
    assert [connection.on_stream(stream, LOGIN) for stream in (1, 2, 3, 4)] == [[b"OK"]] * 3 + [["ERR"]]
    connection.connection.receive(frame(CLOSE, 1))
    world.run(10_000)
    assert connection.on_stream(5, LOGIN) == [b"OK"]


def test_connection_on_which_nobody_logs_in_is_closed(world):
    silent, guessing, used = Multiplexed(world), Multiplexed(world), Multiplexed(world)
    assert guessing.on_stream(1, ("AUTH", "app", "wrong")) == ["WRONGPASS"]
    assert used.on_stream(1, LOGIN) == [b"OK"]
    used.connection.receive(frame(CLOSE, 1))
    world.run(10_000)
    sweep(world, FIRST_LOGIN_S + 1)
    assert (silent.closed, guessing.closed, used.closed) == (True, True, False)


def test_only_so_many_routers_are_accepted(world):
    accept_connections(world.primary(), routers_max=2)
    assert [Multiplexed(world).answer == OK for _ in range(3)] == [True, True, False]


def test_connection_for_another_node_is_refused(world):
    member = world.primary()
    connection = Multiplexed(world, member.node.identity_of(member.id)._replace(node="other"))
    assert connection.answer.startswith(b"-WRONGNODE ") and connection.closed


def test_random_frames_before_a_login_change_nothing_and_leave_no_session(world):
    rng, clients = random.Random(1), world.primary().node.clients
    commands = [("SET", "a", 1), ("AUTH", "app", "wrong"), ("HELLO", 3), ("AZIMUTH.SESSION", "k" * 16)]
    payloads = [*map(hiredis.pack_command, commands), b"*1000000\r\n", b"SET a 1\r\n", preface(ROUTER)]
    for _ in range(10):
        connection, data = Multiplexed(world), b"".join(frame(OPEN, stream) for stream in range(4))
        for _ in range(30):
            kind = rng.choices((DATA, CLOSE, CREDIT, OPEN, 9), (40, 3, 3, 1, 0.3))[0]
            payload = rng.choice((*payloads, rng.randbytes(9))) if kind == DATA else b""
            data += frame(kind, rng.randrange(6), payload)
        for at in range(0, len(data), step := rng.choice((7, 100, len(data)))):
            connection.connection.receive(data[at : at + step])
            world.run(100)
        assert not any(session.user for session in clients.sessions.values())
        connection.hang_up()
    world.run(SECOND)
    assert not clients.sessions
    assert Multiplexed(world).on_stream(1, LOGIN, ("GET", "a")) == [b"OK", None]


def test_connection_from_a_host_that_a_new_network_rule_refuses_is_closed(world):
    connection, clients = Multiplexed(world), world.primary().node.clients
    clients.disconnect_hosts(lambda host: host == "198.51.100.1")
    assert connection.on_stream(1, LOGIN) == [b"OK"]
    clients.disconnect_hosts(lambda host: host == "192.0.2.1")
    assert connection.on_stream(2, LOGIN, ("SET", "a", 1)) == []
    assert connection.closed
