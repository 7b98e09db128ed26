"""The part of the binding for the ledger (include/ledger.h). It implements `Ledger` of
cluster/shard/ledger.py, which documents the methods.

C replaces the reply to a write by an error once `UNLOGGED_WRITE_BYTES_MAX` wait for an entry. But it leaves
an entry with more than 1 MB of records to Python, and the reply stays in its lane until the commit. So this
module puts the replies back when Python takes the records.
"""

from collections.abc import Iterator

from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.calls import Guarded, Pointer, as_slice, free, locked, size_of, take
from azimuth.cluster.shard.ledger import REPLY_LOST, CommandId, Hold, Marker, decode_records, encode_record
from azimuth.cluster.types import Offset

_LAST_OFFSET = Offset((1 << 64) - 1)
# Stands for a reply of a Python lane that C cannot record. Its size keeps C from proposing it.
_PLACEHOLDER = REPLY_LOST[:-2].ljust(1 << 20) + b"\r\n"


class LedgerBinding(Guarded):
    def __init__(self, front: Guarded) -> None:
        self._share(front)
        self._ledger = ffi.addressof(self._front, "ledger")
        self._replaced: dict[CommandId, bytes] = {}  # the replies for which C's records have an error

    def release(self) -> None:
        free(self._ledger.records, self._ledger.lost)

    @property
    def cut(self) -> Offset:
        return Offset(self._ledger.cut)

    @property
    def unlogged_bytes(self) -> int:
        return size_of(self._ledger.records)

    @property
    def has_running(self) -> bool:
        return bool(self._ledger.running)

    @property
    def hold(self) -> Hold:
        return Hold(self._ledger.hold)

    @property
    def needs_python_log(self) -> bool:
        return bool(self._replaced)

    @locked
    def set_hold(self, hold: Hold) -> None:
        lib.ledger_set_hold(self._ledger, hold)

    @locked
    def may_span(self, offset: Offset) -> bool:
        return bool(lib.ledger_may_span(self._ledger, offset))

    @locked
    def reset(self, offset: Offset) -> None:
        lib.ledger_reset(self._ledger, offset)
        self._replaced.clear()

    @locked
    def on_boundary(self, offset: Offset) -> Offset:
        lib.ledger_on_boundary(self._ledger, offset)
        return self.cut

    @locked
    def maybe_start(self, running: int, blocked: int, held_until: int) -> int:
        until = ffi.new("uint64_t *", held_until)
        if lib.ledger_may_start(self._ledger, until):
            lib.ledger_start(self._ledger, running, blocked)
        else:
            self._ledger.notice_at = until[0]
        return int(until[0])

    @locked
    def start(self, running: int, blocked: int) -> None:
        lib.ledger_start(self._ledger, running, blocked)

    @locked
    def wake(self) -> None:
        lib.ledger_wake(self._ledger)

    @locked
    def finish(
        self, command: CommandId, outcome: bytes | Marker | None, end: Offset, writes: bool = False
    ) -> None:
        if isinstance(outcome, Marker):
            lib.ledger_add_lost(self._ledger, _as_id(command))
        elif outcome is not None:
            if writes and not lib.ledger_can_record(len(outcome), self.unlogged_bytes, writes):
                self._replaced[command], outcome = outcome, _PLACEHOLDER
            lib.ledger_add_reply(self._ledger, _as_id(command), as_slice(b""), as_slice(outcome), end, writes)
        lib.ledger_finish(self._ledger, end)
        lib.thread_wake(self._thread)

    @locked
    def add_marker(self, command: CommandId, marker: Marker) -> None:
        lib.ledger_add_marker(self._ledger, _as_id(command), marker)

    @locked
    def maybe_begin_probe(self) -> bool:
        if not lib.ledger_needs_probe(self._ledger):
            return False
        lib.ledger_begin_probe(self._ledger)
        return True

    @locked
    def end_probe(self, is_answered: bool) -> None:
        if self._thread.runs:
            lib.thread_read_lanes(self._thread)
        lib.ledger_end_probe(self._ledger, is_answered)
        lib.thread_wake(self._thread)

    @locked
    def watch(self) -> None:
        ledger = self._ledger
        ledger.notice_at = ledger.cuts + 1 if ledger.boundary > ledger.cut else 0

    @locked
    def take_records(self, end: Offset) -> bytes:
        encoded = self._encode(end)
        lib.ledger_remove_final(self._ledger, end)
        if self._replaced:
            remaining = {command for command, _ in decode_records(self._encode_in_c(_LAST_OFFSET))}
            self._replaced = {one: reply for one, reply in self._replaced.items() if one in remaining}
        return encoded

    @locked
    def peek_records(self) -> bytes:
        return self._encode(_LAST_OFFSET, with_lost=True)

    def _encode(self, end: Offset, *, with_lost: bool = False) -> bytes:
        """Return the records for an entry that ends at `end`, with the replies that C has replaced."""
        if self.unlogged_bytes > lib.buffer_limits.entry_bytes_max:
            self._replaced.update(self._replaced_in_lanes())
        encoded = self._encode_in_c(end, with_lost=with_lost)
        if not self._replaced:
            return encoded
        return b"".join(
            encode_record(
                command, self._replaced.get(command, outcome) if isinstance(outcome, bytes) else outcome
            )
            for command, outcome in decode_records(encoded)
        )

    def _replaced_in_lanes(self) -> Iterator[tuple[CommandId, bytes]]:
        """Yield the replies to writes that wait in C's lanes, and that their records lack."""
        records = decode_records(self._encode_in_c(_LAST_OFFSET))
        wanted = {command for command, outcome in records if outcome == REPLY_LOST} - self._replaced.keys()
        lanes = ffi.cast("Lane **", self._front.lanes.data + self._front.lanes.begin)
        count = size_of(self._front.lanes) // ffi.sizeof("Lane *") if wanted else 0
        for lane in filter(None, lanes[0:count]):
            for number in range(lane.replies.left, lane.replies.stamped):
                reply = lib.reply_at(lane, number)
                command = CommandId(ffi.buffer(reply.id.key)[:], reply.id.number)
                if command in wanted and reply.writes and not reply.is_discarded:
                    head = ffi.new("Buffer *")
                    rest = lib.reply_translate(self._front, lane, reply, head)
                    yield command, take(head[0]) + ffi.unpack(rest.data, rest.size)
                    lib.buffer_free(head)

    def _encode_in_c(self, end: Offset, *, with_lost: bool = False) -> bytes:
        out = ffi.new("Buffer *")
        lib.ledger_encode(self._ledger, end, out)
        if with_lost:
            lib.ledger_encode_lost(self._ledger, out)
        encoded = take(out[0])
        lib.buffer_free(out)
        return encoded

    @locked
    def has_unfinished_in_c(self, key: bytes) -> bool:
        return bool(lib.front_has_unfinished(self._front, key))

    @locked
    def record_waiting_in_c(self) -> None:
        lib.front_record_waiting(self._front)


def _as_id(command: CommandId) -> Pointer:
    return ffi.new("CommandId *", tuple(command))
