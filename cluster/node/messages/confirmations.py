"""The side messages with which nodes confirm published messages, and report their loss.

A primary confirms each message of another shard after its commit (relay.py). It confirms the report of a loss
in the same way, after it has disconnected its subscribers.

The relay needs the message in the sender's log. So a replica sends a client's message to its own primary,
and replies only when that has answered `published`.

The side messages are a word and numbers: `confirmed number …`, `lost number`, `suspected number`, `ask`,
`checked offset`, `published number` and `refused number`.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from azimuth.cluster.errors import ClusterDown, InDoubt, ReplyError
from azimuth.cluster.front.protocol.resp import strict_integer
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.messages.relay import Relay
from azimuth.cluster.node.messages.relay_positions import RelayPositions
from azimuth.cluster.node.messages.service import Execute, MessageService
from azimuth.cluster.node.part import Part
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.types import NodeId, Offset

TIMEOUT_US: Final = 2_000_000  # for a primary's answer to its replica, plus some round trips
COMMIT_US: Final = 500_000  # for the primary's own commit, before it relays a message


class _Unanswered(NamedTuple):
    deadline_us: int
    on_done: Callable[[ReplyError | None], None]


class Confirmations(Part):
    """The sender and the receiver of those side messages on one node, and the owner of its relay."""

    def __init__(
        self,
        context: NodeContext,
        send: Callable[[NodeId, bytes], None],
        service: MessageService,
        execute: Execute,
    ) -> None:
        self._context = context
        self._send = send
        self._service = service
        self.relay = Relay(context, send)
        self.positions = RelayPositions(context, execute, self._confirm, self.relay)
        self._number = context.host.now_us()  # the last one used, above those of an earlier process
        self._unanswered: dict[int, _Unanswered] = {}  # as a replica; by number, oldest first
        self._to_confirm: dict[NodeId, list[int]] = {}
        self._reports: dict[NodeId, tuple[int, bool]] = {}  # the last number, and whether it is committed

    @property
    def is_busy(self) -> bool:
        """Whether a planned failover must wait, because publishers or accepted messages are waiting."""
        return self.relay.has_waiting or self.positions.has_gathered

    # -- a replica and its primary -------------------------------------------------------------------------

    def await_answer(self, on_done: Callable[[ReplyError | None], None]) -> int:
        """Return the number for a message that this replica is about to send to its primary. `on_done` gets
        None if the primary has committed the message, and otherwise the error for the client."""
        self._number += 1
        wait_us = TIMEOUT_US + 4 * self._context.settings.raft.round_trip_us
        if len(self._context.topology.shards) > 1:  # the primary may wait for a shard that is down
            wait_us = max(wait_us, self.relay.timeout_us + COMMIT_US)
        self._unanswered[self._number] = _Unanswered(self._context.host.now_us() + wait_us, on_done)
        return self._number

    def answer(self, replica: NodeId, number: int, is_committed: bool) -> None:
        """Send a replica the result of its message, which is either committed or was not executed."""
        self._send(replica, b"%b %d" % (b"published" if is_committed else b"refused", number))

    def _on_answer(self, number: int, error: ReplyError | None) -> None:
        if (waiting := self._unanswered.pop(number, None)) is not None:
            waiting.on_done(error)

    def on_slow_tick(self, now_us: int) -> None:
        for number in [number for number, one in self._unanswered.items() if now_us >= one.deadline_us]:
            self._on_answer(
                number, InDoubt("The primary did not answer; the message may have been published")
            )

    def on_message(self, sender: NodeId, body: bytes) -> None:
        word, *rest = body.split(b" ")
        numbers = [number for number in map(strict_integer, rest) if number is not None]
        if word == b"confirmed":
            self.relay.on_confirmed(shard_of(sender), numbers)
        elif word == b"published" and numbers:
            self._on_answer(numbers[0], None)
        elif word == b"refused" and numbers:
            self._on_answer(numbers[0], ClusterDown("The shard has no serving primary"))
        elif word == b"checked" and numbers:
            self.relay.on_checked(Offset(numbers[0]))
        elif word == b"ask":
            self.relay.on_ask(sender)
        elif word in (b"lost", b"suspected") and numbers:
            self._on_report(sender, numbers[0], is_certain=word == b"lost")

    # -- messages and reports of other shards --------------------------------------------------------------

    def _confirm(self, sender: NodeId, number: int) -> None:
        """Confirm a message or report that this shard has committed."""
        if not self._to_confirm:
            self._context.host.call_soon(self._send_confirmations)
        self._to_confirm.setdefault(sender, []).append(number)

    def _send_confirmations(self) -> None:
        by_sender, self._to_confirm = self._to_confirm, {}
        for sender, numbers in by_sender.items():
            self._send(sender, b" ".join([b"confirmed", *(b"%d" % number for number in numbers)]))

    def _on_report(self, sender: NodeId, number: int, *, is_certain: bool) -> None:
        known = self._reports.get(sender)
        if known == (number, True):
            self._confirm(sender, number)
        elif known != (number, False) and self._context.served_term() is not None:
            self._reports[sender] = number, False
            self._service.record_loss(is_certain, partial(self._on_loss_recorded, sender, number))
        elif known != (number, False) and not (is_certain or self._context.is_primary):
            self._reports[sender] = number, False
            self._service.disconnect_subscribers()

    def _on_loss_recorded(self, sender: NodeId, number: int, is_committed: bool) -> None:
        if is_committed:
            self._reports[sender] = number, True
            self.positions.on_loss_recorded(shard_of(sender))
            self._confirm(sender, number)
        else:
            self._reports.pop(sender, None)

    def on_lanes_lost(self) -> None:
        self._reports.clear()
