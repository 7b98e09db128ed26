"""Test that the consistency check keeps a leader from copying the snapshot of a replica that differs."""

import asyncio
from contextlib import nullcontext
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from azimuth.cluster.runtime.consistency import checker as checker_module
from azimuth.cluster.runtime.consistency.checker import ConsistencyChecker, PassResult
from azimuth.cluster.runtime.consistency.compare import Mismatch
from azimuth.cluster.runtime.consistency.members import CheckInterrupted
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.types import NullLog
from tests.runtime.consistency.two_engines import TwoEngines
from tests.support.stock_engine import stock_engine, valkey_binary


class TwoMembers(TwoEngines):
    """`ShardMembers` over two idle engines."""

    def __init__(self, ours, theirs):
        super().__init__(ours, theirs)
        self.replicas, self.skipped = ["replica"], {}

    async def close(self):
        pass


@pytest.fixture
def members(monkeypatch):
    options = (valkey_binary(), "--enable-debug-command", "yes")
    with (
        stock_engine(*options) as one,
        stock_engine(*options) as other,
        one.connect() as ours,
        other.connect() as theirs,
    ):
        members = TwoMembers(ours, theirs)
        monkeypatch.setattr(checker_module, "connect", nullcontext)
        monkeypatch.setattr(checker_module, "ShardMembers", lambda *args, **kwargs: members)
        yield members


@pytest.fixture
def node():
    return SimpleNamespace(
        shard=SimpleNamespace(nodes=()),
        clients=SimpleNamespace(
            table=None, cluster_enabled=True, is_paused=False, info=Mock(data_commands=lambda: 0)
        ),
        repairs=Mock(),
        snapshot_copies=SimpleNamespace(diverged=frozenset()),
    )


@pytest.fixture
def checker(node):
    return ConsistencyChecker(node, None, None, NullLog(), logs_keys=True)


@pytest.mark.parametrize(("commands", "rest_s"), [(0, 0), (10_000, 0.03)])
def test_check_on_demand_rests_only_for_busy_clients(node, checker, monkeypatch, commands, rest_s):
    counts, sleep = iter([0, commands]), AsyncMock()
    node.clients.info.data_commands = lambda: next(counts)
    monkeypatch.setattr(checker, "_run_pass", lambda result, rest, *_, **__: rest(0.01))
    monkeypatch.setattr(asyncio, "sleep", sleep)
    asyncio.run(checker.run_now(PassResult()))
    sleep.assert_awaited_once_with(rest_s)


@pytest.mark.process
def test_replica_counts_as_diverged_until_its_last_mismatch_is_repaired(members, node, checker):
    def diverged_after(ours, theirs):
        members.fill(ours, theirs)
        asyncio.run(checker.run_now(PassResult()))
        return node.snapshot_copies.diverged

    assert diverged_after("MSET a 1 b 1", "MSET a 1 b 1") == set()
    assert diverged_after("", "MSET a 2 b 2") == {"replica"}
    assert diverged_after("", "SET a 1") == {"replica"}
    assert diverged_after("", "SET b 1") == set()


@pytest.mark.process
def test_background_pass_ends_when_another_pass_finds_a_mismatch_repaired(members, checker):
    """Otherwise it would report the values that it has read before the repair."""
    members.fill("SET a 1", "SET a 2")
    asyncio.run(checker.run_now(PassResult()))
    asyncio.run(checker._throttle(0))
    members.fill("", "SET a 1")
    asyncio.run(checker.run_now(PassResult()))
    with pytest.raises(CheckInterrupted, match="repaired"):
        asyncio.run(checker._throttle(0))


@pytest.mark.parametrize("pause_begins_after", [0, 2])
def test_background_check_reads_nothing_while_clients_are_paused(
    monkeypatch, node, checker, pause_begins_after
):
    """A read deletes expired keys, which CLIENT PAUSE must keep."""
    reads, sleeps = [], count(1)

    async def sleep(seconds):
        number = next(sleeps)
        node.clients.is_paused = pause_begins_after < number < 10
        if number == 15:
            raise TimeoutError

    async def run_pass(result, throttle, retry_for_s, on_demand):
        while True:
            reads.append(node.clients.is_paused)
            await throttle(0)

    node.replica = SimpleNamespace(serving=Serving.PRIMARY, commit_offset=0)
    monkeypatch.setattr(checker_module, "asyncio", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(checker, "_run_pass", run_pass)
    with pytest.raises(TimeoutError):
        asyncio.run(checker.run_in_background())
    assert reads == [False] * (5 + pause_begins_after)


def test_client_pause_during_a_pass_does_not_delay_the_next_pass(monkeypatch, node, checker):
    clock, starts = SimpleNamespace(now=0.0), []

    async def sleep(seconds):
        clock.now += seconds
        node.clients.is_paused &= clock.now < 3600

    async def run_pass(result, throttle, retry_for_s, on_demand):
        starts.append(clock.now)
        if len(starts) == 2:
            raise TimeoutError
        node.clients.is_paused = True
        await throttle(0)

    node.replica = SimpleNamespace(serving=Serving.PRIMARY, commit_offset=0)
    monkeypatch.setattr(checker_module, "asyncio", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(checker_module, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(checker, "_run_pass", run_pass)
    with pytest.raises(TimeoutError):
        asyncio.run(checker.run_in_background())
    assert starts == [checker_module.PASS_INTERVAL_S, 3600 + checker_module.PASS_INTERVAL_S]


def test_next_leader_learns_the_diverged_replicas_from_the_primary(node, checker):
    checker.adopt([Mismatch(0, b"a", "primary", ("replica",), "value").to_message()])
    assert node.snapshot_copies.diverged == {"replica"}
    checker.adopt([])
    assert node.snapshot_copies.diverged == set()
