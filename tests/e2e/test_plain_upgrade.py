"""A plain cluster of the previous release keeps forwarding during its upgrade."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import cycle

import pytest
import redis

from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.e2e.raw import Connection
from tests.support.programs import AZIMUTH, json_output
from tests.support.releases import previous_release
from tests.support.running_cluster import NO_RETRY, RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e


def binds_connections(cluster):
    """Return whether the primary logs completion records for forwarded writes."""
    reply = Connection(cluster.address(cluster.primary())).call("AZIMUTH.SESSION", os.urandom(16))
    return isinstance(reply, bytes) and reply.startswith(b"bound ")


def check_forwarding(cluster):
    """Check writes and CLIENT KILL through every node."""
    clients = [redis.Redis(*one, retry=NO_RETRY, socket_timeout=DEADLINE_S) for one in cluster.addresses]
    before = int(cluster.try_until_acked(clients[0], "GET", "n") or 0)
    assert [client.incr("n") - before for client in clients * 3] == list(range(1, 10))
    for address, killer in zip(cluster.addresses, [*clients[1:], clients[0]], strict=True):
        victim = Connection(address)
        victim.call("GET", "n")
        assert killer.client_kill_filter(_id=victim.call("CLIENT", "ID")) == 1


def write_until(cluster, is_done):
    """Add numbers to a set through each node in turn, and return those that were acknowledged."""
    clients = [redis.Redis(*one, retry=NO_RETRY, socket_timeout=DEADLINE_S) for one in cluster.addresses]
    acknowledged = set()
    for number, client in enumerate(cycle(clients)):
        if is_done():
            break
        with suppress(redis.ConnectionError):  # the node is restarting; any other error fails the test
            assert client.sadd("written", number) == 1
            acknowledged.add(str(number))
    return acknowledged


def test_plain_cluster_forwards_between_releases(tmp_path):
    old = previous_release(tmp_path)
    with TemporaryClusters() as temporary:
        launcher = temporary.launcher()

        def run(program, *words):
            command = [*program, *words, "--dir", str(launcher.directory), "--json"]
            return json_output(subprocess.run(command, capture_output=True, text=True))

        run(old, "up", "--plain", "--port", str(free_base_port(1, 2, DEFAULT_AZS)))
        cluster = RunningCluster(launcher)
        try:
            leader = cluster.primary()
            upgraded = next(node for node in launcher.node_ids() if node != leader)
            launcher.kill([upgraded])
            launcher.start([upgraded])
            cluster.wait_caught_up()
            check_forwarding(cluster)
            wait_until(lambda: binds_connections(cluster), "the old primary settles forwarded writes")

            blocked = [Connection(address) for address in cluster.addresses]
            for client in blocked:
                client.send("BLPOP", "jobs", 0)
            with cluster.node_client(upgraded) as client:
                wait_until(lambda: client.info("clients")["blocked_clients"] == 3, "all are blocked")
                run(AZIMUTH, "failover", "0001", "--to", upgraded)
                client.rpush("jobs", "a", "a", "a")
            assert [client.read() for client in blocked] == [[b"jobs", b"a"]] * 3
            check_forwarding(cluster)
            wait_until(lambda: binds_connections(cluster), "the new primary settles forwarded writes")

            with ThreadPoolExecutor(1) as pool:
                upgrade = pool.submit(run, AZIMUTH, "upgrade")
                acknowledged = write_until(cluster, upgrade.done)
                upgrade.result()
            with cluster.node_client(upgraded) as client:
                assert acknowledged and acknowledged <= client.smembers("written")
            check_forwarding(cluster)

            launcher.kill(launcher.node_ids())
            launcher.start(launcher.node_ids())
            cluster.wait_caught_up()
            with cluster.node_client(upgraded) as client:
                assert acknowledged <= client.smembers("written") and client.get("n") == "27"
        finally:
            cluster.close()
