"""A silent fault, as a program experiences it through its proxy."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest

from azimuth.cluster.live.faults import silence as silence_module
from azimuth.cluster.live.faults.silence import Silence
from azimuth.cluster.live.load_balancer import HOST, LoadBalancer
from tests.live.app.meters import PRIMARY, Meter, commands
from tests.support.waiting import DEADLINE_S, wait_until

NODES = [PRIMARY.node]


@pytest.fixture
def stage():
    """A proxy in front of a listener that plays the node."""
    meter, silence = Meter(), Silence()
    observers = SimpleNamespace(
        observe=lambda backend: meter.observe(PRIMARY, silence),
        is_silent=lambda backend: silence.covers(PRIMARY.node),
        on_refused=lambda backends: meter.add_refusal(NODES),
    )
    with socket.create_server((HOST, 0)) as listener:
        listener.settimeout(DEADLINE_S)
        address = listener.getsockname()
        with closing(LoadBalancer(lambda: [address], observers)) as proxy:
            yield SimpleNamespace(
                meter=meter,
                silence=silence,
                listener=listener,
                connect=lambda: socket.create_connection(proxy.address, DEADLINE_S),
            )


def assert_hangs(client):
    client.settimeout(0.1)
    with pytest.raises(TimeoutError):
        client.recv(1)


def test_waiting_connection_gets_no_reset_even_after_the_repair_but_an_idle_one_does(stage):
    with stage.connect() as waiting, stage.connect() as idle:
        served = [stage.listener.accept()[0] for _ in range(2)]
        waiting.sendall(commands("BLPOP b 0"))
        wait_until(lambda: stage.meter.count("sent"), "the command has arrived")
        stage.silence.begin(NODES, "start")
        for connection in served:
            connection.close()
        wait_until(lambda: stage.meter.count("unanswered"), "the proxy has noticed the node's end")
        stage.silence.repair("heal", None)
        assert_hangs(idle)
        stage.silence.repair("start", NODES)
        idle.settimeout(DEADLINE_S)
        assert idle.recv(1) == b""
        assert_hangs(waiting)
    wait_until(lambda: not stage.meter.open_connections, "the proxy has closed its side")


def test_new_connection_to_a_silent_node_hangs_until_the_fault_is_undone(stage):
    undo = stage.silence.begin(NODES, "start")
    with stage.connect() as client:
        client.sendall(commands("GET b"))
        assert_hangs(client)
    undo()
    with stage.connect() as client, stage.listener.accept()[0] as served:
        client.sendall(commands("PING"))
        assert served.recv(100) == commands("PING")


@pytest.mark.parametrize(
    ("replies", "lost"),
    [
        ({"GET b": b":1\r\n", "SET b 1": b"+OK\r\n"}, "SET b 1"),
        ({"SET b 1": b"+OK\r\n", "INCR b": b":1\r\n", "GET b": b":1\r\n"}, "INCR b"),
        ({"RPUSH b 1": b":1\r\n", "LPOP b": b"+1\r\n", "SADD b 1": b":1\r\n"}, "LPOP b"),
        ({"LPOP b": b"$-1\r\n", "INCR b": b"-ERR no\r\n", "SET b 1": b"+OK\r\n"}, "SET b 1"),
    ],
)
def test_fault_begins_by_dropping_the_reply_to_the_riskiest_write(monkeypatch, replies, lost):
    monkeypatch.setattr(silence_module, "RECENT_S", DEADLINE_S)
    monkeypatch.setattr(silence_module, "WRITE_TIMEOUT_S", DEADLINE_S)
    silence = Silence()
    observer = Meter().observe(PRIMARY, silence)

    def first_dropped():
        for command, reply in replies.items():
            assert observer.on_request_bytes(commands(command))
            if not observer.on_reply_bytes(reply):
                return command
        return None

    assert first_dropped() is None
    with ThreadPoolExecutor() as threads:
        threads.submit(silence.begin, NODES, "start")
        while (dropped := first_dropped()) is None:
            pass
    assert dropped == lost and silence.covers(PRIMARY.node)
