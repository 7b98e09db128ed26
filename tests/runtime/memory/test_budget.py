"""The automatic `maxmemory`: limits of the operating system, and the budget that follows from them."""

from dataclasses import replace
from pathlib import Path

import pytest

from azimuth.cluster.node.shard_memory import ShardMemory
from azimuth.cluster.runtime.memory.limits import MemoryPool, exhausted_pool, memory_pools
from azimuth.cluster.runtime.memory.node import COMMAND_BYTES, MB, NODE_PROCESS_BYTES, memory_budget
from azimuth.cluster.runtime.memory.pressure import Pressure, PressureMonitor
from tests.support.topologies import make_topology

GB = 1 << 30
MEMINFO = "MemTotal:       16777216 kB\nMemFree:  1 kB\nMemAvailable:    8388608 kB\n"
HOST = MemoryPool("", 16 * GB, 8 * GB)
V2_MOUNT = "30 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
V1_UNLIMITED = "9223372036854771712\n"


def pools_of(root: Path, files: dict[str, str]) -> list[MemoryPool]:
    for name, text in {"proc/meminfo": MEMINFO, **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text, encoding="utf-8")
    return memory_pools(root)


def test_cgroup_v2_limits_of_the_process_and_of_its_ancestors_are_found(tmp_path: Path) -> None:
    unit = "sys/fs/cgroup/db.slice/unit.service"
    files = {
        "proc/self/cgroup": "0::/db.slice/unit.service\n",
        "proc/self/mountinfo": V2_MOUNT,
        f"{unit}/memory.max": "max\n",
        f"{unit}/memory.high": "1000\n",
        f"{unit}/memory.current": "900\n",
        f"{unit}/memory.stat": "anon 600\nactive_file 100\ninactive_file 200\n",
        "sys/fs/cgroup/db.slice/memory.max": "5000\n",
    }
    expected = [HOST, MemoryPool("/db.slice/unit.service", 1000, 400), MemoryPool("/db.slice", 5000, 5000)]
    assert pools_of(tmp_path, files) == expected


def test_cgroup_v2_limit_of_a_container_with_its_own_namespace_is_found(tmp_path: Path) -> None:
    files = {"proc/self/cgroup": "0::/\n", "proc/self/mountinfo": V2_MOUNT, "sys/fs/cgroup/memory.max": "700"}
    assert pools_of(tmp_path, files) == [HOST, MemoryPool("/", 700, 700)]


@pytest.mark.parametrize(("own", "inherited"), [("3000\n", 3000), (V1_UNLIMITED, 3000)])
def test_cgroup_v1_limit_of_a_container_is_found(tmp_path: Path, own: str, inherited: int) -> None:
    files = {
        "proc/self/cgroup": "5:cpu,cpuacct:/docker/abc\n4:memory:/docker/abc\n0::/\n",
        "proc/self/mountinfo": "39 36 0:35 /docker/abc /sys/fs/cgroup/cpu ro - cgroup cgroup rw,cpu\n"
        "40 36 0:36 /docker/abc /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n",
        "sys/fs/cgroup/memory/memory.limit_in_bytes": own,
        "sys/fs/cgroup/memory/memory.usage_in_bytes": "2500\n",
        "sys/fs/cgroup/memory/memory.stat": "inactive_file 1\ntotal_inactive_file 500\n"
        f"hierarchical_memory_limit {inherited}\n",
    }
    assert pools_of(tmp_path, files) == [HOST, MemoryPool("/docker/abc", 3000, 1000)]


def test_missing_unlimited_or_malformed_files_leave_only_the_host(tmp_path: Path) -> None:
    assert [pool.total_bytes > 0 for pool in memory_pools(tmp_path)] == [True]
    files = {
        "proc/self/cgroup": "nonsense\n4:memory:/\n",
        "proc/self/mountinfo": "nonsense\n40 36 0:36 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n",
        "sys/fs/cgroup/memory/memory.limit_in_bytes": V1_UNLIMITED,
        "sys/fs/cgroup/memory/memory.stat": "x\n",
    }
    assert pools_of(tmp_path, files) == [HOST]


@pytest.mark.parametrize(("shards", "replicas"), [(1, 0), (1, 2), (3, 1), (3, 2), (5, 4)])
@pytest.mark.parametrize("cgroup_gb", [None, 8])
def test_all_nodes_of_a_host_fit_while_full(shards, replicas, cgroup_gb) -> None:
    nodes = make_topology(shards, replicas).nodes
    pools = [HOST] if cgroup_gb is None else [HOST, MemoryPool("/", cgroup_gb * GB, 0)]
    budgets = [memory_budget(node, nodes, pools, None) for node in nodes if not node.journal_only]
    data = sum(budget.maxmemory for budget in budgets) * (1 if replicas else 2)
    total = pools[-1].total_bytes
    assert total / 4 < data < total * 0.7
    assert data + min(NODE_PROCESS_BYTES * len(nodes), total / 2) < total


@pytest.mark.parametrize(("replicas", "megabytes"), [(0, 4829), (1, 9659), (2, 9659)])
def test_default_on_a_host_of_its_own_is_halved_only_for_a_shards_only_engine(replicas, megabytes) -> None:
    nodes = [replace(node, host=node.id) for node in make_topology(1, replicas).nodes]
    assert memory_budget(nodes[0], nodes, [HOST], None).maxmemory == megabytes * MB


def test_journal_only_node_does_not_limit_its_shard() -> None:
    nodes = make_topology(1, 1).nodes
    (journal,) = [node for node in nodes if node.journal_only]
    assert memory_budget(journal, nodes, [MemoryPool("/", 300 * MB, 0)], None).maxmemory > 1000 * GB


def test_pressure_counts_only_memory_that_was_lost_since_the_start() -> None:
    def pressure(before_mb: int, now_mb: int) -> Pressure:
        monitor = PressureMonitor([HOST, MemoryPool("/", GB, before_mb * MB)])
        return monitor.measure([HOST, MemoryPool("/", GB, now_mb * MB)])[0]

    assert [pressure(500, now) for now in (300, 150, 90)] == [Pressure.NONE, Pressure.HIGH, Pressure.CRITICAL]
    assert [pressure(90, now) for now in (85, 55, 40)] == [Pressure.NONE, Pressure.HIGH, Pressure.CRITICAL]


def test_only_nodes_on_the_same_host_share_it() -> None:
    nodes = make_topology().nodes

    def limit(*hosts: str) -> int:
        placed = [replace(node, host=host) for node, host in zip(nodes, hosts, strict=True)]
        return memory_budget(placed[0], placed, [HOST], None).maxmemory

    assert limit("a", "b", "c") > limit("a", "a", "c") > limit("a", "a", "a")
    assert limit("127.0.0.1", "127.0.0.2", "localhost") == limit("a", "a", "a")


def test_the_cgroup_of_a_nodes_own_unit_is_not_divided() -> None:
    nodes = make_topology().nodes
    own, shared = (
        memory_budget(nodes[0], nodes, [HOST, MemoryPool(path, 2 * GB, 0)], None)
        for path in ("/system.slice/azimuth-0001-001.service", "/system.slice")
    )
    assert own.maxmemory > 3 * shared.maxmemory
    assert shared.limited_by == "cgroup /system.slice"


def test_budget_under_an_rlimit_reserves_memory_for_the_largest_command() -> None:
    nodes = make_topology().nodes
    budget = memory_budget(nodes[0], nodes, [HOST], 200 * MB)
    assert budget.limited_by == "rlimit"
    assert budget.maxmemory + COMMAND_BYTES <= 200 * MB
    assert budget.maxmemory < budget.ceiling < 200 * MB


def test_low_memory_kills_a_process_only_if_that_frees_enough() -> None:
    low = MemoryPool("/", GB, 50 * MB)
    assert exhausted_pool([HOST, low], 300 * MB) == low
    assert exhausted_pool([HOST, low], 10 * MB) is None
    assert exhausted_pool([HOST, MemoryPool("/", GB, 200 * MB)], 300 * MB) is None


def test_smallest_budget_among_current_members_is_used() -> None:
    memory = ShardMemory()
    for member, value in (("0001-002", "500"), ("0001-003", "100"), ("0001-004", "junk"), ("0001-005", "0")):
        memory.on_gossip(member, value.encode())
    assert memory.smallest_reported([f"0001-00{number}" for number in range(1, 6)]) == (100, "0001-003")
    assert memory.smallest_reported(["0001-001", "0001-002"]) == (500, "0001-002")
    assert memory.smallest_reported(["0001-001"]) is None
