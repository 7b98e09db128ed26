"""The part of a session that sends commands to the engine: it chooses the lane and handles the loss of lanes.

Simple commands of all clients share a lane. Per-connection state in the engine (WATCH, CLIENT TRACKING) and
blocking commands need a dedicated lane, the session's "own" lane. Subscriptions use a further connection
(front/engine/pubsub.py). Lanes are separate connections with no order between them, so a session waits until
nothing is in flight before it switches lanes.

When the lanes are lost (step-down, engine crash), each command in flight gets an error: INDOUBT if it may
have written, TRYAGAIN for a read.
"""

from abc import abstractmethod
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from azimuth.cluster.errors import Busy, ClusterDown, Err, ReadOnly, ReplyError
from azimuth.cluster.front.commands.script_cache import ScriptCache
from azimuth.cluster.front.commands.scripts import ABOUT_SCRIPTS, digests_in, text_in
from azimuth.cluster.front.commands.slot_scan import SlotScan
from azimuth.cluster.front.commands.tracking_redirect import CHANNEL, Relay, as_message, redirect_at
from azimuth.cluster.front.engine.cursors import CURSOR_AT
from azimuth.cluster.front.engine.forwarding import returned_reply
from azimuth.cluster.front.engine.lane import ClientLane, LoneRead, Receiver, ReplyTo, ShowsNoData
from azimuth.cluster.front.engine.pubsub import Subscriptions
from azimuth.cluster.front.engine.reply_rewriting import Noted, Rewrite, Rewritten, is_busy
from azimuth.cluster.front.protocol import command_sets
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import Command, encode_bulk, encode_command, strict_integer
from azimuth.cluster.front.session.connection import INFLIGHT_MAX, OK, Connection, Mark, Stall, lost_reply
from azimuth.cluster.front.session.effect_limits import pop_refusal, pop_size_check
from azimuth.cluster.front.session.host import HostAnswer, Route, SessionHost, SharedServerState, Transport
from azimuth.cluster.front.session.translation import at_this_port, translated
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import Slot

CONNECT_US = 5_000_000  # the timeout of a connection to the leader of a plain cluster
_CLIENT_ID = b"*2\r\n$6\r\nCLIENT\r\n$2\r\nID\r\n"
_INVALIDATE_ALL = b">2\r\n$10\r\ninvalidate\r\n_\r\n"


class _Confirming(NamedTuple):
    """The state of a subscribe or unsubscribe command that runs inside a transaction. It collects the
    engine's confirmations, and holds the callback to call when all have arrived."""

    expected: int
    confirmations: list[bytes]
    on_done: Callable[[bytes], None]


class EngineClient(Connection):
    def __init__(
        self, session_id: int, host: SessionHost, transport: Transport, address: str, command_bytes_max: int
    ) -> None:
        super().__init__(session_id, host, transport, address, command_bytes_max)
        self.server_state = SharedServerState()
        self.capabilities = ""  # CLIENT CAPA
        self.accepts_indoubt = False  # the client accepts the error INDOUBT even in a plain cluster
        self.no_evict = False  # only reported: no client is evicted for its memory in the engine
        self._own: ClientLane | None = None
        self._own_route: Route | None = None
        self._own_since_us = 0
        self._watching = False
        self._watch_lost = False
        self._watched: set[bytes] = set()  # may include keys watched before the last EXEC
        # The commands that set per-connection state in the engine, by name. They are replayed on every new
        # lane.
        self._remembered: dict[str, list[bytes]] = {}
        self._replay_failed = False  # the engine rejected that replay on the current lane
        self._confirming: _Confirming | None = None
        self._relay: Relay | None = None  # set if this client's invalidations are redirected
        self.relays: set[Relay] = set()  # relays of other clients that redirect to this one
        self._caching = b""  # a CLIENT CACHING that applies to the next command
        self._writes: Command | None = None  # an FCALL that has to wait for the end of a pause
        self.accepts_returns = False  # the forwarding node takes blocking commands back
        self._has_returned = False  # one was returned; that node then closes the connection
        self._load_refused: tuple[Command, Busy] | None = None  # its scripts could not be loaded
        self._checked_pop: Command | None = None  # an SPOP whose members fit into a log entry

    # -- forwarding to the leader (front/engine/forwarding.py) --------------------------------------------

    def _to_leader(self, command: Command, spec: CommandSpec) -> bool:
        """Forward a client's command to the leader, and return whether it was sent.

        The command is not sent in two cases:

        * It has to wait, either for the connection to the leader or for the client's earlier commands.
        * It is a blocking command that another node forwarded here, and that node supports rerouting. That
          node is then told to send it directly to the current leader.
        """
        if self.accepts_returns and "blocking" in spec.flags and spec.is_blocking:
            self._wait_until_us, self._has_returned = None, True
            self._reply(returned_reply(self.farewell))
            return False
        own = self._leader_lane(command)
        if own is None:
            return False
        receiver: Receiver = self
        raw = command.raw
        if spec.full_name in command_sets.NOTED:
            receiver = Noted(self, partial(self._remember, command, spec))
        elif spec.full_name in command_sets.OF_ALL_NODES:
            raw, rewrite = self._host.ask_leader_too(self, command.args)
            receiver = Rewritten(self, rewrite)
        elif spec.name == "info":
            receiver = Rewritten(self, partial(at_this_port, self._host))
        is_retryable = (spec.is_read and not spec.is_blocking) or spec.name == "select"
        self._inflight.append(command if is_retryable else Mark.WRITE)
        own.submit_block(receiver, self._caching + raw, skipped=bool(self._caching))
        self._use_caching(spec)
        return True

    def _maybe_reroute(self, reply: bytes) -> bool:
        """Retry a forwarded blocking command if the node that received it is no longer the leader. That node
        reports this with a special `reply`, and has not executed the command. Returns whether the command is
        retried."""
        if self.leader is None or reply != self.leader.returned_reply:
            return False
        self._held, self._skips_next = self._blocks, self._skipping
        self._inflight.clear()
        self._push_late(INFLIGHT_MAX)
        self.lanes_lost()
        self._on_drained()
        return True

    def _use_caching(self, spec: CommandSpec) -> None:
        """Consume a pending CLIENT CACHING, which applies to only one command. CLIENT subcommands do not
        consume it."""
        if spec.name != "client":
            self._caching = b""

    def _copy_to_leader(self, command: Command) -> None:
        """Send the leader a copy of a command such as CLIENT SETNAME, which this node has already answered.
        This keeps the client's session on the leader up to date. The leader's reply is discarded."""
        if self._own is not None and self._own_route is Route.LEADER:
            self._own.submit_and_discard(command.raw)

    def _leader_lane(self, command: Command) -> ClientLane | None:
        """Return this client's connection to the leader, opening it if needed. Returns None if the connection
        cannot be used yet; `command` is then held for a retry."""
        if self._must_leave(Route.LEADER, command):
            return None
        if self.leader is not None and self.leader.is_former_leader:
            if self._inflight:
                self._hold(command, Stall.DRAIN)
                return None
            self.lanes_lost()
        lane = self._own_lane(Route.LEADER)
        assert self.leader is not None, "its lane leads there"
        if not self.leader.reached:
            if self._wait_until_us is not None and self._host.now_us() < self._own_since_us + CONNECT_US:
                self._hold(command, Stall.UNAVAILABLE)  # a leader exists but is slow to accept
            else:
                self._wait(command)
            return None
        return lane if self._switch_lane(lane, command) else None

    def sweep(self) -> None:
        if self._replay_failed:
            self._own_lane_lost()  # the next command opens a new lane
        super().sweep()

    @property
    def is_ordinary(self) -> bool:
        """Whether the client is neither blocked nor subscribed, and has no state in the engine such as WATCH
        or CLIENT TRACKING."""
        special = self._remembered or self._watching or self.is_blocked or self.subscriptions
        return not special

    @property
    def watched(self) -> int:
        """The number of keys under WATCH."""
        return len(self._watched) if self._watching else 0

    @property
    def engine_links(self) -> int:
        """The number of engine connections dedicated to this client."""
        return (self._own is not None) + (self.subscriptions is not None) + (self._relay is not None)

    @property
    def engine_client(self) -> int:
        return 0 if self._own is None else self._own.client_id

    @property
    def is_at_primary(self) -> bool:
        """Whether the client has a dedicated connection to the local engine that was opened while this node
        was primary."""
        return self._own is not None and self._own_route is Route.PRIMARY

    @property
    def awaits_primary(self) -> bool:
        """Whether the client has commands in flight on a dedicated connection to the local primary engine."""
        return self._own is not None and self.is_at_primary and self._own.busy

    def blocks_in(self, slots: frozenset[Slot]) -> bool:
        """Return whether the client may be blocked on a key in one of `slots`."""
        command, table = self._blocks, self._host.table
        if command is None or not self._may_wait_long or table is None:
            return False
        return table.lookup(command.args).slot(command.args) in slots

    def lane_to_settle(self, slots: frozenset[Slot]) -> ClientLane | None:
        """Return the client's dedicated engine connection if it must be drained before `slots` are migrated.

        Returns None if that connection has no commands in flight. Also returns None if the client is only
        blocked on keys in other slots.
        """
        waits_elsewhere = self._blocks is not None and self._may_wait_long and not self.blocks_in(slots)
        return self._own if self.awaits_primary and not waits_elsewhere else None

    def lose_watch(self, slots: frozenset[Slot]) -> None:
        """Make the client's next EXEC fail if it watches a key in `slots`. Those slots are migrating to
        another shard, where this engine cannot detect changes to the keys."""
        if self._watching and any(key_slot(key) in slots for key in self._watched):
            self._watch_lost = True

    def on_slots_migrated(self, slots: frozenset[Slot]) -> None:
        """Update the client after `slots` have migrated to another shard. Its subscriptions to shard channels
        in those slots end, and its client-side cache is invalidated. This engine will send no more messages
        about those slots."""
        if self.subscriptions is not None:
            self.subscriptions.end_channels(lambda channel: key_slot(channel) in slots)
        if self._gets_invalidations:
            self._transport.write(_INVALIDATE_ALL)

    @property
    def can_be_unblocked(self) -> bool:
        """Whether the node can interrupt this client with CLIENT UNBLOCK. The client must have a blocking
        command in flight on the local primary, and its client ID in the engine must be known."""
        return self._blocks is not None and self.engine_client > 0 and self.awaits_primary

    def unblock_client(self) -> int:
        """Record that the node is about to interrupt this client's blocking command. Returns the client's ID
        in the engine, to pass to CLIENT UNBLOCK."""
        self._unblocked = True
        return self.engine_client

    def _requeue_unblocked(self, reply: bytes) -> bool:
        is_requeued = super()._requeue_unblocked(reply)
        if is_requeued and not (self._watching or self._remembered):
            self._close_own_lane()  # now, or the node would close thousands at once when it steps down
        return is_requeued

    @property
    def is_connecting(self) -> bool:
        """Whether the session is still setting up its connection to the engine or the leader. While it is, it
        counts against the limit on simultaneous connection attempts."""
        if self.closed or self._stall is None:
            return self._has_returned and not self.closed
        if self._own is None:
            return self._stall is Stall.TURN
        return not (self.engine_client or (self.leader is not None and self.leader.reached))

    def _maybe_queue_for_lane(self, command: Command, route: Route) -> bool:
        """Delay a blocking command if no connection to the engine or the leader can be opened for it yet.
        This happens, for example, when too many connections are being opened at once. Returns whether the
        command was delayed."""
        if self.server_state.is_unblocking():
            self._wait(command)
            return True
        own, queue = self._own, self.server_state.lane_queue
        if own is not None and self._own_route is route:
            if own.client_id or own.busy or route is Route.LEADER or not self.is_ordinary:
                return False
            self._close_own_lane()  # a busy engine refused CLIENT ID, which a planned failover needs
        if queue is None or queue.admit(self):
            return False
        self._wait_until_us = None
        self._held, self._stall = command, Stall.UNAVAILABLE  # without a timeout: the queue calls `retry`
        return True

    def lanes_lost(self, why: str = "") -> None:
        """Close the client's engine connections, and fail or retry its commands in flight.

        In cluster mode, writes fail with INDOUBT and reads with TRYAGAIN. With cluster mode disabled, the
        first of these rules applies:

        1. If all commands are reads that were forwarded to the leader, they are retried.
        2. If the client has declared support for INDOUBT, the commands fail as in cluster mode.
        3. The client is disconnected.
        """
        self._resubscribe()
        self._close_own_lane()
        self.leader = None
        self._confirming = None
        subscribes = self._lane is None  # a subscribe command gets one error, however many channels it has
        self._lane = self.asked = None
        if self.closed or not self._inflight:
            return
        inflight = list(self._inflight)
        self._inflight.clear()
        understands_errors = self._host.cluster_enabled or self.accepts_indoubt
        can_go_on = not self._host.cluster_enabled and all(isinstance(mark, Command) for mark in inflight)
        if can_go_on or not understands_errors:
            self._retry_or_close(inflight)
            return
        self._on_replies_lost()
        replies = [lost_reply(mark, why) for mark in inflight][: 1 if subscribes else None]
        self._write_reply(b"".join(replies))
        self._push_late(INFLIGHT_MAX)
        if self._stall is not None:
            self._on_drained()

    @abstractmethod
    def _on_replies_lost(self) -> None:
        """Update the session's state when its commands in flight are lost, just before they are answered with
        TRYAGAIN or INDOUBT."""

    def _retry_or_close(self, inflight: list[int | bytes | Command]) -> None:
        """Retry the commands whose replies were lost, or disconnect the client if any of them is not a
        retryable read.

        Retries go to the next leader. Disconnecting is the only way to report an unknown outcome to a
        non-cluster client, because it does not understand INDOUBT.
        """
        again = [mark for mark in inflight if isinstance(mark, Command)]
        if len(again) < len(inflight):
            self._stall = Stall.CLOSING
            self._transport.close()
            return
        if self._held is not None:
            again.append(self._held)
            self._held = None
        self._retries.extendleft(reversed(again))
        if self._stall is None:
            self._pump()
        else:
            self._on_drained()

    def _own_lane_lost(self) -> None:
        """Handle the loss of this client's dedicated engine connection. The client's commands on a shared
        engine connection are not affected."""
        if self._lane is self._own:
            self.lanes_lost()
        else:
            self._close_own_lane()

    def _resubscribe(self) -> None:
        """Close the subscription connection, and resubscribe on a new one as soon as possible."""
        if self.subscriptions is not None and not self.subscriptions.lost:
            self.subscriptions.lose()
            self._subscriptions_lost()

    def _subscriptions_lost(self) -> None:
        assert self.subscriptions is not None
        if not self.subscriptions.lost:
            self.subscriptions = None  # nothing was subscribed; the next command opens a connection
        elif not self.closed:
            self._host.renew_subscriptions(self)

    def _subscriptions_closed(self) -> None:
        """Handle the loss of the client's pub/sub connection to the engine, while its other connections
        remain. A subscribe command that still waits for its confirmation fails."""
        self._subscriptions_lost()
        if self._stall is Stall.DRAIN and self._lane is None:
            self.lanes_lost()

    @property
    def is_subscriber(self) -> bool:
        """Whether the client has subscriptions and uses RESP2. In that state Redis allows only a few
        commands."""
        return self.subscriptions is not None and self.protocol == 2 and self.subscriptions.count > 0

    def _subscribe(self, command: Command, spec: CommandSpec) -> None:
        """Send a subscribe or unsubscribe command, and hold back later commands until it is confirmed."""
        if self._inflight:
            self._hold(command, Stall.DRAIN)
            return
        route = self._host.route(spec.slot(command.args), write=False, readonly=True)
        if route is Route.WAIT or (self.subscriptions is not None and self.subscriptions.lost):
            self._wait(command)
            return
        self._wait_until_us = None
        expected = self._send_to_subscriptions(command)
        self._lane = None  # see `_subscriptions_closed`
        self._inflight.extend([Mark.READ] * expected)
        self._stall = Stall.DRAIN

    def _send_to_subscriptions(self, command: Command) -> int:
        """Send a command on the subscription connection, opening it if needed. Returns the number of
        confirmations to expect."""
        if self.subscriptions is None:
            engine, user = self._host.engine_for_link(self)
            self.subscriptions = Subscriptions(
                engine,
                self.protocol,
                user,
                on_reply=self._on_subscribed,
                on_message=self.push,
                on_lost=self._subscriptions_closed,
                on_refused=self.disconnect,
            )
        expected = self.subscriptions.expected(command.args[0].lower(), command.args[1:])
        self.subscriptions.send(command.raw)
        return expected

    def subscribe_for_exec(
        self, command: Command, session: object, args: list[bytes], on_done: Callable[[bytes], None]
    ) -> None:
        """Run a subscribe or unsubscribe command of a transaction. `on_done` receives its confirmations,
        which become part of the reply to EXEC."""
        try:
            self._confirming = _Confirming(self._send_to_subscriptions(command), [], on_done)
        except ReplyError as error:
            on_done(error.resp())

    def _on_subscribed(self, data: bytes) -> None:
        """Handle a subscription confirmation, or an error that replaces all expected confirmations."""
        if self._confirming is not None:
            self._confirming.confirmations.append(data)
            if data[:1] == b"-" or len(self._confirming.confirmations) == self._confirming.expected:
                confirming, self._confirming = self._confirming, None
                confirming.on_done(b"".join(confirming.confirmations))
        elif self._inflight:
            if data[:1] == b"-":
                self.deliver(data, len(self._inflight))
            else:
                self._transport.write(data)  # sent even under CLIENT REPLY OFF
                self.deliver(b"", 1)

    @property
    def _gets_invalidations(self) -> bool:
        """Whether the client gets CLIENT TRACKING invalidations directly, as RESP3 push messages without
        REDIRECT."""
        return self.protocol == 3 and "client|tracking" in self._remembered and self._relay is None

    # -- invalidations on another connection (front/commands/tracking_redirect.py) ------------------------

    @property
    def redirects_to(self) -> int:
        """The ID of the target client of CLIENT TRACKING … REDIRECT. It is 0 without redirection, and -1 if
        tracking is off."""
        if self._relay is not None:
            return self._relay.listener.id
        return 0 if "client|tracking" in self._remembered else -1

    def send_invalidation(self, frame: bytes) -> None:
        if self.protocol == 3:
            self.push(frame)
        elif self.subscriptions is not None and self.subscriptions.has_channel(CHANNEL):
            self.push(as_message(frame))

    def _translate_push(self, pushed: bytes) -> bytes:
        return pushed if self._relay is None else self._relay.with_listener_id(pushed)

    def _is_redirected(self, command: Command) -> bool:
        """Ensure that CLIENT TRACKING … REDIRECT has its extra engine connection for invalidations.

        Returns True if that connection is open. Otherwise starts opening it and returns False; `command` is
        then retried later. Raises Err if the target client is invalid.
        """
        number = strict_integer(command.args[redirect_at(command.args) + 1])
        if number is None:
            raise Err("value is not an integer or out of range")
        listener = self._host.find_client(number)
        if listener is None:
            raise Err("The client ID you want redirect to does not exist")
        if self._relay is not None and self._relay.is_open:
            self._relay.turn_to(listener)
            return True
        route = self._host.route(None, write=False, readonly=self.readonly)
        if route is Route.WAIT:
            self._wait(command)
            return False

        def open_relay(session: object, args: list[bytes], on_done: Callable[[bytes], None]) -> None:
            if self._relay is None and self.protocol == 2:
                self._close_own_lane()  # the new lane will accept push messages
            self._end_redirection()
            relay = self._relay = Relay(listener)

            def on_number(reply: bytes) -> None:
                if reply[:1] == b":":
                    relay.number = int(reply[1:-2])
                    on_done(b"")
                else:
                    self._end_redirection()
                    on_done(reply)

            relay.lane = self._host.open_relay(route, relay, self._close_own_lane)
            relay.lane.submit(ReplyTo(on_number), _CLIENT_ID)

        def dispatch_again(reply: bytes) -> bytes:
            if not reply:
                self._held = command
                self._skips_next = self._skipping
            return reply

        self._ask_host(command, open_relay, on_reply=dispatch_again)
        return False

    def _end_redirection(self) -> None:
        """Stop forwarding this client's invalidations (CLIENT TRACKING … REDIRECT). The target client is not
        notified, because this client asked for the change."""
        if self._relay is not None:
            self._relay.close()
            self._relay = None

    def _remember(self, command: Command, spec: CommandSpec, reply: bytes) -> None:
        """Record the connection state that a successful command has set, so that it can be restored on a new
        engine connection. This applies to SELECT, CLIENT TRACKING, CLIENT NO-TOUCH and CLIENT CACHING."""
        if reply != OK:
            return
        if spec.name == "select":
            self.database = int(command.args[1])
            return
        words = [word.lower() for word in command.args]
        if spec.full_name == "client|caching":
            self._caching = command.raw
            return
        if spec.full_name == "client|tracking" and not redirect_at(words):
            self._end_redirection()
        if words[2] == b"off":
            self._remembered.pop(spec.full_name, None)
        elif b"bcast" in words:  # prefixes accumulate
            before = self._remembered.setdefault(spec.full_name, [])
            if command.raw not in before:
                before.append(command.raw)
        else:
            self._remembered[spec.full_name] = [command.raw]

    def _switch_lane(self, lane: ClientLane, command: Command) -> bool:
        """Switch this client to the engine connection `lane`, and return whether that was possible.

        It is not possible while the client has commands in flight on another connection, because their order
        could change. `command` is then held until they are answered.
        """
        if self._lane is not lane:
            if self._inflight:
                self._hold(command, Stall.DRAIN)
                return False
            self._lane = lane
        self._wait_until_us = None
        return True

    def _must_leave(self, route: Route, command: Command) -> bool:
        """Hold `command` if it goes to a different destination (`route`) than the commands in flight on the
        client's dedicated connection. Switching would close that connection, so those commands must finish
        first. Returns whether the command was held."""
        if self._own is None or self._own_route is route or self._lane is not self._own or not self._inflight:
            return False
        self._hold(command, Stall.DRAIN)
        return True

    def _own_lane(self, route: Route) -> ClientLane:
        """Return this client's dedicated connection to the destination `route`, opening it if needed. State
        such as CLIENT TRACKING is set again on a new connection."""
        if self._own is None or self._own.closed or self._own_route is not route:
            self._close_own_lane()
            pushes_to = self if self.protocol == 3 or self._relay is not None else None
            self._own = self._host.open_own_lane(self, route, self._own_lane_lost, pushes_to)
            self._own_route, self._own_since_us = route, self._host.now_us()
            for state_commands in self._remembered.values():
                for raw in state_commands:
                    self._own.submit(ReplyTo(self._on_replayed), raw)
        return self._own

    def _shared_lane(self, route: Route) -> ClientLane:
        return self._host.shared_lane(route, self.protocol, self.user, self.database)

    def _on_replayed(self, reply: bytes) -> None:
        """Handle the reply to a command that restores the client's state, such as CLIENT TRACKING, on a new
        engine connection. If the command failed, the connection is marked to be closed, because it lacks that
        state."""
        self._replay_failed |= reply[:1] == b"-"
        if self._gets_broadcasts and not self.closed:
            self._transport.write(_INVALIDATE_ALL)  # covers what the client cached while there was no lane

    @property
    def _gets_broadcasts(self) -> bool:
        """Whether the client uses CLIENT TRACKING … BCAST, and so gets invalidations for keys that it has not
        read."""
        return self._gets_invalidations and b"bcast" in self._remembered["client|tracking"][0].lower()

    def renew_tracking(self) -> None:
        """Reopen the lost engine connection of a client that uses CLIENT TRACKING … BCAST, so that its
        invalidations resume. Other clients reconnect with their next command, but a BCAST client may never
        send another command."""
        if self._own is not None or self.closed or not self._gets_broadcasts:
            return
        with suppress(ReplyError):
            route = self._host.route(None, write=False, readonly=self.readonly)
            if route is not Route.WAIT:
                self._own_lane(route)
                return
        self._host.renew_subscriptions(self)

    def _close_own_lane(self) -> None:
        self._replay_failed = False
        if self._own is not None:
            self._watch_lost = self._watching
            self._own.close()
            self._own = self._own_route = None
            if self._relay is not None:
                relay, self._relay = self._relay, None
                relay.lose()
                if not self.closed:
                    self.disconnect()
            if self._gets_invalidations and not self.closed:
                self._transport.write(_INVALIDATE_ALL)  # later changes will not be reported
                if self._gets_broadcasts:
                    self._host.renew_subscriptions(self)

    def _to_engine(self, command: Command, spec: CommandSpec, *, own: bool) -> bool:
        """Send a client's command to the local engine or the leader, and return whether it was sent.

        With `own`, the client's dedicated connection is used instead of the shared one. False is not a
        failure: the command is either held for a retry, or answered by the node, such as PUBLISH on a
        replica.
        """
        slot = spec.slot(command.args)
        write = self.server_state.scripts.may_write(command, spec)
        write = write and not (self.readonly and spec.name in command_sets.MAY_ONLY_READ)
        if slot is None and spec.name in command_sets.CHANGES_ANY and self._host.holds_whole:
            self._wait(command)
            return False
        try:
            route = self._host.route(slot, write=write, readonly=self.readonly)
        except ReadOnly:
            if spec.name != "publish":
                raise
            # A replica's engine would reach only its own subscribers.
            self._ask_host(command, self._host.publish_from_replica)
            return False
        if route is Route.WAIT:
            if not (spec.name == "fcall" and self._tries_as_read(command, slot, own=own)):
                self._wait(command)
            return False
        if spec.is_blocking and "blocking" in spec.flags and self._maybe_queue_for_lane(command, route):
            return False
        if route is Route.LEADER:
            return self._to_leader(command, spec)
        if spec.full_name in ABOUT_SCRIPTS and not self._load_scripts(command, digests_in(command, spec)):
            return False
        if spec.name == "spop" and self._maybe_check_pop(command):
            return False
        if own and self._must_leave(route, command):
            return False
        lane = self._own_lane(route) if own else self._shared_lane(route)
        if not self._switch_lane(lane, command):
            return False
        if spec.full_name in command_sets.IN_SLOTS:
            scan = SlotScan(self, command.args, lane.submit, self._host.owns)
            self._inflight.append(Mark.READ)
            scan.begin()
            return True
        cursor_at = CURSOR_AT.get(spec.name, 0)
        is_lone_read = not own and spec.key_at > 0 and spec.is_read and not self._inflight and not cursor_at
        self._inflight.append(Mark.WRITE if spec.is_write else Mark.READ)
        if is_lone_read:
            lane.submit(LoneRead(self, command.args[spec.key_at]), command.raw)
            return True
        raw, rewrite = self._translated(command, spec)
        if spec.name == "pfcount" and route is Route.REPLICA:
            # With a single key the engine would cache the result in it, and diverge from the other members.
            raw = encode_command([*command.args, command.args[1]])
        receiver = self._receiver(command, spec, rewrite)
        if self._caching:
            lane.submit_block(receiver, self._caching + raw, skipped=1)
            self._use_caching(spec)
        else:
            lane.submit(receiver, raw)
        return True

    def _load_scripts(self, command: Command, digests: list[bytes]) -> bool:
        """Load the scripts with these digests from the node's cache into the engine, if the engine may lack
        them. Returns False if `command` has to wait for the loading. Raises Busy if a running script blocks
        the engine."""
        loader = self.server_state.script_loader
        if loader is None:
            return True
        refused, self._load_refused = self._load_refused, None
        if loader.is_ready(digests):
            for digest in digests:
                loader.cache.mark_used(digest)
            return True
        if refused is not None and refused[0] is command:
            raise refused[1]

        def on_done(error: bytes) -> None:
            if self._held is command and self._stall is Stall.DRAIN and not self._inflight:
                if is_busy(error):
                    self._load_refused = command, Busy(error[len(b"-BUSY ") : -2].decode(errors="replace"))
                self._on_drained()

        self._wait_until_us = None
        self._hold(command, Stall.DRAIN)
        if not self._inflight:  # otherwise a SCRIPT FLUSH may be among the commands in flight
            loader.load(digests, on_done)
        return False

    def _cache_script(self, command: Command, spec: CommandSpec, *, is_forwarded: bool) -> None:
        """Add the script that a command sends to the node's cache, if the user may run that command."""
        loader, text = self.server_state.script_loader, text_in(command, spec)
        if loader is not None and text is not None and self._host.may(self.user, spec):
            add = loader.cache.add_forwarded if is_forwarded else loader.cache.add
            add(text, is_loaded=spec.name == "script")

    def _maybe_check_pop(self, command: Command) -> bool:
        """Start a size check for an SPOP with a count, and hold the SPOP until the check ends. The check
        tests whether the popped members fit into one Raft log entry. Returns False if the SPOP may run
        now."""
        check = None if command is self._checked_pop else pop_size_check(command.args)
        execute_in = self.server_state.execute_in
        if check is None or execute_in is None:
            return False

        def ask(session: object, args: list[bytes], on_done: Callable[[bytes], None]) -> None:
            execute_in(self.database, check, on_done)

        def on_reply(reply: bytes) -> bytes:
            if not (refusal := pop_refusal(reply)):
                self._held = self._checked_pop = command
                self._skips_next = self._skipping
            return refusal

        self._ask_host(command, ask, on_reply=on_reply)
        return True

    def _tries_as_read(self, command: Command, slot: Slot | None, *, own: bool) -> bool:
        """Try to run an FCALL as FCALL_RO, so that a read-only function can run during CLIENT PAUSE WRITE.

        Only the engine knows whether the function may write. If the engine rejects FCALL_RO for that reason,
        the original FCALL waits for the pause to end. Returns True if this method has taken over the command,
        and False if the caller must make it wait.
        """
        if not self._host.is_paused or self._writes is command or self._caching:
            return False
        if self._host.route(slot, write=False, readonly=False) is not Route.PRIMARY:
            return False
        if self._inflight:
            self._hold(command, Stall.DRAIN)
            return True
        lane = self._lane = self._own_lane(Route.PRIMARY) if own else self._shared_lane(Route.PRIMARY)

        def ask(session: object, args: list[bytes], on_done: Callable[[bytes], None]) -> None:
            lane.submit(ReplyTo(on_done), encode_command([b"FCALL_RO", *args[1:]]))

        def on_reply(reply: bytes) -> bytes:
            if not reply.startswith((b"-ERR Can not execute a script with write flag", b"-NOPERM")):
                return reply
            self._held = self._writes = command
            self._skips_next = self._skipping
            return b""

        self._ask_host(command, ask, on_reply=on_reply)
        return True

    def _pings_engine(self, command: Command, spec: CommandSpec) -> bool:
        """Pass a client's PING to the engine if necessary, and return whether it was passed on.

        The node normally answers PING itself. The engine is needed in three cases:

        * A script may be blocking the engine, so the correct reply may be BUSY.
        * SLOWLOG is configured to record every command, so it must record the PING.
        * The client uses CLIENT TRACKING, so the reply must follow all earlier invalidations.
        """
        if self._host.may_be_busy and len(command.args) <= 2:
            pong = encode_bulk(command.args[1]) if command.args[1:] else b"+PONG\r\n"
            self._ask_host(command, self._host.ping_engine, on_reply=lambda it: it if is_busy(it) else pong)
        elif self.server_state.logs_all() or (self._gets_invalidations and self.is_at_primary):
            self._to_engine(command, spec, own=bool(self._remembered))
        else:
            return False
        return True

    def _scan_slots(self, session: object, args: list[bytes], on_done: Callable[[bytes], None]) -> None:
        """Answer a CLUSTER COUNTKEYSINSLOT or GETKEYSINSLOT that was queued in a transaction."""
        try:
            route = self._host.route(None, write=False, readonly=True)
            if route is Route.WAIT:
                raise ClusterDown("The shard has no serving primary")
            SlotScan(ReplyTo(on_done), args, self._own_lane(route).submit, self._host.owns).begin()
        except ReplyError as error:
            on_done(error.resp())

    def _translated(self, command: Command, spec: CommandSpec) -> tuple[bytes, Rewrite | None]:
        """Translate a client's command for the local engine. Returns the encoded command, and a function that
        rewrites the reply (or None)."""
        if spec.full_name == "client|tracking" and self._relay is not None and redirect_at(command.args):
            return self._relay.for_engine(command.args), None
        if spec.full_name in ("client|getredir", "client|trackinginfo"):
            return command.raw, self._translate_push
        if spec.full_name == "script|flush" and (loader := self.server_state.script_loader) is not None:
            return command.raw, partial(_flush_cache, loader.cache, loader.cache.begin_flush())
        if spec.full_name in ABOUT_SCRIPTS:
            self._cache_script(command, spec, is_forwarded=False)
        raw, rewrite = translated(command, spec, self._host, self.server_state, self.protocol)
        if rewrite is not None and spec.full_name == "config|set":
            return raw, lambda reply: self._audited(command.args, rewrite(reply))
        return raw, rewrite

    def _audited(self, args: list[bytes], reply: bytes) -> bytes:
        """Record a successful CONFIG SET in the audit log, and return `reply` unchanged. A rejected CONFIG
        SET is not recorded, because it may contain a password."""
        if reply == OK:
            given = [word.decode(errors="replace") for word in args[2:]]
            self._host.record_audit_event("CONFIG SET", given, self.user or "default", self.address)
        return reply

    def _ask_host(
        self,
        command: Command,
        ask: HostAnswer,
        mark: Mark = Mark.READ,
        on_reply: Callable[[bytes], bytes] = lambda reply: reply,
    ) -> None:
        """Answer a client's command with an asynchronous operation of the node.

        The operation is started as `ask(session, arguments, callback)`, and passes its result to the
        callback. `on_reply` converts that result to the client's reply. `mark` states whether the command may
        write. If the client has other commands in flight, the command is held until they are answered.
        """
        if self._inflight:
            self._hold(command, Stall.DRAIN)
            return
        self._wait_until_us = None
        asked = self.asked = object()
        self._inflight.append(mark)
        self._stall = Stall.DRAIN

        def on_done(reply: bytes) -> None:
            if self.asked is asked:
                self.asked = None
                self.deliver(on_reply(reply), 1)

        ask(self, command.args, on_done)

    def _receiver(self, command: Command, spec: CommandSpec, rewrite: Rewrite | None) -> Receiver:
        if spec.full_name in command_sets.NOTED:
            return Noted(self, partial(self._remember, command, spec))
        if spec.full_name == "function|stats":
            return ShowsNoData(self)
        receiver = self if rewrite is None else Rewritten(self, rewrite)
        return self._host.script_receiver(receiver) if spec.name in command_sets.SCRIPTS else receiver

    def _end_subscriptions(self) -> None:
        if self.subscriptions is not None:
            self.subscriptions.close()
            self.subscriptions = None


def _flush_cache(cache: ScriptCache, timestamp: int, reply: bytes) -> bytes:
    """Flush the node's script cache if the engine has accepted SCRIPT FLUSH. Returns the reply."""
    if reply == OK:
        cache.flush(timestamp)
    return reply
