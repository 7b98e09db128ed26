"""Chooses the lane, the connection to the engine or the leader, that carries a client's commands.

Simple commands of all clients share a lane. Blocking commands, forwarded commands and per-connection state in
the engine (WATCH, CLIENT TRACKING, CLIENT NO-TOUCH) need a lane that is dedicated to the client. There is no
order between lanes, so a client switches lanes only when it has no command in flight.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.forwarding.protocol import OtherNode
from azimuth.cluster.front.forwarding.record_copy import Agreement, RecordCopy
from azimuth.cluster.front.lanes.lane import Blocking, ClientLane, ReplyTo
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import OK, Command, encode_command
from azimuth.cluster.front.session.host import Route, SessionHost, engine_of
from azimuth.cluster.front.session.pipeline import Pipeline, Stall
from azimuth.cluster.front.session.tracking import Tracking
from azimuth.cluster.front.session.watch import Watch
from azimuth.cluster.types import Slot

CONNECT_US: Final = 5_000_000  # the timeout of a connection to the leader of a plain cluster
# A client with settings stays in Python for this many commands, because moving its lane costs as much as
# several commands.
COMMANDS_BETWEEN_MOVES: Final = 100


class LaneSelector:
    """The owner of a client's dedicated lane, and of the choice between that lane and the shared ones."""

    def __init__(
        self,
        client: Client,
        host: SessionHost,
        pipeline: Pipeline,
        watch: Watch,
        tracking: Tracking,
        on_lanes_lost: Callable[[], None],
        *,
        cache_reply: Callable[[str, Command, bytes, ClientRecord], None],
    ) -> None:
        """Create the selector without a dedicated lane. `on_lanes_lost` must fail or retry the client's
        commands in flight, and call `close_dedicated`. `cache_reply` is as in `NodeCommands`."""
        self._cache_reply = cache_reply
        self.dedicated: ClientLane | None = None
        self.has_returned_command = False  # the forwarding node got one back, and will close the connection
        self._client = client
        self._host = host
        self._pipeline = pipeline
        self._replies = pipeline.replies
        self._watch = watch
        self._tracking = tracking
        self._on_lanes_lost = on_lanes_lost
        self._route: Route | None = None  # the destination of the dedicated lane
        self._copy: RecordCopy | None = None  # set if the dedicated lane leads to one other node
        self._opened_us = 0
        self._lacks_settings = False  # the engine rejected a setting on the dedicated lane
        self._is_in_native_path = False  # the lane with the settings has moved there
        self._next_move = 0  # the number of parsed commands from which it may move again

    # -- state -------------------------------------------------------------------------------------------

    @property
    def has_settings(self) -> bool:
        """Whether CLIENT TRACKING or CLIENT NO-TOUCH is on, so that all commands need the dedicated lane."""
        record = self._client.record
        return bool(record.tracking) or record.no_touch

    @property
    def prefers_dedicated(self) -> bool:
        """Whether a command that could use a shared lane uses the dedicated one.

        It follows the commands in flight there, because each switch would wait for a commit. A forwarder's
        command does not, because its reply must still be recorded if its connection breaks.
        """
        if self.has_settings:
            return True
        is_in_use = self.is_at_primary and self._replies.lane is self.dedicated and bool(self._replies)
        return is_in_use and not self._client.farewell and self._client.subscriptions is None

    @property
    def has_engine_state(self) -> bool:
        """Whether closing the dedicated lane would lose a setting or a WATCH."""
        return self.has_settings or self._watch.is_active

    @property
    def engine_client_id(self) -> int:
        """The engine's client ID for the dedicated lane, or 0 if it is unknown."""
        return 0 if self.dedicated is None else self.dedicated.client_id

    @property
    def is_at_primary(self) -> bool:
        """Whether the dedicated lane leads to the local engine, and was opened while this node was
        primary."""
        return self._route is Route.PRIMARY

    @property
    def is_at_leader(self) -> bool:
        """Whether the dedicated lane leads to another node."""
        return self._route is Route.LEADER

    @property
    def leader(self) -> OtherNode | None:
        """The one other node to which the dedicated lane leads. It is None for a router's lane to several
        shards, which waits for each of its connections itself."""
        return None if self.dedicated is None else self.dedicated.other_node

    @property
    def awaits_leader(self) -> bool:
        """Whether the other node has yet to accept the dedicated lane, or to confirm the client's record."""
        if self.leader is None:
            return False
        return not self.leader.was_accepted or self._agreement is Agreement.PENDING

    @property
    def leader_agrees(self) -> bool:
        """Whether the dedicated lane, which must lead to other nodes, has the client's record there."""
        return (
            self.dedicated is not None
            and self.dedicated.follow_record()
            and (not self.awaits_leader and self._agreement is Agreement.AGREES)
        )

    @property
    def _agreement(self) -> Agreement:
        return Agreement.AGREES if self._copy is None else self._copy.bring_into_agreement()

    @property
    def awaits_primary(self) -> bool:
        """Whether commands are in flight on a dedicated lane to the local primary engine."""
        return self.dedicated is not None and self.is_at_primary and self.dedicated.busy

    @property
    def is_connecting(self) -> bool:
        """Whether the dedicated lane is still being set up. While it is, it counts against the limit on
        simultaneous connection attempts (front/lanes/lane_queue.py)."""
        if self._client.closed:
            return False
        if self._pipeline.stall is None:
            return self.has_returned_command
        if self.dedicated is None:
            return self._pipeline.stall in (Stall.TURN, Stall.SURPLUS)
        return self.awaits_leader if self.is_at_leader else not self.engine_client_id

    def retry(self) -> None:
        """Dispatch the command that has queued for a new lane."""
        self._pipeline.retry()

    # -- choosing a lane ---------------------------------------------------------------------------------

    def select(self, command: Command, route: Route, *, dedicated: bool) -> ClientLane | None:
        """Switch the client to its dedicated or shared lane to the local engine, and return that lane.
        Returns None if `command` was held instead."""
        if dedicated and self._maybe_hold_for_new_route(command, route):
            return None
        lane = self.open(route, dedicated=dedicated)
        return lane if self.switch_to(lane, command) else None

    def select_leader(self, command: Command) -> ClientLane | None:
        """Switch the client to its lane to the leader, and return that lane. Returns None if the lane cannot
        be used yet; `command` is then held. Raises ReplyError if the leader refuses the client's record."""
        if self._maybe_hold_for_new_route(command, Route.LEADER):
            return None
        if self.leader is not None and self.leader.is_outdated:
            if self._pipeline.maybe_hold_until_drained(command):
                return None
            self._on_lanes_lost()
        if self.maybe_hold_for_agreement(command):
            return None
        if not self.is_at_leader and self._host.turns.maybe_wait_last(self._pipeline):
            self._pipeline.hold(command, Stall.TURN)  # after a failover, thousands need a link at once
            return None
        lane = self.open(Route.LEADER, dedicated=True)
        if not self.awaits_leader:
            return lane if self.switch_to(lane, command) else None
        if self._pipeline.has_wait_deadline and self._host.now_us() < self._opened_us + CONNECT_US:
            self._pipeline.hold(command, Stall.UNAVAILABLE)  # a leader exists but is slow to accept
        else:
            self._pipeline.wait_for_connection(command)
        return None

    def maybe_hold_for_agreement(self, command: Command) -> bool:
        """Hold `command` until the leader has confirmed the client's record on the dedicated lane, and return
        whether it was held. Closes the lane if the leader has refused that record, and raises ReplyError if a
        new lane would not help."""
        copy, leader, agreement = self._copy, self.leader, self._agreement
        if copy is None or leader is None or not leader.was_accepted or agreement is Agreement.AGREES:
            return False
        if self._pipeline.maybe_hold_until_drained(command):
            return True
        if agreement is Agreement.PENDING:
            self._pipeline.hold(command, Stall.UNAVAILABLE)
            return True
        self.close_dedicated()
        if self._pipeline.stall is Stall.CLOSING:  # the client has lost its REDIRECT
            return True
        if agreement is Agreement.REFUSED:
            raise copy.error
        if agreement is Agreement.NOT_SERVING:
            self._pipeline.wait_for_primary(command)
        return agreement is Agreement.NOT_SERVING

    def switch_to(self, lane: ClientLane, command: Command) -> bool:
        """Make `lane` the lane of the client's commands in flight. Returns False, and holds `command`, if
        commands are still in flight on another lane, or if it must wait for another client's command."""
        if self._replies.lane is not lane and self._pipeline.maybe_hold_until_drained(command):
            return False
        is_forwarded = lane is self.dedicated and self.is_at_leader
        if self._pipeline.maybe_hold_for_order(command, None if is_forwarded else lane):
            return False
        self._replies.lane = lane
        self._pipeline.end_wait()
        return True

    def open(self, route: Route, *, dedicated: bool) -> ClientLane:
        """Return the client's dedicated or shared lane to `route`, opening it if needed. A dedicated lane to
        another destination is closed, and the client's settings are set again on the new one."""
        client = self._client
        if not dedicated:
            return engine_of(self._host).shared_lane(route, client.protocol, client.user, client.database)
        if self.dedicated is None or self.dedicated.closed or self._route is not route:
            self.close_dedicated()
            return self._use(self._host.lanes.open_own(client, route, self.on_dedicated_lost, client), route)
        return self.dedicated

    def take_over(self, lane: ClientLane, opened_with: ClientRecord | None = None) -> None:
        """Give a session its first dedicated lane to the primaries, on whose connections C may have commands
        in flight. The lane must report its loss to `on_dedicated_lost`. `opened_with` is as in RecordCopy."""
        self._replies.lane = self._use(lane, Route.LEADER, opened_with)

    def _use(self, lane: ClientLane, route: Route, opened_with: ClientRecord | None = None) -> ClientLane:
        """Make the new `lane` to `route` the dedicated one, give it the client's settings, and return it."""
        self.dedicated, self._route, self._opened_us = lane, route, self._host.now_us()
        if self.leader is not None:
            self._copy = RecordCopy(
                self._client, lane, self._pipeline.retry, self.on_tracking_set, opened_with
            )
        elif route is not Route.LEADER:
            self._restore_settings(lane)
        return lane

    def adopt(self, open_lane: Callable[[Callable[[], None], Blocking | None], ClientLane]) -> None:
        """Take over a connection to the local primary engine as the dedicated lane.

        `open_lane(on_lost, pushes_to)` wraps the connection, like `LanePool.open_own`.
        """
        if self._is_in_native_path:
            self.postpone_move()
        self.close_dedicated()
        self.dedicated = open_lane(self.on_dedicated_lost, self._client)
        self._route, self._opened_us = Route.PRIMARY, self._host.now_us()
        self._is_in_native_path = False

    @property
    def may_detach(self) -> bool:
        """Whether the dedicated lane, with its settings, may move to the native path once it is idle."""
        if self.dedicated is None or not self.is_at_primary or self._lacks_settings:
            return False
        if self._client.connection_record.commands < self._next_move or self._tracking.needs_python:
            return False
        return not self._tracking.caching and self._tracking.relay is None

    @property
    def can_detach(self) -> bool:
        """Whether the dedicated lane can move to the native path now."""
        return self.may_detach and self.dedicated is not None and self.dedicated.can_detach

    def detach(self) -> tuple[int, int]:
        """Give up the dedicated lane for the native path. Returns its descriptor and its ID in the engine."""
        lane, self.dedicated, self._route = self.dedicated, None, None
        assert lane is not None, "`can_detach` was checked"
        self._is_in_native_path = True
        return lane.detach(), lane.client_id

    def postpone_move(self) -> None:
        """Keep a lane with settings in Python for the client's next commands."""
        self._next_move = self._client.connection_record.commands + COMMANDS_BETWEEN_MOVES

    def on_lost_in_native_path(self) -> None:
        """Handle the loss of the lane that `detach` has given up."""
        self._is_in_native_path = False
        self.postpone_move()
        self._tracking.on_lane_closed()

    def maybe_queue_for_lane(self, command: Command, route: Route) -> bool:
        """Hold a blocking command if no lane may be opened for it yet, for example because too many are being
        opened at once. Returns whether the command was held."""
        server, node = self._host.server_state, self._host.engine_host
        if node is not None and node.is_unblocking:
            self._pipeline.wait_for_primary(command)
            return True
        lane = self.dedicated
        if lane is not None and self._route is route:
            is_in_use = lane.busy or self.has_engine_state or self._client.subscriptions is not None
            if lane.client_id or route is Route.LEADER or is_in_use:
                return False
            self.close_dedicated()  # a busy engine refused CLIENT ID, which a planned failover needs
        if server.lane_queue is None or server.lane_queue.admit(self):
            return False
        self._pipeline.hold_until_retry(command)
        return True

    def _maybe_hold_for_new_route(self, command: Command, route: Route) -> bool:
        """Hold `command` if the dedicated lane has commands in flight to a destination other than `route`.
        Switching would close that lane. Returns whether the command was held."""
        if self.dedicated is None or self._route is route or self._replies.lane is not self.dedicated:
            return False
        return self._pipeline.maybe_hold_until_drained(command)

    # -- settings ----------------------------------------------------------------------------------------

    def before_record_changes(self, record: ClientRecord) -> None:
        """Close the dedicated lane if the client is about to get another user or protocol, unless the lane
        has state that a new one might not get."""
        old = self._client.record
        is_needed = (self._watch.is_active and not self._watch.is_lost) or self._tracking.is_redirected
        if record.user != old.user:
            # The new user may lack the permission to repeat a setting.
            is_needed |= self.is_at_leader and (self.has_settings or old.database != 0)
            if not (is_needed and self._login_of(record)):
                self.close_dedicated()
        elif record.protocol != old.protocol and not (is_needed or self._tracking.is_on):
            self.close_dedicated()

    def on_record_changed(self, old: ClientRecord) -> None:
        """Give the dedicated lane the client's record, which has replaced `old`."""
        lane, record = self.dedicated, self._client.record
        if self._copy is not None:
            self._copy.bring_into_agreement()
        elif lane is not None and self.is_at_leader:
            lane.follow_record()
        elif lane is not None:  # the local engine has executed the other settings itself
            if record.protocol != old.protocol:
                lane.set_protocol(record.protocol)
            if record.user != old.user and (login := self._login_of(record)):
                lane.log_in(*login)

    def _login_of(self, record: ClientRecord) -> tuple[bytes, bytes] | None:
        """Return the arguments of AUTH that give the dedicated lane the user of `record`, or None."""
        if self.is_at_leader:
            return record.credentials
        if self.dedicated is None or not record.user:
            return None
        name = engine_of(self._host).users.engine_user(record.user)
        return None if name is None else (name.encode(), b"")

    def _restore_settings(self, lane: ClientLane) -> None:
        """Turn on the client's CLIENT TRACKING and NO-TOUCH on a new connection to the local engine."""
        record = self._client.record
        for raw in record.without_engine_settings().commands_to_reach(record) if self.has_settings else ():
            lane.submit(ReplyTo(self._on_setting_restored, self._client), raw)

    def settings_for_settlement(self) -> list[bytes]:
        """Encode the commands that give a temporary connection the client's settings, because commands that
        are sent again there may depend on them. A REDIRECT ends with the lost connection."""
        record = self._client.record
        if self._tracking.is_redirected:
            record = replace(record, tracking=())
        return record.without_engine_settings().commands_to_reach(record)

    def record_setting(self, command: Command, spec: CommandSpec, reply: bytes) -> bytes:
        """Record the effect of SELECT, CLIENT TRACKING, CLIENT NO-TOUCH or CLIENT CACHING, which the
        dedicated lane has carried. Does nothing if `reply` is an error. Returns `reply`."""
        if reply != OK:
            return reply
        if spec.full_name == "client|caching":
            self._tracking.caching = command.raw
            return reply
        if spec.full_name == "client|tracking":
            self._tracking.record(command)
        if self._copy is not None:
            self._copy.on_setting_executed(command.args)
        before = self._client.record
        self._client.change_record(before.after_setting(command.args))
        if spec.name == "select" and self._host.engine_host is None:  # only a primary knows the permission
            self._cache_reply(spec.name, command, reply, before)
        return reply

    def record_watch(self, keys: Sequence[bytes]) -> Rewrite:
        """Record that a WATCH of `keys` is being sent. Returns the function that must see its reply, and that
        undoes this if the command is refused. After any error but NOPERM, a transaction that relies on the
        WATCH must fail. The leader ensures that, but several shards cannot."""
        undo = self._watch.add(keys)

        def on_reply(reply: bytes) -> bytes:
            if reply.startswith(b"-NOPERM "):
                undo()
            elif reply[:1] == b"-" and self._host.server_state.routes_to_shards():
                undo()
                has_input = bool(self._pipeline.commands.buffered)
                self._watch.on_refused(keys, is_redirect=False, has_input=has_input)
            return reply

        return on_reply

    def end_caching(self) -> None:
        """End a CLIENT CACHING whose next command was not sent on the lane, because the node has answered or
        rejected it. The engine or the leader would otherwise apply it to a later command."""
        if self._tracking.caching:
            self._tracking.caching = b""
            if self.dedicated is not None:
                # Every user may run ROLE in the engine, but the leader would check the user's own rules.
                self.dedicated.submit_and_discard(encode_command([b"PING" if self.is_at_leader else b"ROLE"]))

    def _on_setting_restored(self, reply: bytes) -> None:
        self._lacks_settings |= reply[:1] == b"-"
        self.on_tracking_set()

    def on_tracking_set(self) -> None:
        """Invalidate the cache of a client that uses BCAST, because one of its connections has only just got
        CLIENT TRACKING."""
        if self._tracking.gets_broadcasts:
            self._tracking.invalidate_all()

    def renew_tracking(self) -> None:
        """Reopen the lost lane of a client that uses CLIENT TRACKING … BCAST, so that its invalidations
        resume. Other clients get a new lane with their next command, but this one may never send another."""
        has_lane = self.dedicated is not None or self._is_in_native_path
        if has_lane or self._client.closed or not self._tracking.gets_broadcasts:
            return
        with suppress(ReplyError):
            route = self._host.route(None, write=False, readonly=self._client.readonly)
            if route is not Route.WAIT:
                self.open(route, dedicated=True)
                return
        self._host.renew_subscriptions(self._client)

    # -- interrupting blocking commands --------------------------------------------------------------------

    @property
    def can_be_unblocked(self) -> bool:
        """Whether the node can interrupt the client with CLIENT UNBLOCK. The client must have a blocking
        command in flight in the local engine, and its client ID there must be known."""
        awaits_engine = self.dedicated is not None and not self.is_at_leader and self.dedicated.busy
        return self._replies.blocking is not None and self.engine_client_id > 0 and awaits_engine

    def begin_unblock(self) -> int:
        """Record that the node is about to interrupt the blocking command. Returns the client ID to pass to
        CLIENT UNBLOCK."""
        assert self._replies.blocking is not None, "`can_be_unblocked` was checked"
        self._replies.blocking.is_interrupted = True
        return self.engine_client_id

    def blocks_in(self, slots: frozenset[Slot]) -> bool:
        """Return whether the client may be blocked on a key in one of `slots`."""
        command, table = self._replies.blocked_in, self._host.table
        if command is None or table is None or self.dedicated is None:  # a half-close ends only the lane
            return False
        return table.lookup(command.args).slot(command.args) in slots

    def lane_to_drain(self, slots: frozenset[Slot]) -> ClientLane | None:
        """Return the dedicated lane if it must be drained before `slots` are moved. Returns None if it has
        no commands in flight, or if the client is only blocked on keys in other slots."""
        blocks_elsewhere = self._replies.blocked_in is not None and not self.blocks_in(slots)
        return self.dedicated if self.awaits_primary and not blocks_elsewhere else None

    # -- closing -----------------------------------------------------------------------------------------

    def sweep(self) -> None:
        """Close a dedicated lane on which a setting could not be restored. The next command opens a new
        one."""
        if self._lacks_settings:
            self.on_dedicated_lost()

    def on_dedicated_lost(self) -> None:
        """Handle the loss of the dedicated lane, and retry a command that waits for its handshake. Commands
        in flight on a shared lane are not affected."""
        was_connecting = self.awaits_leader
        if self.dedicated is not None and self.is_at_primary and self._pipeline.stall is Stall.CLOSING:
            self.dedicated.close()  # or it would be kept for replies that never come
        if self._replies.lane is self.dedicated:
            self._on_lanes_lost()
        else:
            self.close_dedicated()
        if was_connecting:
            self._pipeline.retry()

    def close_dedicated(self) -> None:
        """Close the dedicated lane, if any, so that the engine drops its state for the client."""
        self._lacks_settings = False
        if self.dedicated is not None:
            self._watch.on_lane_closed()
            is_leaving = self._client.closed or self._pipeline.stall is Stall.CLOSING
            if is_leaving and self.awaits_primary and self._replies.blocked_in is None:
                engine_of(self._host).lanes.abandon(self.dedicated)
            else:
                self.dedicated.close()
            self.dedicated = self._route = self._copy = None
            self._tracking.on_lane_closed()
