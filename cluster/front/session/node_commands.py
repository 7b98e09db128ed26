"""Schedules the commands that the node answers itself, such as PING, HELLO and WAIT.

The engine does not see these commands, so the user's permission is checked here. Their replies are computed
in local_commands.py.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice

from azimuth.cluster.access.tickets.protocol import LOGIN, RESUME, ticket_in
from azimuth.cluster.errors import Err, Loading, NoAuth, NoPermission, ReadOnly, ReplyError
from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.commands.changed_keys import parse_since
from azimuth.cluster.front.commands.wait import replica_error, wanted
from azimuth.cluster.front.forwarding.identity import CONFIRMED
from azimuth.cluster.front.forwarding.opening import Conditions, Opening, with_ticket
from azimuth.cluster.front.forwarding.protocol import ACCEPTS_RETURNS
from azimuth.cluster.front.lanes.reply_rewriting import is_busy
from azimuth.cluster.front.protocol import command_sets
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable, unknown_command
from azimuth.cluster.front.protocol.resp import OK, Command, encode_bulk, encode_command
from azimuth.cluster.front.session.cached_replies import CACHED_COMMANDS
from azimuth.cluster.front.session.host import Listing, Route, SessionHost, engine_of
from azimuth.cluster.front.session.lane_selector import LaneSelector
from azimuth.cluster.front.session.pipeline import Pipeline, Stall
from azimuth.cluster.front.session.reply_queue import BlockingCommand, Effect
from azimuth.cluster.front.session.sender import Sender
from azimuth.cluster.front.session.state_commands import STATE_COMMANDS, StateChange, is_transient
from azimuth.cluster.front.session.subscriber import Subscriber
from azimuth.cluster.front.session.tracking import Tracking
from azimuth.cluster.front.settlement.protocol import SESSION, parse_query

LINE_WORK = 100  # for one client of CLIENT LIST (front/clients/work_budget.py)
LINES_PER_TURN = 32
_VERSION_DIGITS_MAX = 20
_UNCONFIRMED = "no primary has confirmed that this node has the current users"


class NodeCommands:
    """The handler of the commands that the node answers for one client."""

    def __init__(
        self,
        client: Client,
        host: SessionHost,
        pipeline: Pipeline,
        *,
        lanes: LaneSelector,
        sender: Sender,
        tracking: Tracking,
        subscriber: Subscriber,
        state_change: StateChange,
        answer: Callable[[CommandSpec, list[bytes]], bytes],
        cache_reply: Callable[[str, Command, bytes, ClientRecord], None],
    ) -> None:
        """Create the handler. `answer(spec, args)` computes a command's reply, or raises ReplyError.
        `cache_reply(name, command, reply, record_before)` lets the native path repeat a command."""
        self._client = client
        self._host = host
        self._pipeline = pipeline
        self._lanes = lanes
        self._sender = sender
        self._tracking = tracking
        self._subscriber = subscriber
        self._state_change = state_change
        self._answer = answer
        self._cache_reply = cache_reply
        self._closes_after_reply = False
        self.listing: Listing | None = None  # for the CLIENT LIST or KILL that is held

    def maybe_hold_for_listing(self, command: Command) -> bool:
        """List some clients for a CLIENT LIST or KILL, and hold it for another turn if more may follow.
        Returns whether it is held. With few clients, the command lists them itself."""
        host, begin = self._host, self._host.server_state.list_clients
        without_session = 0 if host.native_path is None else host.native_path.core.admission.count
        if begin is None or len(host.sessions) + without_session <= LINES_PER_TURN:
            return False
        if self._pipeline.maybe_hold_until_drained(command):
            return True
        if self.listing is None or self.listing.args is not command.args:
            try:
                self.listing = begin(self._client, command.args)
            except Err:  # the command raises it again, after it has checked the permission
                return False
        count = sum(1 for _ in islice(self.listing.steps, LINES_PER_TURN))
        host.turns.spend(LINE_WORK * count)
        if count == LINES_PER_TURN:
            self._pipeline.hold(command, Stall.TURN)
            host.turns.wait(self._pipeline)
        return count == LINES_PER_TURN

    def authorize(self, command: Command, spec: CommandSpec) -> bool:
        """Check the user's permission for a command that the engine will not see.

        Returns True if it is allowed, and False if it was held until the engine reports the permission.
        Raises NoPermission if it is denied, or Busy if a script blocks the engine.
        """
        user = self._client.user
        is_unrestricted = "no_auth" in spec.flags or spec.name in command_sets.NEED_NO_PERMISSION
        allowed = is_unrestricted or self._host.users.may(user, spec)
        if allowed is None:
            self._pipeline.wait_for_connection(command, is_local=True)
        elif not allowed:
            raise NoPermission(f"User {user} has no permissions to run the '{spec.full_name}' command")
        return allowed is not None

    def execute(self, command: Command, spec: CommandSpec) -> None:
        """Answer a command whose disposition is LOCAL, or hold it."""
        pipeline = self._pipeline
        if not self.authorize(command, spec):
            return
        if spec.full_name in command_sets.ANSWERED_ALONE and pipeline.maybe_hold_until_drained(command):
            pipeline.end_wait()
            return
        if spec.name == "hello":
            self._check_usable_as_sentinel()
        if spec.name in command_sets.WAITS:
            self._wait_for_replicas(command)
            return
        if spec.name == command_sets.RESUMES:
            self._subscriber.resume_for_forwarder(command)
            return
        if spec.name == command_sets.CHANGES:
            self._find_changes(command)
            return
        if spec.name == command_sets.LOG and (serve_log := self._host.server_state.serve_log) is not None:
            pipeline.ask_host(command, serve_log)
            return
        if spec.name == "azimuth.confirm" and self._maybe_confirm_users(command):
            return
        if spec.name in command_sets.SETTLEMENT and self._maybe_start_settlement(command, spec):
            return
        if self.selects_database(spec) and self._must_send_select(command):
            self._state_change.command = command
            if self._sender.send(command, spec, dedicated=True):
                pipeline.stall_until_drained()
            return
        if spec.name == "ping" and self._maybe_ping_engine(command, spec):
            return
        record_before = self._client.record
        reply = self.reply_to(command, spec)
        if spec.full_name in CACHED_COMMANDS and reply[:1] != b"-" and not self._subscriber.is_restricted:
            self._cache_reply(spec.full_name, command, reply, record_before)
        pipeline.replies.add_reply(reply)
        if spec.name == "quit" or self._closes_after_reply:
            pipeline.close_when_drained()

    def reply_to(self, command: Command, spec: CommandSpec) -> bytes:
        """Execute a command on the node now, and return its reply or error. After a transient error of a
        command that changes the connection's state, the commands behind it are refused."""
        try:
            return self._answer(spec, command.args)
        except ReplyError as error:
            self._host.errors[error.code] += 1
            if spec.full_name in STATE_COMMANDS and is_transient(error.resp()):
                self._state_change.fail(command, error.resp())
            return error.resp()

    def open(self, opening: Opening, table: CommandTable) -> None:
        """Log a forwarder's connection in, give it its client's identity, bind it, and send the reply. Raises
        ReplyError if a step fails."""

        def run(args: list[bytes]) -> bytes:
            return self._answer(table.lookup(args), args)

        record_before = self._client.record
        ticket = b""
        if opening.login[:1] == [LOGIN]:
            authority = self._host.server_state.authority
            if authority is not None and not authority.is_confirmed(all_shards=True):
                raise Loading(_UNCONFIRMED)
            client_id = opening.introduction[2].removeprefix(ACCEPTS_RETURNS)
            if ticket := ticket_in(run([LOGIN, client_id, *opening.login[1:]])):
                run([RESUME, ticket, *opening.login[2:]])  # so that a revocation closes this connection too
        elif opening.login:
            run(opening.login)
        if opening.login:
            self._client.connection_record.commands += 1  # the introduction must directly follow the login
        run(opening.introduction)
        if opening.key and not self._client.user:
            raise NoAuth("Authentication required.")
        if opening.conditions is not None:
            self._meet(opening.conditions, table)
        reply = run([SESSION, opening.key]) if opening.key else CONFIRMED
        if opening.conditions is not None:
            shared = Command(opening.shared_args, encode_command(opening.shared_args))
            self._cache_reply("azimuth.open", shared, reply, record_before)
        self._pipeline.replies.add_reply(with_ticket(reply, ticket))

    def _meet(self, conditions: Conditions, table: CommandTable) -> None:
        """Give the client the protocol and the database of a pipelined opening. Raises ReplyError if that is
        not possible now, or if the opening is outdated."""
        client, settlement = self._client, self._host.server_state.settlement
        if settlement is None or not settlement.is_current(conditions.term, conditions.epoch):
            raise Err("the connection is meant for another term, or may have been settled")
        if conditions.database:
            args = [b"SELECT", b"%d" % conditions.database]
            if not self._host.users.may(client.user, table.lookup(args)):
                raise NoPermission(f"User {client.user} is not known to have permission to run 'select'")
            self._answer(table.lookup(args), args)
        client.change_record(replace(client.record, protocol=conditions.protocol))

    def close_after_reply(self) -> None:
        """Close the connection after the reply to the current command, a CLIENT KILL of the client itself."""
        if self._pipeline.replies:
            self._pipeline.close_when_drained()
        else:
            self._closes_after_reply = True

    def selects_database(self, spec: CommandSpec) -> bool:
        """Return whether a command is a SELECT in a cluster that has several databases."""
        return spec.name == "select" and self._host.databases > 1

    def _must_send_select(self, command: Command) -> bool:
        """Return whether a SELECT needs the dedicated lane: because that lane must switch databases too, or
        because a router does not know whether the user may switch."""
        is_switch = command.args[1] != b"%d" % self._client.database
        return self._lanes.dedicated is not None or (is_switch and self._host.engine_host is None)

    def change_functions(self, command: Command, spec: CommandSpec) -> None:
        """Apply a command such as FUNCTION LOAD to all shards."""
        with suppress(ReadOnly):  # a client need not know the leader: another node executes it in any case
            if self._host.route(None, write=True, readonly=False) is Route.WAIT:
                self._pipeline.wait_for_primary(command)
                return
        if self.authorize(command, spec):
            self._pipeline.ask_host(command, engine_of(self._host).change_functions, Effect.WRITE)

    def _check_usable_as_sentinel(self) -> None:
        """Raise Loading if this node is a Sentinel that cannot serve clients. Lettuce asks its next Sentinel
        only if the handshake fails. A node that forwards a client ignores the reply, so it is exempt."""
        state = self._host.server_state
        if state.sentinel_view is not None and state.is_unavailable() and not self._client.farewell:
            raise Loading("The shard has no serving primary")

    def _maybe_start_settlement(self, command: Command, spec: CommandSpec) -> bool:
        """Start an AZIMUTH.SETTLE, or hold an AZIMUTH.SESSION until this node is promoted. Returns False if
        the command must be answered now."""
        settlement = self._host.server_state.settlement
        if settlement is None:
            raise unknown_command(command.args[:1])
        if spec.name == "azimuth.settle":
            self._pipeline.request(
                command, partial(settlement.settle, parse_query(command.args)), Effect.WRITE
            )
        elif settlement.awaits_promotion:
            self._pipeline.wait_for_primary(command)
        else:
            return False
        return True

    def _maybe_confirm_users(self, command: Command) -> bool:
        """Start the request to a primary for an AZIMUTH.CONFIRM. Returns False if none is needed."""
        if (authority := self._host.server_state.authority) is None:
            return False
        wanted = command.args[-1][:_VERSION_DIGITS_MAX]
        all_shards = wanted == b"ALL" or (wanted.isdigit() and int(wanted) > authority.users_version)
        if authority.is_confirmed(all_shards=all_shards):
            return False
        self._pipeline.request(
            command,
            lambda on_done: authority.confirm(
                lambda is_confirmed: on_done(OK if is_confirmed else Loading(_UNCONFIRMED).resp()),
                all_shards=all_shards,
            ),
        )
        return True

    def _find_changes(self, command: Command) -> None:
        """Start an AZIMUTH.CHANGES. Like the other requests of a forwarder, it counts as a write."""
        changes, lane, since = (
            self._host.server_state.changes,
            self._lanes.dedicated,
            parse_since(command.args),
        )
        if (
            changes is None
            or lane is None
            or not (self._lanes.is_at_primary and self._tracking.gets_broadcasts)
        ):
            raise Err("AZIMUTH.CHANGES needs a connection to a primary, RESP3 and CLIENT TRACKING ON BCAST")
        self._pipeline.request(
            command,
            partial(changes.find, lane, self._client.user, self._tracking.prefixes, since),
            Effect.WRITE,
        )

    def _wait_for_replicas(self, command: Command) -> None:
        wanted(command.args)  # raises Err for invalid arguments
        route = self._host.route(None, write=False, readonly=True)
        if route is Route.WAIT:
            self._pipeline.wait_for_primary(command)
            return
        if route is not Route.PRIMARY:
            raise replica_error(command.args)
        self._pipeline.ask_host(command, engine_of(self._host).replicas.wait_for)
        self._pipeline.replies.blocking = BlockingCommand(command, waits_for_others=True)

    def _maybe_ping_engine(self, command: Command, spec: CommandSpec) -> bool:
        """Pass a PING to the engine if necessary, and return whether it was passed on.

        The node normally answers PING itself. The engine is needed in three cases:

        * A script may be blocking the engine, so the correct reply may be BUSY.
        * SLOWLOG is configured to record every command, so it must record the PING.
        * The client uses CLIENT TRACKING, so the reply must follow all earlier invalidations.
        """
        host, lanes = self._host.engine_host, self._lanes
        if host is None or self._subscriber.is_restricted or host.server_state.is_unavailable():
            return False
        if host.may_be_busy and len(command.args) <= 2:
            pong = encode_bulk(command.args[1]) if command.args[1:] else b"+PONG\r\n"
            self._pipeline.ask_host(
                command, host.users.ping_engine, on_reply=lambda reply: reply if is_busy(reply) else pong
            )
        elif host.logs_all or (self._tracking.gets_invalidations and lanes.is_at_primary):
            self._sender.send(command, spec, dedicated=lanes.has_settings)
        else:
            return False
        return True
