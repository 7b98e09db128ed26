"""Scans an engine's keys for the biggest ones, in short steps with pauses between them.

The engine does the work in a script, which is several times cheaper than a command for each key. Its
connection changes no key's LRU or LFU data, and does not appear in the slow log.
"""

import asyncio
from typing import Final

from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.runtime.consistency.engine_reads import ReadFailed, connect
from azimuth.cluster.runtime.pb.admin_pb2 import TopRequest, TopScan
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine

STEP_KEYS: Final = 500
FIRST_STEP_S: Final = 0.005  # assumed until a step has been faster
# The shares of an engine's time that a scan takes. No write waits for a replica's engine.
PRIMARY_SHARE, REPLICA_SHARE = 0.04, 0.15
_STEP: Final = load_lua(__file__, "key_sizes.lua")


async def scan_sizes(engine: ValkeyEngine, request: TopRequest, *, is_primary: bool) -> TopScan:
    """Continue the scan of `request` for its duration, or until the database's end. Raises ReadFailed."""
    loop, scan = asyncio.get_running_loop(), TopScan(cursor=request.cursor)
    until_s, share = loop.time() + request.duration_ms / 1000, PRIMARY_SHARE if is_primary else REPLICA_SHARE
    biggest: list[tuple[int, bytes, bytes]] = []
    fastest_s = FIRST_STEP_S
    async with connect(engine) as reader:
        while scan.cursor and loop.time() < until_s:
            floor = biggest[-1][0] if biggest and len(biggest) == request.count else 0
            step = (b"EVAL_RO", _STEP, b"0", scan.cursor, b"%d" % STEP_KEYS, b"%d" % floor)
            began_s = loop.time()
            (reply,) = await reader.read(request.database, [step])
            if not isinstance(reply, list):
                raise ReadFailed(f"its engine has refused the scan: {reply}")
            cursor, keys, larger = reply
            scan.cursor, scan.keys = b"" if cursor == b"0" else cursor, scan.keys + keys
            biggest = sorted({*biggest, *map(tuple, larger)}, reverse=True)[: request.count]
            # A step's time includes waits for other commands, so the work is judged by the fastest step.
            fastest_s = min(fastest_s, took_s := loop.time() - began_s)
            work_s = min(took_s, 1.5 * fastest_s)
            await asyncio.sleep(min(began_s + work_s / share, until_s) - loop.time())
    for size, key, kind in biggest:
        scan.biggest.add(key=key, amount=size, type=kind.decode())
    return scan
