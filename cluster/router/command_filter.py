"""The first handler of a router's client's commands, ahead of the session's own dispatcher.

It has each login checked at a node before the session accepts it, and refuses the commands that would not
work through a router (see also cross_slot.py and keyless.py).
"""

from typing import Final, Protocol

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.access.router.login_links import LoginLinks
from azimuth.cluster.access.router.logins import AcceptedLogins, is_refusal, login_in
from azimuth.cluster.access.router.tickets import ClientTickets
from azimuth.cluster.errors import CrossSlot, Err, NoAuth, ReplyError
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable, unknown_command
from azimuth.cluster.front.protocol.resp import OK, Command
from azimuth.cluster.front.session.pipeline import Stall
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.session.state_commands import is_transient
from azimuth.cluster.router.cross_slot import CrossSlotPolicy
from azimuth.cluster.router.keyless import check_covers_all_shards
from azimuth.cluster.router.returned_commands import Answered
from azimuth.cluster.router.routing_table import RoutingTable

HOLDS_SHARED_STATE = False

_NO_FOLLOWERS: Final = "a router has no replication stream, so connect to a node"
_REFUSED: Final = {
    "azimuth.log": _NO_FOLLOWERS,
    "psync": _NO_FOLLOWERS,
    "replconf": _NO_FOLLOWERS,
    "sentinel": "a router follows failovers itself, so connect to it as to a single Redis",
    "sync": _NO_FOLLOWERS,
}


class FilterHost(Protocol):
    """The router, as a `CommandFilter` sees it."""

    table: CommandTable | None
    routes: RoutingTable
    logins: AcceptedLogins
    login_links: LoginLinks
    tickets: ClientTickets
    cross_slot: CrossSlotPolicy

    @property
    def has_all_primaries(self) -> bool: ...
    def explain(self, error: ReplyError) -> ReplyError: ...
    def start_monitor(self, session: Session, on_done: OnReply) -> None: ...


class CommandFilter:
    """The `CommandHandler` of a client's pipeline."""

    def __init__(self, session: Session, router: FilterHost) -> None:
        """Wrap the session's current handler."""
        self._session = session
        self._router = router
        self._pipeline = session.pipeline
        self._dispatcher = dispatcher = session.pipeline.handler
        self._login_reply: bytes | None = None  # a node's reply to the login in the held command
        self._has_awaited_table = False  # that login was checked before the router knew the cluster
        self._was_refused = False  # an earlier login has failed, so the next one opens no link
        self.on_parsed = dispatcher.on_parsed
        self.on_wait_timeout = dispatcher.on_wait_timeout
        self.error_after_failure = dispatcher.error_after_failure
        self.reason_to_close = dispatcher.reason_to_close

    def dispatch(self, command: Command) -> None:
        if isinstance(command, Answered):
            command.answer(self._session)
            return
        if self._pipeline.refusal is not None or self._session.state_change.failed:
            self._dispatcher.dispatch(command)  # which rejects it
            return
        table, login = self._router.table, _login_arguments(command.args)
        if login and not self._is_login_checked(command, login):
            return
        if table is None:
            if not (self._session.user or login):  # the table needs a login too
                raise NoAuth("Authentication required.")
        elif self._session.user and self._maybe_handle(command, table.lookup(command.args)):
            return
        elif command.args[0].lower().startswith(b"azimuth."):
            raise unknown_command(command.args[:1])
        try:
            self._dispatcher.dispatch(command)
        finally:
            if login:
                self._router.login_links.on_login_dispatched(self._session)

    def reject(self, error: ReplyError, command: Command | None = None) -> None:
        if isinstance(error, CrossSlot) and command is not None and self._router.table is not None:
            self._router.cross_slot.on_refused(self._session, self._router.table.name_of(command.args))
        self._dispatcher.reject(self._router.explain(error), command)

    def _is_login_checked(self, command: Command, arguments: list[bytes]) -> bool:
        """Return True if a node has just checked the login, and the session must now answer `command`.
        Otherwise hold or answer it."""
        reply, self._login_reply = self._login_reply, None
        login = login_in(arguments)
        if reply is not None and is_refusal(reply) and self._session.transactions.current is not None:
            self._router.logins.remove(login)  # as at a node, the command is queued, and fails inside EXEC
            return True
        if reply == OK and self._has_awaited_table and self._router.table is not None:
            reply, self._has_awaited_table = None, False  # a second check yields a ticket, and teaches C
        if reply == OK:
            self._router.logins.add(login)
            if self._router.table is not None:
                return True
            try:
                self._pipeline.wait_for_primary(command)
            except ReplyError:
                self._session.state_change.fail(command)  # or the commands behind it would get NOAUTH
                raise
            self._login_reply, self._has_awaited_table = OK, True
        elif reply is not None:
            self._was_refused = True
            self.reject(_as_error(reply), command)
            if is_transient(reply):  # the commands behind it must not run as the previous user
                self._session.state_change.fail(command, reply)
        elif not self._pipeline.maybe_hold_until_drained(command):
            self._pipeline.hold(command, Stall.DRAIN)
            self._router.tickets.check(
                self._session,
                login,
                arguments,
                lambda got: call_for(self._session, self._on_login, got),
                may_open_link=self._router.table is not None and not self._was_refused,
            )
        return False

    def _on_login(self, reply: bytes) -> None:
        if self._pipeline.stall is Stall.DRAIN and not self._session.closed:
            self._login_reply = reply
            self._pipeline.abandonment.on_login_checked()
            self._pipeline.on_drained()

    def _maybe_handle(self, command: Command, spec: CommandSpec) -> bool:
        """Answer or hold a command that needs the router, and return whether it did. Raises ReplyError if the
        command is refused."""
        session, name = self._session, spec.name
        if name in _REFUSED:
            raise Err(f"'{name}' is refused: {_REFUSED[name]}")
        if name in ("asking", "cluster") and spec.full_name != "cluster|keyslot":
            raise Err("This instance has cluster support disabled")
        if not spec.together:
            self._check_for_shards(command, spec)
        if name != "monitor" or session.subscriber.is_restricted:
            return False
        if session.transactions.current is not None:
            raise Err("Command 'monitor' not allowed inside a transaction")
        if self._router.has_all_primaries:
            self._pipeline.request(command, lambda on_done: self._router.start_monitor(session, on_done))
        else:
            self._pipeline.wait_for_primary(command)
        return True

    def _check_for_shards(self, command: Command, spec: CommandSpec) -> None:
        """Raise ReplyError if a command of a sharded cluster needs more than one slot or shard."""
        if len(self._router.routes.shards) > 1:
            in_transaction = self._session.transactions.current is not None
            check_covers_all_shards(spec, command.args, in_transaction=in_transaction)
        self._router.cross_slot.check(self._session, spec, command.args)


def _login_arguments(args: list[bytes]) -> list[bytes]:
    """Return the arguments for AUTH if the command is a valid AUTH, or a HELLO with a login. Otherwise []."""
    name = args[0].lower()
    if name == b"auth":
        return args[1:] if len(args) <= 3 else []
    login: list[bytes] = []
    position = 2
    while name == b"hello" and position < len(args):
        if args[position].upper() == b"AUTH" and position + 2 < len(args):
            login = args[position + 1 : position + 3]
            position += 1
        position += 2
    return login


def _as_error(reply: bytes) -> ReplyError:
    code, _, text = reply[1:-2].decode("utf-8", "surrogateescape").partition(" ")
    error = ReplyError(text)
    error.code = code
    return error
