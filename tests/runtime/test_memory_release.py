"""The garbage collection with which a process frees its closed clients."""

import gc
import weakref
from itertools import count
from unittest.mock import Mock

import pytest

from azimuth.cluster.front.clients.memory_budget import Connections, MemoryBudget
from azimuth.cluster.runtime.memory import clients
from azimuth.cluster.types import NullLog

BUDGET_BYTES = 256 << 20


class Cycle:
    """A reference cycle, like a session and its parts."""

    def __init__(self) -> None:
        self.memory = self


def close_sessions(budget: MemoryBudget, number: int) -> list[Cycle]:
    sessions = [Cycle() for _ in range(number)]
    for session in sessions:
        budget.on_closed(session)
    return sessions


@pytest.fixture
def limited_collections():
    thresholds = gc.get_threshold()
    clients.limit_automatic_collections()
    yield
    gc.set_threshold(*thresholds)
    gc.unfreeze()


@pytest.mark.usefixtures("limited_collections")
def test_automatic_collection_does_not_visit_the_objects_of_all_clients():
    visited = []

    def count_objects(phase, info):
        if phase == "start":
            visited.append(sum(len(gc.get_objects(one)) for one in range(info["generation"] + 1)))

    gc.callbacks.append(count_objects)
    try:
        kept = [[] for _ in range(1_200_000)]
    finally:
        gc.callbacks.remove(count_objects)
    assert 0 < max(visited) < len(kept) // 20


@pytest.mark.usefixtures("limited_collections")
def test_closed_sessions_are_freed_under_churn_even_with_the_largest_budget():
    budget, announced = MemoryBudget(1 << 30, Mock(), NullLog(), int), []
    release = clients.MemoryRelease(budget, Mock(), announced.append)
    for _ in range(3):
        sessions = close_sessions(budget, clients.CLOSED_SESSIONS_MIN + 1)
        gc.collect(1)  # they are no longer new
        first = weakref.ref(sessions[0])
        del sessions
        release.check()
        assert first() is None
    close_sessions(budget, 2 * clients.CLOSED_SESSIONS_MIN)
    gc.collect(1)  # frees these, so that they need no full collection
    release.check()
    assert announced == [clients.CLOSED_SESSIONS_MIN + 1] * 3


def test_collection_is_announced_with_the_number_of_closed_clients(monkeypatch):
    events, resident_bytes = [], [0]
    monkeypatch.setattr(clients, "_resident_bytes", lambda: resident_bytes[0])
    monkeypatch.setattr(clients.gc, "collect", lambda: events.append("collected"))
    budget = MemoryBudget(BUDGET_BYTES, Mock(), NullLog(), lambda: 0)
    release = clients.MemoryRelease(budget, Mock(), events.append)
    sessions = close_sessions(budget, 3)
    release.check()
    assert events == []
    resident_bytes[0] = 2 * BUDGET_BYTES
    release.check()
    assert events == [len(sessions), "collected"] and not budget.closed_sessions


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
        _sessions, resident.return_value = close_sessions(budget, 1), factor * BUDGET_BYTES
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
    _sessions, budget.measure_connections = close_sessions(budget, 3), lambda: Connections(open_clients)
    clients.release_client_memory(budget, loop)
    _, on_timer = loop.call_later.call_args.args
    on_timer()
    assert events == expected and loop.call_later.call_count == 2
