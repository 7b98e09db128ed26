"""The load balancer in front of a test cluster's nodes."""

import socket
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest

from azimuth.cluster.live.load_balancer import HOST, LoadBalancer
from tests.support.waiting import DEADLINE_S, wait_until


@pytest.fixture
def dead_node():
    with socket.socket() as bound:
        bound.bind((HOST, 0))
        yield bound.getsockname()


@pytest.fixture
def node():
    with socket.create_server((HOST, 0)) as listener:
        listener.settimeout(DEADLINE_S)
        yield listener


def read_all(connection):
    return b"".join(iter(lambda: connection.recv(1 << 16), b""))


def test_a_dead_node_is_skipped_and_a_long_reply_follows_the_end_of_the_requests(dead_node, node):
    reply = b"x" * (4 << 20)

    def serve():
        with node.accept()[0] as connection:
            connection.sendall(read_all(connection) + reply)

    server = threading.Thread(target=serve)
    server.start()
    with (
        closing(LoadBalancer(lambda: [dead_node, node.getsockname()])) as balancer,
        socket.create_connection(balancer.address, DEADLINE_S) as client,
    ):
        client.sendall(b"request")
        client.shutdown(socket.SHUT_WR)
        assert read_all(client) == b"request" + reply
    server.join()


def test_without_a_node_the_connection_is_closed_and_counted(dead_node):
    refusals = []
    observers = SimpleNamespace(is_silent=lambda backend: False, on_refused=refusals.append)
    with (
        closing(LoadBalancer(lambda: [dead_node], observers)) as balancer,
        socket.create_connection(balancer.address, DEADLINE_S) as client,
    ):
        assert read_all(client) == b""
        wait_until(lambda: refusals == [[dead_node]], "the refusal is counted")


def test_close_ends_open_connections(node):
    balancer = LoadBalancer(lambda: [node.getsockname()])
    with socket.create_connection(balancer.address, DEADLINE_S) as client, node.accept()[0] as served:
        served.sendall(b"+")
        assert client.recv(1) == b"+"
        balancer.close()
        balancer.close()
        assert (read_all(client), read_all(served)) == (b"", b"")
