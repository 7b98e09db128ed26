"""The target of a move: takes slots that another shard gives.

1. Before the first key comes, the log says that these slots are on their way here (`SlotRecord.incoming`).
   So every later primary knows whose keys these may be, and deletes none before it knows the end of the move.
2. What has come is never shown: clients are sent to the source until the log says that a slot is ours.
3. It says so once the source has committed that it gave the slot away, whichever node tells us, and no
   earlier: and not while a key of the move is still on its way into the engine, which could undo what a
   client writes.
4. A target that hears nothing of a move for a while asks the source's primary. That one knows the end, if it
   serves in a term no older than the move's: everything that was ever decided is in its log.
5. What was not given in the end is deleted (manager.py), before any of these slots is taken again.
6. A command that may change any key (FLUSHALL, a script without keys) waits from the first key on until the
   fate of the slots is known: it must not take half of what has come. Scripts that say FLUSHALL are refused
   (front/protocol/command_table.py).
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.shard.migration.context import Settling, SlotLedger
from azimuth.cluster.shard.migration.messages import (
    Item,
    MoveAnswer,
    MoveGiven,
    MoveOffer,
    MoveOver,
    MovePiece,
    MoveQuestion,
    MoveRequest,
)
from azimuth.cluster.shard.routing.slot_ownership import Incoming, MoveId, Ownership, decode_ownership
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import NodeId

SILENCE_US: Final = 1_000_000  # of the source, before we ask
ASK_AGAIN_US: Final = 300_000


class Import:
    """Of the primary: what a log need not remember. Another one begins with nothing."""

    def __init__(self, ledger: SlotLedger, learn_update: Callable[[Ownership], None]) -> None:
        self._learn_update = learn_update
        self._ledger = ledger
        self._host = ledger.host
        self.forget()

    def forget(self) -> None:
        """Our engine serves no client any more. The next primary may find keys in it that have come."""
        self._done: tuple[MoveId, int] | None = None  # the last piece that is committed here
        self._last: tuple[NodeId, MoveRequest] | None = None  # what is not answered yet
        self._ask_us = self._host.now_us() + ASK_AGAIN_US
        self.executing = 0  # keys on their way into the engine
        self._settling: Settling | None = None  # before the first key: what may still change any key
        self._has_keys = True  # rule 6
        self._knows = False  # since when: not if another primary took the first of them

    @property
    def holds_whole(self) -> bool:
        """Rule 6."""
        return self._has_keys and self._ledger.record.incoming is not None

    # -- from the source -------------------------------------------------------------------------------

    def on_request(self, sender: NodeId, request: MoveRequest) -> None:
        if self._host.served_term() is None:
            return  # it will be said again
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
            case MoveOver():
                self._on_over(request, request.body)

    def _is_newest(self, request: MoveRequest) -> bool:
        """All keys that have come are of slots that are ours now."""
        late = self._done is not None and self._done[0] == request.move and self._done[1] > request.number
        return self._knows and not late and not self.executing and self._settling is None

    def on_record(self) -> None:
        """Our log says something new: what was asked for may be so now."""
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
        elif any(self._ledger.shard_map.owner(slot) == self._ledger.own for slot in offer.slots):
            self._answer("it owns some of them already")
        elif record.incoming is None and not record.leftovers & offer.slots:
            self._knows = self._ledger.change(incoming=Incoming(request.move, offer.slots))
            self._has_keys = self._has_keys and not self._knows
        # Else the end of another move has to be known first, or its leftovers have to go.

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
        slot = key_slot(item.key)
        return slot in incoming.slots and self._ledger.shard_map.owner(slot) != self._ledger.own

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
        elif not ledger.unclaimed and not self.executing and self._settling is None:
            left = {slot for slot in incoming.slots if ledger.shard_map.owner(slot) != ledger.own}
            ledger.change(incoming=None, leftovers=ledger.record.leftovers | left)

    # -- by itself -------------------------------------------------------------------------------------

    def on_tick(self) -> None:
        now_us = self._host.now_us()
        if self._settling is not None:
            self._settling.look()
        incoming = self._ledger.record.incoming
        if incoming is not None and now_us >= self._ask_us:
            self._ask_us = now_us + ASK_AGAIN_US
            primary = self._host.primary_of(incoming.move.source)
            if primary is not None:
                self._host.send_slots(primary, MoveQuestion(incoming.move))
