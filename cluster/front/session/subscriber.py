"""A client's subscribe and unsubscribe commands. They run on a separate connection to the engine
(front/engine/pubsub.py), one at a time, so that their confirmations keep their place among other replies."""

from collections.abc import Callable
from typing import NamedTuple

from azimuth.cluster.errors import ReplyError, TryAgain
from azimuth.cluster.front.commands.tracking_redirect import CHANNEL, as_message
from azimuth.cluster.front.engine.client_state import Client
from azimuth.cluster.front.engine.pubsub import Subscriptions
from azimuth.cluster.front.engine.users import OnReply
from azimuth.cluster.front.protocol.channel_patterns import matches
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.session.host import Route, SessionHost
from azimuth.cluster.front.session.output import Output
from azimuth.cluster.front.session.pipeline import Pipeline, Stall
from azimuth.cluster.front.session.reply_queue import Effect
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import Slot


class _Confirmations(NamedTuple):
    """The confirmations of a subscribe or unsubscribe command that is part of a transaction."""

    expected: int
    received: list[bytes]
    on_done: OnReply


class Subscriber:
    """The pub/sub state of one client."""

    def __init__(
        self,
        client: Client,
        host: SessionHost,
        pipeline: Pipeline,
        output: Output,
        on_confirmation_lost: Callable[[], None],
    ) -> None:
        """Create the state of a client without subscriptions. `on_confirmation_lost` is called if the
        connection closes while a command waits for its confirmation."""
        self.subscriptions: Subscriptions | None = None  # None until the first pub/sub command
        self._client = client
        self._host = host
        self._pipeline = pipeline
        self._replies = pipeline.replies
        self._output = output
        self._on_confirmation_lost = on_confirmation_lost
        self._for_exec: _Confirmations | None = None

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

    def execute(self, command: Command, spec: CommandSpec) -> None:
        """Send a subscribe or unsubscribe command, and stall the pipeline until it is confirmed."""
        if self._pipeline.maybe_hold_until_drained(command):
            return
        route = self._host.route(spec.slot(command.args), write=False, readonly=True)
        if route is Route.WAIT or self.is_reconnecting:
            self._pipeline.wait_for_primary(command)
            return
        self._pipeline.end_wait()
        for _ in range(self._send(command)):
            self._replies.add(Effect.READ)
        self._replies.lane = None  # no lane carries these replies
        self._pipeline.stall_until_drained()

    def execute_in_transaction(self, command: Command, on_done: OnReply) -> None:
        """Run a subscribe or unsubscribe command of a transaction. `on_done` receives its confirmations,
        which become part of the reply to EXEC."""
        try:
            if self.is_reconnecting or self._host.route(None, write=False, readonly=True) is Route.WAIT:
                raise TryAgain("The connection for subscriptions is being restored")
            self._for_exec = _Confirmations(self._send(command), [], on_done)
        except ReplyError as error:
            on_done(error.resp())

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

    def on_slots_migrated(self, slots: frozenset[Slot]) -> None:
        """End the subscriptions to shard channels in `slots`, which now belong to another shard."""
        if self.subscriptions is not None:
            self.subscriptions.end_channels(lambda channel: key_slot(channel) in slots)

    def reconnect(self) -> None:
        """Close the connection to the engine, and subscribe again on a new one as soon as possible."""
        if self.subscriptions is not None and not self.subscriptions.lost:
            self.subscriptions.lose()
            self._schedule_renewal()

    def on_server_replaced(self) -> None:
        """Move the subscriptions, because their connection leads to a node that is no longer the primary."""
        if self.subscriptions is not None and not self.subscriptions.lost:
            self.subscriptions.lose()
            self._on_connection_lost()

    def on_lanes_lost(self) -> None:
        self._for_exec = None
        self.reconnect()

    def close(self) -> None:
        """End all subscriptions without confirmations."""
        if self.subscriptions is not None:
            self.subscriptions.close()
            self.subscriptions = None

    def _send(self, command: Command) -> int:
        """Send a command on the pub/sub connection, opening it if needed. Returns the number of confirmations
        to expect."""
        if self.subscriptions is None:
            engine, user = self._host.engine_for_link(self._client)
            self.subscriptions = Subscriptions(
                engine,
                self._client.protocol,
                user,
                on_reply=self._on_confirmation,
                on_message=self._client.push,
                on_lost=self._on_connection_lost,
                on_refused=self._client.disconnect,
            )
        expected = self.subscriptions.expected(command.args[0].lower(), command.args[1:])
        self.subscriptions.send(command.raw)
        return expected

    def _on_confirmation(self, data: bytes) -> None:
        """Handle a confirmation, or an error that replaces all expected confirmations."""
        is_error = data[:1] == b"-"
        if (for_exec := self._for_exec) is not None:
            for_exec.received.append(data)
            if is_error or len(for_exec.received) == for_exec.expected:
                self._for_exec = None
                for_exec.on_done(b"".join(for_exec.received))
        elif self._replies and is_error:
            self._client.deliver(data, len(self._replies))
        elif self._replies:
            self._output.write(data)  # sent even under CLIENT REPLY OFF
            self._client.deliver(b"", 1)

    def _on_connection_lost(self) -> None:
        self._schedule_renewal()
        if self._for_exec is not None or (self._pipeline.stall is Stall.DRAIN and self._replies.lane is None):
            self._on_confirmation_lost()

    def _schedule_renewal(self) -> None:
        assert self.subscriptions is not None
        if not self.subscriptions.lost:
            self.subscriptions = None  # nothing was subscribed; the next command opens a connection
        elif not self._client.closed:
            self._host.renew_subscriptions(self._client)
