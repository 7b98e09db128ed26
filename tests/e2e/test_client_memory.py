"""The memory budget for clients on real nodes, at its default size."""

import socket
from collections.abc import Callable

import hiredis
import psutil
import pytest

from azimuth.cluster.front.clients.memory_budget import STALLED_SHARE
from azimuth.cluster.front.clients.memory_meter import CLIENT_MEMORY_BYTES_MAX
from tests.e2e.raw import Connection, InDoubtError
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]
MB = 1 << 20
VALUE = bytes(MB)


@pytest.fixture
def plain(
    make_cluster: Callable[..., RunningCluster], monkeypatch: pytest.MonkeyPatch, native: str
) -> RunningCluster:
    monkeypatch.setenv("AZIMUTH_NATIVE", native)
    cluster = make_cluster(plain=True)
    writer = Connection(cluster.address(cluster.primary()))
    assert writer.call("SET", "k", VALUE) == b"OK"
    writer.close()
    return cluster


def follower_of(cluster: RunningCluster) -> tuple[tuple[str, int], psutil.Process]:
    """Return the address and the process of a follower."""
    primary = cluster.primary()
    nodes = [node for shard in cluster.overview()["shards"] for node in shard["nodes"]]
    node = next(node for node in nodes if node["id"] != primary)
    return cluster.address(node["id"]), psutil.Process(node["pid"])


@pytest.mark.parametrize("native", ["1", "0"])
def test_stalled_readers_are_disconnected_and_their_memory_is_returned(plain: RunningCluster) -> None:
    address, process = follower_of(plain)
    bystander, before = Connection(address), process.memory_info().rss
    stalled = [socket.create_connection(address, DEADLINE_S) for _ in range(12)]
    for connection in stalled:
        connection.sendall(hiredis.pack_command(("MGET", *["k"] * 30)))
    wait_until(lambda: bystander.call("CLIENT", "LIST").count(b"\n") <= 8, "readers are disconnected")
    allowed = CLIENT_MEMORY_BYTES_MAX // STALLED_SHARE + 64 * MB
    wait_until(lambda: process.memory_info().rss - before < allowed, "the memory is returned")
    assert bystander.call("GET", "k") == VALUE
    for connection in (bystander, *stalled):
        connection.close()


@pytest.mark.parametrize("native", ["1", "0"])
def test_pipeline_may_exceed_the_budget_but_one_reply_may_not(plain: RunningCluster) -> None:
    primary, count = plain.primary(), CLIENT_MEMORY_BYTES_MAX // MB + 200
    address, _ = follower_of(plain)
    client, bystander = Connection(address), Connection(address)
    for _ in range(count):
        client.send("GET", "k")
    assert all(client.read() == VALUE for _ in range(count))
    assert str(client.call("MGET", *["k"] * count)).startswith(
        "REFUSED "
    )  # the primary has evicted the client
    with pytest.raises(InDoubtError, match=r"closed|reset"):
        client.read()
    assert bystander.call("GET", "k") == VALUE and plain.primary() == primary
    leader = Connection(plain.address(primary))
    assert b"evicted_clients:1\r\n" in leader.call("INFO", "stats")
    for connection in (client, bystander, leader):
        connection.close()
