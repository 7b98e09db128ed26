"""The source side of a slot move, which gives slots to another shard in atomic steps.

    OFFER ─> FIND ─> HOLD ─> COPY ─> DECIDE ─> TELL ─> END ─> over
       │      │   ^   │       │                 │  ^
       │      │   └───┼───────┼─────────────────┘  │
       └──────┴───────┴───────┴── gives up ────────┘

1. The target agrees to take the slots (OFFER). Their keys are collected while the slots are still served
   (FIND): SCAN finds the existing keys, and the effect stream shows new ones. If an effect's keys are unknown
   (a newer engine's command), SCAN runs again before the copy. FIND also lasts until the routers' read leases
   have expired (node/router_leases.py).
2. Then, for a few slots at a time, new commands wait (HOLD) until all earlier ones are executed and
   committed. So the copy is complete, and no client can change the keys.
3. The target commits each piece before the next one is sent (COPY).
4. One record in the source's log gives the slots away (DECIDE). This is the only decision point. Before it,
   aborting is always safe. Once it is proposed, neither shard may abort, because it may commit.
5. Waiting clients are redirected once the target has committed the record too (TELL), or after a short
   timeout.
6. A move belongs to one primary in one term. If that node loses its role the move ends, and the target asks
   the next primary for the outcome.
7. The keys of given slots are deleted after the move (manager.py). With a search module they are deleted
   after each step, because the shard answers searches only while it has no keys of other shards.

A step holds as many slots as fit into `STEP_KEYS` keys, and at least one. If a step cannot be copied within
`hold_us`, the move is aborted and the source keeps serving. Left out: copying a slot while it is served and
then copying only the changes, which would shorten the wait for very large slots.
"""

from collections import deque
from collections.abc import Callable, Sequence
from enum import Enum
from typing import Final

import hiredis

from azimuth.cluster.shard.routing.slot_ownership import MoveId
from azimuth.cluster.shard.routing.slots import key_slot, ranges_of
from azimuth.cluster.shard.slot_moves.context import Settling, SlotLedger
from azimuth.cluster.shard.slot_moves.messages import (
    Item,
    MoveAnswer,
    MoveGiven,
    MoveOffer,
    MoveOver,
    MovePiece,
    MoveRequest,
)
from azimuth.cluster.shard.stream import commands_in
from azimuth.cluster.types import ShardId, Slot

RESEND_US: Final = 100_000  # interval for resending a request
OFFER_US: Final = 60_000_000  # timeout of the offer; the target may have to delete leftovers first
TELL_US: Final = 300_000  # how long clients wait for the target to commit the new ownership
END_US: Final = 5_000_000
STEP_KEYS: Final = 500
SCAN_KEYS: Final = 1_000
BATCH_KEYS: Final = 50
DISTANT_PIECE_KEYS: Final = (
    2_000  # each piece costs round trips, so distant shards get several batches in one
)
REQUEST_ROUND_TRIPS: Final = 2  # one to the target and back, and one for its commit
HOLD_ROUND_TRIPS: Final = 10  # added to the limit for a step: to settle, and for a few pieces
PIECE_BYTES: Final = 1 << 20
VALUE_BYTES_MAX: Final = 64 << 20  # must fit into one entry of the target's log, with a margin
# Also caused by expiry, which happens on both sides
DELETING: Final = frozenset({b"DEL", b"UNLINK", b"HDEL"})


class Phase(Enum):
    OFFER = "offer"
    FIND = "find"
    HOLD = "hold"
    COPY = "copy"
    DECIDE = "decide"
    TELL = "tell"
    END = "end"
    OVER = "over"


TRANSITIONS: dict[Phase, frozenset[Phase]] = {
    Phase.OFFER: frozenset({Phase.FIND, Phase.END, Phase.OVER}),
    Phase.FIND: frozenset({Phase.HOLD, Phase.END, Phase.OVER}),
    Phase.HOLD: frozenset({Phase.COPY, Phase.END, Phase.OVER}),
    Phase.COPY: frozenset({Phase.DECIDE, Phase.END, Phase.OVER}),
    Phase.DECIDE: frozenset({Phase.TELL, Phase.END, Phase.OVER}),
    Phase.TELL: frozenset({Phase.HOLD, Phase.END, Phase.OVER}),
    Phase.END: frozenset({Phase.OVER}),
    Phase.OVER: frozenset(),
}


class Export:
    def __init__(
        self,
        ledger: SlotLedger,
        move: MoveId,
        slots: frozenset[Slot],
        to: ShardId,
        hold_us: int,
        on_step_changed: Callable[[], None],
        on_over: Callable[["Export"], None],
    ) -> None:
        self.move = move
        self.to = to
        self.slots = slots
        self.left = set(slots)  # not given away yet
        self.phase = Phase.OFFER
        self.trouble = ""  # why the move ended before all slots were given
        self.gave_up = False  # the move was aborted for a reason other than losing the primary role
        self.step: frozenset[Slot] = frozenset()  # the slots whose commands are held back
        self._ledger = ledger
        self._host = ledger.host
        self._on_step_changed, self._on_over = on_step_changed, on_over
        self._hold_us = hold_us + HOLD_ROUND_TRIPS * self._host.round_trip_us
        self._request_us = REQUEST_ROUND_TRIPS * self._host.round_trip_us
        self._keys: dict[Slot, dict[bytes, None]] = {}
        self._has_scanned = False  # the SCAN of the phase FIND is complete
        self._missed = False  # the keys of some effect were unknown
        self._to_copy: deque[bytes] = deque()
        self._pieces: deque[tuple[Item, ...]] = deque()
        self._unfinished: list[Item] = []  # the beginning of the next piece
        self._settling: Settling | None = None
        self._proposed = False
        self._number = 0
        self._request: MoveRequest | None = None  # the unanswered request
        self._on_answer: Callable[[], None] | None = None
        self._resend_us = 0
        self._until_us = self._host.now_us() + OFFER_US
        self._closed = ledger.record.closed
        self._ask(MoveOffer(slots, self._closed), self._find)

    @property
    def can_stop(self) -> bool:
        """Whether the slot move can be aborted safely. It cannot while a proposed change of ownership may
        still commit."""
        return not self._proposed

    def _enter(self, phase: Phase) -> None:
        assert phase in TRANSITIONS[self.phase], f"{self.phase} → {phase}"
        self.phase = phase

    # -- requests --------------------------------------------------------------------------------------

    def _ask(self, body: MoveOffer | MovePiece | MoveGiven | MoveOver, on_answer: Callable[[], None]) -> None:
        self._number += 1
        self._request = MoveRequest(self.move, self._number, body)
        self._on_answer = on_answer
        self._send_request()

    def _send_request(self) -> None:
        body = None if self._request is None else self._request.body
        size = sum(len(item.value) for item in body.items) if isinstance(body, MovePiece) else 0
        # A large piece takes longer to commit, and each resend copies it on the event loop.
        self._resend_us = self._host.now_us() + RESEND_US * (1 + size // PIECE_BYTES) + self._request_us
        primary = self._host.primary_of(self.to)
        if primary is not None and self._request is not None:
            self._host.send_slots(primary, self._request)

    def on_answer(self, answer: MoveAnswer) -> None:
        if self._request is None or (answer.move, answer.number) != (self.move, self._number):
            return
        self._request = None
        if answer.error and self.phase in (Phase.OFFER, Phase.COPY):
            self.give_up(f"shard {self.to}: {answer.error}")
        else:
            assert self._on_answer is not None, "a request was sent"
            self._on_answer()

    def on_tick(self) -> None:
        now_us = self._host.now_us()
        if self._request is not None and now_us >= self._resend_us:
            self._send_request()
        match self.phase:
            case Phase.OFFER if now_us > self._until_us:
                self.give_up(f"shard {self.to} did not take them in time")
            case Phase.FIND:
                self._maybe_begin_steps()
            case Phase.HOLD | Phase.COPY if now_us > self._until_us:
                keys = sum(len(self._keys.get(slot, ())) for slot in self.step)
                slots = " ".join(map(str, ranges_of(self.step)))
                self.give_up(
                    f"slot{'s' * (len(self.step) > 1)} {slots} ({keys} key{'s' * (keys != 1)}) could not be "
                    f"copied within the {self._hold_us // 1000} ms for which clients may wait. A shard was "
                    "slow or lost its primary, or the keys are large: try again, if necessary with a longer "
                    "--pause-ms"
                )
            case Phase.HOLD if self._settling is not None:
                self._settling.look()
            case Phase.DECIDE if now_us > self._until_us and self.can_stop:
                self.give_up("the primary is handing over")
            case Phase.DECIDE:
                self._decide()
            case Phase.TELL if now_us > self._until_us:
                self._release()
            case Phase.END if now_us > self._until_us:
                self.stop("")
            case _:
                pass

    def give_up(self, why: str) -> None:
        """Abort the outgoing slot migration and notify the target shard.

        This shard resumes serving the slots that were being copied. The caller must ensure that no proposed
        ownership change can still commit.
        """
        assert self.can_stop
        self.trouble, self.gave_up = why, True
        self._release()
        self._end()

    def stop(self, why: str) -> None:
        """End the slot move at once, without notifying the receiving shard."""
        self.trouble = self.trouble or why
        self._request = None
        self._proposed = False
        self._enter(Phase.OVER)
        self._release()
        self._on_over(self)

    def _end(self) -> None:
        self._enter(Phase.END)
        self._until_us = self._host.now_us() + END_US
        self._ask(MoveOver(self._ledger.shard_map.ownership.encode()), lambda: self.stop(""))

    # -- finding keys --

    def _find(self) -> None:
        self._enter(Phase.FIND)
        self._scan(b"0")

    def _scan(self, cursor: bytes) -> None:
        words = (b"SCAN", cursor, b"COUNT", b"%d" % SCAN_KEYS)
        self._host.execute(words, self._on_scanned)

    def _on_scanned(self, reply: bytes) -> None:
        if self.phase not in (Phase.FIND, Phase.COPY):
            return
        if reply[:1] == b"-":
            self.give_up(f"the engine replied {_text(reply)}")
            return
        cursor, keys = parsed(reply)
        self._note(keys)
        if cursor != b"0":
            self._scan(cursor)
        elif self.phase is Phase.FIND:
            self._has_scanned = True
            self._maybe_begin_steps()
        else:
            self._copy_step()

    def _maybe_begin_steps(self) -> None:
        if self._host.maybe_end_read_leases() and self._has_scanned:
            self._next_step()

    def _note(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            slot = key_slot(key)
            if slot in self.left:
                self._keys.setdefault(slot, {})[key] = None

    def on_effects(self, payload: bytes) -> None:
        """Track the keys written during a slot migration, so that they are copied too.

        `payload` is a committed log entry, which must come from this primary's engine. Keys outside the
        migrating slots are ignored.
        """
        if self.phase is Phase.OFFER:
            return
        for effect in commands_in(payload):
            keys = self._host.keys_of(effect)
            self._missed = self._missed or keys is None
            self._note(keys or ())
            if self.phase in (Phase.COPY, Phase.DECIDE) and self.can_stop:
                self._abort_if_held_key_written(effect[0].upper(), keys or ())

    def _abort_if_held_key_written(self, command: bytes, keys: Sequence[bytes]) -> None:
        """Abort the slot move if a replicated command wrote a key in a slot that is being copied. Client
        commands for such slots are held back, but a script can write keys that it did not declare."""
        if command not in DELETING and any(key_slot(key) in self.step for key in keys):
            self.give_up("a script has written a key of these slots that it did not name")

    # -- a step ----------------------------------------------------------------------------------------

    def _next_step(self) -> None:
        if not self.left:
            self._end()
            return
        chosen: set[Slot] = set()
        keys = 0
        for slot in sorted(self.left):
            keys += len(self._keys.get(slot, ()))
            if chosen and keys > STEP_KEYS:
                break
            chosen.add(slot)
        self._enter(Phase.HOLD)
        step = self.step = frozenset(chosen)
        self._until_us = self._host.now_us() + self._hold_us
        self._on_step_changed()
        self._settling = self._host.settle(step, lambda settled: self._on_settled(step, settled))

    def _on_settled(self, step: frozenset[Slot], settled: bool) -> None:
        if self.phase is not Phase.HOLD or self.step is not step:
            return
        if not settled:
            self.give_up("the engine is busy with a script")
            return
        self._enter(Phase.COPY)
        if self._missed:  # the held slots cannot change now, so this scan finds every key
            self._missed = False
            self._scan(b"0")
        else:
            self._copy_step()

    def _copy_step(self) -> None:
        self._to_copy = deque(key for slot in sorted(self.step) for key in self._keys.get(slot, ()))
        self._copy()

    def _copy(self) -> None:
        if self._pieces:
            self._ask(MovePiece(self._pieces.popleft()), self._copy)
        elif self._to_copy:
            keys = [self._to_copy.popleft() for _ in range(min(BATCH_KEYS, len(self._to_copy)))]
            replies: list[bytes] = []

            def on_reply(reply: bytes) -> None:
                replies.append(reply)
                if len(replies) == 2 * len(keys) and self.phase is Phase.COPY:
                    self._on_dumped(keys, replies)

            for key in keys:
                self._host.execute((b"DUMP", key), on_reply)
                self._host.execute((b"PEXPIRETIME", key), on_reply)
        else:
            self._enter(Phase.DECIDE)
            self._decide()

    def _on_dumped(self, keys: Sequence[bytes], replies: Sequence[bytes]) -> None:
        piece, self._unfinished = self._unfinished, []
        size = sum(len(item.value) for item in piece)
        for key, dumped, expires in zip(keys, replies[::2], replies[1::2], strict=True):
            if dumped[:1] != b"$" or expires[:1] != b":":
                self.give_up(f"the engine replied {_text(expires if dumped[:1] == b'$' else dumped)}")
                return
            if dumped[:2] == b"$-" or expires == b":-2\r\n":
                continue  # it has expired, or was deleted before
            # A large reply is a bytearray, which protobuf rejects.
            value = bytes(memoryview(dumped)[dumped.index(b"\r\n") + 2 : -2])
            if len(value) > VALUE_BYTES_MAX:
                self.give_up(f"the key {key[:60]!r} is too large to be moved: {len(value) >> 20} MB")
                return
            if piece and size + len(value) > PIECE_BYTES:
                self._pieces.append(tuple(piece))
                piece, size = [], 0
            piece.append(Item(key, max(0, int(expires[1:-2])), value))
            size += len(value)
        if self._host.round_trip_us and self._to_copy and len(piece) < DISTANT_PIECE_KEYS:
            self._unfinished = piece
        elif piece:
            self._pieces.append(tuple(piece))
        self._copy()

    def _decide(self) -> None:
        """Propose the log entry that transfers the copied slots to the receiving shard. That shard must
        already have committed all their keys."""
        if self._proposed:
            return
        if self._ledger.record.closed != self._closed:  # the target has not committed the same
            self.give_up("the removal of a shard has begun meanwhile")
        else:
            self._proposed = self._ledger.give(self.step, self.to)

    def on_record(self) -> None:
        """Notify the target shard of a slot migration if the ownership change has committed on this shard.
        Otherwise do nothing."""
        ownership = self._ledger.record.ownership
        owners = {None if (since := ownership.since(slot)) is None else since.shard for slot in self.step}
        if self.phase is not Phase.DECIDE or owners != {self.to}:
            return
        self._proposed = False
        self.left -= self.step
        given = [self._keys.pop(slot, {}) for slot in sorted(self.step)]
        if self._ledger.host.deletes_early():
            self._delete(self.step, [key for keys in given for key in keys])
        self._enter(Phase.TELL)
        self._until_us = self._host.now_us() + TELL_US + self._request_us
        self._ask(MoveGiven(ownership.encode()), self._on_target_committed)

    def _delete(self, slots: frozenset[Slot], keys: list[bytes]) -> None:
        """Delete `keys`, which are all keys of the given-away `slots`, without waiting for the end of the
        move. If that fails, they are deleted with the other leftovers."""
        ledger = self._ledger
        if not keys:
            ledger.emptied |= slots & ledger.record.leftovers
            ledger.host.on_step_finished()
            return

        def on_deleted(are_deleted: bool) -> None:
            if are_deleted and slots <= ledger.record.leftovers:  # otherwise the cleanup was faster
                del keys[-SCAN_KEYS:]
                self._delete(slots, keys)

        ledger.delete_leftovers(keys[-SCAN_KEYS:], on_deleted)

    def _on_target_committed(self) -> None:
        self._release()
        self._next_step()

    def _release(self) -> None:
        """Stop holding back client commands for the slots that were being copied."""
        if self.step:
            self.step = frozenset()
            self._on_step_changed()


def parsed(reply: bytes) -> tuple[bytes, list[bytes]]:
    """Return the cursor and keys of a SCAN reply."""
    reader = hiredis.Reader()
    reader.feed(reply)
    cursor, keys = reader.gets()
    return cursor, keys


def _text(reply: bytes) -> str:
    return reply[1:200].decode("utf-8", "replace").strip()
