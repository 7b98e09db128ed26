"""Reads the sizes of slots from the primaries, and decides whether planned moves fit their targets.

All sizes are estimates, and clients keep writing. So a target also checks its room while it receives keys.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from azimuth.cluster.az.topology import SlotRange, Topology
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.find_primary import find_primary
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.progress import size_text
from azimuth.cluster.operations.slot_ranges import each_slot
from azimuth.cluster.runtime.pb.admin_pb2 import SlotSizesReply, SlotsReply
from azimuth.cluster.types import NodeId, ShardId

ANSWER_TIMEOUT_S: Final = 60.0
PRIMARY_TIMEOUT_S: Final = 45.0
SPARE_MEMORY_PERCENT: Final = 5  # of `maxmemory`, for buffers and for the clients' writes
SAMPLE_ERROR_MAX: Final = 0.03
DISK_COPIES: Final = 2  # arriving data are in the log, and then also in a snapshot


@dataclass(slots=True)
class ShardSizes:
    """The memory of a shard's primary. After a scan, it also has the keys and bytes by slot, including those
    of slots that are arriving or left over."""

    memory: SlotSizesReply = field(default_factory=SlotSizesReply)
    keys: Counter[int] = field(default_factory=Counter)
    bytes: Counter[int] = field(default_factory=Counter)
    is_sample: bool = False  # all keys are counted, but only a few of each slot are measured

    @property
    def explains_memory(self) -> bool:
        """Whether the sizes add up to the engine's memory. A sample that has missed large keys does not."""
        lowest, highest = self.memory.dataset_bytes, self.memory.data_bytes
        return lowest * (1 - SAMPLE_ERROR_MAX) <= self.bytes.total() <= highest * (1 + SAMPLE_ERROR_MAX)

    def needed_bytes(self, slots: Sequence[SlotRange]) -> int:
        """Estimate the memory that `slots` need, with their share of hash tables and search indexes."""
        own = sum(self.bytes[slot] for slot in each_slot(slots))
        return own and max(own, own * self.memory.data_bytes // self.bytes.total())


def read_sizes(
    platform: Platform,
    admin: Admin,
    shards: Iterable[ShardId],
    on_scanned: Callable[[int], object] | None = None,
    *,
    allows_sample: bool = False,
) -> dict[ShardId, ShardSizes]:
    """Return the memory of `shards`. With `on_scanned`, also scan their keys, and call it repeatedly with the
    number of keys so far. `allows_sample` permits sizes from a sample, if they add up to the shard's memory.
    Raises AzimuthError if a shard has no primary that answers."""
    sizes, primaries = {shard: ShardSizes() for shard in shards}, dict[ShardId, NodeId]()
    first_cursor, waiter = b"" if on_scanned is None else b"0", platform.clock.waiter(ANSWER_TIMEOUT_S)
    cursors = dict.fromkeys(sizes, first_cursor)
    while cursors:
        for shard in cursors:
            primaries[shard] = primaries.get(shard) or require_primary(platform, admin, shard)
        asked = {primaries[shard]: cursor for shard, cursor in cursors.items()}
        replies = admin.slot_sizes(asked, allows_sample=allows_sample)
        for shard in list(cursors):
            reply, found = replies.get(primaries[shard]), sizes[shard]
            if reply is None or reply.error:
                cause = f"{primaries.pop(shard)}: {'it does not answer' if reply is None else reply.error}"
                waiter.sleep_or_raise(f"the size of shard {shard}", cause)
            elif found.memory.term not in (0, reply.term):  # a cursor is valid only in one engine
                sizes[shard], cursors[shard] = ShardSizes(), first_cursor
            else:
                waiter.deadline.extend()
                found.memory, cursors[shard] = reply, reply.cursor
                found.is_sample |= reply.is_sample
                found.keys.update(dict(reply.keys_by_slot))
                found.bytes.update(dict(reply.bytes_by_slot))
                if not reply.cursor:
                    del cursors[shard]
        if on_scanned is not None:
            on_scanned(sum(it.keys.total() for it in sizes.values()))
    if misleading := [shard for shard, it in sizes.items() if it.is_sample and not it.explains_memory]:
        sizes |= read_sizes(platform, admin, misleading, on_scanned)
    return sizes


def require_primary(platform: Platform, admin: Admin, shard: ShardId) -> NodeId:
    """Wait for the confirmed primary of `shard`, and return it. Raises AzimuthError if there is none."""
    if (node := find_primary(admin, platform, shard, timeout_s=PRIMARY_TIMEOUT_S)) is None:
        raise AzimuthError(f"shard {shard} has no serving primary: see `azimuth status`, then try again")
    return node


def describe_shortage(
    topology: Topology,
    arriving: Mapping[ShardId, int],
    sizes: Mapping[ShardId, ShardSizes],
    answers: Mapping[NodeId, SlotsReply],
) -> str:
    """Describe a shard's memory or a member's disk that has no room for the bytes that are `arriving` at
    each shard. Returns "" if all fit. The disks of members that are not in `answers` are not checked."""
    on_disks = Counter[object]()
    for shard, size in arriving.items():
        memory = sizes[shard].memory
        room = max(0, memory.maxmemory * (100 - SPARE_MEMORY_PERCENT) // 100 - memory.used_bytes)
        room -= min(room // 2, memory.backlog_room_bytes)  # arriving data also fill the backlog
        if memory.maxmemory and size > room:
            return (
                f"the slots do not fit into shard {shard}: they need about {size_text(size)} of memory, and "
                f"it has room for {size_text(room)}. Raise `maxmemory`, delete keys, or use more shards"
            )
        for node in (it for it in topology.shard(shard).nodes if it.id in answers):
            disk = node.host, answers[node.id].disk_id or node.id
            on_disks[disk] += DISK_COPIES * size
            if on_disks[disk] > (room := answers[node.id].disk_room_bytes):
                return (
                    f"the slots do not fit on the disk of {node.id}: they need at least "
                    f"{size_text(on_disks[disk])}, and it has room for {size_text(room)}. Add disk space"
                )
    return ""
