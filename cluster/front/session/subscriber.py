"""A client's subscribe and unsubscribe commands. They run on a separate connection (front/session/pubsub.py),
and never together with other commands, so that their confirmations keep their place among other replies.

Confirmations may wait for a commit, so consecutive commands are pipelined. Celery, for example, does not
await its confirmations, and would miss a result if earlier UNSUBSCRIBE commands delayed its SUBSCRIBE.

A command whose connection is lost is sent again, and then also gets the messages that the new primary has
published in the meantime (front/forwarding/message_batches.py). If it cannot be executed in the end, the
client gets an error and is disconnected (state_commands.py), because most clients subscribe again only on a
new connection.

After AZIMUTH.SUBSCRIBE, the client is a forwarder. It gets whole batches
(front/forwarding/message_batches.py), and its connection ends when this node stops serving as the primary.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.errors import ClientRefused, Err, ReplyError, TryAgain
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.commands.tracking_redirect import CHANNEL, as_message
from azimuth.cluster.front.forwarding.message_batches import (
    Batch,
    BatchLane,
    BatchReceiver,
    Resumption,
    parse_resumption,
)
from azimuth.cluster.front.protocol.channel_patterns import matches
from azimuth.cluster.front.protocol.command_table import CommandSpec, unknown_command
from azimuth.cluster.front.protocol.resp import OK, Command, encode_command
from azimuth.cluster.front.session.host import Route, SessionHost
from azimuth.cluster.front.session.output import Output
from azimuth.cluster.front.session.pipeline import Pipeline, Stall
from azimuth.cluster.front.session.pubsub import Subscriptions
from azimuth.cluster.front.session.reply_queue import Effect
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import Slot

RETRY_US: Final = 10_000_000  # how long a command is sent again, or waits for an election in a plain cluster
_PIPELINED: Final = frozenset({b"subscribe", b"psubscribe", b"unsubscribe", b"punsubscribe"})  # no slots


@dataclass(slots=True)
class _InFlight:
    """A subscribe or unsubscribe command that has been sent, and its confirmations so far."""

    command: Command
    expected: int
    for_exec: OnReply | None  # receives the confirmations of a command in a transaction
    received: list[bytes] = field(default_factory=list)


class Subscriber:
    """The pub/sub state of one client, and the `SubscriptionOwner` of its subscriptions."""

    def __init__(
        self,
        client: Client,
        host: SessionHost,
        pipeline: Pipeline,
        output: Output,
        on_confirmation_lost: Callable[[], None],
    ) -> None:
        """Create the state of a client without subscriptions. `on_confirmation_lost` is called if the
        connection closes while a transaction waits for a confirmation."""
        self.subscriptions: Subscriptions | None = None  # None until the first pub/sub command
        self.drops_messages = False  # the client is about to be disconnected
        self._client = client
        self._host = host
        self._pipeline = pipeline
        self._replies = pipeline.replies
        self._output = output
        self._on_confirmation_lost = on_confirmation_lost
        self._in_flight: deque[_InFlight] = deque()  # not answered yet
        self._answered: list[_InFlight] = []  # since the last `on_idle`
        self._retry_until_us: int | None = None  # for the current command
        self._is_forwarder = False
        self._is_delayed = False  # the held command waits for a primary
        self._opened_us = self._unpaused_us = 0  # of the connection for subscriptions
        self._forwarder_waited_us = 0

    @property
    def is_subscribed(self) -> bool:
        return self.subscriptions is not None and self.subscriptions.count > 0

    @property
    def is_restricted(self) -> bool:
        """Whether the client has subscriptions and uses RESP2. In that state Redis allows only a few
        commands."""
        return self.is_subscribed and self._client.protocol == 2

    @property
    def is_reconnecting(self) -> bool:
        """Whether the connection to the engine was lost, and the subscriptions are not restored yet."""
        return self.subscriptions is not None and self.subscriptions.lost

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory of the subscriptions, and of the arguments and confirmations of the
        commands in flight."""
        size = 2 * sum(one.command.parsed_bytes for one in self._in_flight)
        return size + (0 if self.subscriptions is None else self.subscriptions.memory_bytes)

    @property
    def unconfirmed_bytes(self) -> int:
        """The size of the subscribe and unsubscribe commands in flight."""
        return sum(len(one.command.raw) for one in self._in_flight) if self._in_flight else 0

    @property
    def _has_paused(self) -> bool:
        """Whether this node or router has paused the subscriptions. A forwarder ends its own pause."""
        return self.subscriptions is not None and self.subscriptions.is_paused and not self._is_forwarder

    # -- commands ------------------------------------------------------------------------------------------

    def execute(self, command: Command, spec: CommandSpec) -> None:
        """Send a subscribe or unsubscribe command, and stall the pipeline until it is confirmed."""
        if self._pipeline.maybe_hold_until_drained(command):
            return
        until_us, self._retry_until_us = self._retry_until_us or self._host.now_us() + RETRY_US, None
        slot = spec.slot(command.args)
        route = self._host.route(slot, write=False, readonly=slot is not None)  # a replica serves both kinds
        if route is not Route.WAIT and self.is_reconnecting:
            assert self.subscriptions is not None
            self.subscriptions.renew(*self._host.engine_for_link(self._client), self._client.protocol)
            if self._pipeline.stall is Stall.CLOSING:
                return  # they could not be resumed
            if self._pipeline.refusal is not None:
                raise ClientRefused(self._pipeline.refusal.text)
        if route is Route.WAIT or self.is_reconnecting:
            state = self._host.server_state
            is_plain = not (self._host.cluster_enabled or state.routes_to_shards())
            if is_plain and not state.is_unavailable() and self._host.now_us() < until_us:
                self._pipeline.restart_wait()  # an election may take longer than a command's usual wait
            self._pipeline.wait_for_primary(command)
            self._is_delayed = True
        elif not self._pipeline.maybe_hold_for_order(command, None):
            self._pipeline.end_wait()
            self._send(command, None)
            self._is_delayed = False
            self._replies.add(Effect.READ)
            self._replies.lane = None  # no lane carries this reply
            if not _can_be_pipelined(command):
                self._pipeline.stall_until_drained()
        self._retry_until_us = until_us

    def maybe_follow(self, command: Command) -> bool:
        """Send or hold `command` if subscribe or unsubscribe commands are in flight. Returns False if there
        are none."""
        if not self._in_flight:
            return False
        has_error_queued = len(self._replies) > len(self._in_flight)
        # A paused connection would drop the messages that must precede the confirmation of a new UNSUBSCRIBE.
        is_after_pause = self._has_paused and self._pipeline.last_input_us > self._opened_us
        if (
            has_error_queued
            or is_after_pause
            or (self._host.engine_host is not None and self._host.engine_host.holds_all)
            or self._replies.mode.is_suppressing
            or not _can_be_pipelined(command)
        ):
            self._pipeline.hold(command, Stall.DRAIN)
        else:
            self._send(command, None)
            self._replies.add(Effect.READ)
        return True

    def execute_in_transaction(self, command: Command, on_done: OnReply) -> None:
        """Run a subscribe or unsubscribe command of a transaction. `on_done` receives its confirmations,
        which become part of the reply to EXEC. If the command cannot run, the connection is closed after
        that reply."""
        try:
            if self.is_reconnecting or self._host.route(None, write=False, readonly=True) is Route.WAIT:
                raise TryAgain("The connection for subscriptions is being restored")
            self._send(command, on_done)
        except ReplyError as error:
            is_forwarded = self._host.is_forwarding  # then the later commands are answered too
            self._client.give_up(CloseReason.MESSAGES_MISSED if is_forwarded else CloseReason.TEMPORARY_ERROR)
            on_done(error.resp())

    def resume_for_forwarder(self, command: Command) -> None:
        """Answer AZIMUTH.SUBSCRIBE, or hold it. Raises Err if it is invalid, and TryAgain if this node is
        not the primary."""
        if self._host.server_state.batches is None:
            raise unknown_command(command.args[:1])
        resumption = parse_resumption(command.args)
        if self.subscriptions is not None and self._is_forwarder:
            self._replies.add_reply(OK)
            self.subscriptions.unpause()
            return
        if self.subscriptions is not None:
            raise Err("this command must precede all subscriptions of a connection")
        if self._pipeline.maybe_hold_until_drained(command):
            return
        route = self._host.route(None, write=False, readonly=True)
        if route is Route.WAIT:
            self._pipeline.wait_for_primary(command)
            return
        if route is not Route.PRIMARY:
            raise TryAgain("This node is not the shard's primary")
        engine, user = self._host.engine_for_link(self._client)
        self._is_forwarder, self._forwarder_waited_us = True, resumption.waited_us
        self._replies.add_reply(OK)
        self.subscriptions = Subscriptions(self, resumption)
        self.subscriptions.renew(engine, user, self._client.protocol)

    def _send(self, command: Command, for_exec: OnReply | None) -> None:
        """Send a command on the pub/sub connection, which is opened if needed."""
        if self.subscriptions is None:
            engine, user = self._host.engine_for_link(self._client)
            self.subscriptions = Subscriptions(self, Resumption())
            self.subscriptions.renew(engine, user, self._client.protocol)
        self.subscriptions.prepare_filter(command.args)
        expected = self.subscriptions.expected(command.args[0].lower(), command.args[1:])
        self._in_flight.append(_InFlight(command, expected, for_exec))
        self.subscriptions.send(encode_command(command.args))

    # -- messages from the node ----------------------------------------------------------------------------

    def send_invalidation(self, frame: bytes) -> None:
        """Send the client an invalidation that another client has redirected to it. A RESP2 client receives
        it only if it has subscribed to the invalidation channel."""
        if self._client.protocol == 3:
            self._client.push(frame)
        elif self.subscriptions is not None and self.subscriptions.has_channel(CHANNEL):
            self._client.push(as_message(frame))

    def publish_from_node(self, channel: bytes, message: bytes) -> None:
        """Send the client a message that the node itself publishes, once for each matching subscription."""
        if self.subscriptions is None:
            return
        frames = [[b"message", channel, message]] if self.subscriptions.has_channel(channel) else []
        for pattern in self.subscriptions.patterns:
            if matches(pattern, channel):
                frames.append([b"pmessage", pattern, channel, message])
        for frame in frames:
            encoded = encode_command(frame)
            self._client.push(b">" + encoded[1:] if self._client.protocol == 3 else encoded)

    # -- SubscriptionOwner ---------------------------------------------------------------------------------

    @property
    def is_cluster_client(self) -> bool:
        return self._host.cluster_enabled and not self._is_forwarder

    @property
    def foreign_slots(self) -> frozenset[Slot]:
        slots = self._host.server_state.hidden_slots
        return frozenset() if slots is None else slots.in_engine

    @property
    def waited_us(self) -> int:
        if self._is_forwarder or not self._is_delayed:
            return self._forwarder_waited_us
        # The messages before the last pause may already have been delivered.
        return max(1, self._host.now_us() - max(self._pipeline.last_input_us, self._unpaused_us))

    def open_at_own_node(
        self, engine: OpensLanes, resumption: Resumption, user: str | None, protocol: int
    ) -> BatchLane | None:
        self._opened_us = self._host.now_us()
        source, subscriptions = self._host.server_state.batches, self.subscriptions
        if source is None or self._host.is_forwarding:
            return None
        assert subscriptions is not None
        receiver = BatchReceiver(
            is_forwarder=self._is_forwarder,
            filters_messages=subscriptions.filters_messages,
            on_batch=lambda batch: call_for(self._client, subscriptions.on_batch, batch),
            on_growth=self.on_growth,
            on_closed=partial(call_for, self._client, subscriptions.on_closed),
            on_refused=partial(call_for, self._client, subscriptions.refuse),
        )
        return source.open(engine, resumption, user, protocol, receiver)

    def on_batch(self, batch: Batch) -> None:
        if self._is_forwarder and not self.drops_messages:
            self._write_push(batch.encode())

    def on_growth(self, size: int) -> None:
        self._output.memory.add(size)

    def on_messages(self, data: bytes) -> None:
        if self._is_forwarder or self.drops_messages:
            return
        if any(one.for_exec is None for one in (*self._answered[:1], *islice(self._in_flight, 1))):
            self._write_push(data)  # a message must not follow the confirmation of its UNSUBSCRIBE
        else:
            self._client.push(data)

    def _write_push(self, data: bytes) -> None:
        if not self._client.closed and self._output.admit_push(len(data)):
            self._output.write(data)

    def on_reply(self, data: bytes) -> None:
        if not self._in_flight:
            self.on_messages(data)  # the server has ended a subscription
            return
        in_flight, is_error = self._in_flight[0], data[:1] == b"-"
        in_flight.received.append(data)
        if not is_error and len(in_flight.received) < in_flight.expected:
            return
        self._answered.append(self._in_flight.popleft())
        if in_flight.for_exec is not None or self._is_forwarder:
            return
        if is_error:
            self._replies.write(data)
        else:
            self._output.write(b"".join(in_flight.received))  # sent even under CLIENT REPLY OFF

    def on_idle(self) -> None:
        self._is_delayed &= self._pipeline.stall is Stall.UNAVAILABLE  # or the command was rejected
        if self._has_paused and not (self._in_flight or self._is_delayed):
            assert self.subscriptions is not None
            self._unpaused_us = self._host.now_us()
            self.subscriptions.unpause()
        answered, self._answered = self._answered, []
        if not answered:
            return
        self._retry_until_us = self._host.now_us() + RETRY_US if self._in_flight else None
        if (for_exec := answered[0].for_exec) is not None:
            for_exec(b"".join(answered[0].received))
        elif self._replies:
            count = len(answered) if self._in_flight else len(self._replies)
            errors = [] if self._in_flight else self._replies.entries[len(answered) :]
            self._client.deliver(b"".join(one for one in errors if isinstance(one, bytes)), count)

    def on_lost(self) -> None:
        assert self.subscriptions is not None
        if not self.subscriptions.lost:
            self.subscriptions = None  # nothing was subscribed; the next command opens a connection
        elif not (self._client.closed or self._is_forwarder):
            self._host.renew_subscriptions(self._client)
        if self._in_flight and self._host.is_forwarding and not self._can_send_again:
            self._refuse_unconfirmed()
            return
        can_send_again = self._can_send_again
        in_flight, self._in_flight = self._in_flight, deque()
        if in_flight and in_flight[0].for_exec is not None:
            self._client.give_up(CloseReason.CANNOT_SETTLE)
            self._on_confirmation_lost()
        elif in_flight and self._replies:
            self._replies.clear()
            self._replies.flush_pushes()
            if can_send_again:
                self._send_again([one.command for one in in_flight])
            else:
                self._client.give_up(CloseReason.REPEATED_FAILURE)
        if self._is_forwarder:
            self._pipeline.close_when_drained()

    @property
    def _can_send_again(self) -> bool:
        """Whether the commands in flight may be sent on a new connection. They may not if they belong to a
        transaction, if they have been lost for too long, or if a later command's error waits behind them."""
        if any(one.for_exec is not None for one in self._in_flight) or self._pipeline.stall is Stall.CLOSING:
            return False
        return len(self._replies) == len(self._in_flight) and self._host.now_us() < (
            self._retry_until_us or 0
        )

    def _refuse_unconfirmed(self) -> None:
        """Answer a forwarded client's commands in flight with REFUSED, and give up on the client. A closed
        connection alone would make its library repeat the writes of the same pipeline or transaction."""
        error = ClientRefused.because(CloseReason.MESSAGES_MISSED.text).resp()
        self._client.give_up(CloseReason.MESSAGES_MISSED)
        if self._pipeline.is_finished:  # it is another forwarder's connection, which is closed at once
            self._in_flight, self._answered = deque(), []
        while self._in_flight:
            self.on_reply(error)
        self.on_idle()

    def _send_again(self, commands: list[Command]) -> None:
        """Hold commands whose confirmations were lost until the next tick."""
        if self._replies.mode.skips_current:
            self._replies.mode.postpone_skip()
        self._pipeline.commands.retry_first(commands[1:])
        self._pipeline.hold(commands[0], Stall.UNAVAILABLE)
        self._is_delayed = True

    def on_refused(self) -> None:
        awaits_confirmation = bool(self._in_flight or self._answered)
        if awaits_confirmation and self._host.is_forwarding:
            self._refuse_unconfirmed()
            self.close()
            return
        self.close()
        self._client.give_up(CloseReason.MESSAGES_MISSED, at_once=awaits_confirmation)

    # -- events of the session -----------------------------------------------------------------------------

    def on_slots_migrated(self, slots: frozenset[Slot]) -> None:
        """End the subscriptions to shard channels in `slots`, which now belong to another shard."""
        if self.subscriptions is not None:
            self.subscriptions.end_channels(lambda channel: key_slot(channel) in slots)

    def reconnect(self) -> None:
        """Close the pub/sub connection, and subscribe again on a new one as soon as possible."""
        if self.subscriptions is not None and not self.subscriptions.lost:
            self.subscriptions.on_closed()

    def on_server_replaced(self) -> None:
        """Move the subscriptions, because their connection leads to a node that is no longer the primary."""
        self.reconnect()

    def on_lanes_lost(self) -> None:
        """Reconnect, because the session has lost all its connections. Unless it forwards, the session
        itself then fails a transaction that waits for a confirmation."""
        if self._in_flight and self._in_flight[0].for_exec is not None and not self._host.is_forwarding:
            self._in_flight.clear()
            self._client.give_up(CloseReason.CANNOT_SETTLE)
        self.reconnect()

    def close(self) -> None:
        """End all subscriptions without confirmations."""
        self._in_flight, self._answered, self._is_forwarder = deque(), [], False
        if self.subscriptions is not None:
            self.subscriptions.end()
            self.subscriptions = None


def _can_be_pipelined(command: Command) -> bool:
    """Return whether the number of a command's confirmations is known, and no node can redirect it."""
    return len(command.args) > 1 and command.args[0].lower() in _PIPELINED
