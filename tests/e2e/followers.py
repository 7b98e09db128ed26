"""Stock servers that follow a node with REPLICAOF."""

from collections.abc import Iterator
from contextlib import contextmanager

from azimuth.cluster.types import NodeId
from tests.support.running_cluster import RunningCluster
from tests.support.stock_engine import Connection, stock_engine, valkey_binary


@contextmanager
def stock_server(*options: str, binary: str | None = None) -> Iterator[Connection]:
    options = ("--enable-debug-command", "yes", *options)
    with stock_engine(binary or valkey_binary(), *options) as server, server.connect() as connection:
        yield connection


def follow(server: Connection, cluster: RunningCluster, node: NodeId) -> None:
    host, port = cluster.address(node)
    assert server.call(b"REPLICAOF", host.encode(), b"%d" % port) == b"OK"


def is_linked(server: Connection) -> bool:
    return b"master_link_status:up" in server.call(b"INFO", b"replication")
