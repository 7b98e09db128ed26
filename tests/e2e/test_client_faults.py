"""One client can harm neither a real node nor other clients' data."""

import os
import signal
import socket

import pytest

from azimuth.cluster import native
from azimuth.cluster.forwarder.resumption import RESENDS_MAX
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.forwarding.multiplexing import preface
from azimuth.cluster.runtime.logs.events import CLIENT_ERRORS_VARIABLE
from tests.e2e.raw import Connection, InDoubtError
from tests.support.client_errors import take_contained_errors
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e

BREAK_ROLE = """
from azimuth.cluster.front.session.local_commands import ANSWERS
ANSWERS["role"] = None
"""


@pytest.fixture(params=["python"] if native.core is None else ["native", "python"])
def cluster(request, make_cluster, monkeypatch):
    """Return a plain cluster on each data path."""
    monkeypatch.setenv("AZIMUTH_NATIVE", "1" if request.param == "native" else "0")
    return make_cluster(plain=True)


def follower_of(cluster):
    return next(node for node in cluster.launcher.node_ids() if node != cluster.primary())


def counter(cluster, name):
    statuses = cluster.admin.statuses(cluster.launcher.node_ids())
    assert len(statuses) == len(cluster.launcher.node_ids()), "no node has exited"
    return sum(status.counters[name] for status in statuses.values())


@pytest.mark.feature("use/errors")
def test_bug_closes_one_connection_and_is_reported(make_cluster, monkeypatch, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(BREAK_ROLE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv(CLIENT_ERRORS_VARIABLE, str(tmp_path / "errors.jsonl"))
    cluster = make_cluster(plain=True)
    for node in (cluster.primary(), follower_of(cluster)):
        client, bystander = Connection(cluster.address(node)), Connection(cluster.address(node))
        assert client.call("SET", "k", 1) == bystander.call("SET", "k", 1) == b"OK"
        if node == cluster.primary():
            with pytest.raises(InDoubtError, match=r"closed|reset"):
                client.call("ROLE")
        else:  # the bug is at the primary, and a follower gives up the command after its last attempt
            assert str(client.call("ROLE")).endswith(CloseReason.REPEATED_FAILURE.text)
            assert client.call("GET", "k") == b"1"
        assert bystander.call("GET", "k") == b"1"

    errors = 2 + RESENDS_MAX
    assert counter(cluster, "client_errors_contained") == errors
    assert [error[-9:] for error in take_contained_errors(tmp_path / "errors.jsonl")] == [
        "TypeError"
    ] * errors


def test_info_shows_a_script_error_that_is_not_text(cluster):
    client = Connection(cluster.address(follower_of(cluster)))
    client.call("EVAL", "return redis.error_reply(KEYS[1] .. ' is locked')", 1, b"\x9f\x86\xd0")
    assert b"errorstat_\x9f\x86\xd0:count=1\r\n" in client.call("INFO", "everything")


def test_unknown_token_is_refused(cluster):
    token = b"0" * 64
    for address in cluster.addresses:
        reply = Connection(address).call("AZIMUTH.CLIENT", token, 7, "10.0.0.1:5", "", "", "")
        assert str(reply).startswith("ERR unknown command")
        with socket.create_connection(address, DEADLINE_S) as connection:
            connection.sendall(preface(token))
            assert connection.recv(1000).startswith(b"-ERR unknown command")


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_resumed_node_does_not_forward_abandoned_writes(cluster, role):
    leader, follower = cluster.primary(), follower_of(cluster)
    paused, other = (leader, follower) if role == "leader" else (follower, leader)
    clients = [Connection(cluster.address(paused)) for _ in range(10)]
    for client in clients * 2:
        assert client.call("SET", "k", "new") == b"OK"

    cluster.launcher.pause([paused])
    for client in [*clients, Connection(cluster.address(paused))]:
        client.send("SET", "k", "pending")
        client.close()
    with cluster.node_client(other) as writer, cluster.node_client(paused) as later:
        cluster.try_until_acked(writer, "SET", "k", "paid")
        assert writer.blpop("nothing", 1) is None  # the pause lasts for at least a second
        cluster.launcher.resume([paused])
        cluster.try_until_acked(later, "SET", "resumed", "1")
        assert writer.get("k") == "paid"


def test_read_is_repeated_after_the_leaders_engine_has_died(cluster):
    leader, client = cluster.primary(), Connection(cluster.address(follower_of(cluster)))
    assert client.call("GET", "k") is client.call("GET", "k") is None
    engine = cluster.engine_pid(leader)
    os.kill(engine, signal.SIGSTOP)
    before = cluster.admin.statuses([leader])[leader].counters["commands"]

    client.send("GET", "k")
    wait_until(lambda: cluster.admin.statuses([leader])[leader].counters["commands"] > before, "it is sent")
    os.kill(engine, signal.SIGKILL)

    assert client.read() is None and client.call("INCR", "k") == 1
