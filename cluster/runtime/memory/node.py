"""Compute the automatic `maxmemory` of a node from the memory that its engines may really use.

The nodes of the cluster that share a host or a cgroup share its memory. Each needs memory for its own
process, and all but journal-only nodes for an engine. Other programs, other clusters, and nodes that are
listed under another host name are not taken into account.

The fork for a snapshot copies the pages that change meanwhile. If they do not fit, a replica pauses and a
primary uses a replica's file (valkey/forks.py). The only engine of a shard can do neither, so it gets memory
for a full copy.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from azimuth.cluster.az.topology import NodeSpec, Topology, is_same_host
from azimuth.cluster.node.shard_memory import ShardMemory
from azimuth.cluster.runtime.memory.limits import UNLIMITED_BYTES, MemoryPool, memory_pools
from azimuth.cluster.types import NodeId, ShardId

MB: Final = 1 << 20
HOST_FRACTION: Final = 0.9  # the rest is for the operating system
NODE_PROCESS_BYTES: Final = 256 * MB  # reserved for each node's own process, up to half of the pool
DATA_FRACTION: Final = 2 / 3  # of an engine's memory; the rest is for allocator, buffers and copy-on-write
COMMAND_BYTES: Final = 96 * MB  # for the largest value that one command can create, and for buffers
CEILING_FRACTION: Final = 0.9  # a replica may need a little more than its primary for the same command
HEAP_PER_DATA_BYTE: Final = CEILING_FRACTION / DATA_FRACTION
MAXMEMORY_BYTES_MIN: Final = 16 * MB  # the replication backlog alone counts with 10 MB
REFRESH_S: Final = 5.0
EXPIRY_S: Final = 3 * REFRESH_S  # for the fragmentation that a member has reported


class MemoryBudget(NamedTuple):
    """The memory that a node's engine may use."""

    maxmemory: int  # from here on, writes are refused or keys evicted
    ceiling: int  # the most that one engine can allocate while the shard's other engines here do the same
    limited_by: str  # where `maxmemory` comes from, for the log
    heap_bytes_max: int = UNLIMITED_BYTES  # the most that the heap may take while all engines here are full


def memory_budget(
    node: NodeSpec, nodes: Iterable[NodeSpec], pools: Iterable[MemoryPool], rlimit_room: int | None
) -> MemoryBudget:
    """Compute how much memory the engine of `node` may use, under the tightest of the host, cgroup and rlimit
    limits. A journal-only node holds no data, so its budget is unlimited.

    `nodes` are all nodes of the cluster; those on the same host share its memory. `rlimit_room` is the number
    of bytes that an empty engine may allocate under its rlimits, or None without such a limit.
    """
    if node.journal_only:
        return MemoryBudget(UNLIMITED_BYTES, UNLIMITED_BYTES, "nothing")
    others = [other for other in nodes if other.id != node.id]
    engines = Counter(each.shard for each in (node, *others) if not each.journal_only)
    on_host = [node, *(other for other in others if is_same_host(node, other))]
    budgets = [_pool_budget(node, on_host, engines, pool) for pool in pools]
    if rlimit_room is not None:
        data = max(min(rlimit_room * DATA_FRACTION, rlimit_room - COMMAND_BYTES), rlimit_room / 3)
        budgets.append(MemoryBudget(int(data), int(rlimit_room * CEILING_FRACTION), "rlimit"))
    tightest = min(budgets)
    maxmemory = max(tightest.maxmemory // MB * MB, MAXMEMORY_BYTES_MIN)
    ceiling = min(budget.ceiling for budget in budgets)
    heap_bytes_max = min(budget.heap_bytes_max for budget in budgets)
    heap_bytes_max = max(min(heap_bytes_max, ceiling), int(maxmemory * HEAP_PER_DATA_BYTE))
    return MemoryBudget(maxmemory, ceiling, tightest.limited_by, heap_bytes_max)


def _pool_budget(
    node: NodeSpec, on_host: list[NodeSpec], engines: Counter[ShardId], pool: MemoryPool
) -> MemoryBudget:
    """Compute the budget of `node` in one pool. `engines` is the number of engines of each shard."""
    sharing, total = _nodes_in_pool(node, on_host, pool), _usable_bytes(pool)
    for_engines = max(total - NODE_PROCESS_BYTES * len(sharing), total / 2)
    copies = sum(2 if engines[other.shard] == 1 else 1 for other in sharing if not other.journal_only)
    engines_of_shard = sum(other.shard == node.shard and not other.journal_only for other in sharing)
    return MemoryBudget(
        int(for_engines / copies * DATA_FRACTION),
        int(for_engines / engines_of_shard * CEILING_FRACTION),
        pool.name,
        int(for_engines / copies * CEILING_FRACTION),
    )


def _nodes_in_pool(node: NodeSpec, on_host: list[NodeSpec], pool: MemoryPool) -> list[NodeSpec]:
    """Return the nodes that share `pool`. A cgroup that is named after the node, as its systemd unit is,
    holds no other node."""
    return [node] if node.id in pool.cgroup else on_host


def _usable_bytes(pool: MemoryPool) -> float:
    return pool.total_bytes * (1 if pool.cgroup else HOST_FRACTION)


def share_bytes(node: NodeSpec, nodes: Iterable[NodeSpec], pools: Iterable[MemoryPool]) -> int:
    """Return the memory of `node` and its engine if the nodes in each pool divide that pool equally."""
    on_host = [node, *(other for other in nodes if other.id != node.id and is_same_host(node, other))]
    return int(min(_usable_bytes(pool) / len(_nodes_in_pool(node, on_host, pool)) for pool in pools))


class NodeMemory:
    """The amount of memory that one node's engine may use, recomputed as the system's limits and the
    cluster's topology change. Other parts of the node use `refuse_writes` to stop the data from growing."""

    def __init__(self, node: NodeSpec, topology: Callable[[], Topology]) -> None:
        self._node = node
        self._topology = topology
        self.shard = ShardMemory()
        self.write_refusal = ""  # why writes that add data are refused, whatever the memory allows
        self.update_engine: Callable[[], None] | None = None  # set by the running engine's `EngineMemory`
        self._rlimit_room: int | None = None
        self.problem = ""  # for `azimuth status`, while the primary refuses writes
        self._refresh()

    def start(self, shard: ShardMemory, loop: asyncio.AbstractEventLoop) -> None:
        """Start recomputing this node's memory budget every REFRESH_S. The `shard` object exchanges budgets
        with the shard's other nodes."""
        self.shard = shard
        shard.own_bytes = self._own.maxmemory
        shard.on_fragmentation_reported.add(self._on_change)

        def refresh() -> None:
            self._refresh()
            loop.call_later(REFRESH_S, refresh)

        def expire() -> None:
            shard.expire_fragmentation()
            loop.call_later(EXPIRY_S, expire)

        loop.call_later(REFRESH_S, refresh)
        loop.call_later(EXPIRY_S, expire)

    def refuse_writes(self, reason: str) -> None:
        """Make this node refuse commands that add data with OOM whenever it is primary, or end that if
        `reason` is "".

        Reads and deletions go on, and no key is evicted. This holds with every `maxmemory` and policy, and
        for later engine processes too. The caller reports the reason to the operator.
        """
        if reason != self.write_refusal:
            self.write_refusal = reason
            self._on_change()

    def _on_change(self) -> None:
        if self.update_engine is not None:
            self.update_engine()

    def set_rlimit_room(self, size: int | None) -> None:
        """Record how many bytes a new engine may allocate under its rlimits, and recompute the memory budget.

        `size` is None if there is no limit. The caller must measure it on the engine process, because a
        wrapper script may give the engine other rlimits than this process has.
        """
        self._rlimit_room = size
        self._refresh()

    def _refresh(self) -> None:
        self._own = memory_budget(self._node, self._topology().nodes, memory_pools(), self._rlimit_room)
        self.shard.report(self._own.maxmemory)

    def budget(self) -> MemoryBudget:
        """Return this node's memory budget, with `maxmemory` lowered to the smallest value that any member of
        the shard has reported."""
        smallest = self.shard.smallest_reported(self._members())
        if smallest is None or smallest[0] >= self._own.maxmemory:
            return self._own
        return self._own._replace(maxmemory=smallest[0], limited_by=f"member {smallest[1]}")

    def fragmented_member(self) -> tuple[int, NodeId] | None:
        """Return the lowest limit that fragmentation imposes on a member of the shard, including this node,
        as (bytes, member). Returns None if no member has such a limit."""
        size = self.shard.own_fragmented_bytes
        own = None if size is None else (size, self._node.id)
        return min(filter(None, (own, self.shard.most_fragmented(self._members()))), default=None)

    def _members(self) -> list[NodeId]:
        return [node.id for node in self._topology().nodes if node.shard == self._node.shard]
