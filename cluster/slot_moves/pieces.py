"""Executes the pieces of one slot move on the target's primary: in order, each once.

Only the primary that has accepted the offer does that, so it has seen every effect since. It fails the move
if anything but a piece or an expiry may have changed an arriving key, and before a piece could fill its
memory or its disk. The last piece *seals* the copy: flushes then wait until the outcome is known.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from itertools import batched, chain
from typing import Any, Final, NamedTuple

import hiredis

from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.rdb.encoding import RdbError, quoted
from azimuth.cluster.rdb.exact_copy import RESTORE_STAGED, STAGE
from azimuth.cluster.rdb.large_values import VALUE_BYTES_MAX
from azimuth.cluster.rdb.payload import has_expiring_fields, last_field_expiry
from azimuth.cluster.shard.routing.slot_ownership import Incoming
from azimuth.cluster.shard.routing.slots import key_slots, keys_in
from azimuth.cluster.shard.stream import commands_in
from azimuth.cluster.slot_moves.context import MoveFailed, Settling, SlotLedger
from azimuth.cluster.slot_moves.effects import (
    DELETING,
    FLUSHING,
    PIECE_MARKER,
    outside_pieces,
    split_effects,
)
from azimuth.cluster.slot_moves.engine_link import EngineCall, EngineLink, errors_in
from azimuth.cluster.slot_moves.messages import PIECES_IN_FLIGHT_MAX, Command, MoveAnswer, MovePiece
from azimuth.cluster.slot_moves.pace import Pace
from azimuth.cluster.slot_moves.reads import summaries
from azimuth.cluster.types import NodeId

MEMORY_FACTOR: Final = 3  # a piece is in the engine as input, as data and as effects
SOON_MS: Final = 60_000  # a piece is executed within this time
PACED_BYTES: Final = 32 << 10  # smaller pieces may belong to the last pause, so they neither rest nor wait
# An engine keeps the words of a transaction until its end. With thousands of commands they fragment its heap,
# and each write takes twice as long.
TRANSACTION_WRITES_MAX: Final = 128
_INFO: Final = (b"INFO", b"memory", b"stats")


class _Running(NamedTuple):
    number: int
    piece: MovePiece
    call: EngineCall


class Pieces:
    def __init__(self, ledger: SlotLedger, engine: EngineLink, incoming: Incoming, offer: int) -> None:
        """Expect the pieces that follow the request with the number `offer`."""
        self.move = incoming.move
        self.is_sealed = False
        self._ledger, self._host, self._engine, self._slots = ledger, ledger.host, engine, incoming.slots
        self._sender = NodeId("")
        self._next = offer + 1
        self._waiting: dict[int, MovePiece] = {}
        # The first call only measures the memory.
        self._running = deque([_Running(offer, MovePiece(), engine.send([_INFO]))])
        self._offer = offer
        self._answers: dict[int, MoveAnswer] = {}  # the latest ones, for repeated requests
        self._failure: MoveFailed | None = None
        self._settling: Settling | None = None
        self._free_bytes: int | None = 0  # below maxmemory; None without that limit
        self._pace = Pace(engine)
        self._busy_since_us = self._rested_us = 0  # when the oldest running piece began, and the rest ends
        self._evictions = 0
        self._has_written = self._has_expiry = False

    @property
    def running_bytes(self) -> int:
        """The size of the pieces that the engine may still execute, or that are not committed yet."""
        return sum(running.call.size for running in self._running)

    @property
    def awaits_commit(self) -> bool:
        """Whether the engine has executed a piece that has not been answered yet."""
        return bool(self._running) and self._running[0].call.is_answered

    def fail(self, failure: MoveFailed) -> None:
        """Refuse every piece that has not been answered yet."""
        self._failure = self._failure or failure
        self._settling = None

    def on_piece(self, sender: NodeId, number: int, piece: MovePiece) -> None:
        self._sender = sender
        if self._failure is not None:
            self._answer(number, [])
        elif number in self._answers:
            self._host.send_slots(sender, self._answers[number])
        elif self._next <= number < self._next + PIECES_IN_FLIGHT_MAX:
            self._waiting[number] = piece
            self.resume()

    def on_effects(self, payload: bytes) -> None:
        """Fail the move if the committed entry `payload` has a client's change of an arriving key."""
        effects = list(outside_pieces(commands_in(payload))) if self._failure is None else []
        for effect in chain(*split_effects(effects, self._slots, self._host.has_first_key_only)):
            name = effect[0].upper()
            if name in FLUSHING:
                self.fail(MoveFailed("a client has flushed it meanwhile", is_temporary=True))
            elif name in DELETING and self._has_expiry:
                continue
            elif keys := keys_in(self._slots, self._host.keys_of(effect) or ()):
                self.fail(
                    MoveFailed(f"a client or an eviction has changed the arriving key {quoted(keys[0])}")
                )

    def resume(self) -> None:
        """Answer the pieces that are committed, and execute the next ones."""
        if self._settling is not None:
            self._settling.look()
        while self._running and self._is_finished(self._running[0]):
            number, piece, call = self._running.popleft()
            try:
                replies = self._checked_replies(piece, call)
            except MoveFailed as failure:
                self.fail(failure)
                replies = []
            self._plan_rest(piece)
            if number != self._offer:
                self._answer(number, replies)
        try:
            while self._failure is None and self._next in self._waiting and self._maybe_execute_next():
                self._next += 1
        except MoveFailed as failure:
            self.fail(failure)
        while self._failure is not None and self._waiting:
            self._answer(self._waiting.popitem()[0], [])

    def _plan_rest(self, finished: MovePiece) -> None:
        now_us = self._host.now_us()
        work_us, self._busy_since_us = now_us - self._busy_since_us, now_us
        if finished.memory_bytes >= PACED_BYTES and (rest_us := self._pace.add_work(work_us)):
            self._rested_us = max(self._rested_us, now_us) + rest_us
            self._host.call_later(self._rested_us - now_us, self.resume)

    def _is_finished(self, running: _Running) -> bool:
        _, piece, call = running
        if not call.is_answered:
            return False
        if (piece.writes or piece.is_last) and self._host.offsets()[0] < call.end:
            self._host.await_commit(call.end)
            return False
        return True

    def _answer(self, number: int, replies: Sequence[Any]) -> None:
        if (failure := self._failure) is None:
            answer = self._answers[number] = MoveAnswer(self.move, number, "", replies)
            self._answers.pop(number - PIECES_IN_FLIGHT_MAX, None)
        else:
            answer = MoveAnswer(self.move, number, str(failure), is_temporary=failure.is_temporary)
        self._host.send_slots(self._sender, answer)

    def _maybe_execute_next(self) -> bool:
        """Send the next piece to the engine, unless it must wait for the running ones. Raises MoveFailed if
        it is refused."""
        piece, host = self._waiting[self._next], self._host
        if host.served_term() is None or not host.are_foreign_keys_hidden():
            return False
        if piece.memory_bytes >= PACED_BYTES and host.now_us() < self._rested_us:
            return False
        if refusal := self._ledger.refusal or (piece.writes and host.disk_refusal()):
            raise MoveFailed(refusal)
        needed = piece.memory_bytes + sum(running.piece.memory_bytes for running in self._running)
        if piece.writes and self._free_bytes is not None and MEMORY_FACTOR * needed >= self._free_bytes:
            if self._running:
                return False
            raise MoveFailed("the keys do not fit below its maxmemory: raise that, or move fewer slots")
        if self.is_sealed != piece.is_last:
            self.is_sealed = piece.is_last
            host.on_route_changed()
            if piece.is_last:
                self._settling = host.settle(frozenset(), self._on_settled)
        if piece.is_last and (self._settling is not None or host.has_unfenced_commands()):
            return False  # the piece must follow every flush that was let through before the seal
        self._check_keys(piece.writes)
        self._has_expiry = self._has_expiry or any(map(_sets_expiry, piece.writes))
        host.expect_work(piece.memory_bytes)
        piece = replace(piece, writes=with_logged_expiries(piece.writes, host.wall_ms() + SOON_MS))
        writes = engine_commands(piece.writes)
        self._busy_since_us = self._busy_since_us if self._running else host.now_us()
        self._running.append(_Running(self._next, piece, self._engine.send([*writes, *piece.reads, _INFO])))
        del self._waiting[self._next]
        return True

    def _check_keys(self, writes: Sequence[Command]) -> None:
        """Raise MoveFailed unless all of `writes` change only arriving keys."""
        keys = [command[1] for command in writes if command[0] == b"RESTORE"]
        for command in writes if len(keys) < len(writes) else ():
            if command[0] in (STAGE, RESTORE_STAGED):
                keys.append(command[1])
                continue
            if not (named := self._host.keys_of(list(command))):
                raise MoveFailed(f"its engine lacks the command {quoted(command[0])}: finish the upgrade")
            keys += named
        if not self._ledger.table.arriving.issuperset(key_slots(keys)):
            raise MoveFailed("it owns some of them already")

    def _on_settled(self, is_settled: bool) -> None:
        self._settling = None
        if not is_settled:
            self.fail(MoveFailed("its engine is busy with a script", is_temporary=True))
        self._host.call_later(0, self.resume)

    def _checked_replies(self, piece: MovePiece, call: EngineCall) -> list[Any]:
        """Return the summaries of the replies to the reads of `piece`. Raises MoveFailed if a write
        has failed, or if the engine may have evicted an arriving key."""
        if not call.has_run:
            raise MoveFailed("its engine is busy with a script", is_temporary=True)
        *replies, text = call.replies
        if piece.writes:
            self._has_written = True
            self._check_writes(piece.writes, replies)
        info = parse_info(text)
        evictions, self._evictions = self._evictions, int(info.get("evicted_keys", 0))
        # CONFIG RESETSTAT sets the counter to 0. A hidden eviction shows in the effects or the comparison.
        if self._has_written and self._evictions not in (evictions, 0):
            raise MoveFailed("it has reached its maxmemory: raise that, or move fewer slots")
        limit, used, uncounted = (
            int(info.get(name, 0)) for name in ("maxmemory", "used_memory", "mem_not_counted_for_evict")
        )
        self._free_bytes = limit - used + uncounted if limit else None
        return summaries(piece.reads, replies[len(replies) - len(piece.reads) :])

    def _check_writes(self, writes: Sequence[Command], replies: Sequence[Any]) -> None:
        """Raise MoveFailed if the engine's `replies` show that one of a piece's `writes` has failed."""
        if restores_staged(writes):
            if errors := errors_in(replies):
                raise MoveFailed(f"{errors[0]} ({quoted(b'RESTORE')} {quoted(writes[0][1])})")
            return
        end = 0
        for commands in _transactions(writes):
            begin, end = end, end + len(commands)
            if not isinstance(executed := replies[end - 1], list):
                raise MoveFailed(errors_in(replies[begin:end])[0])
            for command, reply in zip(commands[1:-1], executed, strict=True) if errors_in(executed) else ():
                if isinstance(reply, hiredis.ReplyError) and not self._has_expired(command):
                    raise MoveFailed(f"{reply} ({quoted(command[0])} {quoted(command[1])})")

    def _has_expired(self, command: Command) -> bool:
        """Return whether `command` restores a hash whose fields have all expired, which the engine
        rejects."""
        try:
            last_ms = last_field_expiry(command[3]) if command[0] == b"RESTORE" else None
        except RdbError:
            return False
        return last_ms is not None and last_ms <= self._host.wall_ms()


def engine_commands(writes: Sequence[Command]) -> list[Command]:
    """Return the commands with which the engine executes the `writes` of a piece."""
    if restores_staged(writes):
        return restore_commands(*writes[0][1:])
    return list(chain.from_iterable(_transactions(writes)))


def _transactions(writes: Sequence[Command]) -> list[list[Command]]:
    """Split `writes` into marked transactions. Clients cannot see the keys, so a piece need not be atomic."""
    parts = batched(writes, TRANSACTION_WRITES_MAX, strict=False)
    return [[(b"MULTI",), PIECE_MARKER, *with_appends(part), (b"EXEC",)] for part in parts]


def with_logged_expiries(writes: Sequence[Command], soon_ms: int) -> tuple[Command, ...]:
    """Return `writes` with a separate PEXPIREAT for each restored key that expires before `soon_ms`. A
    RESTORE whose time has passed logs nothing, so the change feed would miss that the key has expired."""
    commands: list[Command] = []
    for command in writes:
        if command[0] == b"RESTORE" and command[2] != b"0" and int(command[2]) < soon_ms:
            commands += (*command[:2], b"0", *command[3:]), (b"PEXPIREAT", *command[1:3])
        else:
            commands.append(command)
    return tuple(commands)


def _sets_expiry(command: Command) -> bool:
    """Return whether a command of a piece gives a key or a field an expiry time."""
    if command[0] == b"RESTORE":
        return command[2] != b"0" or has_expiring_fields(command[3])
    return command[0].endswith(b"PEXPIREAT")


# -- a payload that is too large for a log entry -------------------------------------------------------------
# No command builds such a value in parts. So its payload is *staged*: it is appended to a string under the
# arriving key's own name, which is hidden, replicated and cleaned up like any arriving key. A script then
# replaces the string with the value. The log gets that script instead of its effect, so every engine runs it.
#
# The primary runs the script before it logs it. If RESTORE fails there, a replicated UNLINK comes first, and
# the logged script does nothing. It also does nothing after a snapshot that already has the value.

# The engine must not refuse the script for lack of memory, because it would be logged nevertheless.
_SCRIPT: Final = b"#!lua flags=allow-oom\n" + load_lua(__file__, "restore_staged.lua")
_SET_STRING_LIMIT: Final = (b"CONFIG", b"SET", b"proto-max-bulk-len")
_UNLIMITED: Final = b"%d" % (1 << 40)


def restores_staged(writes: Sequence[Command]) -> bool:
    """Return whether the `writes` of a piece restore a staged payload, which needs a piece of its own."""
    return len(writes) == 1 and writes[0][0] == RESTORE_STAGED


def restore_commands(key: bytes, *options: bytes) -> list[Command]:
    """Return the commands that restore the payload in `key` on all engines. They must not be in a
    transaction, because DEBUG REPLICATE would then precede the script's UNLINK in the log."""
    script = (b"EVAL", _SCRIPT, b"1", key)
    return [(*script, PIECE_MARKER[1], *options), (b"DEBUG", b"REPLICATE", *script, b"", *options)]


def with_appends(writes: Sequence[Command]) -> Sequence[Command]:
    """Return `writes` with an APPEND for each part of a payload. They must run in one transaction, because
    they lift the engine's limit on strings meanwhile. Replicas do not enforce that limit."""
    if not any(command[0] == STAGE for command in writes):
        return writes
    commands = ((b"APPEND", *command[1:]) if command[0] == STAGE else command for command in writes)
    return [(*_SET_STRING_LIMIT, _UNLIMITED), *commands, (*_SET_STRING_LIMIT, b"%d" % VALUE_BYTES_MAX)]
