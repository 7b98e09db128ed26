"""Test how a node without a data thread closes a client's connection that has unsent replies."""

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
