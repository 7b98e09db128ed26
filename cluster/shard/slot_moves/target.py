"""The target side of a slot move, which receives slots from another shard.

1. Before the first key arrives, the log records the slots as incoming (`SlotRecord.incoming`). So every later
   primary knows where these keys come from, and deletes none until it knows the outcome of the move.
2. Received keys are not served: clients are redirected to the source until the log records that this shard
   owns the slot.
3. The log records that only after some node reports that the source has committed giving the slot away. It
   also waits while keys of the move are still being written to the engine, because they could overwrite a
   client's write.
4. If the source is silent for a while, the target asks the source's primary. A primary whose term is at least
   the move's knows the outcome, once an entry of its own term has committed.
5. Keys of slots that were not given in the end are deleted (manager.py) before those slots are accepted
   again.
6. A command that may change any key (FLUSHALL, a script without keys) waits from the first key until the
   outcome is known, so that it never affects only part of the received keys. Scripts that call FLUSHALL are
   refused (front/protocol/command_table.py).
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.shard.routing.slot_ownership import Incoming, MoveId, Ownership, decode_ownership
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.shard.slot_moves.context import Settling, SlotLedger
from azimuth.cluster.shard.slot_moves.messages import (
    Item,
    MoveAnswer,
    MoveGiven,
    MoveOffer,
    MoveOver,
    MovePiece,
    MoveQuestion,
    MoveRequest,
)
from azimuth.cluster.types import NodeId, ShardId

SILENCE_US: Final = 1_000_000  # ask the source after it has been silent for this long
QUESTION_INTERVAL_US: Final = 300_000


def being_removed(shard: ShardId) -> str:
    """Return why the closed `shard` gets no slots."""
    return f"it is being removed and takes no slots; `azimuth shard remove {shard}` finishes that"


class Import:
    """The state of an incoming slot migration, kept in memory on the target shard's primary. It is not
    replicated, so a new primary starts without it."""

    def __init__(self, ledger: SlotLedger, learn_update: Callable[[Ownership], None]) -> None:
        self._learn_update = learn_update
        self._ledger = ledger
        self._host = ledger.host
        self.forget()

    def forget(self) -> None:
        """Reset the state of the incoming slot migration, because the engine has stopped serving.

        The node then no longer knows whether the engine holds migrated keys. To be safe, it assumes that the
        engine does.
        """
        self._done: tuple[MoveId, int] | None = None  # the last piece that was committed here
        self._last: tuple[NodeId, MoveRequest] | None = None  # the unanswered request and its sender
        self._ask_us = self._host.now_us() + QUESTION_INTERVAL_US
        self.executing = 0  # number of keys being written to the engine
        # Wait for commands that may change any key, before the first key
        self._settling: Settling | None = None
        self._has_keys = True  # the engine may hold keys of slots that are not owned yet
        self._saw_offer = False  # this primary accepted the offer, so it has seen every piece

    @property
    def source(self) -> str:
        """The shard that has yet to report the end of its move to this one, or "" if there is none."""
        incoming = self._ledger.record.incoming
        return "" if incoming is None else incoming.move.source

    @property
    def blocks_writes_to_any_key(self) -> bool:
        """Whether an incoming slot migration blocks commands that can change any key, such as FLUSHALL. They
        are blocked while the engine may hold migrated keys whose ownership is still undecided."""
        return self._has_keys and self._ledger.record.incoming is not None

    # -- from the source -------------------------------------------------------------------------------

    def on_request(self, sender: NodeId, request: MoveRequest) -> None:
        if self._host.served_term() is None:
            return  # the source will resend the request
        incoming = self._ledger.record.incoming
        if incoming is not None and incoming.move == request.move:
            self._ask_us = self._host.now_us() + SILENCE_US
        self._last = sender, request
        match request.body:
            case MoveOffer():
                self._on_offer(request, request.body)
            case MovePiece():
                self._on_piece(sender, request, request.body)
            case MoveGiven():
                self._learn_update(decode_ownership(request.body.ownership))
                if not self._ledger.unclaimed:
                    self._has_keys = self._has_keys and not self._is_newest(request)
                    self._answer("")
                    self._ledger.host.on_step_finished()
            case MoveOver():
                self._on_over(request, request.body)

    def _is_newest(self, request: MoveRequest) -> bool:
        """Return whether the ownership transfer message `request` covers all keys received so far in a slot
        migration.

        If so, this shard owns the slots of all those keys. The result is False if a later batch of keys has
        arrived or a batch is still being processed. It is also False if this primary has not seen the
        migration from its start.
        """
        late = self._done is not None and self._done[0] == request.move and self._done[1] > request.number
        return self._saw_offer and not late and not self.executing and self._settling is None

    def on_record(self) -> None:
        """Retry the pending slot migration request from the source shard, if there is one. Call this after a
        change to this shard's slot state has committed, because the request may have been waiting for that
        change."""
        if self._last is not None and not isinstance(self._last[1].body, MovePiece):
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
        elif offer.closed and (reason := self._ledger.why_old_format()):
            self._answer(reason)
        elif record.awaited:
            return  # `on_record` repeats the request
        elif self._ledger.missing:
            self._answer("it lacks slots that were moved to it before: see `azimuth status`")
        elif any(self._ledger.shard_map.owner(slot) == self._ledger.own for slot in offer.slots):
            self._answer("it owns some of them already")
        elif record.incoming is None and not record.leftovers & offer.slots:
            incoming = Incoming(request.move, offer.slots)
            self._saw_offer = self._ledger.change(incoming=incoming, closed=record.closed | offer.closed)
            self._has_keys = self._has_keys and not self._saw_offer
        # Otherwise another move must end first, or its leftovers must be deleted.

    def _on_piece(self, sender: NodeId, request: MoveRequest, piece: MovePiece) -> None:
        incoming = self._ledger.record.incoming
        if self._done is not None and self._done[0] == request.move and request.number <= self._done[1]:
            self._answer("")
        elif self.executing or self._settling is not None:
            return
        elif incoming is None or incoming.move != request.move:
            self._answer("it knows nothing of this move")
        elif any(not self._may_take(incoming, item) for item in piece.items):
            self._answer("it owns some of them already")
        elif self._has_keys:
            self._take(sender, request, piece)
        else:
            self._has_keys = True
            self._settling = self._host.settle(frozenset(), lambda settled: self._on_settled(settled))

    def _on_settled(self, settled: bool) -> None:
        if self._settling is None:
            return
        self._settling = None
        self._has_keys = settled
        if self._last is not None:
            self.on_request(*self._last)

    def _may_take(self, incoming: Incoming, item: Item) -> bool:
        ledger, slot = self._ledger, key_slot(item.key)
        was_received = ledger.shard_map.owner(slot) == ledger.own or slot in ledger.record.leftovers
        return slot in incoming.slots and not was_received

    def _take(self, sender: NodeId, request: MoveRequest, piece: MovePiece) -> None:
        self.executing = len(piece.items)
        errors: list[str] = []

        def on_reply(reply: bytes) -> None:
            if reply != b"+OK\r\n":
                errors.append(reply[1:200].decode("utf-8", "replace").strip())
            self.executing -= 1
            if not self.executing:
                if not errors:
                    self._done = request.move, request.number
                self._last = sender, request
                self._answer(errors[0] if errors else "")

        for key, expires_ms, value in piece.items:
            words = (b"RESTORE", key, b"%d" % expires_ms, value, b"REPLACE", b"ABSTTL")
            self._host.execute(words, on_reply)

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
        if ledger.unclaimed == ledger.missing and not self.executing and self._settling is None:
            left = {slot for slot in incoming.slots if ledger.shard_map.owner(slot) != ledger.own}
            ledger.change(incoming=None, leftovers=ledger.record.leftovers | left)

    # -- timers --

    def on_tick(self) -> None:
        now_us = self._host.now_us()
        if self._settling is not None:
            self._settling.look()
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
