"""The target side of a slot move, which receives slots from another shard.

1. Before the first key arrives, the log records the slots as incoming (`SlotRecord.incoming`). So every later
   primary knows where these keys come from, and deletes none until it knows the outcome of the move.
2. Received keys are not served: clients are redirected to the source until the log records that this shard
   owns the slot.
3. The log records that only after some node reports that the source has committed giving the slot away.
4. If the source is silent for a while, the target asks the source's primary. A primary whose term is at least
   the move's knows the outcome, once an entry of its own term has committed.
5. Keys of slots that were not given in the end are deleted (manager.py) before those slots are accepted
   again.
6. A command that may change any key (FLUSHALL, a script without keys) waits from the last piece until the
   outcome is known. An earlier flush fails the move (pieces.py), and so does a change of primary. Scripts
   that call FLUSHALL are refused (front/protocol/command_table.py).
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.shard.routing.slot_ownership import Incoming, Ownership, decode_ownership
from azimuth.cluster.slot_moves.context import MoveFailed, SlotLedger
from azimuth.cluster.slot_moves.engine_link import EngineLink
from azimuth.cluster.slot_moves.messages import (
    MoveAnswer,
    MoveGiven,
    MoveOffer,
    MoveOver,
    MovePiece,
    MoveQuestion,
    MoveRequest,
)
from azimuth.cluster.slot_moves.pieces import Pieces
from azimuth.cluster.types import NodeId, ShardId

SILENCE_US: Final = 1_000_000  # ask the source after it has been silent for this long
QUESTION_INTERVAL_US: Final = 300_000
STALL_US: Final = 60_000_000  # a source that makes a snapshot may be silent for long
_INTERRUPTED: Final = "its primary has changed, or has lost its engine"


def being_removed(shard: ShardId) -> str:
    """Return why the closed `shard` gets no slots."""
    return f"it is being removed and takes no slots; `azimuth shard remove {shard}` finishes that"


class Import:
    """The state of an incoming slot move, kept in memory on the target shard's primary. It is not
    replicated, so a new primary starts without it."""

    def __init__(
        self, ledger: SlotLedger, engine: EngineLink, learn_update: Callable[[Ownership], None]
    ) -> None:
        self._learn_update = learn_update
        self._ledger, self._host, self._engine = ledger, ledger.host, engine
        self.pieces: Pieces | None = None  # of the move whose offer this primary has accepted
        self.forget(is_primary=False)

    def forget(self, *, is_primary: bool) -> None:
        """Take no more pieces of the incoming move, because the clients' connections to the engine are
        lost."""
        self._last: tuple[NodeId, MoveRequest] | None = None  # the unanswered request and its sender
        self._heard_us = self._host.now_us()
        self._ask_us = self._heard_us + QUESTION_INTERVAL_US
        if not is_primary:
            self.pieces = None
        elif self.pieces is not None:
            self.pieces.fail(MoveFailed(_INTERRUPTED, is_temporary=True))

    @property
    def running_bytes(self) -> int:
        """The size of the pieces that the engine may still execute, or that are not committed yet."""
        return 0 if self.pieces is None else self.pieces.running_bytes

    @property
    def source(self) -> str:
        """The shard that has yet to report the end of its move to this one, or "" if there is none."""
        incoming = self._ledger.record.incoming
        return "" if incoming is None else incoming.move.source

    @property
    def is_stalled(self) -> bool:
        """Return whether the source of the arriving slots has sent no request for `STALL_US`."""
        return bool(self.source) and self._host.now_us() > self._heard_us + STALL_US

    @property
    def blocks_writes_to_any_key(self) -> bool:
        """Whether commands that can change any key, such as FLUSHALL, must wait because the source may be
        deciding. A new primary has to assume that."""
        ledger = self._ledger
        if ledger.record.incoming is None or not (ledger.table.arriving or ledger.unclaimed):
            return False
        return self._host.is_primary() if self.pieces is None else self.pieces.is_sealed

    # -- from the source -------------------------------------------------------------------------------

    def on_request(self, sender: NodeId, request: MoveRequest) -> None:
        if self._host.served_term() is None:
            return  # the source will resend the request
        incoming = self._ledger.record.incoming
        if incoming is not None and incoming.move == request.move:
            self._heard_us = self._host.now_us()
            self._ask_us = self._heard_us + SILENCE_US
        if not isinstance(request.body, MovePiece):
            self._last = sender, request
        match request.body:
            case MoveOffer():
                self._on_offer(request, request.body)
            case MovePiece():
                self._on_piece(sender, request, request.body)
            case MoveGiven():
                self._learn_update(decode_ownership(request.body.ownership))
                if not self._ledger.unclaimed:
                    self._answer("")
                    self._ledger.host.on_step_finished()
            case MoveOver():
                self._on_over(request, request.body)

    def on_record(self) -> None:
        """Retry the pending slot move request from the source shard, if there is one. Call this after a
        change to this shard's slot state has committed, because the request may have been waiting for that
        change."""
        if self._ledger.record.incoming is None and not self._ledger.is_changing and self._host.served_term():
            self.pieces = None
        if self._last is not None:
            self.on_request(*self._last)

    def _answer(self, error: str) -> None:
        assert self._last is not None
        sender, request = self._last
        self._last = None
        self._host.send_slots(sender, MoveAnswer(request.move, request.number, error))

    def _on_offer(self, request: MoveRequest, offer: MoveOffer) -> None:
        record = self._ledger.record
        if record.incoming is not None and record.incoming.move == request.move:
            self._answer("")
        elif self._ledger.refusal:
            self._answer(self._ledger.refusal)
        elif self._ledger.own in record.closed:
            self._answer(being_removed(self._ledger.own))
        elif record.awaited:
            return  # `on_record` repeats the request
        elif self._ledger.missing:
            self._answer("it lacks slots that were moved to it before: see `azimuth status`")
        elif offer.slots & self._ledger.shard_map.slot_set_of(self._ledger.own):
            self._answer("it owns some of them already")
        elif self._host.has_postponed_searches():
            return  # the source repeats the request
        elif record.incoming is None and not record.leftovers & offer.slots:
            incoming = Incoming(request.move, offer.slots)
            if self._ledger.change(incoming=incoming, closed=record.closed | offer.closed):
                self.pieces = Pieces(self._ledger, self._engine, incoming, request.number)
        # Otherwise another move must end first, or its leftovers must be deleted.

    def _on_piece(self, sender: NodeId, request: MoveRequest, piece: MovePiece) -> None:
        if self.pieces is not None and self.pieces.move == request.move:
            self.pieces.on_piece(sender, request.number, piece)
        else:
            self._host.send_slots(
                sender, MoveAnswer(request.move, request.number, _INTERRUPTED, is_temporary=True)
            )

    def _on_over(self, request: MoveRequest, over: MoveOver) -> None:
        ledger = self._ledger
        self._learn_update(decode_ownership(over.ownership))
        incoming = ledger.record.incoming
        if incoming is None or incoming.move != request.move:
            self._answer("")
        else:
            self._end_move(incoming)

    def _end_move(self, incoming: Incoming) -> None:
        """Propose that the `incoming` move is over, once the slots that it has delivered are recorded."""
        ledger = self._ledger
        if self.pieces is not None:
            self.pieces.fail(MoveFailed("the move is over"))
        if ledger.unclaimed == ledger.missing and not self.running_bytes:  # the cleanup would miss their keys
            left = incoming.slots - ledger.shard_map.slot_set_of(ledger.own)
            ledger.change(incoming=None, leftovers=ledger.record.leftovers | left)

    # -- timers --

    def resume(self) -> None:
        """Continue with the pieces, after a reply of the engine or a commit."""
        if self.pieces is not None:
            self.pieces.resume()

    def on_tick(self) -> None:
        now_us = self._host.now_us()
        self.resume()
        incoming = self._ledger.record.incoming
        if incoming is not None and now_us >= self._ask_us:
            self._ask_us = now_us + QUESTION_INTERVAL_US
            source = incoming.move.source
            # A removal does not wait for a shard without slots to close the source.
            if self._host.is_removed(source) and (
                source in self._ledger.record.closed or not self._ledger.owned()
            ):
                self._end_move(incoming)  # before the removal, every slot was in its owner's log
            elif (primary := self._host.primary_of(source)) is not None:
                self._host.send_slots(primary, MoveQuestion(incoming.move))
