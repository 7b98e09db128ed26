"""A client's session: its identity, and the parts that handle its commands (see this package's docstring).

The session creates the parts and receives the events that concern several of them: input, replies, logins,
and the loss of lanes. When the lanes are lost (step-down, engine crash), each command in flight gets an
error: INDOUBT if it may have written, TRYAGAIN for a read.

A bug in a `contained` method closes only this connection (front/clients/client_errors.py).
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.errors import ClientRefused
from azimuth.cluster.front.clients.client_errors import call_for, contained
from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.clients.close_reasons import LOST_TOO_OFTEN, CloseReason
from azimuth.cluster.front.clients.connection_record import ConnectionRecord
from azimuth.cluster.front.clients.memory_meter import GROWTH_BYTES_MIN, FlowControl, MemoryMeter
from azimuth.cluster.front.commands.tracking_redirect import Relay
from azimuth.cluster.front.forwarding.protocol import OtherNode, returned_reply
from azimuth.cluster.front.lanes.arrival_order import Release
from azimuth.cluster.front.lanes.lane import Blocking, ClientLane
from azimuth.cluster.front.native.admission import RecordChange
from azimuth.cluster.front.native.core import CachedReply
from azimuth.cluster.front.native.path import CONNECTION_CLOSING, greeting
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import COMMAND_BYTES_MAX, Command
from azimuth.cluster.front.session.blocking_timeout import BlockingTimeout
from azimuth.cluster.front.session.cached_replies import SWITCHING_COMMANDS, fields_set_by, without_client_id
from azimuth.cluster.front.session.client_order import ClientOrder
from azimuth.cluster.front.session.closing import Closing
from azimuth.cluster.front.session.command_queue import BUFFERED_BYTES_MAX, CommandQueue
from azimuth.cluster.front.session.dispatcher import Dispatcher
from azimuth.cluster.front.session.host import SessionHost, Transport
from azimuth.cluster.front.session.lane_selector import LaneSelector
from azimuth.cluster.front.session.native_link import NativeLink
from azimuth.cluster.front.session.node_commands import NodeCommands
from azimuth.cluster.front.session.output import Output, SocketTransport
from azimuth.cluster.front.session.pipeline import Pipeline, Probe, Stall
from azimuth.cluster.front.session.pipeline_writes import PipelineWrites
from azimuth.cluster.front.session.pubsub import Subscriptions
from azimuth.cluster.front.session.reply_queue import Effect, ReplyQueue, lost_reply, with_watches_in_doubt
from azimuth.cluster.front.session.sender import Sender
from azimuth.cluster.front.session.state_commands import StateChange
from azimuth.cluster.front.session.subscriber import Subscriber
from azimuth.cluster.front.session.timeouts import Timeouts
from azimuth.cluster.front.session.tracking import Tracking
from azimuth.cluster.front.session.transaction_commands import TransactionCommands
from azimuth.cluster.front.session.watch import Watch
from azimuth.cluster.types import Offset, Slot

# How often forwarded reads are sent again without any reply. A read may be what ends each leader's process.
READ_RETRIES_MAX: Final = 2


class SessionBudget(Protocol):
    """The node's limit on the memory of all sessions (front/clients/memory_budget.py)."""

    flow: FlowControl

    def on_growth(self, session: Session) -> None:
        """Measure a session that may hold more memory than before."""
        ...

    def evict_if_overrun(self) -> None:
        """Disconnect clients now if they are far beyond the budget."""
        ...

    def maybe_reserve(self, session: Session, size: int) -> bool:
        """Reserve `size` bytes for a large transfer, or return False and resume the session later."""
        ...


class AnsweringHost(SessionHost, Protocol):
    def answer(self, session: Session, spec: CommandSpec, args: list[bytes]) -> bytes:
        """Return the reply to a command that the node answers without the engine, such as PING or CLUSTER
        SLOTS. Raises ReplyError if the command fails."""
        ...

    @property
    def memory_budget(self) -> SessionBudget: ...


class Session:
    """One client's connection to a node. The parts and the node's services see it as a `Client`."""

    def __init__(
        self,
        session_id: int,
        host: AnsweringHost,
        transport: Transport,
        address: str,
        command_bytes_max: int = COMMAND_BYTES_MAX,
    ) -> None:
        """Create the session. If C has admitted the client, it keeps its age, state and counters.
        `command_bytes_max` limits one command, and also a whole transaction."""
        self._host = host
        self.id = session_id
        in_c = transport.record if isinstance(transport, SocketTransport) else None
        self.connection_record = record = in_c or ConnectionRecord()
        record.id = session_id
        if not record.address:
            record.address, record.state = address, ClientRecord(user=host.users.first_user())
            record.since_us = record.received_us = host.now_us()
        self.closed = False
        self.login_ends_us = 0  # when a token login expires; 0: never
        self.may_poll = False  # without a login, it may read the routes (access/tickets/)
        self.is_psync_client = False  # it has sent PSYNC or SYNC
        self.capabilities = ""  # CLIENT CAPA
        self.no_evict = False  # only reported: the memory budget applies to every client
        self.relays: set[Relay] = set()  # of the clients that redirect their invalidations to this one
        self.farewell = b""  # makes the node that forwards this client's commands disconnect the client
        self.other_connections: list[Session] = []  # of the same forwarded client, such as for subscriptions
        self._has_sent_farewell = False
        self._read_retries = 0  # since the last reply

        budget = host.memory_budget
        self.memory = MemoryMeter(partial(budget.on_growth, self), budget.flow)
        self.output = Output(transport, self.memory, record)
        self.input = CommandQueue(transport, budget.flow, command_bytes_max, record)
        self.replies = ReplyQueue(self, self.output, PipelineWrites(self, host.now_us, self._may_write_later))
        self.pipeline = Pipeline(
            self, host, self.input, self.replies, self.output, partial(budget.maybe_reserve, self)
        )
        self.watch = Watch()
        self.tracking = Tracking(self, host, self.output)
        self.subscriber = Subscriber(self, host, self.pipeline, self.output, self.lanes_lost)
        self.lanes = LaneSelector(
            self,
            host,
            self.pipeline,
            self.watch,
            self.tracking,
            self.lanes_lost,
            cache_reply=self._cache_reply,
        )
        self.native = NativeLink(host.native_path, record)
        self.closing = Closing(
            self, host, self.pipeline, self.lanes, self.native, send_farewell=self._send_farewell
        )
        self._timeouts = Timeouts()
        self.state_change = StateChange()
        self._blocking_timeout = BlockingTimeout(host.now_us, self.native.take_blocked_us)
        sender = Sender(self, host, self.pipeline, self.lanes, self.tracking, self._blocking_timeout)
        self.node_commands = NodeCommands(
            self,
            host,
            self.pipeline,
            lanes=self.lanes,
            sender=sender,
            tracking=self.tracking,
            subscriber=self.subscriber,
            state_change=self.state_change,
            answer=partial(host.answer, self),
            cache_reply=self._cache_reply,
        )
        self.transactions = TransactionCommands(
            self,
            host,
            self.pipeline,
            lanes=self.lanes,
            sender=sender,
            node_commands=self.node_commands,
            watch=self.watch,
            tracking=self.tracking,
            subscriber=self.subscriber,
            state_change=self.state_change,
            bytes_max=command_bytes_max,
        )
        self.pipeline.handler = self._dispatcher = Dispatcher(
            self,
            host,
            self.pipeline,
            lanes=self.lanes,
            sender=sender,
            node_commands=self.node_commands,
            transactions=self.transactions,
            watch=self.watch,
            subscriber=self.subscriber,
            state_change=self.state_change,
        )
        if host.native_path is None and (order := host.server_state.order) is not None:
            self.pipeline.order = ClientOrder(
                self, host, order, self.pipeline, self.subscriber, lambda: self.transactions.current
            )

    # -- the record ----------------------------------------------------------------------------------------

    @property
    def client_id(self) -> int:
        """The client's ID as the client sees it. It is not `id` in a forwarded client's second session."""
        return self.connection_record.id

    @property
    def address(self) -> str:
        return self.connection_record.address

    @property
    def since_us(self) -> int:
        return self.connection_record.since_us

    @property
    def readonly(self) -> bool:
        return self.connection_record.readonly

    @readonly.setter
    def readonly(self, readonly: bool) -> None:
        self.connection_record.readonly = readonly

    @property
    def closes_in_doubt(self) -> bool:
        return self.connection_record.closes_in_doubt

    @closes_in_doubt.setter
    def closes_in_doubt(self, closes_in_doubt: bool) -> None:
        self.connection_record.closes_in_doubt = closes_in_doubt

    @property
    def record(self) -> ClientRecord:
        """The client's login, names and settings. Only `change_record` replaces them."""
        return self.connection_record.state

    @property
    def user(self) -> str:
        return self.connection_record.state.user

    @property
    def credentials(self) -> tuple[bytes, bytes] | None:
        return self.record.credentials

    @property
    def protocol(self) -> int:
        return self.connection_record.state.protocol

    @property
    def database(self) -> int:
        return self.connection_record.state.database

    @database.setter
    def database(self, database: int) -> None:
        self.change_record(replace(self.record, database=database))

    @property
    def name(self) -> bytes:
        """The name from CLIENT SETNAME."""
        return self.record.name

    @name.setter
    def name(self, name: bytes) -> None:
        self.change_record(replace(self.record, name=name))

    @property
    def library(self) -> Mapping[bytes, bytes]:
        """The fields from CLIENT SETINFO."""
        return self.record.library

    @library.setter
    def library(self, library: Mapping[bytes, bytes]) -> None:
        self.change_record(replace(self.record, library=library))

    def change_record(self, record: ClientRecord) -> None:
        """Replace the client's record after a command has succeeded, and update its connections. No command
        may be in flight if the user, the protocol or the database changes."""
        old = self.record
        if record == old:
            return
        self.lanes.before_record_changes(record)
        self.connection_record.state = record
        if record.user != old.user:
            self.input.set_logged_in(bool(record.user))
        shows_other_names = self._host.is_forwarding and (record.name, record.library) != (
            old.name,
            old.library,
        )
        if (record.user, record.protocol) != (old.user, old.protocol) or shows_other_names:
            self.subscriber.reconnect()
        caches = self._host.server_state.caches
        if caches is not None and (record.tracking, record.protocol) != (old.tracking, old.protocol):
            caches.on_mode_changed(self)
        if self._host.server_state.on_record_changed is not None:
            self._host.server_state.on_record_changed(self, old)
        self.lanes.on_record_changed(old)

    # -- state that depends on several parts ---------------------------------------------------------------

    @property
    def leader(self) -> OtherNode | None:
        return self.lanes.leader

    @property
    def routes_to_shards(self) -> bool:
        """Whether the client is connected to a router in front of a sharded cluster."""
        return self._host.server_state.routes_to_shards()

    def _may_write_later(self) -> bool:
        """Return whether another shard may run a write behind the oldest unanswered command."""
        has_input = self.input.buffered or self.input.has_deferred or self.native.has_unread_input
        return self.routes_to_shards and bool(has_input or Effect.WRITE in self.replies.entries[1:])

    @property
    def needs_python(self) -> bool:
        """Whether the session has state that the native path lacks, such as an open transaction."""
        binding = self.pipeline.binding
        return bool(
            self.transactions.is_in_progress
            or self.watch.is_lost
            or self.watch.is_refusal_pipelined
            or self.replies.mode.is_off
            or self.replies.mode.skips_next
            or self.output.is_backpressured
            or self.has_ended
            or not self.user
            or self.state_change.failed
            or self.closing.reason
            or (binding is not None and (binding.next_number or binding.has_redirected))
            or (self.lanes.has_settings and not (self.native.adopts_lanes and self.lanes.may_detach))
        )

    @property
    def can_use_native_path(self) -> bool:
        """Whether the native path can handle this client's next commands now."""
        if not self.pipeline.is_answered or self.needs_python:
            return False
        return not self.lanes.has_settings or self.lanes.can_detach

    @property
    def has_state_in_lanes(self) -> bool:
        """Whether the loss of the lanes affects the session. Most sessions are idle, and it does not.
        Subscriptions at this node learn of the loss by themselves (node/messages/service.py)."""
        return bool(
            self.replies
            or self.replies.lane is not None
            or self.lanes.dedicated is not None
            or self.pipeline.binding is not None
            or self.pipeline.stall is not None
            or self.closing.reason is not None
        )

    @property
    def may_block(self) -> bool:
        """Whether the client is in a blocking command, or might soon be because it has commands that have not
        started yet."""
        return self.replies.blocking is not None or self.pipeline.stall is not None

    @property
    def is_blocked(self) -> bool:
        """Whether the client waits in a blocking command, or is held back by CLIENT PAUSE."""
        node = self._host.engine_host
        is_paused = self.pipeline.stall is Stall.UNAVAILABLE and node is not None and node.is_paused
        return is_paused or self.replies.blocked_in is not None

    @property
    def awaits_output(self) -> bool:
        """Whether the client is waiting for output rather than idle: it is subscribed, blocked, a PSYNC
        client, or waits for a primary."""
        is_blocked = self.is_blocked or self.native.status.blocked or self.is_psync_client
        return self.subscriber.is_subscribed or is_blocked or self.pipeline.stall is Stall.UNAVAILABLE

    @property
    def is_ordinary(self) -> bool:
        """Whether the client is neither blocked nor subscribed, and has no state in the engine such as WATCH
        or CLIENT TRACKING."""
        in_c = self.native.status
        in_python = self.lanes.has_engine_state or self.is_blocked or self.subscriptions
        return not (in_python or in_c.blocked or in_c.watched)

    @property
    def watched(self) -> int:
        """The number of keys under WATCH."""
        return self.watch.key_count or self.native.status.watched

    @property
    def engine_links(self) -> int:
        """The number of engine connections dedicated to this client."""
        links = self.lanes.dedicated, self.subscriptions, self.tracking.relay
        return sum(link is not None for link in links)

    @property
    def flags(self) -> str:
        """The client's flags, as CLIENT LIST shows them."""
        in_c = self.native.status
        flags = {
            "O": self._host.monitors.has(self),
            "S": self.is_psync_client,
            "P": self.subscriber.is_subscribed,
            "x": self.transactions.current is not None or in_c.queued >= 0,
            "b": self.is_blocked or in_c.blocked,
            "t": self.tracking.is_on,
            "B": self.tracking.is_broadcast,
            "d": self.watch.is_lost or in_c.watch_lost,
            "r": self.readonly,
            "e": self.no_evict,
            "T": self.record.no_touch,
        }
        return "".join(flag for flag, is_set in flags.items() if is_set) or "N"

    @property
    def commands_run(self) -> int:
        """The number of the client's commands, without those that were rejected and one that blocks."""
        record = self.connection_record
        return record.commands - record.rejected - (self.is_blocked or self.native.status.blocked)

    # -- events from the I/O layer -------------------------------------------------------------------------

    @property
    def may_delay_input(self) -> bool:
        """Whether the rest of the input may be read later. It may not if the end of the connection would
        cancel a command: one that blocks, or that has waited (abandonment.py), also for a pause."""
        if self.pipeline.abandonment.is_abandoned_by_end and self.input.buffered <= BUFFERED_BYTES_MAX:
            return False
        if self.replies.blocked_in is not None:
            return False
        check_for_pause = self._host.server_state.check_for_pause
        return check_for_pause is None or not check_for_pause()

    @contained
    def receive(self, data: bytes, waiting_bytes: int = 0) -> None:
        """Handle input from the client: `data`, and `waiting_bytes` more bytes that stay in C for now."""
        if self.pipeline.stall is Stall.CLOSING:
            return
        self._timeouts.on_input()
        self.input.bytes_in += len(data) + waiting_bytes
        self.connection_record.count_input(len(data), self._host.now_us())
        if (check_for_pause := self._host.server_state.check_for_pause) is not None:
            check_for_pause()
        # The commands must see all that was committed before they arrived.
        if (fetch_progress := self._host.server_state.fetch_progress) is not None:
            fetch_progress()
        self.pipeline.feed(data, waiting_bytes)
        self.closing.on_progress()
        if self.input.lender is None:  # the native path checks that after each client's event
            self._host.memory_budget.evict_if_overrun()

    @contained
    def end_of_input(self) -> bool:
        """Handle the client's half-close of its socket, as in `… | nc host port`. Returns True if the socket
        must stay open for outstanding replies; the session then closes it later. A client in a blocking
        command is treated as disconnected, and so is a client that has had to wait (abandonment.py)."""
        stall, self.input.has_ended = self.pipeline.stall, True
        lacks_primary = stall is Stall.UNAVAILABLE and not self.lanes.awaits_leader
        if self.replies.blocked_in or lacks_primary or self.is_abandoned:
            self.lanes.close_dedicated()  # now, before another client's command can serve the blocked one
            return False
        if stall is Stall.CLOSING:
            return bool(self.replies)
        self.pipeline.run()
        return True

    @contained
    def set_backpressure(self, backpressured: bool) -> None:
        """Record that the client has stopped or resumed reading its replies. While it is not reading, none of
        its commands are executed, because their replies would have to be buffered."""
        if not backpressured:
            self.pipeline.abandonment.on_progress()  # first, so that the time of backpressure is no wait
        self.output.set_backpressure(backpressured)
        if not backpressured:
            self.pipeline.run()
        elif self.pipeline.order is not None:
            self.pipeline.order.release(0, Release.DONE)

    def connection_lost(self) -> None:
        """Release the session after the client has disconnected. Commands in flight still run, but their
        replies are dropped."""
        self.closed = True
        if self.pipeline.order is not None:
            self.pipeline.order.release(0, Release.DONE)
        steps = [self.close_relays, self.replies.clear, self.lanes.close_dedicated, self.subscriber.close]
        for step in (*steps, self.native.close):
            call_for(self, step)  # an error in one step must not leave the other connections open

    @contained
    def release_memory(self) -> None:
        """Discard the input and the state of a closed session. The session's parts refer to each other, so
        they are freed only by the garbage collector, which may not run for hours."""
        self.input.clear()
        self.replies.release_memory()
        self.transactions.forget()
        self._dispatcher.release_answered()
        self._blocking_timeout.continue_with(None)
        self.connection_record.state = replace(
            self.record, credentials=None, name=b"", library={}, tracking=()
        )

    def release_answered(self) -> None:
        """Discard the commands that were kept for a retry, if all have been answered. The memory budget does
        not count them any longer."""
        if not (self.replies or self.input.has_deferred):
            self._dispatcher.release_answered()
            self._blocking_timeout.continue_with(None)

    @contained
    def sweep(self) -> None:
        """Enforce the client's timeouts for completing a command, logging in and reading replies. A client
        that exceeds one is disconnected. The caller must call this once a second."""
        self.lanes.sweep()
        self.closing.sweep()
        self.release_answered()
        if self.pipeline.is_finished:
            if self._timeouts.count_closing_second(self.output.send_progress().sent):
                self.output.abort()
            return
        is_reading = self.pipeline.stall is None and not (
            self.output.is_backpressured or self.pipeline.awaits_memory
        )
        if self._timeouts.count_second(
            commands=self.connection_record.commands,
            incomplete_bytes=self.input.buffered if is_reading else 0,
            is_logged_in=bool(self.user) or self.may_poll,
        ):
            self.give_up(CloseReason.TIMEOUT)

    # -- the native path (native_link.py) ------------------------------------------------------------------

    @property
    def native_id(self) -> int:
        """The client's ID on the native path, or 0 if it has none."""
        return self.native.client_id

    def prepare_native_path(self) -> None:
        """Pass the client's settings to the native path, before the client switches to it.

        A dedicated lane with CLIENT TRACKING or NO-TOUCH moves too, so the caller must then switch the client
        at once. Any other lane to the local engine is closed, because the native path opens its own.
        """
        if self.lanes.is_at_primary and not self.lanes.has_settings:
            self.lanes.close_dedicated()
        lane = self.lanes.dedicated if self.lanes.is_at_leader else None
        record, binding = self.connection_record, self.pipeline.binding
        record.forwards = lane is not None and self.lanes.leader_agrees and not lane.busy
        record.is_restricted, record.is_forwarded = self.subscriber.is_restricted, bool(self.farewell)
        record.has_failed_watch = self.watch.fails_exec
        record.session_key = b"" if binding is None else binding.key
        self.native.set_greeting(self.greeting)
        if self.lanes.has_settings:
            self.native.adopt_lane(*self.lanes.detach())

    @property
    def greeting(self) -> bytes:
        """The commands that give a new lane this client's database, user and RESP version."""
        return self._greeting_for(self.record)

    def _greeting_for(self, record: ClientRecord) -> bytes:
        node = self._host.engine_host
        # A router has no lanes to an engine, but the greeting also selects the client's cached replies.
        user = (record.user or None) if node is None else node.users.engine_user(record.user)
        return greeting(record.protocol, user, record.database)

    def _cache_reply(self, name: str, command: Command, reply: bytes, before: ClientRecord) -> None:
        """Let C repeat a command of `CACHED_COMMANDS`, which has succeeded for the record `before`."""
        native_path = self._host.native_path
        if native_path is None or not native_path.serves:
            return
        fields = fields_set_by(name, command.args, self.record)
        cached = CachedReply(name, self.greeting, command.raw, reply)
        if name == "select":  # its repetition changes nothing, so C may also answer a client with a session
            native_path.core.cache_reply(cached)
        if name not in SWITCHING_COMMANDS:
            native_path.core.cache_reply(cached._replace(change=RecordChange(fields)))
        elif (
            native_path.admits_clients
            and native_path.sessionless is not None
            and (fields.password is None or native_path.sessionless.may_repeat_login(self))
            and (name != "select" or before.database != self.database)
        ):
            reply, id_at = without_client_id(reply, self.id) if name == "hello" else (reply, 0)
            change = self.native.switch_to(fields, self.greeting)
            native_path.core.cache_reply(
                CachedReply(name, self._greeting_for(before), command.raw, reply, change, id_at)
            )

    def return_to_native_path(self) -> None:
        """Switch to the native path now if that is possible, instead of at the client's next input."""
        if not self.native.can_take_back or self.lanes.has_settings or self.native.maybe_take_back():
            return
        if self.can_use_native_path:  # C may have the client already, but not its current settings
            self.prepare_native_path()

    @contained
    def restore(
        self,
        queued: Sequence[Command] | None,
        watched: Collection[bytes],
        *,
        watch_lost: bool,
        open_lane: Callable[[Callable[[], None], Blocking | None], ClientLane] | None,
    ) -> None:
        """Take over a client's transaction from the native path, before its remaining input arrives.

        `queued` holds the commands since MULTI, or is None outside a transaction. `open_lane(on_lost,
        pushes_to)` wraps the engine connection with the keys `watched` or the client's settings, if any.
        """
        if open_lane is not None:
            self.lanes.adopt(open_lane)
        if watched:
            self.watch.add(list(watched))
            self.watch.is_lost = watch_lost or (open_lane is None and not self.lanes.is_at_leader)
        if queued is not None:
            self.transactions.restore(queued)
            self.memory.add(GROWTH_BYTES_MIN)  # parsed commands are much larger than in C

    # -- the interfaces `Client` and `Listener` ------------------------------------------------------------

    @property
    def subscriptions(self) -> Subscriptions | None:
        return self.subscriber.subscriptions

    @property
    def has_ended(self) -> bool:
        return self.closed or self.input.has_client_ended

    @property
    def is_abandoned(self) -> bool:
        return self.pipeline.abandonment.is_abandoned

    def with_time_left(self, raw: bytes) -> bytes:
        return self._blocking_timeout.with_time_left(raw)

    def on_commands_requeued(self) -> None:
        self.pipeline.abandonment.on_commands_requeued()

    def on_outage(self) -> None:
        self.pipeline.on_outage()

    @property
    def only_blocks(self) -> bool:
        return self.replies.only_blocks

    @property
    def pending_request(self) -> object:
        return self.pipeline.pending_request

    @contained
    def push(self, data: bytes, *, precedes_newest_reply: bool = False) -> None:
        if not self.closed:
            self.replies.push(data, precedes_newest_reply=precedes_newest_reply)

    def wait_is_over(self, now_us: int) -> bool:
        return self.pipeline.wait_is_over(now_us)

    @contained
    def retry(self) -> None:
        self.pipeline.retry()

    @contained
    def renew_tracking(self) -> None:
        self.lanes.renew_tracking()

    @contained
    def send_invalidation(self, frame: bytes) -> None:
        # In RESP2, only the connection that has subscribed to the invalidations passes them on.
        for session in [self] if self.protocol == 3 else [self, *self.other_connections]:
            session.subscriber.send_invalidation(frame)

    # -- replies -------------------------------------------------------------------------------------------

    @contained
    def deliver(self, data: bytes, count: int) -> None:
        """Send the client `data`, which holds the replies to its `count` oldest commands in flight. If
        `count` is 0, `data` is a push message that a lane has kept in order with the replies."""
        self.closing.on_progress()
        if self._maybe_reroute(data):
            return
        data = self._dispatcher.check_reply(data, count)
        if self.closed or self.pipeline.is_finished:
            return  # closed or killed: the commands in flight have been answered
        if not count:
            if self.protocol == 3:  # HELLO 2 may have overtaken the message
                self.output.write(self.tracking.with_target_id(data))  # CLIENT REPLY does not suppress pushes
                self.tracking.on_push(data)
            self.pipeline.on_replies(b"", 0)
        elif not self._maybe_requeue_interrupted(data):
            self._read_retries = 0
            self.pipeline.on_replies(data, count)

    def _maybe_reroute(self, reply: bytes) -> bool:
        """Retry a forwarded blocking command if the node that received it is no longer the leader. That node
        reports this with a special `reply`, and has not executed the command. Returns whether the command is
        retried."""
        blocking = self.replies.blocking
        if blocking is None or not self.replies or self.leader is None or reply != self.leader.returned_reply:
            return False
        self.pipeline.dispatch_again(blocking.command)
        self.replies.clear()
        self.replies.flush_pushes()
        self.lanes_lost()
        self.pipeline.on_drained()
        return True

    def _maybe_requeue_interrupted(self, reply: bytes) -> bool:
        """Requeue a blocking command that this node has interrupted for a failover, so that it runs on the
        next primary. Returns False if the caller must send `reply` to the client instead, for example because
        the command completed before the interruption."""
        replies, blocking = self.replies, self.replies.blocking
        if blocking is None or not blocking.is_interrupted:
            return False
        replies.blocking = None
        args = blocking.command.args
        # For XREAD, `$` would now be a later ID, so the client must learn that it may have missed entries.
        if not reply.startswith(b"-UNBLOCKED") or (args[0].lower() == b"xread" and b"$" in args):
            return False
        replies.clear()
        replies.lane = None
        replies.flush_pushes()
        replies.mode.postpone_skip()
        self.pipeline.wait_for_primary(blocking.command)
        if not self.lanes.has_engine_state:
            self.lanes.close_dedicated()  # now, or the node would close thousands at once when it steps down
        return True

    # -- loss of lanes and slots ---------------------------------------------------------------------------

    @contained
    def lanes_lost(self, why: str = "") -> None:
        """Close the client's engine connections, and fail or retry its commands in flight.

        In cluster mode, writes fail with INDOUBT and the text `why`, and reads with TRYAGAIN. With cluster
        mode disabled, the first of these rules applies:

        1. If all commands are reads that were forwarded to the leader, they are retried, up to
           `READ_RETRIES_MAX` times. After that they get REFUSED.
        2. If a write of the client's pipeline may have run, writes get INDOUBT and reads get REFUSED, unless
           the client `closes_in_doubt`. No library retries these errors.
        3. The client is disconnected, so that its library sends the commands again.

        In either mode, a command that only waits for a `Probe` continues without that reply. But a bound
        connection is always closed, and its forwarder settles the commands.
        """
        self.closing.on_progress()
        if not self.lanes.is_at_leader:
            self.on_loss(CloseReason.OWN_ENGINE_LOST)
        self.close_own_lanes()
        request = self.pipeline.pending_request
        self.replies.lane = self.pipeline.pending_request = None
        if self.closed or not self.replies:
            return
        if isinstance(request, Probe) and self.pipeline.binding is None:
            self.deliver(request.on_lost(lost_reply(Effect.READ, why, self._host.cluster_enabled)), 1)
            return
        lost = with_watches_in_doubt(self.replies.entries)
        self.replies.clear()
        retryable = [entry for entry in lost if isinstance(entry, Command)]
        are_forwarded_reads = len(retryable) == len(lost) and not self._host.cluster_enabled
        reports_doubt = (Effect.WRITE in lost or self.replies.writes.has_run) and not self.closes_in_doubt
        if are_forwarded_reads and self._read_retries < READ_RETRIES_MAX:
            self._read_retries += 1
            self.replies.flush_pushes()  # or later messages would overtake them
            self.input.retry_first(retryable)
            self._resume()
        elif are_forwarded_reads:
            self._fail(LOST_TOO_OFTEN.resp() * len(lost))
        elif (self._host.cluster_enabled or reports_doubt) and self.pipeline.binding is None:
            errors = b"".join(lost_reply(entry, why, self._host.cluster_enabled) for entry in lost)
            self._fail(self.replies.writes.convert(errors, (entry is Effect.WRITE for entry in lost)))
        else:
            self.on_replies_lost()
            explains_loss = self.closing.reason not in (None, CloseReason.TEMPORARY_ERROR)
            if self.pipeline.stall is Stall.CLOSING and explains_loss:
                self.output.close()
            else:
                self.give_up_after_loss()

    @contained
    def close_own_lanes(self) -> None:
        """Close the engine connections that only this client uses, without failing its commands."""
        self.subscriber.on_lanes_lost()
        self.lanes.close_dedicated()

    @contained
    def on_engine_lost(self, why: str) -> None:
        """Handle the loss of all lanes to the local engine, after the native path has failed its commands.
        A bound connection ends. If it has lost no reply, its forwarder learns that nothing else was run."""
        self.on_loss(CloseReason.OWN_ENGINE_LOST)
        binding, is_closing = self.pipeline.binding, self.pipeline.stall is Stall.CLOSING
        self.lanes_lost(why)
        if binding is not None and not (self.closed or is_closing or binding.has_lost_replies):
            self.output.write(returned_reply(self.farewell))
            self.disconnect()

    def on_replies_lost(self) -> None:
        """Record that replies were lost, so that the client's forwarder has to settle their commands."""
        if (binding := self.pipeline.binding) is not None:
            binding.has_lost_replies = True

    def _resume(self) -> None:
        if self.pipeline.stall is None:
            self.pipeline.run()
        else:
            self.pipeline.on_drained()

    def _fail(self, errors: bytes) -> None:
        """Send the client `errors` in place of the replies that were lost."""
        self._read_retries = 0
        self._dispatcher.on_replies_lost()
        self.replies.write(errors)
        self.replies.flush_pushes()
        if self.pipeline.stall is not None:
            self.pipeline.on_drained()

    @contained
    def refuse_undone(self, undone_from: Offset, refusal: bytes) -> None:
        """Fail this client's writes in flight with the error `refusal`, if they were certainly lost when the
        engine exited.

        The caller must call this only after the engine has exited. `undone_from` is the replication offset
        from which writes never reached the Raft log. If any command in flight may have run before that
        offset, its outcome is unknown, and this method does nothing.
        """
        lane = self.replies.lane
        if lane is None or self.pending_request is not None or not lane.began_at_or_after(undone_from):
            return
        if Effect.WRITE in self.replies.entries:
            self.lanes.close_dedicated()
            entries, is_cluster = self.replies.entries, self._host.cluster_enabled
            replies = [refusal if one is Effect.WRITE else lost_reply(one, "", is_cluster) for one in entries]
            self.deliver(b"".join(replies), len(replies))

    @contained
    def on_slots_migrated(self, slots: frozenset[Slot]) -> None:
        """End the client's subscriptions to shard channels in `slots`, and invalidate its client-side cache.
        The slots have moved to another shard, so this engine will send no more messages about them."""
        self.subscriber.on_slots_migrated(slots)
        self.tracking.invalidate_all()

    # -- HELLO, AUTH and RESET -----------------------------------------------------------------------------

    def set_protocol(self, protocol: int) -> None:
        """Switch the client's RESP version. Later commands use an engine connection with that version."""
        self.change_record(replace(self.record, protocol=protocol))

    def log_in(self, user: str, credentials: tuple[bytes, bytes] | None = None) -> None:
        """Switch the user. Later commands run with that user's permissions. `credentials` are needed to log
        in at the leader of a plain cluster."""
        if credentials is not None or user != self.user:
            self.change_record(replace(self.record, user=user, credentials=credentials))

    def reset(self) -> None:
        """Restore the state of a new connection."""
        self.tracking.end_redirection()
        self.subscriber.close()
        self._host.monitors.remove(self)
        self.transactions.forget()
        self.tracking.reset()
        self.lanes.close_dedicated()
        self.change_record(ClientRecord(user=self._host.users.first_user(), library=self.library))
        self.replies.mode.is_off = self.replies.mode.skips_next = False
        self.readonly = self.no_evict = False

    # -- closing -------------------------------------------------------------------------------------------

    def give_up(self, reason: CloseReason, *, at_once: bool = False) -> None:
        self.closing.give_up(reason, at_once=at_once)

    def on_loss(self, reason: CloseReason, *, has_write: bool = False) -> None:
        """Record why a lost connection leaves commands unanswered."""
        self.closing.on_loss(reason, has_write=has_write)

    def give_up_after_loss(self) -> None:
        """Close the connection, because the reply to a command is lost."""
        self.give_up(self.closing.loss_reason)

    @property
    def refusal(self) -> ClientRefused | None:
        """The error for all commands that are not sent yet, if the client must go."""
        return self.pipeline.refusal

    def disconnect(self) -> None:
        """Close the connection without waiting for replies. A forwarder calls `give_up` instead."""
        self.pipeline.stall = Stall.CLOSING
        if self.replies:
            self.lanes_lost(CONNECTION_CLOSING)
        else:
            self.output.close()

    def abort(self) -> None:
        """Close the connection at once. No further command starts, and no reply is sent."""
        self.pipeline.stall, self.pipeline.pending_request = Stall.CLOSING, None
        self.connection_lost()
        self.output.abort()

    def disconnect_if_silent(self, reason: CloseReason = CloseReason.DISMISSED) -> None:
        """Disconnect the client, unless it has sent input that is not processed yet. Such input must be
        answered first, so that the client knows whether its command was executed."""
        if not (self.closed or self.input.buffered or self.native.has_unread_input):
            self.give_up(reason, at_once=True)

    def kill(self) -> None:
        """Disconnect the client. If it is connected through another node, ask that node to disconnect it
        too."""
        self._send_farewell()
        self.disconnect()

    def on_internal_error(self, error: Exception) -> None:
        """Close the connection without further replies, because the session's state can no longer be trusted
        after `error`. Raises `error` again if it is fatal."""
        self._host.server_state.client_errors.record(error, self.id, self.address)
        if self.closed:
            return
        self.pipeline.stall, self.pipeline.pending_request = Stall.CLOSING, None
        # A forwarder would repeat subscriptions and blocking commands, and so the error, without a limit.
        if self.pipeline.binding is None or self._dispatcher.last_may_block:
            self._send_farewell()
        self.connection_lost()
        if self.farewell:
            self.output.close()
        else:
            self.output.abort()

    def _send_farewell(self) -> None:
        if self.farewell and not self._has_sent_farewell:
            self._has_sent_farewell = True
            self.output.write(self.farewell)

    def close_relays(self) -> None:
        """Stop receiving other clients' invalidations. The engine then notifies those clients."""
        for relay in list(self.relays):
            relay.close()


def give_up_all(sessions: Iterable[Session], reason: CloseReason, *, at_once: bool = False) -> None:
    """Give up on `sessions`, which belong to one node or router, over several iterations of the event loop.

    No client's command starts until all are done, so these clients run none, and no push serves one that is
    blocked. They get no further messages either. PSYNC clients come first, because their stream continues.
    """
    if not (ordered := sorted(sessions, key=lambda one: (not one.is_psync_client, one.id))):
        return
    host = ordered[0]._host

    def give_up(session: Session) -> None:
        call_for(session, session.give_up, reason, at_once=at_once)

    host.turns.run_exclusively(host.now_us, (partial(give_up, one) for one in ordered))
    for session in ordered if host.turns.holds_commands else ():
        session.subscriber.drops_messages = True
        host.monitors.remove(session)
