"""Measures a primary's memory, and the keys and bytes in each slot, for commands that plan slot moves.

The engine keeps no figures by slot, so the node scans its keys. It measures every key, because a sample would
miss the few large keys that make a slot large. The engine gets one small page at a time, and serves clients
while the node decodes it. The caller keeps the cursor, and the node no state.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Generator, Iterator
from itertools import compress
from typing import Final

from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.node.node import Node
from azimuth.cluster.runtime.pb.admin_pb2 import SlotSizesReply
from azimuth.cluster.shard.routing.slots import key_slots
from azimuth.cluster.slot_moves.engine_link import EngineLink, errors_in
from azimuth.cluster.types import SLOT_COUNT

BATCH_KEYS: Final = 1000
SCAN_US: Final = 1_000_000  # no further batch of a request begins after this time
SAMPLES: Final = b"64"  # elements of a collection; reading all of them would block the engine
TIMEOUT_S: Final = 4.0  # for a whole request
_NOT_DATA: Final = (
    "used_memory_startup",
    "used_memory_scripts",
    "mem_total_replication_buffers",
    "mem_clients_normal",
)
_ENDED: Final = object()
WaitUntil = Callable[[Callable[[], object], float], Awaitable[bool]]  # takes a condition and a timeout


async def measure_sizes(node: Node, cursor: bytes, wait_until: WaitUntil) -> SlotSizesReply:
    """Return the engine's memory, and unless `cursor` is empty, the sizes of the next keys of that scan.
    Raises AzimuthError if the node is not a serving primary, or its engine is busy."""
    reply, has_answered = SlotSizesReply(term=node.raft.term, cursor=cursor), False

    def steps() -> Iterator[object]:
        nonlocal has_answered
        has_answered = (yield from _scan(node, link, reply)) and (yield from _read_memory(node, link, reply))

    def advance() -> bool:
        """Run the next step, and return whether none is left."""
        return node.moves.host.served_term() != reply.term or next(running, _ENDED) is _ENDED

    link, running = EngineLink(node.moves.host, advance), steps()
    try:
        await wait_until(advance, TIMEOUT_S)
    finally:
        link.close()
    if node.moves.host.served_term() != reply.term:
        raise AzimuthError("it is not the shard's primary, or is handing over")
    if not has_answered:
        raise AzimuthError("its engine is busy")
    return reply


def _scan(node: Node, link: EngineLink, reply: SlotSizesReply) -> Generator[object, None, bool]:
    """Add the next keys of the scan to `reply`. Returns False if the engine has answered with an error."""
    counts, totals, until_us = Counter[int](), [0] * SLOT_COUNT, node.host.now_us() + SCAN_US
    while reply.cursor and node.host.now_us() < until_us:
        page = (yield from link.read([(b"SCAN", reply.cursor, b"COUNT", b"%d" % BATCH_KEYS)])).replies
        if errors_in(page):
            return False
        ((cursor, keys),) = page
        reply.cursor = b"" if cursor == b"0" else cursor
        sizes = (yield from link.read_each([(b"MEMORY", b"USAGE")], keys, (b"SAMPLES", SAMPLES))).replies
        if errors_in(sizes):
            return False
        slots = key_slots(keys)
        counts.update(compress(slots, sizes))  # a deleted key has no size
        for slot, size in zip(slots, sizes, strict=True):
            totals[slot] += size or 0
    reply.keys_by_slot.update(counts)
    reply.bytes_by_slot.update({slot: totals[slot] for slot in counts})
    return True


def _read_memory(node: Node, link: EngineLink, reply: SlotSizesReply) -> Generator[object, None, bool]:
    """Add the engine's memory to `reply`. Returns False if the engine has answered with an error."""
    was_busy, list_indexes = node.moves.busy, [(b"FT._LIST",)] if node.search.spans_shards else []
    text, *indexes = (yield from link.read([(b"INFO", b"memory", b"replication"), *list_indexes])).replies
    if errors_in([text, *indexes]):
        return False
    reply.has_indexes = any(indexes)
    info = {**parse_info(text), **node.clients.parameters.overridden}

    def total(*names: str) -> int:
        return sum(int(info.get(name, 0)) for name in names)

    reply.maxmemory = total("maxmemory")
    reply.used_bytes = max(0, total("used_memory") - total("mem_not_counted_for_evict"))
    reply.data_bytes = max(0, total("used_memory") - total(*_NOT_DATA))
    reply.backlog_room_bytes = max(0, total("repl_backlog_size") - total("repl_backlog_histlen"))
    reply.is_changing = was_busy or node.moves.busy or total("lazyfree_pending_objects") > 0
    return True
