"""Detects published messages that have not reached the first shard's log, where routers subscribe.

A message from another shard is sent to that shard's primary once, so a failover or a broken
connection can lose it. Subscribers must then be disconnected:

1. The sender numbers the message, and the first shard's primary confirms the number after the commit.
2. Without a confirmation in time, the sender reports a loss until the report is confirmed in the same way.
3. A primary tells its shard's members the offset up to which its messages are confirmed or reported. A new
   primary whose log has a message after that offset treats it as unconfirmed.
4. A node that starts from a snapshot assumes that the snapshot has such a message, and asks for the offset.
   If no member knows it, the loss is reported as `suspected`, which the first shard may leave out of its
   log (service.py).

These rules need the message in the sender's log. So a replica sends a client's message to its own primary,
and replies only when that has answered `published`.

The side messages are a word and numbers: `confirmed number …`, `lost number`, `suspected number`, `ask`,
`checked offset`, `published number` and `refused number`.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from azimuth.cluster.errors import ClusterDown, InDoubt, ReplyError
from azimuth.cluster.front.protocol.resp import strict_integer
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.publications import has_own_publication
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.stream import decode_header
from azimuth.cluster.types import NodeId, Offset, ShardId

TIMEOUT_US: Final = 2_000_000  # for a confirmation, plus some round trips
GATHER_US: Final = 20_000  # how long confirmations are gathered into one message


class _Unconfirmed(NamedTuple):
    deadline_us: int
    end: Offset  # of its entry in this shard's log


class _Unanswered(NamedTuple):
    deadline_us: int
    on_done: Callable[[ReplyError | None], None]


class _Report(NamedTuple):
    number: int
    end: Offset  # it covers this shard's messages up to here
    is_certain: bool  # there was a message, and not only a snapshot that may have one


class Confirmations(Part):
    """Both sides of the confirmations on one node."""

    def __init__(
        self,
        context: NodeContext,
        send: Callable[[NodeId, bytes], None],
        record_loss: Callable[[bool, Callable[[bool], None]], None],
    ) -> None:
        """Start without messages. `record_loss` is that of the node's `MessageService`."""
        self._context = context
        self._send = send
        self._record_loss = record_loss
        self._number = context.host.now_us()  # the last one used, above those of an earlier process
        self._unconfirmed: dict[int, _Unconfirmed] = {}  # by number, oldest first
        self._inherited = 0  # the number that stands for the messages of earlier primaries
        self._report: _Report | None = None  # until it is confirmed
        self._published_end = Offset(0)  # of the last entry with a message that is this shard's to send
        self._tracked_end = Offset(0)  # all such entries up to here have had a number on this node
        self._checked = self._announced = Offset(0)
        self._snapshot_end = Offset(0)
        self._is_behind = False  # at the last slow tick, `_checked` was before `_published_end`
        self._unanswered: dict[int, _Unanswered] = {}  # as a replica; by number, oldest first
        # As the first shard's primary:
        self._to_confirm: dict[NodeId, list[int]] = {}
        self._reports: dict[NodeId, tuple[int, bool]] = {}  # the last number, and whether it is committed

    @property
    def _first_shard(self) -> ShardId:
        """The first shard that owns slots, as a router sees it."""
        shards = sorted(shard.id for shard in self._context.topology.shards)
        return next(filter(self._context.shard_map.slots_of, shards), shards[0])

    def _next_number(self) -> int:
        self._number += 1
        return self._number

    @property
    def _deadline_us(self) -> int:
        """The time by which a message that is sent now must be confirmed or answered."""
        return self._context.host.now_us() + TIMEOUT_US + 4 * self._context.settings.raft.round_trip_us

    # -- a replica and its primary -------------------------------------------------------------------------

    def await_answer(self, on_done: Callable[[ReplyError | None], None]) -> int:
        """Return the number for a message that this replica is about to send to its primary. `on_done` gets
        None if the primary has committed the message, and otherwise the error for the client."""
        number = self._next_number()
        self._unanswered[number] = _Unanswered(self._deadline_us, on_done)
        return number

    def answer(self, replica: NodeId, number: int, is_committed: bool) -> None:
        """Send a replica the result of its message, which is either committed or was not executed."""
        self._send(replica, b"%b %d" % (b"published" if is_committed else b"refused", number))

    def _on_answer(self, number: int, error: ReplyError | None) -> None:
        if (waiting := self._unanswered.pop(number, None)) is not None:
            waiting.on_done(error)

    # -- the sender ----------------------------------------------------------------------------------------

    def track(self, end: Offset) -> int:
        """Return the number for a message that is about to be sent to other shards. `end` is that of its
        entry in this shard's log."""
        number = self._next_number()
        if self._context.shard.id != self._first_shard:
            self._published_end = self._tracked_end = end
            self._unconfirmed[number] = _Unconfirmed(self._deadline_us, end)
        return number

    def on_start(self) -> None:
        if self._context.shard.id != self._first_shard:
            self._snapshot_end = self._context.replica.stream.offset
            self._published_end = max(self._published_end, self._snapshot_end)

    def on_committed(self, entries: Sequence[Entry]) -> None:
        """Note the messages that another primary had to send."""
        if self._context.cluster_enabled and self._context.shard.id != self._first_shard:
            for entry in () if self._context.is_primary else entries:
                if entry.kind is EntryKind.EFFECTS and has_own_publication(entry.payload):
                    self._published_end = max(self._published_end, decode_header(entry.payload)[2])

    def on_serving_changed(self, serving: Serving) -> None:
        if serving is Serving.PRIMARY and self._published_end > max(self._checked, self._tracked_end):
            self._inherited = self.track(self._published_end)

    def on_slow_tick(self, now_us: int) -> None:
        context = self._context
        for number in [number for number, one in self._unanswered.items() if now_us >= one.deadline_us]:
            self._on_answer(
                number, InDoubt("The primary did not answer; the message may have been published")
            )
        if self._unconfirmed and next(iter(self._unconfirmed.values())).deadline_us <= now_us:
            is_certain = (
                self._unconfirmed.keys() != {self._inherited} or self._published_end > self._snapshot_end
            )
            is_certain |= self._report is not None and self._report.is_certain
            self._report = _Report(self._next_number(), self._tracked_end, is_certain)
            self._unconfirmed.clear()  # the report closes all subscribers that may miss one of them
        if self._report is not None and (primary := context.primary_of(self._first_shard)) is not None:
            if primary == context.node_id:
                self._on_report(primary, self._report.number, is_certain=self._report.is_certain)
            else:
                word = b"lost" if self._report.is_certain else b"suspected"
                self._send(primary, b"%b %d" % (word, self._report.number))
        self._exchange_offsets()

    def _exchange_offsets(self) -> None:
        """Advance the offset up to which no message needs attention. Send it to the shard's members if it
        covers new messages, and ask for theirs if it stays behind."""
        context = self._context
        if context.is_primary:
            self._tracked_end = context.replica.stream.offset
        if self._report is None and self._inherited not in self._unconfirmed:
            waiting = next((one.end - 1 for one in self._unconfirmed.values()), self._tracked_end)
            self._checked = max(self._checked, Offset(waiting))
        was_behind, self._is_behind = (
            self._is_behind,
            self._published_end > max(self._checked, self._tracked_end),
        )
        if self._announced < min(self._checked, self._published_end):
            self._announced = self._checked
            self._send_to_members(b"checked %d" % self._checked)
        elif (was_behind and self._is_behind) or self._inherited in self._unconfirmed:
            self._send_to_members(b"ask")

    def _send_to_members(self, body: bytes) -> None:
        for member in self._context.shard.nodes:
            if member.id != self._context.node_id:
                self._send(member.id, body)

    def _on_confirmed(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._unconfirmed.pop(number, None)
            if self._report is not None and number == self._report.number:
                self._checked, self._report = max(self._checked, self._report.end), None

    def _on_checked(self, offset: Offset) -> None:
        self._checked, self._announced = max(self._checked, offset), max(self._announced, offset)
        inherited = self._unconfirmed.get(self._inherited)
        if inherited is not None and inherited.end <= offset:
            del self._unconfirmed[self._inherited]

    def on_message(self, sender: NodeId, body: bytes) -> None:
        word, *rest = body.split(b" ")
        numbers = [number for number in map(strict_integer, rest) if number is not None]
        if word == b"confirmed":
            self._on_confirmed(numbers)
        elif word == b"published" and numbers:
            self._on_answer(numbers[0], None)
        elif word == b"refused" and numbers:
            self._on_answer(numbers[0], ClusterDown("The shard has no serving primary"))
        elif word == b"checked" and numbers:
            self._on_checked(Offset(numbers[0]))
        elif word == b"ask" and self._checked:
            self._send(sender, b"checked %d" % self._checked)
        elif word in (b"lost", b"suspected") and numbers:
            self._on_report(sender, numbers[0], is_certain=word == b"lost")

    # -- the first shard's primary -------------------------------------------------------------------------

    def confirm(self, sender: NodeId, number: int) -> None:
        """Confirm a message or report that this shard has committed, if it is the first shard."""
        context = self._context
        if context.shard.id != self._first_shard:
            return
        if not self._to_confirm:
            context.host.call_later(GATHER_US, self._send_confirmations)
        self._to_confirm.setdefault(sender, []).append(number)

    def _send_confirmations(self) -> None:
        by_sender, self._to_confirm = self._to_confirm, {}
        for sender, numbers in by_sender.items():
            if sender == self._context.node_id:
                self._on_confirmed(numbers)
            else:
                self._send(sender, b" ".join([b"confirmed", *(b"%d" % number for number in numbers)]))

    def _on_report(self, sender: NodeId, number: int, *, is_certain: bool) -> None:
        known = self._reports.get(sender)
        if known == (number, True):
            self.confirm(sender, number)
        elif known != (number, False) and self._context.served_term() is not None:
            self._reports[sender] = number, False
            self._record_loss(is_certain, partial(self._on_loss_recorded, sender, number))

    def _on_loss_recorded(self, sender: NodeId, number: int, is_committed: bool) -> None:
        if is_committed:
            self._reports[sender] = number, True
            self.confirm(sender, number)
        else:
            self._reports.pop(sender, None)

    def on_lanes_lost(self) -> None:
        self._reports.clear()
