"""An engine with jemalloc is asked to release freed pages before they exceed its share of the memory."""

from unittest.mock import Mock

import pytest

from azimuth.cluster.runtime.memory import engine, node
from azimuth.cluster.runtime.memory.limits import ProcessMemory
from azimuth.cluster.runtime.memory.node import MB, MemoryBudget, NodeMemory
from azimuth.cluster.types import NullLog
from tests.support.topologies import make_topology


class Managed:
    """An `EngineMemory` for a process whose size the test sets, and the commands that it has sent."""

    def __init__(self, monkeypatch, *, heap_mb=240, has_jemalloc=True):
        self.sent, self.mapped_mb, self.resident_mb = [], 0, 0
        budget = MemoryBudget(heap_mb * MB * 3 // 4, heap_mb * MB, "the test", heap_mb * MB)
        monkeypatch.setattr(node, "memory_budget", lambda *_: budget)
        monkeypatch.setattr(engine, "DataLimit", Mock())
        monkeypatch.setattr(engine, "rlimit_room_bytes", lambda pid: None)
        monkeypatch.setattr(
            engine, "process_memory", lambda pid: ProcessMemory(self.mapped_mb * MB, 0, self.resident_mb * MB)
        )
        topology = make_topology(shards=1)
        self.memory = engine.EngineMemory(
            NodeMemory(topology.nodes[0], lambda: topology),
            0,
            {"maxmemory": "auto", "maxmemory-policy": "noeviction"}.get,
            lambda _, *words: self.sent.append(words),
            NullLog(),
            has_jemalloc=has_jemalloc,
        )

    def answer_info(self, freed_mb=0):
        info = "used_memory:1\r\nmem_not_counted_for_evict:0\r\nallocator_active:1\r\n"
        self.memory._on_measured(f"{info}allocator_resident:{freed_mb * MB}\r\n".encode())

    def last_arguments(self, name):
        return [words[-1] for words in self.sent if words[0] == name]


@pytest.mark.parametrize(
    ("has_jemalloc", "freed_mb", "purges"), [(True, 60, True), (True, 12, False), (False, 60, False)]
)
def test_engine_is_purged_if_jemalloc_keeps_many_freed_pages(monkeypatch, has_jemalloc, freed_mb, purges):
    managed = Managed(monkeypatch, has_jemalloc=has_jemalloc)
    managed.answer_info(freed_mb)
    assert (("MEMORY", "PURGE") in managed.sent) == purges


def test_heap_that_grows_again_at_its_earlier_addresses_is_measured(monkeypatch):
    managed = Managed(monkeypatch)
    managed.mapped_mb, managed.resident_mb = 400, 20
    managed.answer_info()
    managed.memory.check_heap()
    assert not managed.last_arguments("INFO")
    managed.resident_mb = 200
    managed.memory.check_heap()
    assert managed.last_arguments("INFO")


@pytest.mark.parametrize(
    ("has_jemalloc", "heap_mb", "decays_ms"),
    [(True, 240, [0, 10_000, 0]), (True, 2000, []), (False, 240, [])],
)
def test_only_a_replica_with_a_small_heap_keeps_no_freed_pages(monkeypatch, has_jemalloc, heap_mb, decays_ms):
    managed = Managed(monkeypatch, heap_mb=heap_mb, has_jemalloc=has_jemalloc)
    memory = managed.memory
    for step in (memory.update, memory.update, memory.before_promotion, memory.before_demotion):
        step()
    assert managed.last_arguments("DEBUG") == decays_ms
