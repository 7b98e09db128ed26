"""The data thread with real sockets: clients on one side, a small engine on the other, Python between.
All of it in clear, and with TLS."""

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
from azimuth.cluster.front.engine.native_path import IS_COMMON, MAY_WRITE, READS_A_KEY, Core
from azimuth.cluster.runtime.security.tls import Identity
from azimuth.cluster.runtime.security.tls_layer import Tls
from azimuth.cluster.types import SLOT_COUNT
from tests.runtime.security.test_tls import planned
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
    pytest.mark.skipif(sys.platform != "linux", reason="there is no epoll"),
]

FOR_EVER_US = 1 << 60
GET = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n"
SET = b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n"
PING = b"*1\r\n$4\r\nPING\r\n"


class SmallEngine(threading.Thread):
    """Answers GET with its offset, and grows by the length of each SET."""

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(daemon=True)
        self.connection = connection
        self.offset = 0

    def run(self) -> None:
        with suppress(ConnectionError):  # the core hangs up when a test ends, whatever it has not read
            self._serve()

    def _serve(self) -> None:
        rest = b""
        while data := self.connection.recv(1 << 20):
            rest += data
            said = b""
            while rest.startswith((GET, SET, b"*1\r\n$4\r\nROLE\r\n")):
                if rest.startswith(GET):
                    said, rest = said + b":%d\r\n" % self.offset, rest[len(GET) :]
                elif rest.startswith(SET):
                    self.offset += len(SET)
                    said, rest = said + b"+OK\r\n", rest[len(SET) :]
                else:
                    said += b"*3\r\n$6\r\nmaster\r\n:%d\r\n*0\r\n" % self.offset
                    rest = rest[14:]
            self.connection.sendall(said)


class Contexts(NamedTuple):
    node: ssl.SSLContext
    client: ssl.SSLContext


@pytest.fixture(scope="module")
def contexts(tmp_path_factory: pytest.TempPathFactory) -> Contexts:
    directory = tmp_path_factory.mktemp("tls")
    ensure_certificates(directory, planned())
    node = Identity(directory, planned().cluster_id, "0001-001").client_port()
    node.num_tickets = 0  # else a client has something to read that is no reply
    client = ssl.create_default_context(cafile=str(directory / "ca.crt"))
    client.check_hostname = False
    return Contexts(node, client)


class Middle:
    """What Python does: it lends, and hears. `contexts`: its clients speak TLS."""

    def __init__(self, contexts: Contexts | None) -> None:
        self.contexts = contexts
        self.core: Core = native.make_core()
        self.news = self.core.start()
        self.core.learn(b"get", 2, 1, 1, 1, IS_COMMON | READS_A_KEY)
        self.core.learn(b"set", -3, 1, 1, 1, IS_COMMON | MAY_WRITE)
        self.core.own(b"\xff" * (SLOT_COUNT // 8))
        self.core.reset(0)
        ours, its = socket.socketpair()
        self.engine = SmallEngine(its)
        self.engine.start()
        self.core.serve(ours.detach())
        self.core.advance(0, FOR_EVER_US, 0)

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
            await tls.shake_hands(ours)
            return tls, await client

        return asyncio.run(both())

    def hear(self) -> list[tuple[int, bytes | None, bool, bool, bool]]:
        """The next news."""
        end = time.monotonic() + DEADLINE_S
        while time.monotonic() < end:
            if select.select([self.news], [], [], 0.1)[0] and (news := self.core.take_events()):
                return news
        raise AssertionError("no news")


@pytest.fixture(params=["in clear", "with TLS"])
def middle(request: pytest.FixtureRequest, contexts: Contexts) -> Iterator[Middle]:
    if request.param == "with TLS" and not native.HAS_TLS:
        pytest.skip("the core does not find the OpenSSL of Python")
    made = Middle(contexts if request.param == "with TLS" else None)
    yield made
    made.core.lose(b"", b"")


def exactly(client: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size and (more := client.recv(size - len(data))):
        data += more
    return data


def test_reads_leave_at_once_and_writes_when_they_are_committed(middle: Middle) -> None:
    _, writer = middle.connect()
    _, reader = middle.connect()
    with closing(writer), closing(reader):
        writer.sendall(SET)
        wait_until(lambda: middle.core.standing()[0] == len(SET), "the engine has it")
        reader.sendall(GET)
        wait_until(lambda: middle.core.standing()[2] >= 4, "the engine has answered")
        assert not select.select([writer, reader], [], [], 0.05)[0], "its effects have not come yet"
        middle.core.effects(SET)
        assert not select.select([writer, reader], [], [], 0.05)[0], "its change is not committed"
        middle.core.advance(len(SET), FOR_EVER_US, 0)
        assert writer.recv(100) == b"+OK\r\n"
        assert reader.recv(100) == b":%d\r\n" % len(SET)


def test_without_a_lease_nothing_leaves_but_what_a_quorum_has_proven(middle: Middle) -> None:
    _, client = middle.connect()
    with closing(client):
        middle.core.advance(0, 0, 0)
        client.sendall(GET)
        wait_until(lambda: middle.core.standing()[2] >= 2, "the engine has answered")
        assert not select.select([client], [], [], 0.05)[0]
        middle.core.advance(0, 0, middle.core.standing()[2])
        assert client.recv(100) == b":0\r\n"


def test_a_client_is_lent_in_its_turn_and_comes_back(middle: Middle) -> None:
    number, client = middle.connect()
    with closing(client):
        client.sendall(GET + PING + GET)
        [(handed_off, unread, backpressured, ended, lost)] = middle.hear()
        assert (handed_off, unread, backpressured, ended, lost) == (number, PING + GET, False, False, False)
        middle.core.write(number, bytearray(b"+PONG\r\n"))  # as huge replies come
        middle.core.receive(number, GET)
        assert exactly(client, 15) == b":0\r\n+PONG\r\n:0\r\n"


def test_python_hears_of_a_large_reply_before_all_of_it_has_come(middle: Middle) -> None:
    """So that it can ask its peers for a grace."""
    middle.core.lose(b"", b"")
    ours, engine = socket.socketpair()
    middle.core.serve(ours.detach())
    _, client = middle.connect()
    with closing(client), closing(engine):
        client.sendall(GET)
        assert exactly(engine, len(GET)) == GET
        assert not select.select([middle.news], [], [], 0)[0]
        engine.sendall(b"$60000000\r\n" + bytes(3 << 20))
        assert select.select([middle.news], [], [], DEADLINE_S)[0]
        wait_until(lambda: middle.core.held_bytes() > 3 << 20, "the core holds what has come")


def test_a_command_that_python_has_not_got_yet_is_unread(middle: Middle) -> None:
    number, client = middle.connect()
    with closing(client):
        assert not middle.core.has_unread(number)
        client.sendall(PING)
        assert middle.core.has_unread(number)
        middle.hear()
        assert not middle.core.has_unread(number)


def test_a_client_that_waits_when_the_engine_goes_is_told_what_is_certain(middle: Middle) -> None:
    _, client = middle.connect()
    with closing(client):
        client.sendall(SET + SET)
        wait_until(lambda: middle.core.standing()[1] >= 3, "both are on their way")
        middle.engine.connection.shutdown(socket.SHUT_RD)  # it takes nothing more
        middle.core.lose(b"-INDOUBT\r\n", b"-TRYAGAIN\r\n")
        assert exactly(client, 20) == b"-INDOUBT\r\n" * 2
        client.sendall(GET)
        assert middle.hear()[0][1] == GET, "no node serves: Python says so"


def test_clients_that_go_and_come_leave_nothing_behind(middle: Middle) -> None:
    before = len(os.listdir("/proc/self/fd"))
    for turn in range(200):
        number, client = middle.connect()
        client.sendall((GET, SET, PING, GET + GET[:9], b"nonsense")[turn % 5])
        client.close()
        heard: list[tuple[int, bytes | None, bool, bool, bool]] = []
        while not any(handed_off == number and (ended or lost) for handed_off, _, _, ended, lost in heard):
            heard += middle.hear()
            for handed_off, _, _, ended, lost in heard:
                if handed_off == number and not (ended or lost):
                    middle.core.read_on(number)
            middle.core.effects(b"")
            middle.core.advance(middle.core.standing()[0], FOR_EVER_US, 0)
        middle.core.close(number)
    assert len(os.listdir("/proc/self/fd")) <= before


def test_the_engine_gets_no_command_until_it_knows_that_a_blocked_client_has_gone(middle: Middle) -> None:
    (number, blocked), (_, other) = middle.connect(), middle.connect()
    blocked.sendall(PING)
    middle.hear()
    middle.core.read_on(number, True)
    blocked.close()
    with closing(other):
        other.sendall(GET)
        wait_until(lambda: middle.core.standing()[1], "it is taken")
        middle.core.end_events()  # of earlier news
        middle.hear()
        assert middle.core.standing()[1] == 1, "a batch that leaves ends with ROLE"
        middle.core.end_events()
        assert exactly(other, 4) == b":0\r\n"


def test_what_a_client_takes_slowly_arrives_whole_and_then_it_ends(middle: Middle) -> None:
    number, client = middle.connect()
    with closing(client):
        client.sendall(PING)
        middle.hear()
        reply = random.Random(1).randbytes(3 << 20)
        middle.core.write(number, reply)
        middle.core.finish(number, False)
        assert exactly(client, len(reply)) == reply
        assert middle.hear()[-1][4], "all has left"
        middle.core.close(number)
        assert client.recv(100) == b"", "and TLS has said so"


def answer_lent(middle: Middle) -> None:
    """PING, by Python; the thread has all behind it again."""
    for number, unread, _, ended, lost in middle.core.take_events():
        if lost or ended:
            middle.core.close(number)
        elif unread is not None:
            assert unread.startswith(PING), unread
            middle.core.write(number, b"+PONG\r\n")
            middle.core.receive(number, unread[len(PING) :])


@pytest.mark.parametrize("seed", range(3))
def test_replies_keep_their_order_whichever_part_answers(seed: int, middle: Middle) -> None:
    """Many clients, whose bytes come cut anywhere; commits come late, and the lease goes now and then."""
    rng = random.Random(seed)
    clients = [middle.connect()[1] for _ in range(20)]
    unsent = [b"".join(rng.choice((GET, GET, SET, PING)) for _ in range(200)) for _ in clients]
    heard = [b""] * len(clients)
    shapes = [data.replace(GET, b"g").replace(SET, b"s").replace(PING, b"p") for data in unsent]
    tapped = committed = 0
    end = time.monotonic() + DEADLINE_S
    while any(said.count(b"\r\n") < 200 for said in heard):
        assert time.monotonic() < end
        at = rng.randrange(len(clients))
        size = rng.randint(0, 400)
        clients[at].sendall(unsent[at][:size])
        unsent[at] = unsent[at][size:]
        answer_lent(middle)
        boundary = middle.core.standing()[0]
        middle.core.effects(SET * ((boundary - tapped) // len(SET)))
        tapped = boundary
        committed = rng.choice((committed, tapped))
        middle.core.advance(committed, rng.choice((0, FOR_EVER_US, FOR_EVER_US)), 0)
        for place, client in enumerate(clients):
            if select.select([client], [], [], 0)[0]:
                heard[place] += client.recv(1 << 16)
    for client, said, shape in zip(clients, heard, shapes, strict=True):
        kinds = {b":": b"g", b"+O": b"s", b"+P": b"p"}
        lines = said.split(b"\r\n")[:-1]
        assert b"".join(kinds[line[:1] if line[:1] == b":" else line[:2]] for line in lines) == shape
        client.close()
