"""Passes each of a client's commands to its handler, and handles the commands that are rejected.

| command | handler |
|---|---|
| one that an engine executes, including blocking commands | `Sender` |
| one that the node answers: PING, HELLO, CLUSTER SLOTS, WAIT, FUNCTION LOAD … | `NodeCommands` |
| MULTI, EXEC, WATCH …, and any command inside a transaction | `TransactionCommands` |
| SUBSCRIBE and the like | `Subscriber` |
| FT.SEARCH, FT.CREATE … | `SearchCommands` |

If a login is required, a client may do nothing else first. If a command that would have changed the
connection's state fails with a transient error, the commands after it do not run in the old state
(state_commands.py). A command that changes the cluster waits for a primary's confirmation
(cluster_changes.py), and so do most commands at a node that has long had none (stale_commands.py).
"""

from typing import assert_never

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.errors import (
    Busy,
    ClientRefused,
    ClusterDown,
    Err,
    ExecAbort,
    Loading,
    Moved,
    NoAuth,
    NoPermission,
    ReplyError,
    TryAgain,
)
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.commands.scripts import ABOUT_SCRIPTS
from azimuth.cluster.front.commands.tracking_redirect import redirect_at
from azimuth.cluster.front.forwarding.forwarded import may_have_number
from azimuth.cluster.front.forwarding.identity import CONFIRMED, EXPECT, WrongNode
from azimuth.cluster.front.forwarding.opening import OPEN, parse_opening
from azimuth.cluster.front.forwarding.protocol import INTRODUCTION
from azimuth.cluster.front.lanes.lane import ReplyTo
from azimuth.cluster.front.lanes.reply_rewriting import Rewritten
from azimuth.cluster.front.protocol import command_sets
from azimuth.cluster.front.protocol.command_table import CHANGING, PUBSUB, CommandSpec, Disposition
from azimuth.cluster.front.protocol.resp import OK, Command, CommandTooLarge
from azimuth.cluster.front.session import slow_log
from azimuth.cluster.front.session.cluster_changes import (
    CHANGES_SETTINGS,
    Confirmation,
    after_commit,
    reach_of,
)
from azimuth.cluster.front.session.host import Route, SessionHost, engine_of
from azimuth.cluster.front.session.lane_selector import LaneSelector
from azimuth.cluster.front.session.node_commands import NodeCommands
from azimuth.cluster.front.session.pipeline import Pipeline, Stall
from azimuth.cluster.front.session.reply_queue import BlockingCommand, Effect
from azimuth.cluster.front.session.restore import RESTORES, RestoreConverter
from azimuth.cluster.front.session.search_commands import FLUSHES, SearchCommands
from azimuth.cluster.front.session.sender import Sender
from azimuth.cluster.front.session.stale_commands import check_data_are_complete, maybe_hold_if_stale
from azimuth.cluster.front.session.state_commands import (
    STATE_COMMANDS,
    StateChange,
    command_name,
    is_transient,
)
from azimuth.cluster.front.session.subscriber import Subscriber
from azimuth.cluster.front.session.transaction import Transaction
from azimuth.cluster.front.session.transaction_commands import EXEC_WITHOUT_MULTI, TransactionCommands
from azimuth.cluster.front.session.watch import UNKNOWN_KEYS, Watch
from azimuth.cluster.front.settlement.refusals import OUTAGE


class Dispatcher:
    """The `CommandHandler` of a client's pipeline."""

    def __init__(
        self,
        client: Client,
        host: SessionHost,
        pipeline: Pipeline,
        *,
        lanes: LaneSelector,
        sender: Sender,
        node_commands: NodeCommands,
        transactions: TransactionCommands,
        watch: Watch,
        subscriber: Subscriber,
        state_change: StateChange,
    ) -> None:
        self._record = client.connection_record
        self._follows_client_command = False  # the last command was a CLIENT subcommand
        self._client = client
        self._host = host
        self._pipeline = pipeline
        self._replies = pipeline.replies
        self._lanes = lanes
        self._sender = sender
        self._node_commands = node_commands
        self._transactions = transactions
        self._watch = watch
        self._subscriber = subscriber
        self._state_change = state_change
        self._search = SearchCommands(client, host, pipeline)
        self._confirmation = Confirmation(client, host, pipeline)
        self._restores: RestoreConverter | None = None  # most clients never need one

    @property
    def last_may_block(self) -> bool:
        """Whether the client's last command is one that may wait for others, such as BLPOP."""
        spec = None if self._host.table is None else self._host.table.specs.get(self._record.last_command)
        return spec is not None and _waits_for_others(spec)

    # -- CommandHandler ------------------------------------------------------------------------------------

    def on_parsed(self, command: Command) -> None:
        host, transaction = self._host, self._transactions.current
        if host.engine_host is not None:
            host.engine_host.count_fallback(self._client, command)
        if self._record.is_control:
            self._record.is_control = _is_control_request(command.args[0])
        if transaction is None and not self._follows_client_command:
            self._lanes.end_caching()
        self._follows_client_command = command.args[0].lower() == b"client"
        if transaction is None and self._watch.is_refusal_pipelined:
            has_input = bool(self._pipeline.commands.buffered) or command.args[0].lower() == b"multi"
            self._watch.on_command_outside_transaction(has_input=has_input)
        if host.monitors and host.table is not None:
            queued = None if transaction is None else transaction.commands_to_execute
            host.monitors.report(self._client, command, queued, host.table)

    def dispatch(self, command: Command) -> None:
        self._state_change.command = None
        if (ended := self._pipeline.refusal) is not None:
            if self._pipeline.maybe_hold_until_drained(command):
                return
            raise ClientRefused(ended.text)
        if self._subscriber.maybe_follow(command):
            return
        if (refusal := self.error_after_failure()) is not None:
            raise refusal
        self._transactions.reopen_for_retry(command)
        transaction = self._transactions.current
        binding = self._pipeline.binding if self._host.cluster_enabled else None
        try:
            if binding is not None and binding.has_redirected:
                raise ClusterDown(OUTAGE.text)
            self._pass_to_handler(command)
        except ReplyError as error:
            if binding is not None:
                binding.has_redirected |= isinstance(error, Moved) or error.resp() == OUTAGE.resp()
            if not (is_transient(error.resp()) and self._recover(command, transaction, error)):
                raise

    def reject(self, error: ReplyError, command: Command | None = None) -> None:
        self._pipeline.end_wait()
        is_exec = command is not None and command.args[0].lower() == b"exec"
        ends_transaction = type(error) in (Err, Busy, ClientRefused, NoAuth, NoPermission)
        if is_exec and ends_transaction and error.text != EXEC_WITHOUT_MULTI:
            self._transactions.discard()  # an EXEC that is rejected before it runs also ends the transaction
            reason = error.text if type(error) is Err else f"{error.code} {error.text}"
            error = ExecAbort(f"Transaction discarded because of: {reason}")
        if (transaction := self._transactions.current) is not None:
            transaction.failed = True
            transaction.is_invalid |= not is_transient(error.resp())
        elif isinstance(error, CommandTooLarge) and error.name == b"watch":
            has_input = bool(self._pipeline.commands.buffered)
            self._watch.on_refused(UNKNOWN_KEYS, is_redirect=False, has_input=has_input)
        self._host.errors[error.code] += 1
        self._record.rejected += 1
        table = self._host.table
        if command is not None and table is not None and (name := table.name_of(command.args)):
            self._host.server_state.answered.rejected[name] += 1
        self._replies.add_reply(error.resp())

    def on_wait_timeout(self, command: Command) -> None:
        transaction = self._transactions.current
        # Only at EXEC: the commands after an earlier one still belong to the transaction.
        if transaction is not None and command.args[0].lower() == b"exec":
            self._transactions.discard()
        if self._replies.writes.has_run:
            return  # after a close, a library that is still sending would repeat the pipeline
        if self._host.server_state.is_unavailable() and not _takes_effect_anyway(command, transaction):
            self._state_change.fail(command)  # closes the connection, so that the client finds another node

    def error_after_failure(self) -> ReplyError | None:
        if not (failed := self._state_change.failed):
            return None
        if self._state_change.was_refused:
            return ClientRefused.because(f"{failed} failed before it; connect again")
        # redis-py repeats a whole pipeline after LOADING, also the commands that other shards have run.
        has_shards = self._host.cluster_enabled or self._host.server_state.routes_to_shards()
        refusal = TryAgain if has_shards else Loading
        return refusal(f"Not executed, because {failed} failed before it; connect again")

    def reason_to_close(self, *, is_dismissed: bool) -> CloseReason | None:
        if self._state_change.failed:
            return CloseReason.TEMPORARY_ERROR
        return CloseReason.DISMISSED if is_dismissed and not self._transactions.is_in_progress else None

    def release_answered(self) -> None:
        """Release the commands that the handlers keep in case they are dispatched again. The caller must
        ensure that no command is in flight or deferred."""
        self._restores = self._state_change.command = None
        self._confirmation.forget()
        self._transactions.release_answered()

    # -- choosing the handler ------------------------------------------------------------------------------

    def _pass_to_handler(self, command: Command) -> None:
        host = self._host
        if self._record.commands == 1 and self._maybe_greet_forwarder(command):
            return
        if host.table is None:  # the engine has not reported its commands yet
            self._pipeline.on_outage()
            self._pipeline.wait_for_connection(command, is_local=host.engine_host is not None)
            return
        if not self._client.user:  # checked first, so that no error reveals which commands exist
            name = host.table.name_of(command.args)
            if name != "quit" and self._maybe_wait_for_users(command):
                return
            if name not in host.table.specs or "no_auth" not in host.table.specs[name].flags:
                raise NoAuth("Authentication required.")
        spec = host.table.lookup(command.args)
        self._record.last_command = spec.full_name
        if self._pipeline.command_id is not None and spec.name != "exec" and not may_have_number(spec):
            raise Err("only a data command or EXEC can have a number")
        is_paused = host.engine_host is not None and host.engine_host.holds_all
        if is_paused and spec.full_name not in command_sets.NEVER_PAUSED:
            self._pipeline.wait_for_primary(command)
            return
        if maybe_hold_if_stale(host, self._pipeline, command, spec):
            return
        check_data_are_complete(host, command, spec, readonly=self._client.readonly)
        user, authority = self._client.user, host.server_state.authority
        if spec.name == "xclaim" and authority is not None and authority.is_xclaim_reserved(user, host.table):
            raise NoPermission(f"User {user} has no permissions to run the 'xclaim' command")
        counts_entries = spec.full_name in slow_log.LENGTHS and not host.is_forwarding
        if counts_entries and self._sender.may_count_log_entries(spec) is None:
            self._pipeline.wait_for_primary(command)
            return
        if spec.name in RESTORES:
            self._restores = self._restores or RestoreConverter(self._pipeline, host.turns)
            if (converted := self._restores.convert(command, host.table)) is None:
                return
            command, spec = converted, host.table.lookup(converted.args)
        disposition, transaction = spec.disposition, self._transactions.current
        if spec.full_name in ABOUT_SCRIPTS and disposition is Disposition.PLAIN and host.is_forwarding:
            self._sender.cache_evaluated_script(command, spec, is_forwarded=True)
        if self._confirmation.maybe_hold_refused_write(command, spec):
            return
        is_queued = disposition is not Disposition.TRANSACTION and spec.name not in command_sets.LEAVING
        if transaction is not None and is_queued:
            self._transactions.queue(command, spec, transaction)
            return
        if spec.full_name in STATE_COMMANDS and spec.name != "select":
            self._state_change.command = command
        if transaction is None:
            self._check_allowed_while_subscribed(spec)
        if _waits_for_others(spec) and self._pipeline.commands.has_ended:  # the client counts as disconnected
            self._pipeline.close_when_drained()
            return
        if spec.full_name in command_sets.OF_ALL_NODES and self._node_commands.maybe_hold_for_listing(
            command
        ):
            return
        if host.is_forwarding and _is_forwarded(spec):
            if _waits_for_others(spec):
                self._execute_blocking(command, spec)
            else:
                self._send(command, spec, dedicated=True)
            return
        is_refused = disposition is Disposition.REFUSED
        if not is_refused and self._confirmation.maybe_hold(command, reach_of(spec, host)):
            return
        match disposition:
            case Disposition.PLAIN:
                self._execute_plain(command, spec)
            case Disposition.BLOCKING:
                self._execute_blocking(command, spec)
            case Disposition.LOCAL:
                self._node_commands.execute(command, spec)
            case Disposition.TRANSACTION:
                self._transactions.execute(command, spec)
            case Disposition.PUBSUB:
                self._subscriber.execute(command, spec)
            case Disposition.REFUSED:
                raise Err(spec.refusal)
            case _:
                assert_never(disposition)

    def _maybe_greet_forwarder(self, command: Command) -> bool:
        """Handle a connection's first command if it is AZIMUTH.EXPECT or AZIMUTH.OPEN, and return whether it
        is. Closes the connection if the command names another node."""
        own, args = self._host.server_state.identity, command.args
        name = args[0].upper()
        is_greeting = len(args) == 4 if name == EXPECT else name == OPEN
        if own is None or not is_greeting:
            return False
        if len(args) >= 4 and (mismatch := own.mismatch(args[1:4])):
            self._replies.add_reply(WrongNode(mismatch).resp())
            self._pipeline.close_when_drained()
        elif name == OPEN:
            try:
                self._open(command)
            except ReplyError as error:
                self.reject(error)
                self._pipeline.close_when_drained()
        else:
            self._record.commands -= 1  # AZIMUTH.CLIENT must be the first command but for a login
            self._record.is_control = True
            self._replies.add_reply(CONFIRMED)
        return True

    def _open(self, command: Command) -> None:
        """Answer AZIMUTH.OPEN, or hold it until all its steps can run. Raises ReplyError if one fails."""
        host, opening = self._host, parse_opening(command.args)
        settlement = host.server_state.settlement
        is_paused = host.engine_host is not None and host.engine_host.holds_all
        if not self._client.user and host.table is not None and self._maybe_wait_for_users(command):
            return
        if opening.login and maybe_hold_if_stale(host, self._pipeline, command, None):
            return
        if host.table is None or is_paused or (opening.key and settlement and settlement.awaits_promotion):
            self._pipeline.wait_for_primary(command)
        else:
            self._node_commands.open(opening, host.table)

    def _maybe_wait_for_users(self, command: Command) -> bool:
        """Hold the command of a client that has not logged in, if this node has just started and does not
        know the users yet. Returns whether it was held. Raises Loading if the wait has timed out."""
        authority = self._host.server_state.authority
        if authority is None or authority.knows_users:
            return False
        try:
            self._pipeline.wait_for_primary(command)
        except ClusterDown, Loading:
            raise Loading("this node cannot check the login until it has caught up with its shard") from None
        return True

    def _check_allowed_while_subscribed(self, spec: CommandSpec) -> None:
        """Raise Err if the client has subscriptions in RESP2, and the command is not allowed in that
        state."""
        is_allowed = spec.disposition is Disposition.PUBSUB or spec.name in command_sets.IN_RESP2_SUBSCRIBED
        if self._subscriber.is_restricted and not is_allowed:
            raise Err(
                f"Can't execute '{spec.full_name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / "
                "RESET are allowed in this context"
            )

    def _execute_plain(self, command: Command, spec: CommandSpec) -> None:
        host, name = self._host, spec.full_name
        if name == "client|tracking" and redirect_at(command.args) and self._sender.maybe_open_relay(command):
            return
        if name == "client|unblock" and host.route(None, write=False, readonly=True) is not Route.WAIT:
            self._pipeline.ask_host(command, engine_of(host).unblock, Effect.WRITE)
        elif name == "acl|getuser":
            if self._node_commands.authorize(command, spec):
                self._pipeline.ask_host(command, engine_of(host).users.describe)
        elif name == CHANGES_SETTINGS:
            self._change_settings(command, spec)
        elif name in CHANGING:
            self._node_commands.change_functions(command, spec)
        elif spec.is_about_index:
            self._search.execute(command, spec)
        elif name not in FLUSHES or not self._search.maybe_drop_indexes(command, spec):
            self._send(
                command, spec, dedicated=self._lanes.prefers_dedicated or name in command_sets.NEED_OWN_LANE
            )

    def _change_settings(self, command: Command, spec: CommandSpec) -> None:
        """Execute CONFIG SET on the local engine, and reply after the change is committed."""
        route = self._host.route(None, write=False, readonly=self._client.readonly)
        if route is Route.WAIT:
            self._pipeline.wait_for_primary(command)
            return
        if not self._node_commands.authorize(command, spec):  # the engine may get a CONFIG GET instead
            return
        # The lane's ROLE after CONFIG SET may evict keys, which NOLOOP would not report on the same lane.
        if (lane := self._lanes.select(command, route, dedicated=False)) is None:
            return

        def submit(on_done: OnReply) -> None:
            raw, rewrite = self._sender.translate(command, spec)
            lane.submit(
                Rewritten(ReplyTo(after_commit(self._host, on_done), self._client), rewrite or bytes), raw
            )

        self._pipeline.request(command, submit, Effect.WRITE)

    def _send(self, command: Command, spec: CommandSpec, *, dedicated: bool) -> None:
        if self._sender.send(command, spec, dedicated=dedicated) and spec.full_name in command_sets.AWAITED:
            self._pipeline.stall_until_drained()  # later commands depend on its reply

    def _execute_blocking(self, command: Command, spec: CommandSpec) -> None:
        """Send a blocking or slow command on the dedicated lane, with no other command in flight."""
        if self._pipeline.maybe_hold_until_drained(command):  # earlier replies must not wait for it
            return
        if spec.full_name in command_sets.IN_SLOTS and not self._node_commands.authorize(command, spec):
            return  # checked here, because the engine sees only SCAN
        if self._sender.send(command, spec, dedicated=True):
            self._pipeline.stall_until_drained()
            self._replies.blocking = BlockingCommand(command, _waits_for_others(spec))

    # -- transient errors of commands that change the connection's state (state_commands.py) ---------------

    def _recover(self, command: Command, transaction: Transaction | None, error: ReplyError) -> bool:
        """Handle a transient error of a command that changes the connection's state, such as MULTI or SELECT.

        The client may have pipelined more commands that rely on the change, and those must not run without
        it. So the node either applies the change itself, or makes those commands fail. `transaction` is the
        transaction that was open when the command was dispatched.

        Returns True if the command has been answered, and False if the caller must still send the error.
        """
        name = command_name(command.args)
        if _takes_effect_anyway(command, transaction):
            if name == "multi":
                self._transactions.begin()
            else:
                self._transactions.discard()
                self._replies.add_reply(OK)
            return True
        if transaction is not None and name not in command_sets.LEAVING:
            transaction.changes_state |= name in STATE_COMMANDS
            if name == "exec" and transaction.changes_state:
                self._state_change.fail(command, error.resp())
        elif name == "watch":
            self._watch.on_refused(
                command.args[1:],
                is_redirect=isinstance(error, Moved),
                has_input=bool(self._pipeline.commands.buffered),
            )
        elif name == "select" and self._state_change.command is command and not self._replies:
            self._replies.add_reply(self._select_without_engine(command))
            return True
        elif name in PUBSUB:
            # Most clients subscribe again only on a new connection.
            if not isinstance(error, Moved | ClientRefused):
                self._state_change.fail(command)
        elif name in STATE_COMMANDS:
            self._state_change.fail(command, error.resp())
        return False

    def check_reply(self, data: bytes, count: int) -> bytes:
        """Handle a transient error that the engine or the leader returned for a command that changes the
        connection's state. `data` holds `count` replies. Returns the replies to send instead."""
        if count == len(self._replies) == 1 and is_transient(data):
            command = self._unanswered_state_change
            if command is not None and command_name(command.args) == "select":
                return self._select_without_engine(command)
            if command is not None:
                self._state_change.fail(command, data)
        return data

    def on_replies_lost(self) -> None:
        """Fail the pending change of the connection's state, if any, because its reply was lost."""
        if (command := self._unanswered_state_change) is not None:
            self._state_change.fail(command)

    @property
    def _unanswered_state_change(self) -> Command | None:
        """The command in flight that changes the connection's state, such as SELECT, or None."""
        is_in_flight = self._pipeline.stall is Stall.DRAIN and self._pipeline.commands.held is None
        return self._state_change.command if is_in_flight else None

    def _select_without_engine(self, command: Command) -> bytes:
        """Answer a SELECT on the node, because the engine is temporarily unable to execute it.

        Also closes the client's dedicated lane, which is still in the old database. If the client watches
        keys, its next EXEC then fails. The caller must have checked the user's permission.
        """
        assert self._host.table is not None, "the permission was checked"
        self._lanes.close_dedicated()
        return self._node_commands.reply_to(command, self._host.table.lookup(command.args))


def _takes_effect_anyway(command: Command, transaction: Transaction | None) -> bool:
    """Return whether the node applies `command` itself after a transient error, and answers it with OK.
    `transaction` is the one that was open when the command was dispatched."""
    names = ("multi", "unwatch") if transaction is None else ("discard",)
    return len(command.args) == 1 and command_name(command.args) in names


def _is_control_request(word: bytes) -> bool:
    """Return whether a forwarder sends the command with the name `word` for itself, and not for a client."""
    name = word.lower()
    is_for_client = name in (INTRODUCTION.lower(), command_sets.RESUMES.encode())
    return name == b"auth" or (name.startswith(b"azimuth.") and not is_for_client)


def _waits_for_others(spec: CommandSpec) -> bool:
    """Return whether a command may wait without end, for another client or for replicas."""
    is_blocking = spec.disposition is Disposition.BLOCKING and "blocking" in spec.flags
    return is_blocking or spec.name in command_sets.WAITS


def _is_forwarded(spec: CommandSpec) -> bool:
    """Return whether a follower of a plain cluster forwards a command to the leader as it is."""
    if spec.disposition is Disposition.LOCAL:
        return spec.full_name not in command_sets.NEVER_FORWARDED
    return spec.disposition is Disposition.PLAIN
