"""Runs redis-py clients that look for stale reads during the scenario `router_zone_reads`, on real nodes.

No step affects a router, so the isolated replicas go on answering the router and READONLY clients while the
primaries accept writes.
"""

import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from itertools import count
from threading import Event

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from azimuth.cli.testing.scenario import find, load
from azimuth.cluster.front.native.zone import READ_LEASE_US
from azimuth.cluster.live.app.application import identity_of
from azimuth.cluster.live.harness.cluster import LiveCluster
from azimuth.cluster.live.harness.result import Record
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.live.scenario_run import LiveRun
from azimuth.cluster.router.host import ReadFrom
from azimuth.cluster.scenario.workloads.users import PASSWORD, WRITER
from azimuth.cluster.shard.routing.slots import key_slot
from tests.e2e.router_metrics import samples
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

STALENESS_S = READ_LEASE_US / 1e6
PAUSE_S = 0.02


class StaleReadCheck:
    """A program that increments a key on one connection, and reads it on another. A read is stale if it
    misses an increment that was acknowledged at least `staleness_s` before it was sent."""

    def __init__(self, key: str, writer: redis.Redis, reader: redis.Redis, staleness_s: float) -> None:
        self.key, self.writer, self.reader, self.staleness_s = key, writer, reader, staleness_s
        self.stale: list[tuple[int, int]] = []  # the value that was read, and the least that was allowed
        self._recent: deque[tuple[float, int]] = deque()  # the time and the value of acknowledged writes
        self._least = 0

    def step(self) -> None:
        written = self.writer.incr(self.key)
        self._recent.append((time.monotonic(), written))
        while self._recent and self._recent[0][0] <= time.monotonic() - self.staleness_s:
            self._least = self._recent.popleft()[1]
        value = int(self.reader.get(self.key) or 0)
        if value < self._least:
            self.stale.append((value, self._least))

    def run_until(self, is_over: Event) -> None:
        while not is_over.wait(PAUSE_S):
            self.step()


class Readers:
    """The application of the run. Its checks read through a router with the scenario's options, except for
    `readonly`, which reads at a replica in the same zone."""

    def __init__(self) -> None:
        self._cleanup = ExitStack()
        self._is_over = Event()

    def prepare(self, cluster: LiveCluster) -> None:
        self._cluster = cluster
        self._options = replace(cluster.timeouts.router, primary_wait_ms=int(DEADLINE_S * 1000))

    def busiest_shard(self) -> None:
        return None

    def start(self, cluster: LiveCluster, on_phase: Callable[[str], None]) -> None:
        own, other = self._start_router(self._options.read_from), self._start_router(ReadFrom.PRIMARY)
        self.router, self._other_router = own, other
        # The checks use different shards, or the own writes would tell the router about the others' writes.
        first, second, _ = cluster.topology.shards
        replica = next(node for node in first.nodes if node.az == self._options.zone)
        direct = self._connect(replica.client_address, redis_connect_func=send_readonly)
        staleness_s = STALENESS_S if self._options.read_from is ReadFrom.ZONE_SESSION else 0

        def check(name: str, shard, router: TemporaryRouter, reader: redis.Redis, staleness_s: float):
            keys = (f"{name}:{number}" for number in count())
            key = next(key for key in keys if cluster.topology.shard_of_slot(key_slot(key.encode())) == shard)
            return StaleReadCheck(key, self._connect(router.address), reader, staleness_s)

        self.others_writes = check("other", first, other, self._connect(own.address), staleness_s)
        self.own_writes = check("own", second, own, self._connect(own.address), 0)
        self.readonly = check("readonly", first, other, direct, STALENESS_S)
        self._wait_for_reads_in_zone()
        self._fallbacks_at_start = samples(own, "read_fallbacks_total")
        pool = self._cleanup.enter_context(ThreadPoolExecutor())
        checks = (self.others_writes, self.own_writes, self.readonly)
        self._running = [pool.submit(each.run_until, self._is_over) for each in checks]

    def finish(self, cluster: LiveCluster, record: Record, on_phase: Callable[[str], None]) -> None:
        self._is_over.set()
        *routed, readonly = self._running
        for each in routed:
            each.result()  # raises any error that a router's client has seen
        # The direct connection breaks if a loaded machine has moved a primary into the zone that is killed.
        assert isinstance(readonly.exception(), redis.RedisError | None)
        self.fallbacks = samples(self.router, "read_fallbacks_total") - self._fallbacks_at_start
        self._wait_for_reads_in_zone()
        assert self.router.bugs() == self._other_router.bugs() == []

    def close(self) -> None:
        self._is_over.set()
        self._cleanup.close()

    def _start_router(self, mode: ReadFrom) -> TemporaryRouter:
        arguments = [*replace(self._options, read_from=mode).arguments(), "--metrics-port", "0"]
        return self._cleanup.enter_context(TemporaryRouter(self._cluster.launcher, *arguments))

    def _connect(self, address: tuple[str, int], **options: object) -> redis.Redis:
        client = redis.Redis(
            *address, username=WRITER, password=PASSWORD, ssl=True, retry=Retry(NoBackoff(), 0),
            ssl_ca_certs=str(identity_of(self._cluster).authority), socket_timeout=DEADLINE_S, **options,
        )  # fmt: skip
        return self._cleanup.enter_context(client)

    def _wait_for_reads_in_zone(self) -> None:
        """Wait until the router's metrics show that its zone has answered the reads of both its checks."""

        def are_answered_in_zone() -> bool:
            before = samples(self.router, "reads_total")
            self.others_writes.step()
            self.own_writes.step()
            return samples(self.router, "reads_total") - before == {self._options.zone: 2}

        wait_until(are_answered_in_zone, "the router's zone answers the reads")


def send_readonly(connection: redis.Connection) -> None:
    connection.on_connect()
    connection.send_command("READONLY")
    connection.read_response()


@pytest.mark.parametrize("mode", [ReadFrom.ZONE, ReadFrom.ZONE_SESSION])
def test_router_returns_no_stale_read_where_a_readonly_client_gets_one(mode: ReadFrom) -> None:
    scenario = load(find("router_zone_reads"))
    scenario = replace(scenario, router=replace(scenario.router, read_from=mode))
    readers = Readers()
    record = LiveRun(scenario, seed=1, application=readers).run()
    assert record.violations == []
    assert [done.step.action for done in record.steps] == ["isolate", "heal", "kill"]
    assert readers.others_writes.stale == readers.own_writes.stale == []
    assert readers.fallbacks["behind"] + readers.fallbacks["unavailable"] > 0, readers.fallbacks
    assert readers.readonly.stale
