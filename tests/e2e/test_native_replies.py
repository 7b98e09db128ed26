"""Real clusters with and without the native path give the same replies to the same random input.

Unlike tests/native/test_same_sessions.py, this covers the data thread, and commands that the model engine
lacks: real Lua, streams, and the other blocking commands.
"""

import random
import re
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import takewhile

import pytest

from azimuth.cluster import native
from azimuth.cluster.shard.routing.slots import key_slot
from tests.native.client_streams import LIBRARY, ON_PRIMARY, ON_REPLICA, ClientStream
from tests.support.waiting import DEADLINE_S

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.nightly,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

CLIENTS, PIECES = 8, 150
# A redirect inside a transaction that also changes the connection's state ends the connection, at a point
# that depends on timing. So these clients get no redirects inside transactions.
REPLICA_WEIGHTS = ON_REPLICA | {"transaction": 0, "watched_transaction": 0}
END = b"$7\r\nthe end\r\n"
DIFFERS_BY_CLUSTER = re.compile(rb"(\$2\r\nid\r\n:|127\.0\.0\.1:)\d+")  # client ids and ports


def in_first_shard(tag):
    return key_slot(tag.encode()) < 8192


def converse(address, tag, *, on_replica):
    """Send the random stream of `tag` in random pieces. Returns the lines of the replies."""
    rng = random.Random(tag)
    stream = ClientStream(rng, tag, real_engine=True)
    unsent, received = stream.command("READONLY") * on_replica, b""
    with socket.create_connection(address, timeout=DEADLINE_S) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for _ in range(PIECES):
            unsent += stream.fragments(
                rng.choice((1, 1, 1, 5)), REPLICA_WEIGHTS if on_replica else ON_PRIMARY
            )
            size = rng.choice((len(unsent), rng.randint(0, len(unsent))))
            connection.sendall(unsent[:size])
            unsent = unsent[size:]
            time.sleep(rng.choice((0, 0.001, 0.01)))  # an idle client returns to the native path
        connection.sendall(unsent + stream.command("RESET") * 2 + stream.command("ECHO", "the end"))
        while not received.endswith(END):
            data = connection.recv(1 << 16)
            assert data, f"closed after {received[-200:]!r}"
            received += data
    return DIFFERS_BY_CLUSTER.sub(rb"\1", received).split(b"\r\n")


def replies_of(cluster, plain):
    """Return each client's replies at the primary, and then at another node."""
    cluster.wait_caught_up()
    primary = cluster.primary()
    other = next(node for node in cluster.launcher.node_ids() if node != primary and node.startswith("0001"))
    tags = [tag for tag in map(str, range(200)) if in_first_shard(tag) and in_first_shard(f"other-{tag}")][
        :CLIENTS
    ]
    with cluster.node_client(primary) as client:
        client.function_load(LIBRARY)
    replies = {}
    for place, node in (("primary", primary), ("other", other)):
        with ThreadPoolExecutor(CLIENTS) as pool:
            client = partial(converse, cluster.address(node), on_replica=node == other and not plain)
            replies |= {(place, tag): lines for tag, lines in zip(tags, pool.map(client, tags), strict=True)}
        cluster.assert_replicas_agree()
    assert cluster.primary() == primary, "a failover makes the replies differ"
    with cluster.node_client(primary) as client:
        return replies, client.info("stats")["native_commands"]


@pytest.mark.parametrize("plain", [False, True], ids=["two shards", "plain"])
def test_both_paths_give_the_same_replies(plain, make_cluster, monkeypatch):
    found = {}
    for switch in ("1", "0"):
        monkeypatch.setenv(native.SWITCH, switch)
        cluster = make_cluster(shards=1 if plain else 2, plain=plain, election_timeout_ms=(2_000, 4_000))
        found[switch] = replies_of(cluster, plain)
        cluster.close()
    (in_c, native_commands), (in_python, none) = found["1"], found["0"]
    for client, expected in in_python.items():
        lines = in_c[client]
        same = len(list(takewhile(bool, map(bytes.__eq__, lines, expected, strict=False))))
        assert lines[same : same + 5] == expected[same : same + 5], (client, lines[max(0, same - 20) : same])
    assert native_commands > 0 == none
