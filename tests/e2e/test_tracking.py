"""Client-side caching on real nodes, while the client moves between the native path and Python."""

import random
from contextlib import closing

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.session.lane_selector import COMMANDS_BETWEEN_MOVES
from tests.e2e.raw import Connection, InDoubtError
from tests.support.programs import azimuth
from tests.support.running_cluster import RunningCluster

pytestmark = pytest.mark.e2e

KEYS = [b"{here}%d" % number for number in range(5)]


class CachingClient:
    """A RESP3 client that caches what it reads, until the key is invalidated."""

    def __init__(self, connection: Connection, *options: str) -> None:
        self.cache: dict[bytes, object] = {}
        self.flushes = 0  # invalidations of the whole cache
        self._connection = connection
        connection.call("HELLO", 3)
        assert connection.call("CLIENT", "TRACKING", "ON", *options) == b"OK"

    def call(self, *args: str | bytes) -> object:
        reply = self._connection.call(*args)
        while isinstance(reply, list) and reply[:1] == [b"invalidate"]:
            self.flushes += reply[1] is None
            for key in reply[1] or KEYS:
                self.cache.pop(key, None)
            reply = self._connection.read()
        return reply

    def get(self, key: bytes) -> None:
        self.cache[key] = self.call("GET", key)


def native_commands(cluster: RunningCluster, node) -> int:
    return cluster.node_client(node).info("stats")["native_commands"]


@pytest.mark.parametrize("options", [(), ("BCAST",)], ids=["default", "bcast"])
def test_cache_is_current_after_ping_and_is_never_flushed(cluster: RunningCluster, options) -> None:
    node, rng, values, reads, writes = cluster.primary("0002"), random.Random(1), {}, 0, 0
    address, before = cluster.address(node), native_commands(cluster, node)
    with closing(Connection(address)) as connection, closing(Connection(address)) as writer:
        client = CachingClient(connection, *options)
        for _ in range(6):
            for _ in range(2 * COMMANDS_BETWEEN_MOVES):
                client.get(rng.choice(KEYS))
                reads += 1
            keys = rng.sample(KEYS, 3)
            for key in keys:  # not awaited, so that the invalidations arrive while the client moves
                writer.send("INCR", key)
            client.get(rng.choice(KEYS))
            assert client.call("ECHO", "moved") == b"moved"
            values |= {key: b"%d" % writer.read() for key in keys}
            writes += len(keys)
            assert client.call("PING") == b"PONG"
            assert client.cache and client.cache == {key: values.get(key) for key in client.cache}
        assert client.flushes == 0
    assert native.core is None or native_commands(cluster, node) - before - writes > reads / 3


def test_idle_client_gets_invalidations_and_a_failover_closes_its_connection(cluster: RunningCluster) -> None:
    address = cluster.address(cluster.primary("0002"))
    with closing(Connection(address)) as connection, closing(Connection(address)) as writer:
        client = CachingClient(connection)
        for key in KEYS:
            client.get(key)
        writer.call("SET", KEYS[-1], 1)
        assert connection.read() == [b"invalidate", [KEYS[-1]]]
        azimuth(cluster, "failover", "0002")
        assert connection.read() == [b"invalidate", None]
        with pytest.raises(InDoubtError, match="was closed"):
            connection.read()
