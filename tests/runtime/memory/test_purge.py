"""An engine with jemalloc is asked to release freed pages before they exceed its share of the memory."""

import os

import pytest

from azimuth.cluster.runtime.memory.engine import EngineMemory
from azimuth.cluster.runtime.memory.node import NodeMemory
from azimuth.cluster.types import NullLog
from tests.support.topologies import make_topology


@pytest.mark.parametrize(
    ("allocator", "unused_fraction", "purges"),
    [("jemalloc-5.3.0", 0.25, True), ("jemalloc-5.3.0", 0.05, False), ("libc", 0.25, False)],
)
def test_engine_is_purged_if_jemalloc_keeps_many_freed_pages(allocator, unused_fraction, purges):
    topology, sent = make_topology(shards=1), []
    node = NodeMemory(topology.nodes[0], lambda: topology)
    memory = EngineMemory(
        node, os.getpid(), lambda name: "auto", lambda _, *words: sent.append(words), NullLog()
    )
    unused = int(node.budget().heap_bytes_max * unused_fraction)
    info = f"used_memory:1\r\nmem_not_counted_for_evict:0\r\nmem_allocator:{allocator}\r\n"
    memory._on_measured(f"{info}allocator_active:1\r\nallocator_resident:{unused}\r\n".encode())
    assert (("MEMORY", "PURGE") in sent) == purges
