"""Flow control for one client connection: parses commands, dispatches them in order, and sends replies in
order.

`_inflight` has one item per command whose reply has not been sent: a `Mark` that records whether it may have
written, the command itself if it can be retried, or the front's own reply. A `Stall` holds back further
commands: until earlier ones are answered, until there is a primary, or until the client's next turn
(front/engine/work_budget.py). While a client does not read its replies, none of its commands is executed.

`Session` decides what each command does.
"""

from abc import abstractmethod
from collections import deque
from collections.abc import Callable
from enum import Enum, IntEnum
from typing import NamedTuple

from azimuth.cluster.errors import ClusterDown, Loading, ReplyError
from azimuth.cluster.front.engine.client_state import Client
from azimuth.cluster.front.engine.lane import ClientLane
from azimuth.cluster.front.engine.native_path import NativePath, greeting, lost_replies
from azimuth.cluster.front.engine.work_budget import work_of
from azimuth.cluster.front.protocol.resp import (
    COMMAND_BYTES_MAX,
    Command,
    CommandParser,
    CommandTooLarge,
    ParserLimits,
    ProtocolError,
)
from azimuth.cluster.front.session.effect_limits import limit_effects
from azimuth.cluster.front.session.host import SessionHost, Transport
from azimuth.cluster.front.session.unread_replies import SendProgress, UnreadReplies
from azimuth.cluster.types import Offset

INFLIGHT_MAX = 1024
WINDOW_WORK = 2_000  # work charged for parsing one part of a command with many arguments
TURN_WORK = 2_000  # per client and turn: 125 small commands (front/engine/work_budget.py)
BUFFERED_BYTES_MAX = 1 << 20
OK = b"+OK\r\n"
PUSHED_BYTES_MAX = 8 << 20  # limit on pushed messages for a client that does not read
REST_OF_COMMAND_S = 30  # timeout for an incomplete command while no bytes arrive
WHOLE_COMMAND_S = 300  # timeout for a whole command, plus a second per WHOLE_COMMAND_BYTES_S
WHOLE_COMMAND_BYTES_S = 4 << 10
CLOSE_S = 10
LOGIN_S = 60  # timeout for logging in, if a login is required

# Limits before login, as in Valkey: enough for AUTH and HELLO, but too small to exhaust memory.
BEFORE_AUTH = ParserLimits(
    args_max=10,
    bulk_bytes_max=16 << 10,
    inline_bytes_max=16 << 10,
    query_bytes_max=1 << 20,
    command_bytes_max=64 << 10,
)


class Mark(IntEnum):
    READ = 0
    WRITE = 1


def lost_reply(mark: int | bytes | Command, why: str) -> bytes:
    """Return the reply for a command whose engine reply was lost: INDOUBT for a write, or TRYAGAIN for a
    read.

    `mark` is the command's entry in the queue of commands in flight: `Mark.WRITE` for a write, or bytes for a
    reply that the node has already computed. Such a reply is returned unchanged. Any other entry is a read.
    `why` is the error text for a write.
    """
    if isinstance(mark, bytes):
        return mark
    in_doubt, try_again = lost_replies(why)
    return in_doubt if mark == Mark.WRITE else try_again


class Stall(Enum):
    DRAIN = "drain"  # until nothing is in flight
    UNAVAILABLE = "unavailable"  # until the shard has a serving primary, or the wait times out
    TURN = "turn"  # until other clients have had their turn
    CLOSING = "closing"  # QUIT or a protocol error: nothing more is read


class Usage(NamedTuple):
    """A client's activity counters, for CLIENT LIST."""

    commands: int
    last_command: str  # a recent command, not necessarily the last
    bytes_in: int
    bytes_out: int
    seconds_idle: int


class Connection(Client):
    def __init__(
        self,
        session_id: int,
        host: SessionHost,
        transport: Transport,
        address: str,
        command_bytes_max: int = COMMAND_BYTES_MAX,
    ) -> None:
        """Create the connection. `command_bytes_max` limits one command, and also a whole transaction."""
        super().__init__(session_id, address, host.first_user())
        self.readonly = False
        self.commands = 0
        self.rejected = 0  # commands rejected before execution
        self.last_command = ""
        self.since_us = host.now_us()
        self.seconds_idle = 0
        self.bytes_in = self.bytes_out = 0
        # Sent to a forwarding node so that it disconnects the client (front/engine/forwarding.py).
        self.farewell = b""
        self._host = host
        self._transport = transport
        self._command_bytes_max = command_bytes_max
        self._limits = ParserLimits(command_bytes_max=command_bytes_max)
        self._parser = CommandParser(self._limits if self.user else BEFORE_AUTH, in_steps=True)
        self._inflight: deque[int | bytes | Command] = deque()
        self._retries: deque[Command] = deque()  # commands to retry before any new ones
        self._lane: ClientLane | None = None  # the lane of the commands in flight
        self._stall: Stall | None = None
        self._held: Command | None = None  # the command that the stall holds back
        self._wait_until_us: int | None = None
        self._paused = False
        self._backpressured = False
        self.unread_bytes = 0  # since the client stopped reading
        self._unread_push_bytes = 0  # the part of `unread_bytes` that is pushed messages
        self._unread_replies: UnreadReplies | None = None  # set during backpressure
        # Replaced by a shell that knows how much of the output has been sent.
        self.send_progress: Callable[[], SendProgress] = lambda: SendProgress(0, self.unread_bytes)
        self.overflowed = False  # disconnected for not reading
        # Messages that arrived while replies were pending, each with the number of replies that must precede
        # it.
        self._late_pushes: deque[tuple[int, bytes]] = deque()
        self._leaving = False  # close after the current reply
        self._dismissed = False  # the node is stopping: close after the next reply
        # Replaced by a shell that can hold back output, so that the last reply is sent together with the
        # close.
        self.cork: Callable[[bool], None] = lambda corked: None
        self._silent = False  # CLIENT REPLY OFF
        self._skips_next = False  # CLIENT REPLY SKIP applies to the next command
        self._skipping = False  # CLIENT REPLY SKIP applies to the current command
        self._blocks: Command | None = None  # the command in flight, if it may block
        self._may_wait_long = False
        self._unblocked = False  # CLIENT UNBLOCK was sent for that command
        self._ended = False  # the client has closed its sending side
        self._received_input = True  # bytes arrived since the last `sweep`
        self._seconds_quiet = 0  # without input, in the middle of a command
        self._seconds_begun = 0  # since the incomplete command began
        self._commands_swept = 0  # `commands` at the last `sweep`
        self._taken = 0  # work done in this turn
        self._seconds_unauthenticated = 0
        self._seconds_closing = 0  # without reading
        self._sent_closing = 0
        # If the native path has a thread, that thread owns the sockets, and bytes that arrive here are for
        # Python.
        self._native_path = (
            None if host.native_path is None or host.native_path.has_thread else host.native_path
        )
        self.native_id = 0 if self._native_path is None else self._native_path.open(self)
        self._on_native_path = False  # the native path currently receives the client's bytes
        # The protocol and user that the native path knows
        self._introduced: tuple[int, str | None] | None = None

    @property
    @abstractmethod
    def can_use_native_path(self) -> bool:
        """Whether the C fast path can handle this client's next commands. That requires no command in flight,
        and no special session state such as an open transaction."""

    @abstractmethod
    def _translate_push(self, pushed: bytes) -> bytes:
        """Translate a push message from the engine into the form that the client should receive."""

    @property
    @abstractmethod
    def gathered(self) -> list[Command] | None:
        """The commands queued since MULTI that EXEC will execute, or None outside a transaction."""

    @abstractmethod
    def _dispatch(self, command: Command) -> None:
        """Start executing a command, or hold it back. Raises ReplyError to reject it."""

    @abstractmethod
    def _refuse(self, error: ReplyError, command: Command | None = None) -> None:
        """Reply with `error` to a command that was not executed."""

    @abstractmethod
    def _on_wait_timeout(self, command: Command) -> None:
        """Clean up after a command whose wait for a primary has timed out."""

    @abstractmethod
    def _close_own_lane(self) -> None:
        """Close this client's dedicated connection to the engine, so that the engine drops its state for the
        client."""

    @abstractmethod
    def lanes_lost(self, why: str = "") -> None:
        """Fail the commands in flight because the engine no longer serves clients. Each gets an error that
        shows whether it may have been executed."""

    @property
    def buffered(self) -> int:
        """The number of received bytes that have not been parsed into commands yet."""
        return self._parser.buffered

    @property
    def is_idle(self) -> bool:
        """Whether the client has no command in flight."""
        return not self._inflight

    @property
    def may_block(self) -> bool:
        """Whether the client is in a blocking command, or might soon be because it has commands that have not
        started yet."""
        return self._blocks is not None or self._stall is not None

    @property
    def is_blocked(self) -> bool:
        """Whether the client waits in a blocking command, or is held back by CLIENT PAUSE."""
        held = self._stall is Stall.UNAVAILABLE and self._host.is_paused
        return held or (self._blocks is not None and self._may_wait_long)

    def usage(self) -> Usage:
        own = Usage(
            self.commands - self.rejected - self.is_blocked,
            self.last_command,
            self.bytes_in,
            self.bytes_out,
            self.seconds_idle,
        )
        native_path = self._host.native_path
        if native_path is None or not self.native_id or self.closed:
            return own
        count, last, bytes_in, bytes_out, last_input_us = native_path.core.taken(self.native_id)
        commands, last_command = own.commands + count, last.decode() or self.last_command
        if not native_path.has_thread:
            return own._replace(commands=commands, last_command=last_command)
        idle = (self._host.now_us() - last_input_us) // 1_000_000
        return Usage(commands, last_command, bytes_in, bytes_out, idle)

    # -- from the shell --------------------------------------------------------------------------------

    def receive(self, data: bytes) -> None:
        if self._stall is Stall.CLOSING:
            return
        self._received_input = True
        self.bytes_in += len(data)
        native_path = self._native_path
        if native_path is not None and (
            self._on_native_path or (native_path.serves and self.can_use_native_path)
        ):
            if not self._on_native_path:
                self.introduce(native_path)
            self._on_native_path = True
            native_path.receive(self.native_id, data)
        else:
            self._take(data)

    def _take(self, data: bytes) -> None:
        self._parser.feed(data)
        if self._stall is None:
            self._pump()
        else:
            self._back_pressure()

    def end_of_input(self) -> bool:
        """Handle the client's half-close of its socket, as in `… | nc host port`. Returns True if the socket
        must stay open for outstanding replies; the session then closes it later. A client in a blocking
        command is treated as disconnected."""
        is_connecting_to_leader = self.leader is not None and not self.leader.reached
        if (self._blocks and self._may_wait_long) or (
            self._stall is Stall.UNAVAILABLE and not is_connecting_to_leader
        ):
            self._close_own_lane()  # now, before another client's command can serve the blocked one
            return False
        if self._stall is Stall.CLOSING:
            return bool(self._inflight)
        self._ended = True
        if self._on_native_path and self._native_path is not None:
            self._native_path.end(self.native_id)
        elif self._stall is None:
            self._pump()
        return True

    def set_backpressure(self, backpressured: bool) -> None:
        """Record that the client has stopped or resumed reading its replies. While it is not reading, none of
        its commands are executed, because their replies would have to be buffered."""
        self._backpressured = backpressured
        self.unread_bytes = self._unread_push_bytes = 0
        self._unread_replies = (
            UnreadReplies(self.send_progress(), self._host.now_us()) if backpressured else None
        )
        if self._native_path is not None:
            self._native_path.set_backpressure(self.native_id, backpressured)
        if not backpressured and self._stall is None:
            self._pump()

    def sweep(self) -> None:
        """Enforce the client's timeouts for completing a command, logging in and reading replies. A client
        that exceeds one is disconnected. The caller must call this once a second."""
        self.check_unread()
        if self._stall is Stall.CLOSING and not self._inflight:
            sent = self.send_progress().sent
            self._seconds_closing = 0 if sent > self._sent_closing else self._seconds_closing + 1
            self._sent_closing = sent
            if self._seconds_closing >= CLOSE_S:
                self._transport.abort()  # the client does not read the remaining output
            return
        received_input, self._received_input = self._received_input, False
        self.seconds_idle = 0 if received_input else self.seconds_idle + 1
        awaits_rest = self._parser.buffered > 0 and self._stall is None and not self._backpressured
        self._seconds_quiet = self._seconds_quiet + 1 if awaits_rest and not received_input else 0
        same_command = awaits_rest and self.commands == self._commands_swept
        self._seconds_begun = self._seconds_begun + 1 if same_command else 0
        self._commands_swept = self.commands
        self._seconds_unauthenticated = 0 if self.user else self._seconds_unauthenticated + 1
        if (
            self._seconds_quiet >= REST_OF_COMMAND_S
            or self._seconds_begun >= WHOLE_COMMAND_S + self._parser.buffered // WHOLE_COMMAND_BYTES_S
            or self._seconds_unauthenticated >= LOGIN_S
        ):
            self.disconnect()

    # -- the native path (front/engine/native_path.py) ----------------------------------------------------

    def introduce(self, native_path: NativePath) -> None:
        """Pass the client's RESP version and user to the C fast path, before the client switches to that
        path."""
        identity = self.protocol, self._host.engine_user(self.user)
        if identity != self._introduced:
            self._introduced = identity
            native_path.core.introduce(self.native_id, greeting(*identity))

    def send_on_native_path(self, data: bytes) -> None:
        """Send the client replies that come from the C fast path."""
        self._transport.write(data)
        self.bytes_out += len(data)
        if self._backpressured:
            self.unread_bytes += len(data)
            self.check_unread()

    def resume_in_python(self, unread: bytes) -> None:
        """Switch this client from the C fast path back to Python. The fast path has already answered all
        commands that it accepted. `unread` is the remaining input, starting with the first command that needs
        Python."""
        self._on_native_path = False
        if self._stall is not Stall.CLOSING and not self.closed:
            self._take(unread)

    # -- from lanes and node ---------------------------------------------------------------------------

    def deliver(self, data: bytes, count: int) -> None:
        """Send the client `data`, which holds the replies to its `count` oldest commands in flight. If
        `count` is 0, `data` is a push message."""
        inflight = self._inflight
        if self.closed or (self._stall is Stall.CLOSING and not inflight):
            return  # closed or killed: the commands in flight have been answered
        if self._unblocked and count and self._requeue_unblocked(data):
            return
        if not count:
            data = self._translate_push(data)
        if data and not (count and (self._silent or self._skipping)):  # CLIENT REPLY does not suppress pushes
            self._transport.write(data)
            self.bytes_out += len(data)
            if self._backpressured:
                self.unread_bytes += len(data)
                self.check_unread()
        if count == 1:
            inflight.popleft()
        else:
            for _ in range(count):
                inflight.popleft()
        if self._late_pushes:
            self._push_late(count)
        if self._stall is not None and not inflight:
            self._on_drained()

    @property
    def waits_on_closed_lane(self) -> bool:
        """Whether the client waits for replies from an engine connection that has been closed."""
        return bool(self._inflight) and self._lane is not None and self._lane.closed

    @property
    def only_blocks(self) -> bool:
        return self._blocks is not None and self._may_wait_long and len(self._inflight) == 1

    @property
    def blocked_by(self) -> Command | None:
        return self._blocks if self.only_blocks else None

    def _requeue_unblocked(self, reply: bytes) -> bool:
        """Requeue a blocking command that this node interrupted for a failover, so that it runs on the next
        primary.

        `reply` is the engine's reply to the command. Returns True if the command was requeued. Returns False
        if the caller must send `reply` to the client instead, for example because the command completed
        before the interruption.
        """
        self._unblocked = False
        command, self._blocks = self._blocks, None
        if command is None or not reply.startswith(b"-UNBLOCKED"):
            return False
        if command.args[0].lower() == b"xread" and b"$" in command.args:
            # `$` would now be a later ID, so the client must learn that it may have missed entries
            return False
        self._inflight.clear()
        self._lane = None
        self._push_late(INFLIGHT_MAX)
        self._skips_next, self._skipping = self._skipping, False
        self._wait(command)
        return True

    def push(self, data: bytes) -> None:
        if self.closed:
            return
        if self._backpressured:
            self.unread_bytes += len(data)
            self._unread_push_bytes += len(data)
            if self._unread_push_bytes > PUSHED_BYTES_MAX:
                self._overflow()
                return
        if self._inflight and not self.only_blocks:
            # One of the commands in flight may have published this message, so their replies come first.
            self._late_pushes.append((len(self._inflight), data))
        else:
            self._transport.write(data)
        self.bytes_out += len(data)

    def _push_late(self, answered: int) -> None:
        """Send the deferred push messages whose preceding replies have all been sent. `answered` is the
        number of replies sent since the last call."""
        late = self._late_pushes
        for _ in range(len(late)):
            due, data = late.popleft()
            if due <= answered:
                self._transport.write(data)
            else:
                late.append((due - answered, data))

    def check_unread(self) -> None:
        """Disconnect the client if too many replies wait for it and it has stopped reading."""
        unread = None if self.closed else self._unread_replies
        if unread is not None and not unread.update(self.send_progress(), self._host.now_us()):
            self._overflow()

    def _overflow(self) -> None:
        self.overflowed = True
        self._unread_replies = None
        self._transport.abort()

    def refuse_undone(self, undone_from: Offset, refusal: bytes) -> None:
        """Fail this client's writes in flight with the error `refusal`, if they were certainly lost when the
        engine exited.

        The caller must call this only after the engine has exited. `undone_from` is the replication offset
        from which writes never reached the Raft log. If any command in flight may have run before that
        offset, its outcome is unknown, and this method does nothing.
        """
        lane = self._lane
        if lane is None or self.asked is not None or not lane.began_at_or_after(undone_from):
            return
        if Mark.WRITE in self._inflight:
            self._close_own_lane()
            replies = [refusal if mark == Mark.WRITE else lost_reply(mark, "") for mark in self._inflight]
            self.deliver(b"".join(replies), len(replies))

    def wait_is_over(self, now_us: int) -> bool:
        waits = self._stall is Stall.UNAVAILABLE and not self.closed
        return not waits or self._wait_until_us is None or now_us >= self._wait_until_us

    def retry(self) -> None:
        if not self.closed and self._stall is Stall.UNAVAILABLE:
            self._stall = None
            self._pump()

    def take_turn(self) -> None:
        self._taken = 0
        if self._stall is Stall.TURN:
            self._stall = None
            self._pump()

    def _on_drained(self) -> None:
        self._lane = self._blocks = None
        self._unblocked = False
        self._skipping = False
        if self._stall is Stall.CLOSING:
            self._transport.close()
        elif self._stall is Stall.DRAIN:
            self._stall = None
            self._pump()

    # -- commands --------------------------------------------------------------------------------------

    def _pump(self) -> None:
        """Parse and dispatch the client's commands until the input runs out or a command has to wait."""
        turns = self._host.turns
        turns.expect(self._parser.buffered)
        if self._dismissed and not self.closed:
            self.cork(True)
        while self._stall is None and not self.closed and not self._backpressured:
            command = self._held
            if command is None and self._retries:
                command = self._retries.popleft()
            if command is None:
                try:
                    command = self._parser.next()
                except CommandTooLarge as too_large:
                    self.commands += 1
                    self._skipping, self._skips_next = self._skips_next, False
                    self._refuse(too_large)
                    self._skipping = False
                    continue
                except ProtocolError as protocol_error:
                    self._reply(protocol_error.resp())
                    self._close_when_drained()
                    break
                if command is None and self._parser.has_more:
                    turns.spend(WINDOW_WORK)
                    self._stall = Stall.TURN
                    turns.wait(self)
                    break
                if command is None:
                    if self._ended or self._may_close:
                        self._close_when_drained()
                    break
                self.commands += 1
                if self._host.monitors and self._host.table is not None:
                    self._host.monitors.report(self, command, self.gathered, self._host.table)
            self._held = None
            if len(self._inflight) >= INFLIGHT_MAX:
                self._hold(command, Stall.DRAIN)
                break
            if self._taken >= TURN_WORK or turns.left <= 0:
                self._hold(command, Stall.TURN)
                turns.wait(self)
                break
            work = work_of(len(command.args), len(command.raw))
            self._taken += work
            turns.spend(work)
            if self._skips_next:
                self._dispatch_silently(command)
                continue
            try:
                self._dispatch(limit_effects(command))
            except ReplyError as error:
                self._refuse(error, command)
        if self._dismissed and not self.closed and self._stall not in (Stall.CLOSING, Stall.DRAIN):
            self.cork(False)
        self._back_pressure()

    def _dispatch_silently(self, command: Command) -> None:
        """Dispatch the command that follows CLIENT REPLY SKIP, and suppress its reply. The caller must ensure
        that no other command is in flight."""
        self._skips_next, self._skipping = False, True
        try:
            self._dispatch(limit_effects(command))
        except ReplyError as error:
            self._refuse(error, command)
        if self._held is not None:  # it will be dispatched again
            self._skips_next, self._skipping = True, False
        elif self._inflight:
            self._stall = self._stall or Stall.DRAIN
        else:
            self._skipping = False

    # -- waiting and answering -------------------------------------------------------------------------

    def _wait(self, command: Command) -> None:
        """Hold the command until the shard has a primary. Raises ClusterDown or Loading if the wait has timed
        out; the command has then not been executed."""
        so_far_us = self._wait_until_us
        self._wait_until_us = self._host.wait_deadline_us(so_far_us)
        if so_far_us == self._wait_until_us <= self._host.now_us():
            self._on_wait_timeout(command)
            # Standalone clients understand LOADING: the command was not executed and can be retried.
            error = ClusterDown if self._host.cluster_enabled else Loading
            raise error("The shard has no serving primary")
        self._hold(command, Stall.UNAVAILABLE)

    def _hold(self, command: Command, stall: Stall) -> None:
        self._held = command
        self._stall = stall
        if stall is Stall.UNAVAILABLE:
            self._host.add_waiting(self)

    def _reply(self, data: bytes) -> None:
        """Send a reply that the node produced without the engine, after the replies to the commands in
        flight."""
        if self._inflight:
            assert self._lane is not None
            self._inflight.append(data)
            self._lane.submit_local(self, data)
        else:
            self._write_reply(data)

    def _write_reply(self, data: bytes) -> None:
        if data and not (self._silent or self._skipping):
            self._transport.write(data)
            self.bytes_out += len(data)

    def _close_when_drained(self) -> None:
        self._stall = Stall.CLOSING
        if not self._inflight:
            self._transport.close()

    def _back_pressure(self) -> None:
        too_much = self._stall is not None and self._parser.buffered > BUFFERED_BYTES_MAX
        if too_much and not self._paused:
            self._paused = True
            self._transport.pause_reading()
        elif self._paused and not too_much:
            self._paused = False
            self._transport.resume_reading()

    def set_replies(self, mode: bytes) -> bytes:
        """Apply CLIENT REPLY ON, OFF or SKIP, and return its reply, or b"" if there is none. The caller must
        ensure that no command is in flight."""
        self._skips_next = mode == b"skip" and not self._silent
        if mode != b"skip":
            self._silent = mode == b"off"
            self._skipping = False
        return OK if mode == b"on" else b""

    def disconnect(self) -> None:
        self._stall = Stall.CLOSING
        if self._on_native_path and self._native_path is not None:
            self._native_path.disconnect(self.native_id)
        if self._inflight:
            self.lanes_lost("This connection is being closed; the write may or may not have happened")
        else:
            self._transport.close()

    def dismiss(self) -> None:
        """Mark the connection to be closed right after its next reply, because the node is shutting down.
        Closing just after a reply avoids interrupting a command, unless the client pipelines."""
        self._dismissed = True

    def disconnect_if_silent(self) -> None:
        """Disconnect the client, unless it has sent input that is not processed yet. Such input must be
        answered first, so that the client knows whether its command was executed."""
        native_path = self._host.native_path
        if self.closed or self._parser.buffered:
            return
        if (
            native_path is None
            or not native_path.has_thread
            or not native_path.core.has_unread(self.native_id)
        ):
            self.disconnect()

    @property
    def _may_close(self) -> bool:
        return self._dismissed and not self._parser.buffered

    def expel(self) -> None:
        """Disconnect the client for CLIENT KILL. If the client is connected through another node, ask that
        node to disconnect it too."""
        if self.farewell:
            self._transport.write(self.farewell)
        self.disconnect()

    def close_after_reply(self) -> None:
        """Close the connection after the current reply. Used when a client kills itself with CLIENT KILL."""
        if self._inflight:
            self._close_when_drained()
        else:
            self._leaving = True
