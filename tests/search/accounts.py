"""The memory account of a node's search queries, for tests without a node."""

from unittest.mock import Mock

from azimuth.cluster.front.clients.memory_budget import MemoryBudget
from azimuth.cluster.search.memory import SearchMemory
from azimuth.cluster.types import NullLog

MB = 1 << 20


def search_memory(budget_bytes: int = 512 * MB) -> SearchMemory:
    memory = SearchMemory(lambda: budget)
    budget = MemoryBudget(budget_bytes, Mock(), NullLog(), lambda: memory.held_bytes)
    return memory
