"""Measures a primary's memory, and the keys and bytes in each slot, for commands that plan slot moves.

The engine keeps no figures by slot, so the node scans its keys. It counts all of them, and measures all or a
sample. The engine scans one small page ahead, and serves clients between the pages. The caller
keeps the cursor, and the node no state.
"""

import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Generator, Iterator
from typing import Final

from azimuth.cluster.engine.info import dataset_bytes, parse_info
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.node.node import Node
from azimuth.cluster.runtime.pb.admin_pb2 import SlotSizesReply, SlotSizesRequest
from azimuth.cluster.shard.routing.slots import key_slots
from azimuth.cluster.slot_moves.engine_link import EngineLink, errors_in
from azimuth.cluster.slot_moves.pace import rest_after
from azimuth.cluster.types import SLOT_COUNT

SCAN_US: Final = 1_500_000  # no further batch of a request begins after this time
UNSAMPLED_KEYS_MAX: Final = 100_000  # a smaller shard is always measured whole
SAMPLE_KEYS: Final = 5  # of each slot in one request; their median stands for the slot's other keys
SLOTS_PER_TURN: Final = 4096
SAMPLES: Final = b"64"  # elements of a collection; reading all of them would block the engine
TIMEOUT_S: Final = 4.0  # for a whole request
_NOT_DATA: Final = (
    "used_memory_startup",
    "used_memory_scripts",
    "mem_total_replication_buffers",
    "mem_clients_normal",
)
_PAGE: Final = (b"COUNT", b"2000")
_ENDED: Final = object()
WaitUntil = Callable[[Callable[[], object], float], Awaitable[bool]]  # takes a condition and a timeout


async def measure_sizes(node: Node, request: SlotSizesRequest, wait_until: WaitUntil) -> SlotSizesReply:
    """Return the engine's memory, and if `request` has a cursor, the sizes of the next keys of that scan.
    Raises AzimuthError if the node is not a serving primary, or its engine is busy."""
    reply, has_answered = SlotSizesReply(term=node.raft.term, cursor=request.cursor), False

    def steps() -> Iterator[object]:
        nonlocal has_answered
        if request.allows_sample:
            (keys,) = (yield from link.read([(b"DBSIZE",)])).replies
            reply.is_sample = isinstance(keys, int) and keys > UNSAMPLED_KEYS_MAX
        has_answered = (yield from _scan(node, link, reply)) and (yield from _read_memory(node, link, reply))

    def advance() -> bool:
        """Run the next step, and return whether none is left."""
        return node.moves.host.served_term() != reply.term or next(running, _ENDED) is _ENDED

    link, running = EngineLink(node.moves.host, advance), steps()
    began_us, commands = node.host.now_us(), node.clients.info.data_commands()
    try:
        await wait_until(advance, TIMEOUT_S)
    finally:
        link.close()
    if request.cursor and has_answered:
        commands = max(0, node.clients.info.data_commands() - commands)
        await wait_until(lambda: False, rest_after(node.host.now_us() - began_us, commands) / 1e6)
    if node.moves.host.served_term() != reply.term:
        raise AzimuthError("it is not the shard's primary, or is handing over")
    if not has_answered:
        raise AzimuthError("its engine is busy")
    return reply


def _scan(node: Node, link: EngineLink, reply: SlotSizesReply) -> Generator[object, None, bool]:
    """Add the next keys of the scan to `reply`. Returns False if the engine has answered with an error."""
    counts, measured = [0] * SLOT_COUNT, defaultdict[int, list[int]](list)
    measured_max, until_us = SAMPLE_KEYS if reply.is_sample else sys.maxsize, node.host.now_us() + SCAN_US
    ahead = None
    while reply.cursor and node.host.now_us() < until_us:
        page = (yield from link.read([(b"SCAN", reply.cursor, *_PAGE)], ahead)).replies
        if errors_in(page):
            return False
        ((cursor, keys),) = page
        reply.cursor = b"" if cursor == b"0" else cursor
        ahead = link.send([(b"SCAN", cursor, *_PAGE)]) if reply.cursor else None
        chosen: dict[bytes, int] = {}
        for key, slot in zip(keys, key_slots(keys), strict=True):
            counts[slot] += 1
            if counts[slot] <= measured_max:
                chosen[key] = slot
        if chosen:
            call = yield from link.read_each([(b"MEMORY", b"USAGE")], [*chosen], (b"SAMPLES", SAMPLES))
            if errors_in(call.replies):
                return False
            for slot, size in zip(chosen.values(), call.replies, strict=True):
                if size is None:  # it was deleted meanwhile
                    counts[slot] -= 1
                else:
                    measured[slot].append(size)
    for number, (slot, sizes) in enumerate(measured.items(), 1):
        others = counts[slot] - len(sizes)
        reply.keys_by_slot[slot] = counts[slot]
        reply.bytes_by_slot[slot] = sum(sizes) + (others and others * sorted(sizes)[(len(sizes) - 1) // 2])
        if number % SLOTS_PER_TURN == 0:
            yield None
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
    reply.dataset_bytes = dataset_bytes(info.get("used_memory_dataset", ""))
    reply.backlog_room_bytes = max(0, total("repl_backlog_size") - total("repl_backlog_histlen"))
    reply.is_changing = was_busy or node.moves.busy or total("lazyfree_pending_objects") > 0
    return True
