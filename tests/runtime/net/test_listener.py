"""Test that the listener counts and filters connections before they send anything."""

import asyncio
import socket
import ssl
import time
from collections import Counter
from contextlib import ExitStack, closing, suppress

from azimuth.cluster.control import certificates
from azimuth.cluster.runtime.net.listener import HANDSHAKE_STEPS_A_ROUND, KEEPALIVE, Listener, bind, listen
from azimuth.cluster.types import NullLog
from tests.system.security.planned_nodes import planned


async def test_pending_tls_handshakes_are_limited(monkeypatch) -> None:
    monkeypatch.setattr("azimuth.cluster.runtime.net.listener.HANDSHAKE_GRACE_S", 1000)
    listening = socket.create_server(("127.0.0.1", 0))
    address = listening.getsockname()
    listener = Listener(
        listening,
        asyncio.Protocol,
        lambda host, arriving, from_there: "full" if arriving >= 3 else "",
        lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        NullLog(),
    )
    try:
        async with asyncio.timeout(30):
            silent = [await asyncio.open_connection(*address) for _ in range(5)]
            for reader, _ in silent[3:]:
                assert await reader.read() == b"", "closed at once"
            assert not any(reader.at_eof() for reader, _ in silent[:3])
            silent[0][1].close()  # frees a place for the next connection
            while True:
                reader, writer = await asyncio.open_connection(*address)
                try:
                    await asyncio.wait_for(reader.read(), 0.2)
                except TimeoutError:
                    break
            for _, each in [*silent, (reader, writer)]:
                each.close()
    finally:
        listener.close()


def client_hello() -> bytes:
    output = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(
            ssl.MemoryBIO(), output, False, "node"
        ).do_handshake()
    return output.read()


async def most_hellos_in_one_turn(*, is_closing: bool, on_hello=lambda: None) -> int:
    """Let many accepted clients begin their TLS handshakes at once, and count the server's steps."""
    count, turn, hellos_by_turn = 3 * HANDSHAKE_STEPS_A_ROUND, 0, Counter()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.sni_callback = lambda *_: on_hello() or hellos_by_turn.update([turn])
    listening, hello = socket.create_server(("127.0.0.1", 0), backlog=count), client_hello()
    listener = Listener(listening, asyncio.Protocol, lambda *_: "", lambda: context, NullLog())
    with closing(listener), ExitStack() as stack:
        clients = [
            stack.enter_context(socket.create_connection(listening.getsockname())) for _ in range(count)
        ]
        async with asyncio.timeout(30):
            while listener.handshakes < count:
                await asyncio.sleep(0)
                turn += 1
            for client in clients:
                client.sendall(hello)
            closed = asyncio.create_task(listener.close_gently() if is_closing else asyncio.sleep(0))
            while listener.handshakes:  # each fails, because the server has no certificate
                await asyncio.sleep(0)
                turn += 1
            await closed
    assert hellos_by_turn.total() == count
    return max(hellos_by_turn.values())


async def test_simultaneous_tls_handshakes_are_spread_over_turns_of_the_event_loop() -> None:
    assert await most_hellos_in_one_turn(is_closing=False) <= HANDSHAKE_STEPS_A_ROUND


async def test_slow_tls_handshakes_continue_one_in_each_turn() -> None:
    assert await most_hellos_in_one_turn(is_closing=False, on_hello=lambda: time.sleep(0.01)) == 1


async def test_tls_handshakes_do_not_wait_for_each_other_when_the_listener_closes() -> None:
    assert await most_hellos_in_one_turn(is_closing=True) > HANDSHAKE_STEPS_A_ROUND


async def turn_until(condition) -> None:
    while not condition():  # noqa: ASYNC110 - the listener has no events
        await asyncio.sleep(0)


async def test_half_finished_tls_handshake_comes_before_new_ones(tmp_path) -> None:
    count, events = 10 * HANDSHAKE_STEPS_A_ROUND, []
    certificates.ensure_certificates(tmp_path, planned())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "0001-001.crt", tmp_path / "0001-001.key")
    context.sni_callback = lambda *_: events.append("hello")
    listening = socket.create_server(("127.0.0.1", 0), backlog=count + 1)

    def adopt(connection, address, tls) -> bool:
        events.append("done")
        connection.close()
        return False

    listener = Listener(listening, asyncio.Protocol, lambda *_: "", lambda: context, NullLog(), adopt)
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls, loop = trusting.wrap_bio(incoming, outgoing), asyncio.get_running_loop()
    with closing(listener), ExitStack() as stack:
        first, *others = [
            stack.enter_context(socket.create_connection(listening.getsockname())) for _ in range(count + 1)
        ]
        first.setblocking(False)
        async with asyncio.timeout(30):
            await turn_until(lambda: listener.handshakes > count)
            while tls.version() is None:
                with suppress(ssl.SSLWantReadError):
                    tls.do_handshake()
                if tls.version() is None:
                    first.sendall(outgoing.read())
                    incoming.write(await loop.sock_recv(first, 1 << 16))
            for other in others:
                other.sendall(client_hello())
            first.sendall(outgoing.read())
            await turn_until(lambda: len(events) == count + 2)
    assert events.index("done") <= 1 + 2 * HANDSHAKE_STEPS_A_ROUND


async def test_client_that_is_not_admitted_is_disconnected_unread() -> None:
    listening = socket.create_server(("127.0.0.1", 0))
    made: list[asyncio.Protocol] = []

    def make() -> asyncio.Protocol:
        made.append(asyncio.Protocol())
        return made[-1]

    listener = Listener(
        listening, make, lambda host, arriving, there: "", None, NullLog(), admits=lambda host: False
    )
    try:
        reader, writer = await asyncio.open_connection(*listening.getsockname())
        async with asyncio.timeout(30):
            assert await reader.read() == b""
        writer.close()
        assert made == []
    finally:
        listener.close()


async def test_accepted_connection_has_nodelay_and_keepalive() -> None:
    bound, accepted = bind("127.0.0.1", 0), asyncio.Queue()
    listen(bound)
    with socket.create_connection(bound.getsockname()):  # before the listener exists
        adopt = lambda connection, *_: accepted.put_nowait(connection)  # noqa: E731
        listener = Listener(bound, asyncio.Protocol, lambda *_: "", None, NullLog(), adopt)
        with await accepted.get() as connection:
            assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            for name, value in KEEPALIVE.items():
                if hasattr(socket, name):
                    assert connection.getsockopt(socket.IPPROTO_TCP, getattr(socket, name)) == value
        listener.close()


def test_close_gently_accepts_connections_in_the_backlog() -> None:
    async def test() -> None:
        listening, received = socket.create_server(("127.0.0.1", 0)), []
        address = listening.getsockname()

        def adopt(connection: socket.socket, *_: object) -> None:
            with connection:
                connection.settimeout(30)
                received.append(connection.recv(4))

        listener = Listener(listening, asyncio.Protocol, lambda *_: "", None, NullLog(), adopt)
        with socket.create_connection(address) as early, socket.socket() as late:
            early.sendall(b"PING")
            await listener.close_gently()
            assert received == [b"PING"] and late.connect_ex(address) != 0

    asyncio.run(test())


async def test_silent_tls_handshake_gives_way_to_a_new_connection(monkeypatch) -> None:
    monkeypatch.setattr("azimuth.cluster.runtime.net.listener.HANDSHAKE_GRACE_S", 0)
    listening = socket.create_server(("127.0.0.1", 0))
    handshakes = asyncio.Semaphore(0)

    def context() -> ssl.SSLContext:
        handshakes.release()
        return ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)

    listener = Listener(
        listening, asyncio.Protocol, lambda host, total, _: "full" if total >= 2 else "", context, NullLog()
    )
    try:
        async with asyncio.timeout(30):
            silent = []
            for _ in range(3):
                silent.append(await asyncio.open_connection(*listening.getsockname()))
                await handshakes.acquire()
            assert await silent[0][0].read() == b""
            assert not any(reader.at_eof() for reader, _ in silent[1:])
            for _, writer in silent:
                writer.close()
    finally:
        listener.close()
