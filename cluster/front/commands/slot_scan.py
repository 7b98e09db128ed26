"""CLUSTER COUNTKEYSINSLOT and GETKEYSINSLOT.

The engine's cluster mode is off, so it does not index keys by slot. They are found with SCAN, in steps, on
the session's dedicated lane. That takes about a second per million keys, during which other clients are
served. As in Valkey, another shard's slot has no keys here, even if a slot move has left some behind.
The result is not atomic: keys may be added or removed during the scan.
"""

from collections.abc import Callable
from typing import Final, Protocol

import hiredis

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import (
    encode_array,
    encode_bulk,
    encode_command,
    encode_integer,
    strict_integer,
)
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import SLOT_COUNT, Slot

PIECE_KEYS: Final = 1000


class Receiver(Protocol):
    def deliver(self, data: bytes, count: int) -> None: ...


class SlotScan:
    """One running CLUSTER COUNTKEYSINSLOT or GETKEYSINSLOT, which finds the slot's keys by sending repeated
    SCANs to the engine."""

    def __init__(
        self,
        receiver: Receiver,
        args: list[bytes],
        send: Callable[[SlotScan, bytes], None],
        owns: Callable[[Slot], bool],
    ) -> None:
        """Parse the arguments of CLUSTER COUNTKEYSINSLOT or GETKEYSINSLOT, and raise Err if they are invalid.
        `send` sends a command to the engine, `owns` returns whether a slot belongs to this shard, and
        `receiver` gets the final reply."""
        numbers = [strict_integer(word) for word in args[2:]]
        if None in numbers:
            raise Err("value is not an integer or out of range")
        slot, *limit = [number for number in numbers if number is not None]
        if not 0 <= slot < SLOT_COUNT or any(number < 0 for number in limit):
            raise Err("Invalid slot or number of keys" if limit else "Invalid slot")
        self.receiver = receiver
        self._send = send
        self._slot = slot if owns(Slot(slot)) else None
        self._owns = owns
        self._limit = limit[0] if limit else None
        self._found: dict[bytes, None] = {}  # SCAN may return a key twice

    def begin(self) -> None:
        self._send(self, scan_command(b"0"))

    def deliver(self, data: bytes, count: int) -> None:
        """Handle the reply to a SCAN: send the next one, or deliver the result or error to the client."""
        if data[:1] == b"-":
            self.receiver.deliver(data, 1)
            return
        reader = hiredis.Reader()
        reader.feed(data)
        cursor, keys = reader.gets()
        self._found.update((key, None) for key in keys if key_slot(key) == self._slot)
        if self._slot is None or not self._owns(Slot(self._slot)):  # it may have moved during the scan
            cursor, self._found = b"0", {}
        enough = self._limit is not None and len(self._found) >= self._limit
        if cursor != b"0" and not enough:
            self._send(self, scan_command(cursor))
        elif self._limit is None:
            self.receiver.deliver(encode_integer(len(self._found)), 1)
        else:
            named = [encode_bulk(key) for key in list(self._found)[: self._limit]]
            self.receiver.deliver(encode_array(named), 1)


def scan_command(cursor: bytes) -> bytes:
    return encode_command([b"SCAN", cursor, b"COUNT", b"%d" % PIECE_KEYS])
