"""Test how a node without a data thread reads a client's connection, and closes one with unsent replies."""

import asyncio
import socket
from types import SimpleNamespace

import pytest
import uvloop

from azimuth.cluster import native
from azimuth.cluster.runtime.net import client_connection
from azimuth.cluster.runtime.net.client_connection import ClientConnection
from tests.support.node_world import World
from tests.support.waiting import DEADLINE_S


@pytest.mark.skipif(native.core is None, reason="the native path is not built")
@pytest.mark.parametrize("ending", ["QUIT", "end of input", "abort"])
def test_unsent_replies_are_discarded_only_by_an_abort(monkeypatch, ending) -> None:
    monkeypatch.setattr(World, "native", True)
    world = World()
    client, aborted = world.client(world.primary()), []
    client.call("SET", "k", "value")
    client.abort = lambda: aborted.append(True)
    client.connection.set_backpressure(True)
    client.send("GET", "k")
    if ending == "QUIT":
        client.send("QUIT")
    elif ending == "end of input":
        client.connection.end_of_input()
    else:
        world.run(100_000)
        client.session.abort()
    world.run(100_000)
    assert client.replies[1] == b"value"
    assert (client.closed, aborted) == ((False, [True]) if ending == "abort" else (True, []))


def test_closed_connection_is_aborted_if_its_client_reads_nothing(monkeypatch) -> None:
    monkeypatch.setattr(client_connection, "CLOSE_S", 0.01)

    async def close_with_unsent_output() -> None:
        lost = asyncio.Event()
        session = SimpleNamespace(set_backpressure=lambda _: None)
        owner = SimpleNamespace(open_session=lambda *_: session, close_session=lambda _: lost.set())
        ours, theirs = socket.socketpair()
        with theirs:
            _, connection = await asyncio.get_running_loop().connect_accepted_socket(
                lambda: ClientConnection(owner), ours
            )
            connection.write(bytes(4 << 20))
            connection.close()
            assert connection.send_progress(4 << 20).unsent > 0
            await asyncio.wait_for(lost.wait(), DEADLINE_S)

    uvloop.run(close_with_unsent_output())


@pytest.mark.parametrize("may_delay", [True, False])
def test_long_input_is_read_once_in_an_iteration_unless_it_is_urgent(may_delay) -> None:
    async def receive_twice() -> None:
        received = asyncio.Queue()
        session = SimpleNamespace(receive=received.put_nowait, may_delay_input=may_delay)
        owner = SimpleNamespace(open_session=lambda *_: session, close_session=lambda _: None)
        ours, theirs = socket.socketpair()
        with theirs:
            transport, connection = await asyncio.get_running_loop().connect_accepted_socket(
                lambda: ClientConnection(owner), ours
            )
            connection.data_received(bytes(client_connection.TURN_BYTES))
            assert transport.is_reading() != may_delay
            received.get_nowait()
            theirs.sendall(b"more")
            assert await asyncio.wait_for(received.get(), DEADLINE_S) == b"more"

            connection.data_received(bytes(client_connection.TURN_BYTES))
            connection.pause_reading()
            await asyncio.sleep(0)
            assert not transport.is_reading()
            transport.abort()

    uvloop.run(receive_twice())
