"""The garbage collection with which a process frees its closed clients."""

from itertools import count
from unittest.mock import Mock

import pytest

from azimuth.cluster.front.clients.memory_budget import Connections, MemoryBudget
from azimuth.cluster.runtime.memory import clients
from azimuth.cluster.types import NullLog

BUDGET_BYTES = 256 << 20


def test_collection_is_announced_with_the_number_of_closed_clients(monkeypatch):
    events, resident_bytes = [], [0]
    monkeypatch.setattr(clients, "_resident_bytes", lambda: resident_bytes[0])
    monkeypatch.setattr(clients.gc, "collect", lambda: events.append("collected"))
    budget = MemoryBudget(BUDGET_BYTES, Mock(), NullLog(), lambda: 0)
    release = clients.MemoryRelease(budget, Mock(), events.append)
    for _ in range(3):
        budget.on_closed(Mock())
    release.check()
    assert events == []
    resident_bytes[0] = 2 * BUDGET_BYTES
    release.check()
    assert (events, budget.closed_clients) == ([3, "collected"], 0)


def test_process_near_its_bound_collects_garbage_although_no_client_has_closed(monkeypatch):
    events, resident_bytes = [], [0]
    monkeypatch.setattr(clients, "_resident_bytes", lambda: resident_bytes[0])
    monkeypatch.setattr(clients.gc, "collect", lambda: events.append(resident_bytes[0]))
    release = clients.MemoryRelease(MemoryBudget(BUDGET_BYTES, Mock(), NullLog(), int), Mock(), Mock())
    for quarters in (5, 7):
        resident_bytes[0] = BUDGET_BYTES * quarters // 4
        release.check()
    assert events == [BUDGET_BYTES * 7 // 4]


@pytest.mark.parametrize(("cpu_s", "collections"), [(0.01, 2), (1.0, 1)])
def test_only_the_cpu_time_of_a_collection_delays_the_next(monkeypatch, cpu_s, collections):
    clocks = Mock(monotonic=count().__next__, thread_time=count(step=cpu_s).__next__)
    monkeypatch.setattr(clients, "time", clocks)
    monkeypatch.setattr(clients, "_resident_bytes", resident := Mock(return_value=0))
    monkeypatch.setattr(clients.gc, "collect", collect := Mock())
    release = clients.MemoryRelease(MemoryBudget(BUDGET_BYTES, Mock(), NullLog(), int), Mock(), Mock())
    for factor in (2, 3):
        resident.return_value = factor * BUDGET_BYTES
        release.check()
    assert collect.call_count == collections


@pytest.mark.parametrize(("open_clients", "collections"), [(1000, 1), (2, 2)])
def test_only_many_connections_that_did_not_fit_are_collected_without_delay(
    monkeypatch, open_clients, collections
):
    monkeypatch.setattr(clients, "_resident_bytes", resident := Mock(return_value=0))
    monkeypatch.setattr(clients, "time", Mock(monotonic=count().__next__, thread_time=count().__next__))
    monkeypatch.setattr(clients.gc, "collect", collect := Mock())
    budget = MemoryBudget(BUDGET_BYTES, Mock(), NullLog(), int)
    budget.measure_connections = lambda: Connections(open_clients)
    clients.release_client_memory(budget, Mock())
    for factor in (2, 3):
        budget.closed_clients, resident.return_value = 1, factor * BUDGET_BYTES
        budget.on_measured.notify()
    budget.on_surplus_closed.notify()
    assert collect.call_count == collections


@pytest.mark.parametrize(
    ("budget_bytes", "open_clients", "expected"),
    [(BUDGET_BYTES, 2, ["collected", "released"]), (BUDGET_BYTES, 1000, ["released"]), (1 << 30, 2, [])],
)
def test_slow_growth_is_released_periodically_where_that_is_cheap(
    monkeypatch, budget_bytes, open_clients, expected
):
    events, loop = [], Mock()
    monkeypatch.setattr(clients.gc, "collect", lambda: events.append("collected"))
    monkeypatch.setattr(clients, "release_free_memory", lambda: events.append("released"))
    budget = MemoryBudget(budget_bytes, Mock(), NullLog(), int)
    budget.closed_clients, budget.measure_connections = 3, lambda: Connections(open_clients)
    clients.release_client_memory(budget, loop)
    _, on_timer = loop.call_later.call_args.args
    on_timer()
    assert events == expected and loop.call_later.call_count == 2
