"""The default budget for the memory of clients follows the memory limit."""

from types import SimpleNamespace

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.router.host import RouterSettings
from azimuth.cluster.runtime.memory.clients import default_node_budget, largest_router_budget
from azimuth.cluster.runtime.memory.limits import MemoryPool
from azimuth.cluster.runtime.memory.node import MB, memory_budget, share_bytes
from azimuth.cluster.system.config import Limits

IDLE_NODE_BYTES = 100 * MB
NODES = [SimpleNamespace(id=f"n{n}", host=f"10.0.0.{n}", shard="0001", journal_only=False) for n in range(3)]


def pools(limit_mb: int) -> list[MemoryPool]:
    return [MemoryPool("", 64_000 * MB, 0), MemoryPool("/pod", limit_mb * MB, 0)]


@pytest.mark.parametrize(("limit_mb", "budget_mb"), [(512, 64), (1024, 128), (2048, 256), (32_000, 512)])
def test_data_and_twice_the_default_budget_fit_into_a_pod(limit_mb, budget_mb) -> None:
    budget = default_node_budget(share_bytes(NODES[0], NODES, pools(limit_mb)), 8 * MB)
    maxmemory = memory_budget(NODES[0], NODES, pools(limit_mb), None).maxmemory
    assert budget == budget_mb * MB
    assert IDLE_NODE_BYTES + 2 * budget + maxmemory < limit_mb * MB


def test_nodes_in_one_cgroup_divide_its_memory() -> None:
    nodes = [SimpleNamespace(id=f"n{number}", host="127.0.0.1") for number in range(3)]
    assert share_bytes(nodes[0], nodes, pools(3000)) == 1000 * MB


def test_default_budget_has_room_for_four_commands_and_a_smaller_setting_is_refused() -> None:
    assert default_node_budget(512 * MB, 64 * MB) == 256 * MB
    with pytest.raises(ConfigError, match="at least 4 times"):
        Limits(client_memory_bytes_max=MB)


def test_routers_own_memory_caps_the_nodes_budget_but_not_its_option() -> None:
    cap = largest_router_budget(pools(256))
    settings = {"seeds": (), "client_memory_bytes_max": 300 * MB, "adopted_memory_bytes_max": cap}
    assert RouterSettings(**settings).memory_budget_bytes() == cap == 64 * MB
    assert RouterSettings(**settings).memory_budget_bytes(at_nodes=512 * MB) == cap
    assert RouterSettings(**settings).memory_budget_bytes(at_nodes=32 * MB) == 32 * MB
    assert RouterSettings(**settings, keeps_memory_limit=True).memory_budget_bytes(32 * MB) == 300 * MB
