"""A shard of real nodes gets a working primary after hangs and exhausted descriptors, and bytes on its ports
end no node."""

import os
import random
import resource
import socket
from contextlib import ExitStack, suppress

import psutil
import pytest
from h2.connection import H2Connection

from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


def process_of(cluster, node):
    return psutil.Process(cluster.engine_pid(node)).parent()


def test_shard_elects_a_leader_after_its_followers_hung_with_long_timeouts(make_cluster):
    cluster = make_cluster(shards=1, election_timeout_ms=(1500, 3000))
    client = cluster.client()
    for attempt in range(3):
        cluster.wait_caught_up()
        cluster.try_until_acked(client, "SET", "key", str(attempt))
        primary = cluster.primary()
        followers = [
            process_of(cluster, node.id) for node in cluster.launcher.topology.nodes if node.id != primary
        ]
        log = cluster.launcher.node_directory(primary) / "node.log"
        losses = log.read_text(encoding="utf-8").count('"event": "quorum_lost"')
        with ExitStack() as hang:
            for process in followers:
                process.suspend()
                hang.callback(process.resume)
            wait_until(
                lambda log=log, losses=losses: (
                    log.read_text(encoding="utf-8").count('"event": "quorum_lost"') > losses
                ),
                "the leader steps down",
            )
        cluster.try_until_acked(client, "INCR", "key")


def test_bytes_end_no_node_and_a_primary_without_descriptors_hands_over(make_cluster):
    cluster = make_cluster(shards=1)
    cluster.wait_caught_up()
    old, rng = cluster.primary(), random.Random(0)
    process, spec = process_of(cluster, old), cluster.launcher.topology.node(old)
    caller = H2Connection()
    caller.initiate_connection()
    request = {":method": "GET", ":scheme": "http", ":path": "/", ":authority": "a", "user-agent": b"caf\xe9"}
    caller.send_headers(1, list(request.items()))
    latin1 = caller.data_to_send()
    for port in spec.port, spec.peer_port:
        for data in latin1, latin1[:40] + rng.randbytes(500), rng.randbytes(500), b"GET / HTTP/1.1\r\n\r\n":
            with socket.create_connection((spec.host, port)) as link, suppress(ConnectionError):
                link.sendall(data)
                link.shutdown(socket.SHUT_WR)
                while link.recv(4096):
                    pass
    assert process_of(cluster, old) == process

    limits = process.rlimit(resource.RLIMIT_NOFILE)
    in_use = {int(name) for name in os.listdir(f"/proc/{process.pid}/fd")}
    process.rlimit(resource.RLIMIT_NOFILE, (min(set(range(len(in_use) + 1)) - in_use), limits[1]))
    log = cluster.launcher.node_directory(old) / "node.log"
    with ExitStack() as clients:
        for _ in range(50):  # more than the descriptors that the node may close meanwhile
            clients.enter_context(socket.create_connection((spec.host, spec.port)))
        wait_until(lambda: "cannot_accept" in log.read_text(encoding="utf-8"), "the primary hands over")
        process.rlimit(resource.RLIMIT_NOFILE, limits)
    assert cluster.primary(but=old) != old
    cluster.try_until_acked(cluster.client(), "SET", "key", "value")
