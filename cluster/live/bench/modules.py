"""The benchmarks that need engine modules: durable JSON.SET, and vector search across shards."""

import random
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import cycle
from statistics import median
from typing import Any, Final

import hiredis
import redis

from azimuth.cluster.errors import ConfigError, counted
from azimuth.cluster.live.bench.azimuth import PausedCluster, our_cluster
from azimuth.cluster.live.bench.baselines import client, durable_valkey, plain_valkey
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.load import Load
from azimuth.cluster.live.bench.results import Result, compared
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.live.bench.throughput import ops_per_s
from azimuth.cluster.live.bench.workloads import encode
from azimuth.cluster.live.fixture_cluster import wait_for_client
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules
from azimuth.cluster.system.valkey.trial import identify_modules

# By benchmark: what it needs, and the names under which such a module reports itself
NEEDS: Final = {"json-set": ("JSON", {"ReJSON", "json"}), "knn": ("search", {"search"})}
KNN_SHARDS: Final = {"knn": 3, "knn.one-shard": 1}  # by the name of the result
VECTORS: Final = 10_000
DIMENSIONS: Final = 128
NEIGHBOURS: Final = 10
QUERIES: Final = 200
LOAD_BATCH: Final = 100
REPLY_TIMEOUT_S: Final = 60.0


def check_modules(benchmarks: Sequence[str], modules: Sequence[str]) -> None:
    """Raise AzimuthError if `modules`, the values of `--module`, do not load or lack one that a benchmark
    needs."""
    names = {module.name for module in identify_modules(find_engine(None), find_modules(modules))}
    for benchmark in benchmarks:
        if benchmark in NEEDS and not names & NEEDS[benchmark][1]:
            raise ConfigError(
                f"cannot measure {benchmark}: give a {NEEDS[benchmark][0]} module with --module"
            )


def measure_json_set(run: Run) -> list[Result]:
    """Compare durable JSON.SET on 50 connections with a Valkey that has the same modules and guarantee."""
    modules, work = run.settings.modules, "JSON.SET 150 B, 50 connections, fsynced on a majority"
    with (
        our_cluster(1, modules=modules) as ours,
        durable_valkey(find_engine(None), find_modules(modules)) as valkey,
    ):
        found = run.compare("json-set", work, Load(port=0, work="json-set"), [PausedCluster(ours), valkey])
    return [found.result(ops_per_s, "ops/s", 1.5, at_least=True)]


def measure_knn(run: Run) -> list[Result]:
    """Compare the latency and recall of an HNSW search on three shards, and on one, with one engine that has
    all vectors. The true neighbours come from a FLAT index on that engine."""
    rng, seconds, results = random.Random(1), run.settings.seconds, []
    vectors, queries = ([_random_vector(rng) for _ in range(count)] for count in (VECTORS, QUERIES))
    with (
        plain_valkey(find_engine(None), find_modules(run.settings.modules)) as one,
        _connect(one.port) as single,
    ):
        run.say(f"knn: indexing {VECTORS:,} vectors")
        single.call(_create_index("HNSW"))
        single.call(_create_index("FLAT"))
        with client(one.port) as engine:
            _store(engine, vectors)
        exact = [single.neighbours("FLAT", query) for query in queries]
        for name, shards in KNN_SHARDS.items():
            run.say(f"{name}: indexing {VECTORS:,} vectors")
            with _indexed_cluster(shards, run.settings.modules, vectors) as ours:
                recalls = tuple(_recall(link, queries, exact) for link in (ours, single))
                rounds = run.alternate(
                    name, [partial(_latency_ms, link, queries, seconds) for link in (ours, single)]
                )
            size = f"{NEIGHBOURS} nearest of {VECTORS:,} vectors × {DIMENSIONS}"
            work = f"{size}, HNSW, {counted(shards, 'shard')}, 1 connection"
            results += [
                compared(name, f"{work}: p50", "ms", 2.0, False, one.name, rounds),
                # On one shard, both sides search the same kind of graph.
                compared(
                    f"{name}.recall",
                    f"{work}: recall",
                    "%",
                    1.0 if shards > 1 else None,
                    True,
                    one.name,
                    [recalls],
                ),
            ]
    return results


@contextmanager
def _indexed_cluster(shards: int, modules: tuple[str, ...], vectors: Sequence[bytes]) -> Iterator[_Link]:
    """Start a cluster with an HNSW index of `vectors`, and yield a connection to its first primary."""
    with our_cluster(shards, modules=modules) as ours:
        first = ours.primary()
        with _connect(first.port) as link:
            link.call(_create_index("HNSW"))
        with wait_for_client([(first.host, first.port)]) as cluster:
            _store(cluster, vectors)
        ours.wait_caught_up()
        with _connect(ours.primary().port) as link:
            yield link


def _random_vector(rng: random.Random) -> bytes:
    return struct.pack(f"<{DIMENSIONS}f", *(rng.gauss(0, 1) for _ in range(DIMENSIONS)))


def _create_index(algorithm: str) -> bytes:
    """Return the command that creates an index with `algorithm`, which is also the index's name."""
    schema = f"v VECTOR {algorithm} 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC L2"
    return encode(*f"FT.CREATE {algorithm} ON HASH PREFIX 1 vector: SCHEMA {schema}".encode().split())


def _search(index: str, query: bytes) -> bytes:
    knn = f"*=>[KNN {NEIGHBOURS} @v $query AS distance]".encode()
    options = f"RETURN 1 distance SORTBY distance LIMIT 0 {NEIGHBOURS} DIALECT 2".encode().split()
    return encode(b"FT.SEARCH", index.encode(), knn, b"PARAMS", b"2", b"query", query, *options)


def _store(database: Any, vectors: Sequence[bytes]) -> None:
    try:
        for first in range(0, len(vectors), LOAD_BATCH):
            pipeline = database.pipeline(transaction=False)
            for number, vector in enumerate(vectors[first : first + LOAD_BATCH], first):
                pipeline.hset(f"vector:{number}", "v", vector)
            pipeline.execute()
    except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
        raise BenchError(f"storing the vectors: {error}") from None


class _Link:
    """A connection that adds less to a latency than a client library would."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._reader = hiredis.Reader()

    def call(self, command: bytes) -> Any:
        """Send an encoded command and return its reply. Raises BenchError for an error reply."""
        self._socket.sendall(command)
        while (reply := self._reader.gets()) is False:
            if not (data := self._socket.recv(1 << 16)):
                raise BenchError("the server closed the connection")
            self._reader.feed(data)
        if isinstance(reply, hiredis.ReplyError):
            raise BenchError(f"the server answered {reply}")
        return reply

    def neighbours(self, index: str, query: bytes) -> set[bytes]:
        keys = set(self.call(_search(index, query))[1::2])
        if len(keys) != NEIGHBOURS:
            raise BenchError(f"a search returned {len(keys)} neighbours instead of {NEIGHBOURS}")
        return keys


@contextmanager
def _connect(port: int) -> Iterator[_Link]:
    try:
        with socket.create_connection(("127.0.0.1", port), REPLY_TIMEOUT_S) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            yield _Link(connection)
    except OSError as error:
        raise BenchError(f"the connection to port {port} failed: {error}") from None


def _recall(link: _Link, queries: Sequence[bytes], exact: Sequence[set[bytes]]) -> float:
    """Return the percentage of the `exact` neighbours that the HNSW index finds."""
    found = sum(
        len(link.neighbours("HNSW", query) & keys) for query, keys in zip(queries, exact, strict=True)
    )
    return 100 * found / (NEIGHBOURS * len(queries))


def _latency_ms(link: _Link, queries: Sequence[bytes], seconds: float) -> float:
    """Send one search after the other for `seconds`, and return their median latency."""
    commands, latencies = cycle([_search("HNSW", query) for query in queries]), []
    end = time.perf_counter() + seconds
    while (began := time.perf_counter()) < end:
        link.call(next(commands))
        latencies.append(time.perf_counter() - began)
    return 1000 * median(latencies)
