"""Deletes *leftovers*: the keys of slots that a shard has given away, or whose incoming move was aborted.

The primary deletes them through its engine, and so on all replicas. Clients cannot create keys in such slots,
so one pass over the names is enough. The primary that has given the slots away knows the names from its copy.
Any other primary scans the shard for them.
"""

import zlib
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final, cast

import msgpack

from azimuth.cluster.shard.routing.slots import keys_in
from azimuth.cluster.shard.stream import commands_in
from azimuth.cluster.slot_moves.context import SlotsHost
from azimuth.cluster.types import Slot, Term

SCAN_KEYS: Final = 2_000  # also the number of remembered names that are deleted at once
NAMES_BYTES_MAX: Final = 64 << 20  # compressed; beside a copy with more names, a scan takes little time


class Names:
    """The names of the keys that a move has copied, with repetitions, unless they need too much memory."""

    def __init__(self, term: Term | None, slots: frozenset[Slot]) -> None:
        self._term, self._slots = term, slots
        self._packed: list[bytes] = []
        self._packed_bytes = 0
        self._newest: list[bytes] = []

    @property
    def are_complete(self) -> bool:
        return self._packed_bytes <= NAMES_BYTES_MAX

    def covers(self, term: Term | None, slots: frozenset[Slot]) -> bool:
        """Return whether these are all keys of `slots` for the primary of `term`. Under another primary, the
        slots may have returned and received new keys."""
        return (term, slots) == (self._term, self._slots) and self.are_complete

    def add(self, keys: Iterable[bytes]) -> None:
        if not self.are_complete:
            self._packed.clear()
            return
        self._newest += keys
        while len(self._newest) >= SCAN_KEYS:
            self._packed.append(zlib.compress(msgpack.packb(self._newest[:SCAN_KEYS]), 1))
            self._packed_bytes += len(self._packed[-1])
            del self._newest[:SCAN_KEYS]

    def batches(self) -> Iterator[list[bytes]]:
        """Return the names that have been added until now."""
        unpacked = (msgpack.unpackb(zlib.decompress(packed)) for packed in self._packed.copy())
        return chain(unpacked, filter(None, [self._newest.copy()]))


class Cleanup:
    """One pass over the leftovers in `slots`. It stops once `has_failed` is set, also by its owner."""

    def __init__(self, host: SlotsHost, slots: frozenset[Slot], on_step: Callable[[], None]) -> None:
        self.slots = slots
        self.is_finished = self.has_failed = False
        self._host, self._on_step = host, on_step

    def delete(self, batches: Iterator[list[bytes]]) -> None:
        """Delete the keys in `batches`, one batch after the commit of the other."""
        if (keys := next(batches, None)) is None:
            self._finish()
        else:
            self._execute((b"UNLINK", *keys), lambda _: self.delete(batches))

    def scan(self, cursor: bytes = b"0") -> None:
        """Find and delete the keys from `cursor` on."""
        self._execute((b"SCAN", cursor, b"COUNT", b"%d" % SCAN_KEYS), self._on_scanned)

    def _on_scanned(self, reply: bytes) -> None:
        cursor, names = next(commands_in(reply, 0))
        keys = keys_in(self.slots, cast("list[bytes]", names))
        if cursor == b"0":
            self.delete(filter(None, [keys]))
            return
        if keys:
            self._execute((b"UNLINK", *keys), lambda _: None)
        self.scan(cursor)  # its reply follows that of the deletion

    def _finish(self) -> None:
        self.is_finished = True
        self._on_step()

    def _execute(self, words: tuple[bytes, ...], on_reply: Callable[[bytes], None]) -> None:
        def on_committed(reply: bytes) -> None:
            # A script may keep the engine busy, and a planned failover waits for an idle engine.
            self.has_failed |= reply[:1] == b"-" or self._host.served_term() is None
            if not self.has_failed:
                self._on_step()
                on_reply(reply)

        self._host.execute(words, on_committed)
