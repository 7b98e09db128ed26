"""A client's commands that have been received but not dispatched."""

from collections import deque
from collections.abc import Sequence
from typing import Final, Protocol

from azimuth.cluster.front.clients.connection_record import ConnectionRecord
from azimuth.cluster.front.clients.memory_meter import FlowControl
from azimuth.cluster.front.lanes.arrival_order import Release
from azimuth.cluster.front.protocol.resp import (
    ARGUMENT_OVERHEAD_BYTES,
    Command,
    CommandParser,
    CommandTooLarge,
    ParserLimits,
)
from azimuth.cluster.front.session.host import Transport

# Above this, the socket of a stalled client is not read. As FORWARDED_BYTES_MAX in thread.c.
TRANSACTION_MARGIN_BYTES = 7 << 19  # of the budget, for the input that waits behind a transaction
BUFFERED_BYTES_MAX: Final = 1 << 20
# The same for a client in a blocking command. Its disconnect arrives behind its input, and until the node
# sees it, a pop can take an element. As BLOCKED_BYTES_MAX in thread.c. It also applies just after a pause of
# a forwarder, because it exceeds what the socket buffers of a client that has gone can still hold.
BLOCKED_BYTES_MAX: Final = 16 << 20

# Limits before login, as in Valkey: enough for AUTH and HELLO, but too small to exhaust memory.
BEFORE_AUTH: Final = ParserLimits(
    args_max=10,
    bulk_bytes_max=16 << 10,
    inline_bytes_max=16 << 10,
    query_bytes_max=1 << 20,
    command_bytes_max=64 << 10,
)


class Lender(Protocol):
    """The native path, which keeps a client's input until the session borrows it (native_client.py)."""

    @property
    def can_continue(self) -> bool:
        """Whether C can run the client's next command once the borrowed commands are answered."""
        ...

    @property
    def has_client_ended(self) -> bool:
        """Whether C has read the end of the input of a client that the session has."""
        ...

    def lend(self, size_max: int, *, is_inside_command: bool) -> bytes:
        """Remove and return the next run of commands, which has at most `size_max` bytes."""
        ...

    def on_progress(self) -> None:
        """Check soon whether C can continue with this client, or with others that wait for its commands."""
        ...

    def release(self, unsent_bytes: int, release: Release) -> None:
        """Let the commands of other clients run that wait for this input (order_release.py)."""
        ...


class CommandQueue:
    """The receiving side of a client's connection. Commands leave it in this order: the held command, the
    commands to retry, the unparsed input, and then the input that waits in C."""

    def __init__(
        self, transport: Transport, flow: FlowControl, command_bytes_max: int, record: ConnectionRecord
    ) -> None:
        self.held: Command | None = None  # was dispatched, could not start, and will be dispatched again
        self.bytes_in = 0  # the end of the input that the session has been given or announced
        self.has_ended = False  # the client has closed its sending side, and no further input follows
        self.lender: Lender | None = None  # set if the native path has the socket
        self.waiting_bytes = 0  # the input that the lender has announced and still keeps
        self._record = record
        self._transport = transport
        self._flow = flow
        self.transaction_bytes = 0  # the memory of the open transaction, which leaves less for a command
        self._limits = ParserLimits(command_bytes_max=command_bytes_max)
        self._parser = CommandParser(self._limits if record.state.user else BEFORE_AUTH, in_steps=True)
        self._retries: deque[Command] = deque()
        self.is_reading_paused = False

    @property
    def has_client_ended(self) -> bool:
        """Whether the client has closed its sending side. Unless `has_ended`, C still withholds some of its
        input, which may wait for the commands of other clients."""
        return self.has_ended or (self.lender is not None and self.lender.has_client_ended)

    @property
    def buffered(self) -> int:
        """The number of received bytes that have not been parsed into commands yet."""
        return self._parser.buffered + self.waiting_bytes

    @property
    def missing_bytes(self) -> int:
        """The number of bytes that the client has announced for an incomplete argument, and not sent yet."""
        return self._parser.missing_bytes

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory of the input that has not been dispatched, except for that in C."""
        return self._parser.memory_bytes + sum(
            2 * len(command.raw) + ARGUMENT_OVERHEAD_BYTES * len(command.args) for command in self.deferred
        )

    @property
    def deferred(self) -> Sequence[Command]:
        """The commands that wait to be dispatched again."""
        return self._retries if self.held is None else (self.held, *self._retries)

    @property
    def has_deferred(self) -> bool:
        """Whether a command waits to be dispatched again."""
        return self.held is not None or bool(self._retries)

    @property
    def has_more_to_parse(self) -> bool:
        """Whether `parse_next` stopped in the middle of a long command, and can continue without input."""
        return self._parser.has_more

    def feed(self, data: bytes, waiting_bytes: int = 0) -> None:
        """Add `data` to the input, and record that `waiting_bytes` more bytes wait in C."""
        self._parser.feed(data)
        self.waiting_bytes += waiting_bytes

    def peek(self, start: int, end: int) -> bytes:
        """Return a part of the input that has not been parsed into commands yet, except for that in C."""
        return self._parser.peek(start, end)

    def maybe_borrow(self, *, may_leave_to_c: bool) -> bool:
        """Take the next run of the waiting input, after `parse_next` has used up the last one. Returns False
        if that input is left to C instead."""
        assert self.lender is not None, "only a lender announces input"
        is_inside_command = self._parser.buffered > 0
        if may_leave_to_c and not is_inside_command and self.lender.can_continue:
            return False
        run = self.lender.lend(self.waiting_bytes, is_inside_command=is_inside_command)
        self.waiting_bytes = self.waiting_bytes - len(run) if run else 0  # a closed connection has no input
        self._parser.feed(run)
        return True

    def clear(self) -> None:
        """Discard all commands and input."""
        self.held, self.waiting_bytes = None, 0
        self._retries.clear()
        self._parser = CommandParser(BEFORE_AUTH, in_steps=True)

    def set_logged_in(self, is_logged_in: bool) -> None:
        """Apply the parser limits for a client that is, or is not, logged in."""
        self._parser.limit(self._limits if is_logged_in else BEFORE_AUTH)

    def set_command_bytes_max(self, command_bytes_max: int, *, is_logged_in: bool) -> None:
        """Change the limit on the size of a command, for all input that has not been parsed yet."""
        self._limits = ParserLimits(command_bytes_max=command_bytes_max)
        self.set_logged_in(is_logged_in)

    def take_deferred(self) -> Command | None:
        """Remove and return the held command, or else the oldest command to retry. Returns None if there is
        neither."""
        command, self.held = self.held, None
        if command is None and self._retries:
            return self._retries.popleft()
        return command

    @property
    def transaction_memory_bytes_max(self) -> int:
        """The memory that the client's transaction may take without the client being disconnected."""
        bytes_max = self._flow.command_memory_bytes_max
        return bytes_max - min(TRANSACTION_MARGIN_BYTES, bytes_max // 4)

    def parse_next(self) -> Command | None:
        """Parse the next command. Returns None if it is incomplete. Raises CommandTooLarge if it was skipped,
        and ProtocolError if the input is not RESP."""
        bytes_max = self._flow.command_memory_bytes_max
        # A transaction counts twice, so that the command still fits when it is copied for the queue.
        self._parser.memory_bytes_max = max(bytes_max - 2 * self.transaction_bytes, bytes_max // 8)
        try:
            command = self._parser.next()
        except CommandTooLarge:
            self._record.commands += 1
            raise
        self._record.commands += command is not None
        return command

    def retry_first(self, commands: Sequence[Command]) -> None:
        """Queue `commands` to be dispatched again, ahead of all others."""
        if self.held is not None:
            self._retries.appendleft(self.held)
            self.held = None
        self._retries.extendleft(reversed(commands))

    def update_reading(self, *, is_stalled: bool, must_see_end: bool, awaits_memory: bool) -> None:
        """Pause reading from the socket while the client `awaits_memory`, or is stalled and has too much
        unparsed input. That limit is higher if the node `must_see_end` of the connection behind the input."""
        bytes_max = BLOCKED_BYTES_MAX if must_see_end else BUFFERED_BYTES_MAX
        is_full = awaits_memory or (is_stalled and self.buffered > bytes_max)
        if is_full and not self.is_reading_paused:
            self.is_reading_paused = True
            self._transport.pause_reading()
        elif self.is_reading_paused and not is_full:
            self.is_reading_paused = False
            self._transport.resume_reading()
