"""A client's session: dispatches each command, and implements transactions and logins.

A command is handled by one of these:

* the front itself (PING, CLUSTER SLOTS, a rejection, MOVED …);
* the **shared lane** to this node's engine (simple data commands, and a transaction without WATCH);
* the session's **dedicated lane** (WATCH and its transaction, blocking commands, everything under CLIENT
  TRACKING);
* the session's **subscription connection** (front/engine/pubsub.py);
* the node, asynchronously (WAIT, changes to functions, ACL GETUSER, PUBLISH on a replica).

A transaction is queued here and sent to the engine in one piece at EXEC. Until then nothing has been
executed, so losing the primary in the middle of a transaction is a definite failure, and a client that stops
between MULTI and EXEC holds no engine resources.

Replies are sent in the order of the commands (connection.py). Within one lane, the lane's queue keeps that
order (engine_client.py). While a shard has no primary, a command waits briefly instead of failing at once. It
has not been executed, so the error that ends the wait is definite. If that command would have changed the
connection's state, the commands after it do not run in the old state (state_commands.py).

**Users.** If a login is required, a client may do nothing else first, and has small parser limits until then
(`BEFORE_AUTH`). The engine enforces permissions: every user has separate lanes (front/engine/users.py).
"""

from contextlib import suppress
from functools import partial
from typing import Protocol, assert_never

from azimuth.cluster.errors import (
    Busy,
    CrossSlot,
    Err,
    ExecAbort,
    Loading,
    NoAuth,
    NoPermission,
    ReadOnly,
    ReplyError,
    TryAgain,
)
from azimuth.cluster.front.commands.scripts import ABOUT_SCRIPTS
from azimuth.cluster.front.commands.tracking_redirect import redirect_at
from azimuth.cluster.front.commands.wait import wanted
from azimuth.cluster.front.engine.lane import Queued, Receiver
from azimuth.cluster.front.engine.reply_rewriting import ABORTED, Rewrite, Rewritten, is_busy
from azimuth.cluster.front.protocol import command_sets
from azimuth.cluster.front.protocol.command_table import CHANGING, CommandSpec, Disposition
from azimuth.cluster.front.protocol.resp import COMMAND_BYTES_MAX, Command, encode_command
from azimuth.cluster.front.session.connection import BEFORE_AUTH, OK, Mark, Stall
from azimuth.cluster.front.session.engine_client import EngineClient
from azimuth.cluster.front.session.host import Route, SessionHost, Transport
from azimuth.cluster.front.session.state_commands import STATE_COMMANDS, command_name, is_transient
from azimuth.cluster.front.session.transaction import QUEUED, Transaction
from azimuth.cluster.front.session.translation import add_probes, at_this_port

EXEC_ALONE = "EXEC without MULTI"
_MULTI = b"*1\r\n$5\r\nMULTI\r\n"
# Placeholder for a command that the front answers; every user may run it
_PLACEHOLDER = b"*1\r\n$4\r\nROLE\r\n"
_EXEC = b"*1\r\n$4\r\nEXEC\r\n"
_UNWATCH = b"*1\r\n$7\r\nUNWATCH\r\n"


class AnsweringHost(SessionHost, Protocol):
    def answer(self, session: "Session", spec: CommandSpec, args: list[bytes]) -> bytes:
        """Return the reply to a command that the node answers without the engine, such as PING or CLUSTER
        SLOTS. Raises ReplyError if the command fails."""
        ...


class Session(EngineClient):
    _host: AnsweringHost

    def __init__(
        self,
        session_id: int,
        host: AnsweringHost,
        transport: Transport,
        address: str,
        command_bytes_max: int = COMMAND_BYTES_MAX,
    ) -> None:
        """Create the session. `command_bytes_max` limits one command, and also a whole transaction."""
        super().__init__(session_id, host, transport, address, command_bytes_max)
        self._transaction: Transaction | None = None
        self.login_ends_us = 0  # when a token login expires; 0: never
        self._executing: tuple[Command, Transaction] | None = None  # an EXEC that can be retried
        self._state_change: Command | None = None  # the last dispatched command, if it changes the state
        self._failed_change = ""  # the name of one that failed transiently: the connection is closing
        self._refused_watches: set[bytes] = set()  # keys whose WATCH failed transiently

    def connection_lost(self) -> None:
        """Release the session after the client has disconnected. Commands in flight still run, but their
        replies are dropped."""
        self.closed = True
        self._stop_listening()
        self._inflight.clear()
        self._close_own_lane()
        if self.subscriptions is not None:
            self.subscriptions.close()
        if self._native_path is not None:
            self._native_path.close(self.native_id)

    def _stop_listening(self) -> None:
        for relay in list(self.relays):
            relay.close()  # the engine then notifies the clients that redirected here

    @property
    def queued(self) -> int:
        """The number of commands queued since MULTI, or -1 outside a transaction."""
        return -1 if self._transaction is None else len(self._transaction.queued)

    @property
    def gathered(self) -> list[Command] | None:
        transaction = self._transaction
        if transaction is None:
            return None
        return [] if transaction.failed else [command for command, _ in transaction.queued]

    @property
    def flags(self) -> str:
        """The client's flags, as CLIENT LIST shows them."""
        tracking = self._remembered.get("client|tracking")
        holds = {
            "O": self._host.monitors.has(self),
            "P": self.subscriptions is not None and self.subscriptions.count > 0,
            "x": self._transaction is not None,
            "b": self.is_blocked,
            "t": tracking is not None,
            "B": tracking is not None and b"bcast" in tracking[0].lower(),
            "d": self._watch_lost,
            "r": self.readonly,
            "e": self.no_evict,
            "T": "client|no-touch" in self._remembered,
        }
        return "".join(flag for flag, held in holds.items() if held) or "N"

    @property
    def awaits_output(self) -> bool:
        """Whether the client is waiting for output rather than idle: it is subscribed, blocked, or waits for
        a primary."""
        return bool({"P", "b"} & set(self.flags)) or self._stall is Stall.UNAVAILABLE

    @property
    def can_use_native_path(self) -> bool:
        """Whether the C fast path can handle this client's next commands. That requires no command in flight,
        and no special session state such as an open transaction."""
        return (
            not self._inflight
            and self._stall is None
            and self._transaction is None
            and not self._remembered
            and self.subscriptions is None
            and not (self.database or self.readonly or self._watching or self._silent or self._skips_next)
            and not self.accepts_indoubt  # the native path never sends INDOUBT in a plain cluster
            and not (self._backpressured or self._ended or self.closed or self._parser.buffered)
            and self.user != ""
            and not self._failed_change
        )

    @property
    def _may_close(self) -> bool:
        if self._failed_change:
            return True
        return super()._may_close and self._transaction is None and not self._watching

    def _refuse(self, error: ReplyError, command: Command | None = None) -> None:
        self._wait_until_us = None
        if (
            command is not None
            and type(error) in (Err, Busy)
            and error.text != EXEC_ALONE
            and command.args[0].lower() == b"exec"
        ):  # an EXEC that is rejected before it runs also ends the transaction
            self._end_transaction()
            reason = error.text if type(error) is Err else f"{error.code} {error.text}"
            error = ExecAbort(f"Transaction discarded because of: {reason}")
        if self._transaction is not None:
            self._transaction.failed = True
            self._transaction.is_invalid |= not is_transient(error.resp())
        self._host.errors[error.code] += 1
        self.rejected += 1
        table = self._host.table
        if command is not None and table is not None and (name := table.name_of(command.args)):
            self.server_state.answered.rejected[name] += 1
        self._reply(error.resp())

    def _on_wait_timeout(self, command: Command) -> None:
        if self._transaction is not None and command.args[0].lower() == b"exec":
            # Only at EXEC: the commands after an earlier one still belong to the transaction
            self._end_transaction()

    # -- transient errors of commands that change the connection's state (state_commands.py) ---------------

    def _dispatch(self, command: Command) -> None:
        self._state_change = None
        if self._failed_change:
            refusal = TryAgain if self._host.cluster_enabled else Loading
            raise refusal(f"Not executed, because {self._failed_change} failed before it; connect again")
        if self._executing is not None and self._executing[0] is command:
            self._transaction = self._executing[1]  # the EXEC is retried at a new leader
        transaction = self._transaction
        try:
            self._dispatch_by_kind(command)
        except ReplyError as error:
            if not (is_transient(error.resp()) and self._recover(command, transaction)):
                raise

    def _recover(self, command: Command, transaction: Transaction | None) -> bool:
        """Handle a retryable error of a command that changes the connection's state, such as MULTI or SELECT.

        The client may have pipelined more commands that rely on the change, and those must not run without
        it. So the node either applies the change itself, or makes those commands fail. `transaction` is the
        transaction that was open when the command was dispatched.

        Returns True if the command has been answered, and False if the caller must still send the error.
        """
        name, is_bare = command_name(command.args), len(command.args) == 1
        self._wait_until_us = None
        if name == "multi" and is_bare and transaction is None:
            self._begin_transaction()
            return True
        if is_bare and name == ("unwatch" if transaction is None else "discard"):
            self._end_transaction()
            self._reply(OK)
            return True
        if transaction is not None and name not in command_sets.LEAVING:
            transaction.changes_state |= name in STATE_COMMANDS
            if name == "exec" and transaction.changes_state:
                self._fail_state_change(command)
        elif name == "watch":
            self._refused_watches.update(command.args[1:])
        elif name == "select" and self._state_change is command and not self._inflight:
            self._reply(self._select_without_engine(command))
            return True
        elif name in STATE_COMMANDS:
            self._fail_state_change(command)
        return False

    @property
    def _pending_state_change(self) -> Command | None:
        """The unanswered command that changes the connection's state, such as SELECT. It is None if there is
        no such command."""
        return self._state_change if self._stall is Stall.DRAIN and self._held is None else None

    def deliver(self, data: bytes, count: int) -> None:
        if self._blocks is not None and self._inflight and self._maybe_reroute(data):
            return
        if self._state_change is not None and count == len(self._inflight) == 1 and is_transient(data):
            command = self._pending_state_change
            if command is not None and command_name(command.args) == "select":
                data = self._select_without_engine(command)
            elif command is not None:
                self._fail_state_change(command)
        super().deliver(data, count)

    def _on_replies_lost(self) -> None:
        if (command := self._pending_state_change) is not None:
            self._fail_state_change(command)

    def _fail_state_change(self, command: Command) -> None:
        """Record that `command` failed to change the connection's state. The commands pipelined after it are
        then rejected, and the connection is closed."""
        self._failed_change = command_name(command.args).replace("|", " ").upper()

    def _select_without_engine(self, command: Command) -> bytes:
        """Answer a SELECT on the node, because the engine is temporarily unable to execute it.

        Also closes the client's dedicated engine connection, which is still in the old database. If the
        client watches keys, its next EXEC then fails. The caller must have checked the user's permission.
        """
        assert self._host.table is not None, "the permission was checked"
        self._close_own_lane()
        return self._own_answer(command, self._host.table.lookup(command.args))

    # -- commands ------------------------------------------------------------------------------------------

    def _dispatch_by_kind(self, command: Command) -> None:
        table = self._host.table
        if table is None:  # the engine has not reported its commands yet
            self._wait(command)
            return
        spec = table.lookup(command.args)
        if not self.user and "no_auth" not in spec.flags:
            raise NoAuth("Authentication required.")
        self.last_command = spec.full_name
        if self._host.holds_all and spec.full_name != "client|unpause":  # or no client could end the pause
            self._wait(command)
            return
        disposition = spec.disposition
        if spec.full_name in ABOUT_SCRIPTS and disposition is Disposition.PLAIN and self._host.is_forwarding:
            self._cache_script(command, spec, is_forwarded=True)
        transaction = self._transaction
        if (
            transaction is not None
            and disposition is not Disposition.TRANSACTION
            and spec.name not in command_sets.LEAVING
        ):
            if spec.name in ("auth", "hello") and any(
                map(self._host.by_token, map(_text, command.args[1:-1]))
            ):
                raise Err("tokens are not accepted inside MULTI")
            transaction.changes_state |= spec.full_name in STATE_COMMANDS
            self._queue(command, spec, transaction)
            return
        if spec.full_name in STATE_COMMANDS and spec.name != "select":
            self._state_change = command
        if (
            self.is_subscriber
            and transaction is None
            and disposition is not Disposition.PUBSUB
            and spec.name not in command_sets.IN_RESP2_SUBSCRIBED
        ):
            raise Err(
                f"Can't execute '{spec.full_name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / "
                "RESET are allowed in this context"
            )
        if self._host.is_forwarding and (
            disposition is Disposition.PLAIN
            or (disposition is Disposition.LOCAL and spec.full_name not in command_sets.NEVER_FORWARDED)
        ):
            if self._to_engine(command, spec, own=True) and spec.full_name in command_sets.REMEMBERED:
                self._stall = Stall.DRAIN
            return
        match disposition:
            case Disposition.PLAIN:
                redirects = spec.full_name == "client|tracking" and redirect_at(command.args)
                if redirects and not self._is_redirected(command):
                    return
                if (
                    spec.full_name == "client|unblock"
                    and self._host.route(None, write=False, readonly=True) is not Route.WAIT
                ):
                    self._ask_host(command, self._host.unblock)
                    return
                if spec.full_name == "acl|getuser":
                    if self._may(command, spec):
                        self._ask_host(command, self._host.describe_user)
                    return
                if spec.full_name in CHANGING:
                    self._change_functions(command, spec)
                    return
                # The lane's ROLE after CONFIG SET may evict keys, which NOLOOP would not report on the same
                # lane.
                own = bool(self._remembered) and spec.name != "config"
                own = own or spec.full_name in command_sets.NEED_OWN_LANE
                if self._to_engine(command, spec, own=own) and spec.full_name in command_sets.REMEMBERED:
                    self._stall = Stall.DRAIN  # later commands depend on its reply
            case Disposition.BLOCKING:
                may_block = "blocking" in spec.flags
                if may_block and self._ended:  # see `end_of_input`
                    self._close_when_drained()
                elif self._inflight:  # earlier replies must not wait for the blocking command
                    self._hold(command, Stall.DRAIN)
                elif spec.full_name in command_sets.IN_SLOTS and not self._may(command, spec):
                    pass  # checked here, because the engine sees only SCAN
                elif self._to_engine(command, spec, own=True):
                    self._stall = Stall.DRAIN
                    self._blocks = command
                    self._may_wait_long = may_block
            case Disposition.LOCAL:
                self._answer(command, spec)
            case Disposition.TRANSACTION:
                self._on_transaction_command(command, spec)
            case Disposition.PUBSUB:
                self._subscribe(command, spec)
            case Disposition.REFUSED:
                raise Err(spec.refusal)
            case _:
                assert_never(disposition)

    def _change_functions(self, command: Command, spec: CommandSpec) -> None:
        with suppress(ReadOnly):  # a client need not know the leader: another node executes it in any case
            if self._host.route(None, write=True, readonly=False) is Route.WAIT:
                self._wait(command)
                return
        if self._may(command, spec):
            self._ask_host(command, self._host.change_functions, Mark.WRITE)

    def _may(self, command: Command, spec: CommandSpec) -> bool:
        """Check the user's permission for a command that the node answers itself. Returns True if it is
        allowed, and False if the command has to wait until the engine reports the permission. Raises
        NoPermission if it is denied, or Busy if a script blocks the engine."""
        allowed = self._host.may(self.user, spec)
        if allowed is None:
            self._wait(command)
        elif not allowed:
            raise NoPermission(f"User {self.user} has no permissions to run the '{spec.full_name}' command")
        return allowed is not None

    def _answer(self, command: Command, spec: CommandSpec) -> None:
        if "no_auth" not in spec.flags and not self._may(command, spec):
            return
        if spec.full_name in command_sets.ANSWERED_ALONE and self._inflight:
            self._wait_until_us = None
            self._hold(command, Stall.DRAIN)
            return
        if spec.name in ("wait", "waitaof"):
            self._wait_for_replicas(command, spec)
            return
        if self._selects(spec) and self._own is not None:  # the dedicated lane must switch databases too
            self._state_change = command
            if self._to_engine(command, spec, own=True):
                self._stall = Stall.DRAIN
            return
        if spec.name == "ping" and not self.is_subscriber and self._pings_engine(command, spec):
            return
        self._wait_until_us = None
        self._use_caching(spec)
        if spec.name == "quit":
            self._stop_listening()
        self._reply(self._own_answer(command, spec))
        if spec.full_name in ("client|setinfo", "client|setname") and self.leader is not None:
            self._copy_to_leader(command)
        if spec.name == "quit" or self._leaving:
            self._close_when_drained()

    def _selects(self, spec: CommandSpec) -> bool:
        return spec.name == "select" and self._host.databases > 1

    def _wait_for_replicas(self, command: Command, spec: CommandSpec) -> None:
        wanted(command.args)
        route = self._host.route(None, write=False, readonly=True)
        if route is Route.WAIT:
            self._wait(command)
            return
        if route is not Route.PRIMARY:
            raise Err(f"{spec.name.upper()} cannot be used with replica instances.")
        self._ask_host(command, self._host.wait_for_replicas)
        self._blocks, self._may_wait_long = command, True

    def set_protocol(self, protocol: int) -> None:
        """Switch the client's RESP version, for HELLO. Later commands use an engine connection with that
        version."""
        if protocol != self.protocol and self._relay is not None and self._own is not None:
            self.protocol = protocol  # keep the lane, or the engine would forget the tracked keys
            self._own.submit_and_discard(encode_command([b"HELLO", b"%d" % protocol]))
            self._resubscribe()
        elif protocol != self.protocol:
            self._close_own_lane()
            self.protocol = protocol
            self._resubscribe()

    def log_in(self, user: str) -> None:
        """Switch the user, for AUTH, HELLO or RESET. Later commands run with that user's permissions."""
        if user != self.user:
            self.user = user
            self.credentials = None
            self._parser.limit(self._limits if user else BEFORE_AUTH)
            self._resubscribe()  # the new user may have other channel permissions
            self._close_own_lane()

    def reset(self) -> None:
        """Restore the state of a new connection, for RESET."""
        self._end_redirection()
        self._end_subscriptions()
        self._host.monitors.remove(self)
        self.log_in(self._host.first_user())
        self._transaction = None
        self._remembered = {}
        self.database = 0
        self._caching = b""
        self._watching = self._watch_lost = self.readonly = self.no_evict = False
        self._refused_watches.clear()
        self._silent = self._skips_next = False
        self.name = b""
        self._close_own_lane()
        self.protocol = 2

    def _queue(self, command: Command, spec: CommandSpec, transaction: Transaction) -> None:
        disposition, name = spec.disposition, spec.full_name
        if "no_multi" in spec.flags or name == "client|reply":
            raise _not_in_transaction(name)
        if disposition is Disposition.REFUSED:
            raise Err(spec.refusal)
        if name == "client|tracking" and redirect_at(command.args):
            raise Err("REDIRECT is not supported inside a transaction")
        if disposition is Disposition.LOCAL and "no_auth" not in spec.flags and not self._may(command, spec):
            return
        slot = spec.slot(command.args)
        if slot is not None:
            # Only check that the slot is served here. A serving engine is not needed until EXEC.
            self._host.route(slot, write=spec.is_write, readonly=self.readonly)
        writes = self.server_state.scripts.may_write(command, spec)
        # A pipelining client continues regardless of this reply, so do not delay it for an error that EXEC
        # will also report.
        check = self.server_state.memory_check() if "denyoom" in spec.flags and not self.buffered else None
        if check or (self._host.may_be_busy and "allow_busy" not in spec.flags):
            on_reply = partial(transaction.on_probe_reply, transaction.failed)
            if not self._inflight:
                transaction.add(command, spec, slot, writes=writes)
                transaction.failed = True  # until the probe is answered
            self._ask_host(command, check or self._host.ping_engine, on_reply=on_reply)
            return
        transaction.add(command, spec, slot, writes=writes)
        self._reply(QUEUED)

    def _for_exec(self, transaction: Transaction, *, here: bool) -> tuple[list[bytes], dict[int, Rewrite]]:
        """Encode a transaction's queued commands for EXEC.

        Returns the encoded commands, and the functions that rewrite their replies, keyed by position. `here`
        is True if the local engine runs the transaction, and False if it is forwarded to the leader, which
        translates the commands itself.
        """
        commands, rewritten = [], dict[int, Rewrite]()
        # The leader checks ROLE against the user's own rules. A queued UNWATCH is allowed and has no effect.
        placeholder = _PLACEHOLDER if here else _UNWATCH
        for place, (command, spec) in enumerate(transaction.queued):
            raw = command.raw
            rewrite: Rewrite | None = None
            if place in transaction.found:
                raw, rewrite = placeholder, partial(_replace_reply, transaction.found[place])
            elif spec.full_name in command_sets.REMEMBERED or self._selects(spec):
                rewrite = partial(self._remember_in_turn, command, spec)
            elif spec.disposition is Disposition.LOCAL and (
                here or spec.full_name in command_sets.NEVER_FORWARDED
            ):
                raw, rewrite = placeholder, partial(self._own_answer, command, spec)
            elif here:
                raw, rewrite = self._translated(command, spec)
            elif spec.name == "info":
                rewrite = partial(at_this_port, self._host)
            commands.append(raw)
            if rewrite is not None:
                rewritten[place] = rewrite
        if here:
            add_probes(transaction.queued, self._host.table, commands, rewritten)
        return commands, rewritten

    def _own_answer(self, command: Command, spec: CommandSpec, stand_in: bytes = b"") -> bytes:
        """Return the reply or error for a command that the node answers without the engine. `stand_in` is
        ignored; it exists so that this method can serve as a reply rewriter inside a transaction."""
        try:
            return self._host.answer(self, spec, command.args)
        except ReplyError as error:
            self._host.errors[error.code] += 1
            return error.resp()

    def _remember_in_turn(self, command: Command, spec: CommandSpec, reply: bytes) -> bytes:
        self._remember(command, spec, reply)
        return reply

    def _maybe_run_before_exec(self, command: Command, transaction: Transaction, *, here: bool) -> bool:
        """Start the next queued command that the node must execute itself before EXEC, such as SUBSCRIBE or
        ACL GETUSER.

        Returns True if EXEC has to wait, and False if no such command is left. These commands run one at a
        time, and their replies are inserted into EXEC's reply. `here` is False if the transaction is
        forwarded to the leader; then only subscription commands run on this node.
        """
        asked_by_us = (
            place
            for place in transaction.asked
            if here or transaction.queued[place][1].disposition is Disposition.PUBSUB
        )
        place = next((place for place in asked_by_us if place not in transaction.found), None)
        if place is None:
            return False
        if self._inflight:
            self._hold(command, Stall.DRAIN)
            return True
        asked, spec = transaction.queued[place]
        ask = self._host.change_functions if spec.full_name in CHANGING else self._scan_slots
        if spec.full_name == "acl|getuser":
            ask = self._host.describe_user
        elif spec.disposition is Disposition.PUBSUB:
            ask = partial(self.subscribe_for_exec, asked)

        def keep(reply: bytes) -> bytes:
            transaction.found[place] = reply
            self._transaction, self._held = transaction, command
            return b""

        self._transaction = None  # if the answer never comes, EXEC is in doubt and the transaction has ended
        self._ask_host(asked, ask, Mark.WRITE, keep)
        return True

    def _on_transaction_command(self, command: Command, spec: CommandSpec) -> None:
        # The engine checks WATCH itself, and every user may run MULTI, EXEC and UNWATCH
        # (front/engine/users.py, rule 3).
        if spec.name == "discard" and not self._may(command, spec):
            return
        match spec.name:
            case "multi":
                self._begin_transaction()
            case "exec":
                self._exec(command)
            case "discard":
                if self._transaction is None:
                    raise Err("DISCARD without MULTI")
                self._forget_watch(command, ends_transaction=True)
            case "watch":
                if self._transaction is not None:
                    raise _not_in_transaction("watch")
                if self._to_engine(command, spec, own=True):
                    if not self._watching:
                        self._watched.clear()
                    self._watching = True
                    self._watched.update(spec.keys(command.args))
                    self._refused_watches.difference_update(command.args[1:])
            case "unwatch":
                if self._transaction is not None:
                    self._transaction.add(command, spec, None)
                    self._reply(QUEUED)
                else:
                    self._forget_watch(command, ends_transaction=False)
            case _:
                raise Err(f"{spec.name.upper()} is not supported by this version of azimuth")

    def _begin_transaction(self) -> None:
        if self._transaction is not None:
            raise _not_in_transaction("multi")
        self._wait_until_us = None
        self._transaction = Transaction(self._command_bytes_max)
        self._reply(OK)

    def _forget_watch(self, command: Command, *, ends_transaction: bool) -> None:
        own = self._own
        if self._watching and not self._watch_lost and own is not None:
            if not self._switch_lane(own, command):
                return
            self._inflight.append(Mark.READ)
            own.submit(self, _UNWATCH)
        else:
            self._reply(OK)
        self._watching = self._watch_lost = False
        self._refused_watches.clear()
        if ends_transaction:
            self._transaction = None

    def _exec(self, command: Command) -> None:
        transaction = self._transaction
        if transaction is None:
            raise Err(EXEC_ALONE)
        if transaction.failed:
            self._abort(command, transaction)
            return
        if transaction.changes_state:
            self._state_change = command
        if transaction.crossed:
            self._end_transaction()
            raise CrossSlot("Keys in request don't hash to the same slot")
        if self._watch_lost or self._refused_watches:
            self._end_transaction()
            self._reply(b"_\r\n" if self.protocol == 3 else b"*-1\r\n")
            return
        try:
            route = self._host.route(transaction.slot, write=transaction.writes, readonly=self.readonly)
        except ReplyError:
            self._end_transaction()
            raise
        if route is Route.WAIT or (transaction.changes_any and self._host.holds_whole):
            self._wait(command)
            return
        here = route is not Route.LEADER
        digests = transaction.script_digests
        if here and digests is not None and not self._load_scripts(command, digests):
            return
        if self._maybe_run_before_exec(command, transaction, here=here):
            return
        if self._watching:
            lane = self._own
        elif not here:
            lane = self._leader_lane(command)
            if lane is None:
                return
        elif self._remembered or transaction.needs_own:
            lane = self._own_lane(route)
        else:
            lane = self._shared_lane(route)
        assert lane is not None, "a live WATCH has its lane"
        if not self._switch_lane(lane, command):
            return
        if here or transaction.writes or self._watching or self._inflight:
            self._inflight.append(Mark.WRITE if transaction.writes else Mark.READ)
        else:
            self._inflight.append(command)
            self._executing = command, transaction
        # A command costs as much as 128 bytes
        self._host.turns.expect(transaction.size + 128 * len(transaction.queued))
        commands, rewritten = self._for_exec(transaction, here=here)
        block = b"".join([self._caching, _MULTI, *commands, _EXEC])
        queued = Queued()
        receiver: Receiver = Rewritten(self, rewritten, queued)
        if transaction.has_script and here:
            receiver = self._host.script_receiver(receiver)
        lane.submit_block(receiver, block, len(commands) + 1 + bool(self._caching), queued)
        self._caching = b""
        self._end_transaction(unwatch=False)
        if transaction.changes_state:
            self._stall = Stall.DRAIN  # later commands depend on its reply

    def _abort(self, command: Command, transaction: Transaction) -> None:
        """Answer EXEC with EXECABORT, because a queued command was rejected."""
        if self._host.may_be_busy and self._inflight:
            self._hold(command, Stall.DRAIN)
            return
        if transaction.changes_state and not transaction.is_invalid:
            self._fail_state_change(command)
        self._end_transaction()
        error = ExecAbort("Transaction discarded because of previous errors.")
        if not self._host.may_be_busy:
            raise error
        self._ask_host(
            command,
            self._host.ping_engine,
            on_reply=lambda reply: ABORTED + reply[1:] if is_busy(reply) else error.resp(),
        )

    def _end_transaction(self, *, unwatch: bool = True) -> None:
        """End the client's transaction, and forget its watched keys. With `unwatch`, also send UNWATCH to the
        engine. That is unnecessary only if the engine receives an EXEC, which clears the watched keys too."""
        self._transaction = None
        if unwatch and self._watching and self._own is not None:
            self._own.submit_and_discard(_UNWATCH)
        self._watching = self._watch_lost = False
        self._refused_watches.clear()


def _replace_reply(reply: bytes, stand_in: bytes) -> bytes:
    return reply


def _not_in_transaction(name: str) -> Err:
    return Err(f"Command '{name}' not allowed inside a transaction")


def _text(word: bytes) -> str:
    return word.decode("utf-8", "replace")
