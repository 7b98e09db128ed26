"""KEYS, SCAN, DBSIZE and RANDOMKEY while the engine holds foreign keys (slot_moves/foreign_keys.py).

The engine still executes each command, and so checks its permission, and the node corrects the reply. The
engine does not count keys by slot. So before DBSIZE and RANDOMKEY, the node scans it in steps, during which
other clients are served. A key that they add or remove meanwhile may or may not be counted.
"""

import zlib
from collections import deque
from collections.abc import Collection
from functools import partial
from typing import Final

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.errors import Busy
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.commands.slot_scan import scan_command
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite
from azimuth.cluster.front.protocol.command_sets import IN_SLOTS
from azimuth.cluster.front.protocol.resp import (
    Command,
    encode_bulk,
    encode_command,
    encode_integer,
    encode_null,
)
from azimuth.cluster.front.session.host import SessionHost
from azimuth.cluster.front.session.pipeline import Pipeline
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.slot_moves.foreign_keys import LISTINGS, parse_reply, without_keys_of
from azimuth.cluster.types import Slot

RECENT_PAGES: Final = 8  # SCAN repeats keys after its table has shrunk, but only those near the cursor
FILTER_WORK_FACTOR: Final = 16  # filtering a reply takes as long as copying it this many times
_WITH_SLOT_SCANS: Final = LISTINGS | IN_SLOTS


class ServedKeys:
    """The number of keys outside the `hidden` slots, and some of their names, for one command or EXEC."""

    def __init__(self, command: Command, hidden: frozenset[Slot]) -> None:
        self.command = command
        self.hidden = hidden
        self.count = 0
        self.refusal: Busy | None = None  # set if a script has interrupted the scan
        self._pages: deque[set[bytes]] = deque(maxlen=RECENT_PAGES)
        self._foreign_count: int | None = None

    def add_page(self, keys: list[bytes]) -> None:
        if new := {key for key in keys if key_slot(key) not in self.hidden}.difference(*self._pages):
            self.count += len(new)
            self._pages.append(new)

    def correct_size(self, reply: bytes) -> bytes:
        """Subtract the foreign keys from a reply to DBSIZE. The first reply determines their number, so it
        must precede a transaction's writes."""
        if reply[:1] != b":":
            return reply
        if self._foreign_count is None:
            self._foreign_count = int(reply[1:]) - self.count
        return encode_integer(max(0, int(reply[1:]) - self._foreign_count))

    def on_flush(self, reply: bytes) -> bytes:
        """Record that a transaction's flush has deleted the foreign keys too, and return its reply."""
        if reply[:1] != b"-":
            self._foreign_count = 0
        return reply

    def correct_random_key(self, protocol: int, reply: bytes) -> bytes:
        """Replace a foreign key in a reply to RANDOMKEY with a served key, or with null if there is none."""
        if not isinstance(key := parse_reply(reply), bytes) or key_slot(key) not in self.hidden:
            return reply
        if not self._pages:
            return encode_null(protocol)
        return encode_bulk(sorted(self._pages[-1])[zlib.crc32(key) % len(self._pages[-1])])


class Listings:
    """The part of a session that keeps foreign keys out of the replies of the local engine."""

    def __init__(self, client: Client, host: SessionHost, pipeline: Pipeline) -> None:
        self._client = client
        self._host = host
        self._pipeline = pipeline
        self._served: ServedKeys | None = None  # for the command that is being dispatched

    def maybe_hold(self, command: Command, names: Collection[str]) -> bool:
        """Hold `command` until foreign keys can be hidden from it, and return whether it was held. `names`
        has its name, or for EXEC the names of the queued commands. Raises Busy if a script blocks the
        engine."""
        slots, served, self._served = self._host.server_state.hidden_slots, self._served, None
        if slots is None or not slots.in_listings:
            return False
        if not _WITH_SLOT_SCANS.isdisjoint(names) and slots.holds_listings:
            self._pipeline.wait_for_primary(command)
            return True
        if "dbsize" not in names and "randomkey" not in names:
            return False
        if served is not None and served.command is command and served.hidden == slots.in_listings:
            if served.refusal is not None:
                raise served.refusal
            self._served = served
            return False
        scan = partial(self._scan, ServedKeys(command, slots.in_listings), needs_count="dbsize" in names)
        self._pipeline.request(command, scan)
        return True

    def _scan(self, served: ServedKeys, on_done: OnReply, *, needs_count: bool) -> None:
        """Fill `served`, and dispatch its command again. Unless it `needs_count`, the scan starts at an
        arbitrary cursor, and ends at the first served key."""
        request, read = self._pipeline.pending_request, self._host.server_state.read_engine
        assert read is not None, "a node that hides slots has an engine"

        def on_page(is_from_start: bool, reply: bytes) -> None:
            if self._client.closed or self._pipeline.pending_request is not request:
                return
            if reply[:1] == b"-":
                served.refusal = Busy(reply.partition(b" ")[2].strip().decode(errors="replace"))
            else:
                cursor, keys = parse_reply(reply)
                served.add_page(keys)
                if (needs_count or not served.count) and not (is_from_start and cursor == b"0"):
                    read(scan_command(cursor), partial(on_page, is_from_start or cursor == b"0"))
                    return
            self._served = served
            self._pipeline.dispatch_again(served.command)
            on_done(b"")

        start = 0 if needs_count else zlib.crc32(b"%d" % self._host.now_us())
        read(scan_command(b"%d" % start), partial(on_page, start == 0))

    def add_filter(self, name: str, rewrite: Rewrite | None) -> Rewrite | None:
        """Extend the `rewrite` of the reply to the command `name`, so that it hides foreign keys."""
        slots, served = self._host.server_state.hidden_slots, self._served
        if slots is None or not slots.in_listings:
            return rewrite
        if name in ("keys", "scan"):
            return partial(self._filter, slots.in_listings, rewrite or bytes)
        if served is None:
            return rewrite
        if name == "randomkey":
            return partial(served.correct_random_key, self._client.protocol)
        if name in ("flushall", "flushdb"):
            return lambda reply: served.on_flush((rewrite or bytes)(reply))
        return served.correct_size if name == "dbsize" else rewrite

    def add_size_probe(self, commands: list[bytes], rewrites: dict[int, Rewrite]) -> dict[int, Rewrite]:
        """Insert a DBSIZE before the `commands` of a transaction if foreign keys must be subtracted from a
        later one. Returns the `rewrites` for the new positions, which also remove the added reply."""
        if (served := self._served) is None:
            return rewrites

        def on_size(reply: bytes) -> bytes:
            served.correct_size(reply)
            return b""

        commands.insert(0, encode_command([b"DBSIZE"]))
        return {0: on_size} | {position + 1: rewrite for position, rewrite in rewrites.items()}

    def _filter(self, hidden: frozenset[Slot], rewrite: Rewrite, reply: bytes) -> bytes:
        self._host.turns.expect(FILTER_WORK_FACTOR * len(reply))
        return rewrite(without_keys_of(hidden, reply))
