"""Opens the load generator's connections: finds the shards, logs in, and prepares each one's requests."""

import random
import socket
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from itertools import count
from typing import NamedTuple

from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.load import Load
from azimuth.cluster.live.bench.load_loop import REPLY_TIMEOUT_S, Connection
from azimuth.cluster.live.bench.workloads import (
    CHANNEL,
    WORKLOADS,
    Request,
    RequestBuilder,
    encode,
    joined,
    key_name,
)
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.system.security.pem import client_context

OPERATIONS_PREPARED = 4096  # by all connections together
PIPELINED_OPERATIONS_MAX = 65_536  # likewise, if each operation counts for its whole pipeline
FILL_PIPELINE = 100

Address = tuple[str, int]


class Shard(NamedTuple):
    primary: Address
    replica: Address | None  # None if there is none, or the server is not a cluster
    has_key: Callable[[bytes], bool]


def command(*words: str) -> Request:
    return Request(encode(*(word.encode() for word in words)), replies=1)


@cache
def _tls_context(authority: str) -> ssl.SSLContext:
    return client_context(authority)


def _login(load: Load, number: int) -> list[Request]:
    """Return the request that logs the connection `number` in, or none if `load` has no users."""
    users = load.users.split()
    return [command("AUTH", *users[number % len(users)].split(":", 1))] if users else []


@contextmanager
def connect(load: Load, address: Address, number: int = 0) -> Iterator[Connection]:
    """Yield a connection with the TLS, user and database of `load`. `number` selects the user."""
    try:
        made = socket.create_connection(address, timeout=REPLY_TIMEOUT_S)
        if load.tls:
            made = _tls_context(load.tls).wrap_socket(made, server_hostname=address[0])
    except OSError as error:
        raise BenchError(f"cannot connect to {address[0]}:{address[1]}: {error.strerror or error}") from None
    with made:
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection = Connection(made)
        for request in _login(load, number):
            connection.call(request)
        if load.database:
            connection.call(command("SELECT", str(load.database)))
        yield connection


def find_shards(load: Load) -> list[Shard]:
    """Return the shards from CLUSTER SLOTS. A server that is not a cluster counts as one shard."""
    with connect(load, (load.host, load.port)) as connection:
        (slots,) = connection.exchange(command("CLUSTER", "SLOTS")) if load.finds_shards else [None]
    if not isinstance(slots, list):
        return [Shard((load.host, load.port), None, lambda key: True)]
    ranges: dict[Address, list[range]] = {}
    replicas: dict[Address, Address | None] = {}
    for first, last, *nodes in slots:
        primary, *others = [(host.decode() or load.host, port) for host, port, *_ in nodes]
        ranges.setdefault(primary, []).append(range(first, last + 1))
        replicas[primary] = others[0] if others else None
    return [Shard(primary, replicas[primary], partial(_is_within, ranges[primary])) for primary in ranges]


def _is_within(ranges: Sequence[range], key: bytes) -> bool:
    slot = key_slot(key)
    return any(slot in each for each in ranges)


def _keys_of(shard: Shard, load: Load) -> list[bytes]:
    return list(filter(shard.has_key, map(key_name, range(load.key_count))))


@contextmanager
def open_connections(load: Load) -> Iterator[list[Connection]]:
    """Yield the connections of `load`, divided among the shards and ready for the inner loop."""
    workload, rng, shards = WORKLOADS[load.work], random.Random(load.seed), find_shards(load)
    if workload.reconnects and (load.tls or load.database):
        raise BenchError(f"the workload {load.work} cannot use TLS or a database")
    if workload.draws_keys and (len(shards) > 1 or load.pipeline > 1):
        raise BenchError(f"the workload {load.work} needs a single shard, and no pipeline")
    keys = [_keys_of(shard, load) for shard in shards]
    connections = []
    with ExitStack() as stack:
        for number in range(load.connections):
            shard = shards[number % len(shards)]
            replica = shard.replica if workload.reads_replica else None
            connection = stack.enter_context(connect(load, replica or shard.primary, number))
            names = (f"{load.work}:{load.seed}:{number}:{suffix}".encode() for suffix in count())
            own_key = next(filter(shard.has_key, names))
            builder = RequestBuilder(rng, keys[number % len(shards)], own_key, load.value_bytes, load.confirm)
            if replica:
                connection.call(command("READONLY"))
            if workload.script and number < len(shards):
                connection.call(command("SCRIPT", "LOAD", workload.script))
            connection.call(builder.request(workload.setup))
            prepared = min(OPERATIONS_PREPARED, PIPELINED_OPERATIONS_MAX // load.pipeline)
            pipelines = range(max(1, prepared // load.connections))
            connection.requests = [
                each for _ in pipelines for each in builder.pipeline(workload, load.pipeline)
            ]
            if workload.reconnects:
                connection.requests = [joined([*_login(load, number), each]) for each in connection.requests]
            connection.reconnects = workload.reconnects
            connection.key_count = load.key_count if workload.draws_keys else 0
            connections.append(connection)
        for number in range(workload.subscribers):
            subscriber = stack.enter_context(connect(load, shards[number % len(shards)].primary, number))
            subscriber.call(command("SUBSCRIBE", CHANNEL))
            connections.append(subscriber)
        yield connections


def fill(load: Load) -> None:
    """Write a value to every key that `load` uses."""
    for shard in find_shards(load):
        builder = RequestBuilder(random.Random(load.seed), _keys_of(shard, load), b"", load.value_bytes)
        with connect(load, shard.primary) as connection:
            for first in range(0, len(builder.keys), FILL_PIPELINE):
                keys = builder.keys[first : first + FILL_PIPELINE]
                connection.call(joined([builder.request(["SET $key $value"], key) for key in keys]))
