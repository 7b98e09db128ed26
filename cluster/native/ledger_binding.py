"""The part of the binding for the ledger (include/ledger.h). It implements `Ledger` of
cluster/shard/ledger.py, which documents the methods."""

from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.calls import Guarded, Pointer, as_slice, free, locked, size_of, take
from azimuth.cluster.shard.ledger import CommandId, Hold, Marker
from azimuth.cluster.types import Offset

_LAST_OFFSET = Offset((1 << 64) - 1)


class LedgerBinding(Guarded):
    def __init__(self, front: Guarded) -> None:
        self._share(front)
        self._ledger = ffi.addressof(self._front, "ledger")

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

    @locked
    def set_hold(self, hold: Hold) -> None:
        lib.ledger_set_hold(self._ledger, hold)

    @locked
    def may_span(self, offset: Offset) -> bool:
        return bool(lib.ledger_may_span(self._ledger, offset))

    @locked
    def reset(self, offset: Offset) -> None:
        lib.ledger_reset(self._ledger, offset)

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
        return encoded

    @locked
    def peek_records(self) -> bytes:
        return self._encode(_LAST_OFFSET, with_lost=True)

    def _encode(self, end: Offset, *, with_lost: bool = False) -> bytes:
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
