"""Flow control for one client: dispatches its commands in order, and stalls when one of them has to wait.

While a shard has no primary, a command waits briefly instead of failing at once. It has not been executed, so
the error that ends the wait is definite. While a client does not read its replies, none of its commands is
dispatched. What a command does is decided elsewhere (dispatcher.py).
"""

from collections.abc import Callable
from contextlib import nullcontext
from enum import Enum
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.errors import ClientRefused, ClusterDown, Loading, ReplyError
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.clients.memory_meter import GROWTH_BYTES_MIN, WRITE_COPIES
from azimuth.cluster.front.clients.work_budget import work_of
from azimuth.cluster.front.lanes.arrival_order import Release
from azimuth.cluster.front.lanes.lane import ClientLane
from azimuth.cluster.front.protocol.resp import Command, CommandTooLarge, ProtocolError
from azimuth.cluster.front.session.abandonment import Abandonment
from azimuth.cluster.front.session.command_queue import BUFFERED_BYTES_MAX, CommandQueue
from azimuth.cluster.front.session.effect_limits import limit_effects
from azimuth.cluster.front.session.host import HostAnswer, SessionHost
from azimuth.cluster.front.session.outage_wait import OutageWait
from azimuth.cluster.front.session.output import Output
from azimuth.cluster.front.session.read_window import INFLIGHT_MAX, NEW_CLIENT_REPLY_BYTES, NEW_CLIENT_WINDOW
from azimuth.cluster.front.session.reply_queue import Effect, ReplyQueue
from azimuth.cluster.front.settlement.binding import Binding
from azimuth.cluster.shard.ledger import CommandId
from azimuth.cluster.types import ShardId, Slot

WINDOW_WORK: Final = 2_000  # work charged for parsing one part of a command with many arguments
TURN_WORK: Final = 2_000  # per client and turn: 125 small commands (front/clients/work_budget.py)


class Stall(Enum):
    """The reason why a client's next command is not dispatched."""

    DRAIN = "drain"  # until nothing is in flight
    UNAVAILABLE = "unavailable"  # until the shard has a serving primary, or the wait times out
    TURN = "turn"  # until other clients have had their turn
    MEMORY = "memory"  # until the memory budget has room for a large reply
    SURPLUS = "surplus"  # until the connections that no longer fit into memory have been freed
    ORDER = "order"  # until it cannot overtake an earlier command of another client
    BORROWED = "borrowed"  # until nothing is in flight; C then continues with the input
    CLOSING = "closing"  # QUIT or a protocol error: nothing more is read


class CommandHandler(Protocol):
    """The consumer of the commands that a `Pipeline` dispatches."""

    def on_parsed(self, command: Command) -> None:
        """Observe a new command. Called once for each command, however often it is dispatched."""
        ...

    def dispatch(self, command: Command) -> None:
        """Start executing a command, or hold it. Raises ReplyError to reject it."""
        ...

    def reject(self, error: ReplyError, command: Command | None = None) -> None:
        """Reply with `error` to a command that was not executed."""
        ...

    def on_wait_timeout(self, command: Command) -> None:
        """Clean up after a command whose wait for a primary has timed out."""
        ...

    def error_after_failure(self) -> ReplyError | None:
        """Return the error for all further commands if a change of the connection's state has failed with a
        transient error. Returns None otherwise."""
        ...

    def reason_to_close(self, *, is_dismissed: bool) -> CloseReason | None:
        """Return why to close the connection now that all received commands are dispatched, or None."""
        ...


class OrderKeeper(Protocol):
    """The part of a session that keeps the order of arrival if there is no native path (client_order.py)."""

    def maybe_hold(self, command: Command, lane: ClientLane | None) -> bool: ...
    def on_progress(self) -> None: ...
    def release(self, unsent_bytes: int, release: Release) -> None: ...


class Probe:
    """A pending request that only checks a command which has not run. If the lanes are lost, the client
    stays connected, and `on_lost` converts the error for a lost read to the client's reply."""

    def __init__(self, on_lost: Callable[[bytes], bytes]) -> None:
        self.on_lost = on_lost


class Pipeline:
    """The loop that takes commands from a client's `CommandQueue`, and the stall that stops the loop."""

    handler: CommandHandler  # set by the session, because the handler needs this object first

    def __init__(
        self,
        client: Client,
        host: SessionHost,
        commands: CommandQueue,
        replies: ReplyQueue,
        output: Output,
        maybe_reserve: Callable[[int], bool],
    ) -> None:
        """`maybe_reserve(size)` must reserve memory for a large transfer. If it returns False, it must call
        `on_memory_reserved` later."""
        self.awaits_memory = False  # for a large reply, or for more of a large input
        self._maybe_reserve = maybe_reserve
        self._has_reply_reserved = False
        self._input_reserved_until = 0  # a value of `commands.bytes_in`
        self.commands = commands
        self.replies = replies
        self.stall: Stall | None = None
        self.order: OrderKeeper | None = None
        self.pending_request: object = None  # identifies the asynchronous operation that `request` started
        self.binding: Binding | None = None  # set on a forwarder's connection that numbers its commands
        self.refusal: ClientRefused | None = None  # for every command that is not sent yet (closing.py)
        self.last_input_us = 0  # every command that is not dispatched yet had arrived by then
        self.abandonment = Abandonment(client, host, commands, output)
        self._wait_clock_us = host.server_state.wait_clock_us or host.now_us
        self.outage_wait = OutageWait(
            self._wait_clock_us,
            host.server_state.outages,
            client.connection_record,
            real_us=host.now_us,
            is_idle=self._is_idle,
        )
        self._client = client
        self._host = host
        self._output = output
        self._wait_until_us: int | None = None  # the timeout of the command that waits for a primary
        self._has_input_timed_out = False  # the commands that are already received do not wait
        self._has_outage = False  # since the last reply
        self._work_in_turn = 0
        self._is_dismissed = False  # the node is stopping: close after the next reply

    @property
    def command_id(self) -> CommandId | None:
        """The name of the command that is being dispatched, if its forwarder has numbered it."""
        return None if self.binding is None else self.binding.command

    def _is_idle(self) -> bool:
        return not (self.replies or self.stall or self.commands.buffered)

    # -- the loop ----------------------------------------------------------------------------------------

    def feed(self, data: bytes, waiting_bytes: int = 0) -> None:
        """Add input from the client, and dispatch its commands unless the pipeline is stalled.
        `waiting_bytes` more bytes have arrived behind `data`, and stay in C until they are borrowed."""
        self.last_input_us = self._host.now_us()
        self._has_input_timed_out &= bool(self.commands.buffered) or self.outage_wait.is_still_sending
        self.outage_wait.on_input()
        self.replies.writes.on_input(is_idle=self._is_idle())
        if not (self.replies or self.stall):
            self.abandonment.on_new_input()
            self._has_outage = False
        self.commands.feed(data, waiting_bytes)
        if self.stall in (None, Stall.BORROWED):
            self.run()
        else:
            self.update_reading()
            self.report_progress()
        self._output.memory.add(len(data) + waiting_bytes)

    def run(self) -> None:
        """Dispatch commands until the input runs out or a command has to wait. Does nothing during a
        stall, except that it checks again whether the input can be left to C."""
        if self.stall not in (None, Stall.BORROWED):
            return
        self.stall = None
        turns = self._host.turns
        turns.expect(self.commands.buffered)
        left, began_us = turns.left, self._host.now_us()
        if self._is_dismissed and not self._client.closed:
            self._output.cork(True)
        while self._is_running:
            if self.abandonment.is_abandoned:
                self.close_when_drained()
                break
            try:
                command = self.commands.take_deferred() or self._parse_next()
            except CommandTooLarge as error:
                error.__traceback__ = None  # it is part of a reference cycle, which would keep the input
                if self.binding is not None:
                    self.binding.on_command_skipped()
                self.replies.mode.begin_command()
                self.handler.reject(error)
                self.replies.mode.skips_current = False
                continue
            if command is None:
                break
            self._start(command)
        if self._is_dismissed and not self._client.closed and self.stall not in (Stall.CLOSING, Stall.DRAIN):
            self._output.cork(False)
        turns.correct(left, self._host.now_us() - began_us)
        self.update_reading()
        self.report_progress()

    def update_reading(self) -> None:
        """Pause or resume reading from the client's socket, depending on how much of its input waits."""
        is_stalled, state = self.stall is not None, self._host.server_state
        if is_stalled and state.may_read_ahead is not None and self._client.user:
            is_stalled = not state.may_read_ahead()
        was_paused = is_stalled and state.check_for_pause is not None and state.check_for_pause()
        # Reading all long pipelines to their end could exceed the budget, which would disconnect clients.
        has_room = self.commands.buffered <= BUFFERED_BYTES_MAX or not self._output.memory.flow.is_short
        must_see_end = self.replies.blocked_in is not None or (
            was_paused and has_room and bool(self._client.user)
        )
        # A forwarder must notice that a waiting client has gone (abandonment.py), even if memory is short.
        may_be_abandoned = self.stall not in (None, Stall.TURN) and self._host.is_forwarding
        may_be_abandoned &= not self._output.memory.flow.is_nearly_full
        awaits_memory = not (must_see_end or may_be_abandoned or self._maybe_admit_input())
        self.commands.update_reading(
            is_stalled=is_stalled, must_see_end=must_see_end, awaits_memory=awaits_memory
        )

    @property
    def _is_running(self) -> bool:
        return self.stall is None and not self._client.closed and not self._output.is_backpressured

    def _parse_next(self) -> Command | None:
        """Return the client's next new command. Returns None if there is none yet, and closes the connection
        if there will be none."""
        try:
            command = self._parse_or_borrow()
            while command is not None and self.binding and self.binding.maybe_take_number(command.args):
                self._client.connection_record.commands -= 1
                command = self._parse_or_borrow()
        except ProtocolError as error:
            error.__traceback__ = None  # as for CommandTooLarge
            # After a login that has failed for an outage, the limits for clients without one are no reason.
            self.replies.add_reply((self.handler.error_after_failure() or error).resp())
            self.close_when_drained()
            return None
        if command is not None:
            if not self.replies:
                self.abandonment.on_new_command()
            self.handler.on_parsed(command)
        elif self.commands.has_more_to_parse:
            self._host.turns.spend(WINDOW_WORK)
            self._output.memory.add(GROWTH_BYTES_MIN)  # parsed arguments are larger than their encoding
            self.stall = Stall.TURN
            self._host.turns.wait(self)
        elif self.commands.waiting_bytes:
            self.stall = Stall.BORROWED
        elif self.commands.has_ended:
            self.close_when_drained()
        elif reason := self.handler.reason_to_close(
            is_dismissed=self._is_dismissed and not self.commands.buffered
        ):
            self._client.give_up(reason)
        return command

    def _start(self, command: Command) -> None:
        """Dispatch `command`, or hold it if the client has too many commands in flight or has used up its
        turn."""
        turns, mode = self._host.turns, self.replies.mode
        if not self.replies:
            self.replies.command_bytes = self._output.memory.reply_bytes = 0
        elif self._is_window_full:
            self.hold(command, Stall.DRAIN)
            return
        if (flow := self._output.memory.flow).is_exhausted and self._host.is_forwarding:
            self.hold(command, Stall.SURPLUS)
            flow.paused_clients[self._client] = partial(
                call_for, self._client, self.resume_from, Stall.SURPLUS
            )
            return
        if self._work_in_turn >= TURN_WORK or turns.left <= 0:
            self.hold(command, Stall.TURN)
            turns.wait(self)
            return
        if (expected_bytes := self._admit_read(command)) is None:
            return
        work = work_of(len(command.args), len(command.raw))
        self._work_in_turn += work
        turns.spend(work)
        self.replies.command_bytes += len(command.raw)
        if not mode.skips_next:
            self._dispatch(command)
            if expected_bytes and self.replies.lane is not None:
                self.replies.lane.expect_reply(expected_bytes)
            return
        mode.begin_command()  # the command after CLIENT REPLY SKIP runs alone
        self._dispatch(command)
        if self.commands.held is not None:
            mode.skips_next, mode.skips_current = True, False
        elif self.replies:
            self.stall = self.stall or Stall.DRAIN
        else:
            mode.skips_current = False

    def _dispatch(self, command: Command) -> None:
        # A first dispatch that takes as long as a pause holds its command, because the client may have gone.
        # A later one must not, or a command whose dispatch is always that slow would never be sent.
        pause_check = self._host.server_state.pause_checked_once if self.has_wait_deadline else nullcontext
        try:
            with pause_check():
                self.handler.dispatch(limit_effects(command, self._host.table, self.effect_bytes_max))
        except ReplyError as error:
            # A standalone client or a router sends its whole pipeline again after these errors. So the
            # commands behind this one must fail too, instead of waiting until they can run. But the other
            # shards behind a router keep serving.
            is_plain = not (self._host.cluster_enabled or self._host.server_state.routes_to_shards())
            repeats_pipeline = is_plain or self.binding is not None
            self._has_input_timed_out |= repeats_pipeline and isinstance(error, ClusterDown | Loading)
            self.handler.reject(error, command)
        if self.commands.held is None:
            self.end_wait()
        # A measurement before the dispatch would find the command neither in the input nor in flight.
        self._output.memory.add(command.parsed_bytes)

    @property
    def effect_bytes_max(self) -> int:
        """The limit on what XREADGROUP and the like may write to the log."""
        return self._output.memory.flow.effect_bytes_max

    def take_turn(self) -> None:
        self._work_in_turn = 0
        call_for(self._client, self.resume_from, Stall.TURN)
        # The input was counted as it arrived, but a transaction keeps its arguments, which are much larger.
        call_for(self._client, self._output.memory.add, GROWTH_BYTES_MIN)

    def resume_from(self, stall: Stall) -> None:
        """Continue to dispatch commands if the pipeline has this `stall`."""
        if self.stall is stall:
            self.stall = None
            self.run()

    # -- memory (front/clients/memory_budget.py) ----------------------------------------------------------

    @property
    def _is_window_full(self) -> bool:
        """Whether any command must wait, because too much is in flight."""
        replies, flow = self.replies, self._output.memory.flow
        bytes_max = GROWTH_BYTES_MIN if flow.is_short else flow.window_bytes
        return len(replies) >= INFLIGHT_MAX or replies.command_bytes >= bytes_max

    def _admit_read(self, command: Command) -> int | None:
        """Hold `command` and return None if it is a read that must wait for its window (read_window.py), or
        for memory for its reply. Otherwise return the size to assume for a large reply, or 0."""
        replies = self.replies
        in_flight, size = len(replies), replies.large_reply_bytes
        is_usual = not size and in_flight < replies.read_window > NEW_CLIENT_WINDOW
        if is_usual or not self._is_read(command):
            return 0
        if in_flight >= replies.read_window and not replies.maybe_take_extra_read():
            self.hold(command, Stall.DRAIN)
            return None
        if size and not self._has_reply_reserved and not self._maybe_reserve((in_flight + 1) * size):
            self.awaits_memory = True
            self.hold(command, Stall.MEMORY)
            return None
        self._has_reply_reserved = False
        return size or (0 if in_flight else NEW_CLIENT_REPLY_BYTES)

    def _is_read(self, command: Command) -> bool:
        try:
            return self._host.table is not None and self._host.table.lookup(command.args).is_read
        except ReplyError:
            return False

    @property
    def _next_input_bytes(self) -> int:
        """The size of the input to reserve memory for: the rest of an argument, or as much as has arrived."""
        return self.commands.missing_bytes or self.commands.buffered

    @property
    def has_input_reserved(self) -> bool:
        """Whether the node is reading a large command for which it has reserved memory."""
        commands = self.commands
        return self._is_running and commands.buffered > 0 and commands.bytes_in < self._input_reserved_until

    def _maybe_admit_input(self) -> bool:
        """Reserve memory for more input if the client is sending much. Returns whether it may be read."""
        commands = self.commands
        if commands.bytes_in < self._input_reserved_until or not commands.buffered:
            return True
        if commands.buffered + commands.missing_bytes < GROWTH_BYTES_MIN or self._client.closed:
            return True
        size = self._next_input_bytes
        copies = WRITE_COPIES if self._is_running else 1
        self.awaits_memory = self.awaits_memory or not self._maybe_reserve(copies * size)
        if not self.awaits_memory:
            self._input_reserved_until = commands.bytes_in + size
        return not self.awaits_memory

    def on_memory_reserved(self) -> None:
        """Continue the transfer for which `maybe_reserve` has returned False."""
        self.awaits_memory = False
        if self.stall is Stall.MEMORY:
            self._has_reply_reserved = True
            self.resume_from(Stall.MEMORY)
        else:
            self._input_reserved_until = self.commands.bytes_in + self._next_input_bytes
            self.update_reading()

    # -- input that waits in C (native_client.py) ---------------------------------------------------------

    def _parse_or_borrow(self) -> Command | None:
        """Parse the next command, and borrow input from C if that is needed and C cannot continue itself."""
        commands = self.commands
        while (command := commands.parse_next()) is None and commands.waiting_bytes:
            # The rest of a pipeline that has timed out must not wait again, and a dismissed client is
            # disconnected after its input. C does not know that commands have waited for a login.
            has_timed_out = self._has_input_timed_out or self.outage_wait.has_timed_out
            may_leave_to_c = not (has_timed_out or self._is_dismissed or self.abandonment.follows_slow_login)
            if commands.has_more_to_parse or not commands.maybe_borrow(may_leave_to_c=may_leave_to_c):
                break
        return command

    def report_progress(self) -> None:
        """Check whether other clients' commands may follow, and whether C can continue with this client."""
        if (observer := self.commands.lender or self.order) is not None:
            observer.on_progress()

    @property
    def is_busy(self) -> bool:
        """Whether a command that has been parsed is in flight or stalled."""
        return bool(self.replies) or self.stall not in (None, Stall.BORROWED)

    @property
    def is_answered(self) -> bool:
        """Whether all commands are answered, except those that are left to C."""
        if self.stall is Stall.BORROWED:
            return not (self.replies or self.commands.has_deferred or self._is_dismissed)
        return not (self.replies or self.stall or self.commands.buffered)

    def end_borrowing(self) -> None:
        """Forget the input that waits in C, because C continues with it."""
        if self.stall is Stall.BORROWED:
            self.stall, self.commands.waiting_bytes = None, 0
            self.update_reading()

    # -- the order of arrival (front/lanes/arrival_order.py) ---------------------------------------------

    def maybe_hold_for_order(self, command: Command, lane: ClientLane | None) -> bool:
        """Hold `command` if it could overtake another client's command, and return whether it was held.
        `lane` is its lane to the local engine, if it has one. C checks the input that it lends."""
        return self.order is not None and self.order.maybe_hold(command, lane)

    @property
    def is_in_outage(self) -> bool:
        """Whether the client's commands lack a primary, or are still at the node that this one replaces."""
        lane = self.replies.lane if self.replies else None
        is_at_former = lane is not None and lane.other_node is not None and not self._host.is_forwarding
        return self._has_outage or is_at_former

    @property
    def awaits_client_or_memory(self) -> bool:
        """Whether no command is dispatched until the client reads its replies, or memory is free."""
        return self._output.is_backpressured or self.stall is Stall.MEMORY

    def on_outage(self) -> None:
        """Record that a command lacks a primary or has lost its connection."""
        self.abandonment.on_outage()
        check_for_pause = self._host.server_state.check_for_pause
        if check_for_pause is None or not check_for_pause():  # after a pause, all commands wait for a moment
            self._leave_order()

    def _leave_order(self) -> None:
        self._has_outage = True
        if (marks := self.commands.lender or self.order) is not None:
            marks.release(0, Release.OUTAGE)

    # -- holding commands --------------------------------------------------------------------------------

    def hold(self, command: Command, stall: Stall) -> None:
        """Stall the pipeline, and dispatch `command` again when the stall ends."""
        self.commands.held = command
        self.stall = stall
        if stall is Stall.UNAVAILABLE:
            self._host.add_waiting(self._client)

    def maybe_hold_until_drained(self, command: Command) -> bool:
        """Hold `command` if earlier commands are in flight. Returns whether it was held."""
        if not self.replies:
            return False
        self.hold(command, Stall.DRAIN)
        return True

    def hold_until_retry(self, command: Command) -> None:
        """Hold `command` without a timeout. The caller must arrange a call of `retry`."""
        self.end_wait()
        self.commands.held, self.stall = command, Stall.UNAVAILABLE

    def stall_until_drained(self) -> None:
        """Dispatch no further command until those in flight are answered."""
        self.stall = Stall.DRAIN

    def dispatch_again(self, command: Command) -> None:
        """Dispatch `command` again when the current stall ends, instead of answering it."""
        self.commands.held = command
        self.replies.mode.skips_next = self.replies.mode.skips_current

    def on_replies(self, data: bytes, count: int) -> None:
        """Send the replies to the `count` oldest commands in flight, and resume if they were the last."""
        self._has_input_timed_out = False
        if count:
            self._has_outage = False
            if not self._host.server_state.routes_to_shards():  # otherwise the lane knows the shard
                self.outage_wait.on_executed(self.outage_wait.shard_of(None))
            self.abandonment.on_progress()
        self.replies.complete(data, count)
        if self.stall is None:
            self.report_progress()
        elif not self.replies:
            self.on_drained()

    def on_drained(self) -> None:
        """End a stall that waited for the commands in flight."""
        self.replies.on_drained()
        if self.stall is Stall.CLOSING:
            self._output.close()
        elif self.stall is Stall.BORROWED:
            self.run()
        else:
            self.resume_from(Stall.DRAIN)

    # -- waiting for a primary ---------------------------------------------------------------------------

    def wait_for_primary(self, command: Command, slot: Slot | None = None) -> None:
        """Hold `command` until the shard has a primary; at a router, that is the shard of `slot`. Raises
        ClusterDown or Loading if the wait has timed out; the command has then not been executed."""
        self.on_outage()
        self.wait_for_connection(command, slot)

    def wait_for_connection(
        self, command: Command, slot: Slot | None = None, *, is_local: bool = False
    ) -> None:
        """Hold `command` like `wait_for_primary`, although a primary is known. `is_local` means that it
        waits for the node's own engine, so that its timeout does not shorten the next pipeline's wait."""
        host, now_us, shard = self._host, self._wait_clock_us(), self.outage_wait.shard_of(slot)
        is_forwarded_in_plain = self.binding is not None and not host.cluster_enabled
        if is_forwarded_in_plain and host.engine_host is not None and host.engine_host.is_failing_over:
            # The forwarder would pass LOADING on before its own wait is over. The failover has a time limit,
            # and then the command runs or returns to the forwarder.
            self.restart_wait()
        if (so_far_us := self._wait_until_us) is None:
            so_far_us = now_us + self.outage_wait.time_left_us(shard, host.wait_deadline_us(None) - now_us)
        self._wait_until_us = host.wait_deadline_us(so_far_us)
        if not (self._has_input_timed_out or so_far_us == self._wait_until_us <= now_us):
            self.hold(command, Stall.UNAVAILABLE)
            return
        self.on_wait_timeout(shard, is_local=is_local)
        self.handler.on_wait_timeout(command)
        # redis-py repeats a whole pipeline after LOADING, also the commands that other shards have executed.
        has_shards = host.cluster_enabled or host.server_state.routes_to_shards()
        raise (ClusterDown if has_shards else Loading)("The shard has no serving primary")

    def on_wait_timeout(self, shard: ShardId, *, is_local: bool = False) -> None:
        """Record that a command fails because it has waited too long for `shard`."""
        self._leave_order()
        buffered = self.commands.buffered
        self.outage_wait.on_timeout(
            shard,
            has_more=not is_local and (buffered > 0 or len(self.replies) > 1),
            is_throttled=buffered > BUFFERED_BYTES_MAX or self.awaits_memory,
        )

    def restart_wait(self) -> None:
        """Give the current command a whole wait for a primary from now on."""
        self._wait_until_us = self._host.wait_deadline_us(None)

    @property
    def has_wait_deadline(self) -> bool:
        """Whether the current command has already waited for a primary."""
        return self._wait_until_us is not None

    def end_wait(self) -> None:
        """Discard the current command's timeout, so that the next wait for a primary gets a new one."""
        self._wait_until_us = None

    def wait_is_over(self, now_us: int) -> bool:
        """Return whether the wait for a primary has timed out, or no command is waiting."""
        is_waiting = self.stall is Stall.UNAVAILABLE and not self._client.closed
        return not is_waiting or self._wait_until_us is None or now_us >= self._wait_until_us

    def retry(self) -> None:
        """Dispatch the command that waits for a primary again."""
        if not self._client.closed:
            self.resume_from(Stall.UNAVAILABLE)

    # -- asynchronous operations of the node -------------------------------------------------------------

    def request(
        self,
        command: Command,
        start: Callable[[OnReply], None],
        effect: Effect = Effect.READ,
        on_reply: Callable[[bytes], bytes] = bytes,
        on_lost: Callable[[bytes], bytes] | None = None,
    ) -> None:
        """Answer `command` with the result of an asynchronous operation, which runs alone.

        `start(callback)` starts the operation, and `on_reply` converts its result to the client's reply. If
        other commands are in flight, `command` is held instead, and nothing is started. With `on_lost`, the
        operation is a `Probe`.
        """
        if self.maybe_hold_until_drained(command):
            return
        self.end_wait()
        request = self.pending_request = object() if on_lost is None else Probe(on_lost)
        self.replies.add(effect)
        self.stall_until_drained()

        def on_done(reply: bytes) -> None:
            if self.pending_request is request:
                self.pending_request = None
                self._client.deliver(on_reply(reply), 1)

        start(lambda reply: call_for(self._client, on_done, reply))

    def ask_host(
        self,
        command: Command,
        answer: HostAnswer,
        effect: Effect = Effect.READ,
        on_reply: Callable[[bytes], bytes] = bytes,
    ) -> None:
        """Answer `command` with an operation of the node that takes the client and the command's arguments.
        See `request`."""
        self.request(command, partial(answer, self._client, command.args), effect, on_reply)

    def probe(self, command: Command, answer: HostAnswer, on_reply: Callable[[bytes], bytes]) -> None:
        """Answer `command` like `ask_host`, with a `Probe` whose `on_lost` is also `on_reply`."""
        self.request(command, partial(answer, self._client, command.args), Effect.READ, on_reply, on_reply)

    # -- closing -----------------------------------------------------------------------------------------

    @property
    def is_finished(self) -> bool:
        """Whether the connection is closing and all its commands are answered."""
        return self.stall is Stall.CLOSING and not self.replies

    def close_when_drained(self) -> None:
        """Dispatch no further command, and close the connection when those in flight are answered."""
        self.stall = Stall.CLOSING
        if not self.replies:
            self._output.close()

    def dismiss(self) -> None:
        """Close the connection right after its next reply. That interrupts no command, unless the client
        pipelines."""
        self._is_dismissed = True
