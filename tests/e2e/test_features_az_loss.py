"""Tests that stateful features keep working through the loss of a zone, with TLS and as a named user.

The scenario `errands_az_loss` checks what workers, scripts, messages and transactions observe during such a
loss. This test checks that no client hangs and that the other features recover by themselves.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
import redis

from azimuth.cluster.live.clients.redis_py import connect as connect_to
from tests.support.programs import azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e

MakeCluster = Callable[..., RunningCluster]
PASSWORD = "of-the-app-and-of-nobody-else"
LIBRARY = """#!lua name=lib
redis.register_function('add', function(keys, args) return redis.call('INCRBY', keys[1], args[1]) end)"""
KEYS = ("{a}", "{b}")  # one on each shard
NO_REPLY_S = DEADLINE_S  # longer than any operation here may take


def watch(client: Any, key: str) -> None:
    with client.pipeline(transaction=True) as pipeline:
        pipeline.watch(key)
        before = int(pipeline.get(key) or 0)
        pipeline.multi()
        pipeline.set(key, before + 1)
        assert pipeline.execute() in ([True], ["OK"])


def blocked_stream(client: Any, key: str) -> None:
    entry = client.xadd(key, {"f": "v"}, maxlen=10)
    assert client.xread({key: "0"}, block=1000)[0][1][-1][0] >= entry


def blocked_sorted_set(client: Any, key: str) -> None:
    client.zadd(key, {"m": 1})
    assert client.bzpopmin(key, 1) is not None


def blocked_move(client: Any, key: str) -> None:
    client.rpush(key, "v")
    assert client.blmove(key, f"{key}there", 1) == "v"


def wait_for_replicas(client: Any, key: str) -> None:
    client.set(key, "v")
    assert client.execute_command("WAIT", 1, 1000, target_nodes=client.get_node_from_key(key)) >= 1


def function(client: Any, key: str) -> None:
    assert client.fcall("add", 1, key, 1) >= 1


def functions_change(client: Any, key: str) -> None:
    name = f"lib{sum(key.encode())}"
    client.function_load(LIBRARY.replace("lib", name).replace("'add'", f"'{name}'"), replace=True)


def tracking(client: Any, key: str) -> None:
    """Use client tracking in RESP3, on a separate connection to the node that owns the key."""
    client.set(key, "w")  # refreshes the client's slot map
    node = client.get_node_from_key(key)
    with redis.Redis(
        host=node.host, port=node.port, username="app", password=PASSWORD, protocol=3, ssl=True,
        ssl_ca_certs=client.ca, socket_timeout=NO_REPLY_S, decode_responses=True,
    ) as own:  # fmt: skip
        assert own.execute_command("CLIENT", "TRACKING", "ON") == "OK"
        assert own.get(key) == "w"


FEATURES = (
    watch, blocked_stream, blocked_sorted_set, blocked_move, wait_for_replicas, function, functions_change,
    tracking,
)  # fmt: skip


class Worker(threading.Thread):
    """A thread that repeatedly uses one feature on keys of both shards."""

    def __init__(
        self, use: Callable[[Any, str], None], connect: Callable[[], Any], over: threading.Event
    ) -> None:
        super().__init__(name=use.__name__, daemon=True)
        self._use, self._connect, self._over = use, connect, over
        self.done: Counter[str] = Counter()
        self.longest_s = 0.0
        self.wrong: AssertionError | None = None
        self.last_error: Exception | None = None

    def run(self) -> None:
        client = None
        while not self._over.is_set() and self.wrong is None:
            for key in KEYS:
                began = time.monotonic()
                try:
                    client = client or self._connect()
                    self._use(client, f"{self.name}:{key}")
                    self.done[key] += 1
                except (redis.RedisError, redis.exceptions.RedisClusterException, OSError) as error:
                    self.last_error = error  # errors are allowed, but only temporarily
                    time.sleep(0.05)
                except AssertionError as error:
                    self.wrong = error
                self.longest_s = max(self.longest_s, time.monotonic() - began)


def test_every_feature_recovers_from_a_zone_loss(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=2, tls=True)
    launcher = cluster.launcher
    authority = str(launcher.directory / "tls" / "ca.crt")
    azimuth(
        cluster, "user", "create", "app", "--access", "~* &* +@all", "--password-file", "-", stdin=PASSWORD
    )
    addresses = [(node.host, node.port) for node in launcher.topology.nodes]

    def connect() -> Any:
        """Connect without automatic retries, which would resend a BLMOVE that was already executed."""
        client = connect_to(
            addresses, NO_REPLY_S, username="app", password=PASSWORD, ssl=True, ssl_ca_certs=authority
        )
        client.ca = authority
        return client

    connect().function_load(LIBRARY, replace=True)
    over = threading.Event()
    workers = [Worker(use, connect, over) for use in FEATURES]
    for worker in workers:
        worker.start()

    def all_go_on(when: str) -> None:
        before = {worker: worker.done.copy() for worker in workers}

        def stuck() -> list[str]:
            return [
                f"{worker.name}:{key} ({worker.last_error!r})"
                for worker in workers
                for key in KEYS
                if not worker.wrong and worker.done[key] < before[worker][key] + 3
            ]

        try:
            wait_until(lambda: not stuck(), "all go on")
        except AssertionError:
            pytest.fail(f"{when}: {stuck()}")

    try:
        all_go_on("before")
        zone = cluster.az_of(cluster.primary())
        launcher.kill(launcher.nodes_of_az(zone))
        all_go_on("without a zone")
        launcher.start(launcher.nodes_of_az(zone))
        all_go_on("with all zones")
    finally:
        over.set()
        for worker in workers:
            worker.join(2 * NO_REPLY_S)
    assert not [worker.name for worker in workers if worker.is_alive()]
    assert not [(worker.name, worker.wrong) for worker in workers if worker.wrong]
    assert max(worker.longest_s for worker in workers) < NO_REPLY_S, "no client hung"
