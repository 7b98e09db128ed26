"""Measures a primary's memory, and the keys and bytes in each slot, for commands that plan slot moves.

The engine keeps no figures by slot, so the node scans its keys. It takes a small batch at a time and sleeps
between batches, so that clients are served meanwhile. The caller keeps the cursor, and the node no state.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import hiredis

from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.node.node import Node
from azimuth.cluster.runtime.pb.admin_pb2 import SlotSizesReply
from azimuth.cluster.shard.routing.slots import key_slots

BATCH_KEYS: Final = 500
SCAN_US: Final = 500_000  # no further batch of a request begins after this time
SAMPLES: Final = b"64"  # elements of a collection; reading all of them would block the engine
ENGINE_TIMEOUT_S: Final = 3.0
_NOT_DATA: Final = (
    "used_memory_startup",
    "used_memory_scripts",
    "mem_total_replication_buffers",
    "mem_clients_normal",
)
WaitUntil = Callable[[Callable[[], object], float], Awaitable[bool]]  # takes a condition and a timeout


async def measure_sizes(node: Node, cursor: bytes, wait_until: WaitUntil) -> SlotSizesReply:
    """Return the engine's memory, and unless `cursor` is empty, the sizes of the next keys of that scan.
    Raises AzimuthError if the node is not a serving primary, or its engine is busy."""

    async def execute(commands: Sequence[Sequence[bytes]]) -> list[Any]:
        if node.moves.host.served_term() != reply.term:
            raise AzimuthError("it is not the shard's primary, or is handing over")
        received, reader = list[bytes](), hiredis.Reader()
        for words in commands:
            node.clients.lanes.execute(words, received.append)
        await wait_until(lambda: len(received) == len(commands) or not node.is_primary, ENGINE_TIMEOUT_S)
        if len(received) < len(commands) or any(it[:1] == b"-" for it in received):
            raise AzimuthError("its engine is busy")
        reader.feed(b"".join(received))
        return [reader.gets() for _ in commands]

    reply, until_us = SlotSizesReply(term=node.raft.term, cursor=cursor), node.host.now_us() + SCAN_US
    while reply.cursor and node.host.now_us() < until_us:
        ((cursor, keys),) = await execute([(b"SCAN", reply.cursor, b"COUNT", b"%d" % BATCH_KEYS)])
        reply.cursor = b"" if cursor == b"0" else cursor
        sizes = await execute([(b"MEMORY", b"USAGE", key, b"SAMPLES", SAMPLES) for key in keys])
        for slot, size in zip(key_slots(keys), sizes, strict=True):
            if size is not None:
                reply.keys_by_slot[slot] += 1
                reply.bytes_by_slot[slot] += size
    if node.search.spans_shards:
        reply.has_indexes = any(await execute([(b"FT._LIST",)]))
    was_busy = node.moves.busy
    (text,) = await execute([(b"INFO", b"memory", b"replication")])
    info = {**parse_info(text), **node.clients.parameters.overridden}

    def total(*names: str) -> int:
        return sum(int(info.get(name, 0)) for name in names)

    reply.maxmemory = total("maxmemory")
    reply.used_bytes = max(0, total("used_memory") - total("mem_not_counted_for_evict"))
    reply.data_bytes = max(0, total("used_memory") - total(*_NOT_DATA))
    reply.backlog_room_bytes = max(0, total("repl_backlog_size") - total("repl_backlog_histlen"))
    reply.is_changing = was_busy or node.moves.busy or total("lazyfree_pending_objects") > 0
    return reply
