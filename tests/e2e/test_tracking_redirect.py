"""CLIENT TRACKING … REDIRECT in a plain cluster: a client is told whenever its cache may be stale."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.types import NodeId
from tests.e2e.raw import Connection, InDoubtError
from tests.support.running_cluster import RunningCluster

pytestmark = pytest.mark.e2e
CHANNEL = b"__redis__:invalidate"


@pytest.fixture
def plain(tmp_path: Path) -> Iterator[RunningCluster]:
    with closing(RunningCluster(Launcher(tmp_path / "c"))) as cluster:
        cluster.up(plain=True)
        yield cluster


def follower_of(cluster: RunningCluster) -> NodeId:
    leader = cluster.primary()
    return next(node for node in cluster.launcher.node_ids() if node != leader)


def caching_client(
    cluster: RunningCluster, *options: str, first: tuple[str, ...] = ("PING",)
) -> tuple[Connection, Connection]:
    """Return the connection for invalidations and the one for reads, both to a follower, after checking that
    invalidations arrive. `first` is the first command on the former."""
    address = cluster.address(follower_of(cluster))
    listener, reader = Connection(address), Connection(address)
    listener.call(*first)
    number = listener.call("CLIENT", "ID")
    listener.call("SUBSCRIBE", CHANNEL)
    assert reader.call("CLIENT", "TRACKING", "ON", "REDIRECT", str(number), *options) == b"OK"
    reader.call("GET", "price")
    assert reader.call("INCR", "price")
    assert listener.read() == [b"message", CHANNEL, [b"price"]]
    reader.call("GET", "price")
    return listener, reader


def test_loss_of_the_leader_invalidates_the_cache_and_closes_the_connection(plain: RunningCluster) -> None:
    clients = [caching_client(plain), caching_client(plain, "BCAST")]
    plain.launcher.kill([plain.primary()])
    for listener, reader in clients:
        while (message := listener.read()) != [b"message", CHANNEL, None]:
            assert message == [b"message", CHANNEL, [b"price"]]
        with pytest.raises(InDoubtError, match="closed"):
            reader.read()


def test_caching_option_ends_with_a_command_that_the_node_answers(plain: RunningCluster) -> None:
    for node in (plain.primary(), follower_of(plain)):
        listener, reader = Connection(plain.address(node)), Connection(plain.address(node))
        number = listener.call("CLIENT", "ID")
        listener.call("SUBSCRIBE", CHANNEL)
        assert reader.call("CLIENT", "TRACKING", "ON", "REDIRECT", str(number), "OPTOUT") == b"OK"
        for between in ([("PING",)], [("ECHO", "x")], [("MULTI",), ("DISCARD",)]):
            for command in [("CLIENT", "CACHING", "no"), *between, ("GET", "price")]:
                reader.call(*command)
            for command in [("CLIENT", "CACHING", "no"), ("GET", "untracked"), ("INCR", "untracked")]:
                reader.call(*command)
            reader.call("INCR", "price")
            assert listener.read() == [b"message", CHANNEL, [b"price"]]


def test_listener_that_has_sent_a_data_command_receives_invalidations(plain: RunningCluster) -> None:
    caching_client(plain, first=("GET", "other"))
