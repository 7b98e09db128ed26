"""The data thread with real sockets, between clients and a small fake engine. Every test runs with and
without TLS."""

import asyncio
import os
import random
import select
import socket
import ssl
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple

import pytest

from azimuth.cluster import native
from azimuth.cluster.control.certificates import ensure_certificates
from azimuth.cluster.front.native.core import ClientEvent, Core, Flag, LostReplies, NativeCommand
from azimuth.cluster.runtime.net.tls_layer import Tls
from azimuth.cluster.system.security.tls import Identity
from azimuth.cluster.types import SLOT_COUNT
from tests.support.seeds import first_quick
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.security.planned_nodes import planned

pytestmark = [
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
    pytest.mark.skipif(sys.platform != "linux", reason="there is no epoll"),
    pytest.mark.usefixtures("without_bulk_lane"),
]

FOR_EVER_US = 1 << 60
GET = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n"
SET = b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n"
PING = b"*1\r\n$4\r\nPING\r\n"


class SmallEngine(threading.Thread):
    """A fake engine that answers GET with its offset, which grows by the length of each SET."""

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(daemon=True)
        self.connection = connection
        self.offset = 0

    def run(self) -> None:
        with suppress(ConnectionError):  # the core may close with unread data when a test ends
            self._serve()

    def _serve(self) -> None:
        rest = b""
        while data := self.connection.recv(1 << 20):
            rest += data
            replies = b""
            while rest.startswith((GET, SET, b"*1\r\n$4\r\nROLE\r\n")):
                if rest.startswith(GET):
                    replies, rest = replies + b":%d\r\n" % self.offset, rest[len(GET) :]
                elif rest.startswith(SET):
                    self.offset += len(SET)
                    replies, rest = replies + b"+OK\r\n", rest[len(SET) :]
                else:
                    replies += b"*3\r\n$6\r\nmaster\r\n:%d\r\n*0\r\n" % self.offset
                    rest = rest[14:]
            self.connection.sendall(replies)


class Contexts(NamedTuple):
    node: ssl.SSLContext
    client: ssl.SSLContext


@pytest.fixture(scope="module")
def contexts(tmp_path_factory: pytest.TempPathFactory) -> Contexts:
    directory = tmp_path_factory.mktemp("tls")
    ensure_certificates(directory, planned())
    node = Identity(directory, planned().cluster_id, "0001-001").client_port()
    node.num_tickets = 0  # session tickets would make the client readable without a reply
    client = ssl.create_default_context(cafile=str(directory / "ca.crt"))
    client.check_hostname = False
    return Contexts(node, client)


class Middle:
    """The Python side of the data thread. With `contexts`, clients use TLS."""

    def __init__(self, contexts: Contexts | None) -> None:
        self.contexts = contexts
        self.core: Core = native.make_core()
        self.wakeup = self.core.start()
        self.core.learn(NativeCommand("get", 2, Flag.READS_A_KEY))
        self.core.learn(NativeCommand("set", -3, Flag.MAY_WRITE))
        self.core.own(b"\xff" * (SLOT_COUNT // 8))
        self.core.reset(0)
        self.engine = SmallEngine(self.serve())
        self.engine.start()

    def serve(self) -> socket.socket:
        """Start serving, and return the engine's end of the shared lane."""
        self.core.serve()
        self.core.advance(0, FOR_EVER_US, 0)
        return self.attach_lane()

    def attach_lane(self) -> socket.socket:
        """Connect the lane that the core wants next, and return the engine's end."""
        wait_until(lambda: self.core.standing().has_lane_events, "a lane is wanted")
        [wanted] = self.core.take_wanted_lanes()
        ours, its = socket.socketpair()
        self.core.attach(wanted.id, ours.detach())
        self.core.take_events()  # clears the wakeup
        return its

    def connect(self) -> tuple[int, socket.socket]:
        ours, its = socket.socketpair()
        ours.setblocking(False)
        its.settimeout(DEADLINE_S)
        if self.contexts is None:
            client = self.core.adopt(ours.detach())
        else:
            tls, its = self._shake_hands(self.contexts, ours, its)
            client = self.core.adopt(ours.detach(), tls.for_core)
        self.core.receive(client, b"")
        return client, its

    def _shake_hands(
        self, contexts: Contexts, ours: socket.socket, its: socket.socket
    ) -> tuple[Tls, socket.socket]:
        async def both() -> tuple[Tls, socket.socket]:
            tls = Tls(contexts.node)
            wrap = partial(contexts.client.wrap_socket, its, suppress_ragged_eofs=False)
            client = asyncio.get_running_loop().run_in_executor(None, wrap)
            await tls.handshake(ours)
            return tls, await client

        return asyncio.run(both())

    def next_events(self) -> list[ClientEvent]:
        """Wait for the thread's next events and return them."""
        end = time.monotonic() + DEADLINE_S
        while time.monotonic() < end:
            if select.select([self.wakeup], [], [], 0.1)[0] and (events := self.core.take_events()):
                return events
        raise AssertionError("no events")


@pytest.fixture(params=["in clear", "with TLS"])
def middle(request: pytest.FixtureRequest, contexts: Contexts) -> Iterator[Middle]:
    if request.param == "with TLS" and not native.HAS_TLS:
        pytest.skip("the core does not find the OpenSSL of Python")
    made = Middle(contexts if request.param == "with TLS" else None)
    yield made
    made.core.lose(LostReplies(b"", b""))


def exactly(client: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size and (more := client.recv(size - len(data))):
        data += more
    return data


def test_replies_wait_for_the_effects_and_commit_of_an_earlier_write(middle: Middle) -> None:
    _, writer = middle.connect()
    _, reader = middle.connect()
    with closing(writer), closing(reader):
        writer.sendall(SET)
        wait_until(lambda: middle.core.standing().boundary == len(SET), "the engine has it")
        reader.sendall(GET)
        wait_until(lambda: middle.core.standing().stamps >= 2, "the engine has answered")
        assert not select.select([writer, reader], [], [], 0.05)[0], "its effects have not come yet"
        middle.core.effects(SET)
        assert not select.select([writer, reader], [], [], 0.05)[0], "its change is not committed"
        middle.core.advance(len(SET), FOR_EVER_US, 0)
        assert writer.recv(100) == b"+OK\r\n"
        assert reader.recv(100) == b":%d\r\n" % len(SET)


def test_without_a_lease_replies_wait_for_read_index(middle: Middle) -> None:
    _, client = middle.connect()
    with closing(client):
        middle.core.advance(0, 0, 0)
        client.sendall(GET)
        wait_until(lambda: middle.core.standing().stamps >= 1, "the engine has answered")
        assert not select.select([client], [], [], 0.05)[0]
        middle.core.advance(0, 0, middle.core.standing().stamps)
        assert client.recv(100) == b":0\r\n"


def test_client_is_handed_off_in_order_and_returns(middle: Middle) -> None:
    number, client = middle.connect()
    with closing(client):
        client.sendall(GET + PING + GET)
        assert middle.next_events() == [(number, True, False, False, False)]
        assert middle.core.announced_bytes(number) == len(PING + GET)
        assert middle.core.borrow(number, len(PING)) == PING
        middle.core.write(number, bytearray(b"+PONG\r\n"))  # huge replies arrive as a bytearray
        middle.core.resume(number)
        assert exactly(client, 15) == b":0\r\n+PONG\r\n:0\r\n"


def test_python_is_woken_before_a_large_reply_has_fully_arrived(middle: Middle) -> None:
    """Python needs the time to request a grace period from its peers."""
    middle.core.lose(LostReplies(b"", b""))
    engine = middle.serve()
    _, client = middle.connect()
    with closing(client), closing(engine):
        client.sendall(GET)
        assert exactly(engine, len(GET)) == GET
        assert not select.select([middle.wakeup], [], [], 0)[0]
        engine.sendall(b"$60000000\r\n" + bytes(3 << 20))
        assert select.select([middle.wakeup], [], [], DEADLINE_S)[0]
        wait_until(lambda: middle.core.held_bytes() > 3 << 20, "the core holds what has come")


def test_command_counts_as_unread_until_python_takes_it(middle: Middle) -> None:
    number, client = middle.connect()
    with closing(client):
        assert not middle.core.has_unread(number)
        client.sendall(PING)
        assert middle.core.has_unread(number)
        middle.next_events()
        assert middle.core.has_unread(number)
        middle.core.borrow(number, len(PING))
        assert not middle.core.has_unread(number)


def test_pending_writes_get_indoubt_when_the_engine_is_lost(middle: Middle) -> None:
    number, client = middle.connect()
    with closing(client):
        client.sendall(SET + SET)
        wait_until(lambda: middle.core.standing().submitted >= 3, "both are on their way")
        middle.engine.connection.shutdown(socket.SHUT_RD)  # the engine reads nothing more
        middle.core.lose(LostReplies(b"-INDOUBT\r\n", b"-TRYAGAIN\r\n"))
        assert exactly(client, 20) == b"-INDOUBT\r\n" * 2
        client.sendall(GET)
        assert middle.next_events()[0].has_input, "no node serves: Python says so"
        assert middle.core.borrow(number, len(GET)) == GET


def test_closed_clients_leak_no_descriptors(middle: Middle) -> None:
    before = len(os.listdir("/proc/self/fd"))
    for turn in range(50):
        number, client = middle.connect()
        client.sendall((GET, SET, PING, GET + GET[:9], b"nonsense")[turn % 5])
        client.close()
        received: list[ClientEvent] = []
        while not any(handed_off == number and (ended or lost) for handed_off, _, _, ended, lost in received):
            received += middle.next_events()
            for handed_off, _, _, ended, lost in received:
                if handed_off == number and not (ended or lost):
                    middle.core.read_on(number)
            middle.core.effects(b"")
            middle.core.advance(middle.core.standing().boundary, FOR_EVER_US, 0)
        middle.core.close(number)
    assert len(os.listdir("/proc/self/fd")) <= before


def test_the_engine_gets_no_command_until_it_knows_that_a_blocked_client_has_gone(middle: Middle) -> None:
    (number, blocked), (_, other) = middle.connect(), middle.connect()
    blocked.sendall(PING)
    middle.next_events()
    middle.core.read_on(number, True)
    blocked.close()
    with closing(other):
        other.sendall(GET)
        wait_until(lambda: middle.core.standing().submitted, "it is taken")
        middle.core.end_events()  # for earlier events
        middle.next_events()
        assert middle.core.standing().submitted == 1, "a batch that leaves ends with ROLE"
        middle.core.end_events()
        assert exactly(other, 4) == b":0\r\n"


def test_slow_client_gets_its_whole_reply_before_the_close(middle: Middle) -> None:
    number, client = middle.connect()
    with closing(client):
        client.sendall(PING)
        middle.next_events()
        reply = random.Random(1).randbytes(3 << 20)
        middle.core.write(number, reply)
        middle.core.finish(number, False)
        assert exactly(client, len(reply)) == reply
        assert middle.next_events()[-1][4], "all has left"
        middle.core.close(number)
        assert client.recv(100) == b"", "and TLS has said so"


def answer_handed_off(middle: Middle) -> None:
    """Answer PING in Python for handed-off clients, and let the thread continue after it."""
    for number, has_input, _, ended, lost in middle.core.take_events():
        if lost or ended:
            middle.core.close(number)
        elif has_input:
            assert middle.core.borrow(number, len(PING)) == PING
            middle.core.write(number, b"+PONG\r\n")
            middle.core.resume(number)


@pytest.mark.parametrize("seed", first_quick(range(3)))
def test_replies_keep_their_order_whichever_part_answers(seed: int, middle: Middle) -> None:
    """Many clients send randomly split input, commits are delayed, and the lease lapses at times."""
    rng = random.Random(seed)
    clients = [middle.connect()[1] for _ in range(20)]
    unsent = [b"".join(rng.choice((GET, GET, SET, PING)) for _ in range(200)) for _ in clients]
    received = [b""] * len(clients)
    shapes = [data.replace(GET, b"g").replace(SET, b"s").replace(PING, b"p") for data in unsent]
    tapped = committed = 0
    end = time.monotonic() + DEADLINE_S
    while any(replies.count(b"\r\n") < 200 for replies in received):
        assert time.monotonic() < end
        at = rng.randrange(len(clients))
        size = rng.randint(0, 400)
        clients[at].sendall(unsent[at][:size])
        unsent[at] = unsent[at][size:]
        answer_handed_off(middle)
        boundary = middle.core.standing().boundary
        middle.core.effects(SET * ((boundary - tapped) // len(SET)))
        tapped = boundary
        committed = rng.choice((committed, tapped))
        middle.core.advance(committed, rng.choice((0, FOR_EVER_US, FOR_EVER_US)), 0)
        for place, client in enumerate(clients):
            if select.select([client], [], [], 0)[0]:
                received[place] += client.recv(1 << 16)
    for client, replies, shape in zip(clients, received, shapes, strict=True):
        kinds = {b":": b"g", b"+O": b"s", b"+P": b"p"}
        lines = replies.split(b"\r\n")[:-1]
        assert b"".join(kinds[line[:1] if line[:1] == b":" else line[:2]] for line in lines) == shape
        client.close()
