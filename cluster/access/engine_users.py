"""Configures the cluster's users in one engine, which then enforces their permissions.

All simple sessions of one user share an engine connection on which that user is logged in, so access strings
mean exactly what they do in Valkey. For commands that the front answers itself, the engine is asked once
whether the user may run them (`ACL DRYRUN`), and the answer is cached. An error such as BUSY is not an answer
and is never cached. The permissions in `PREFETCHED` are fetched together with the users, so that these
commands need not wait.

1. The engine's `default` user belongs to the node. Only the node can reach the socket. That user lacks only
   the unknown and nondeterministic commands, so that no script calls them if no login is required. The
   clients' `default` user has another name in the engine.
2. A user has no password in the engine, because the front has already checked it.
3. A lane needs a few commands regardless of the user's permissions (`LANE_RULES`). The front checks these
   when a client sends them, with the answers for a temporary user that has only the configured rules.
4. The engine's users are lost with its process, and unknown when the connection that configured them is lost.
   They are then sent again, and until that completes no user gets a lane (`version`).
5. A deleted user stays in the engine without permissions. So does a user whose rules this engine rejects,
   because its previous rules may allow what the new ones forbid. Neither is removed, because the engine
   would close that user's shared lanes, which the node takes for an engine failure.
6. The rules for the commands of modules depend on the command table (acl_rules.py). When it changes, the
   users are sent again, and their lanes stay open meanwhile.
7. During a slot move, all users have further rules, from which scripts read the foreign slots
   (foreign_keys.py).
8. A user may have XCLAIM only so that XREADGROUP can log delivery counts. The front refuses its own calls.
"""

from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import hiredis

from azimuth.cluster.access import acl_rules
from azimuth.cluster.access.acl import ALL_PERMISSIONS, Access, User
from azimuth.cluster.engine.protocol import Engine, Lane
from azimuth.cluster.errors import Busy, TryAgain
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.resp import (
    ReplySplitter,
    encode_array,
    encode_bulk,
    encode_command,
    encode_map,
    encode_set,
)
from azimuth.cluster.front.rules import determinism
from azimuth.cluster.front.session.state_commands import is_transient
from azimuth.cluster.slot_moves.foreign_keys import NO_FOREIGN_SLOTS, acl_rules_for
from azimuth.cluster.types import Log, Slot

HOLDS_SHARED_STATE = True

UNCONFIGURED: Final = -1
DEFAULT: Final = "default"
LANE_RULES: Final = ("+role", "+multi", "+exec", "+unwatch", "+hello", "+auth")
TRANSACTING: Final = ("multi", "exec", "unwatch")
# With their arity: commands that change a connection's state, and those that add to the script cache.
PREFETCHED: Final = {
    "discard": 1, "select": 2, "readonly": 1, "readwrite": 1, "client|reply": 3,
    "eval": 3, "eval_ro": 3, "script|load": 3,
}  # fmt: skip
_PROBE: Final = "azimuth.probe"
OnReply = Callable[[bytes], None]


def engine_name(user: str) -> str:
    """Return the engine's name for an ACL user. Only `default` is renamed, because the node itself uses the
    engine's `default` user. The substitute name cannot collide with a real user's name."""
    return "azimuth.default" if user == DEFAULT else user


def known_users(access: Access) -> dict[str, User]:
    """Return the ACL users by name, as ACL commands report them. If no users are configured, the result is
    one `default` user with all permissions."""
    return access.listed() or {DEFAULT: User(DEFAULT, ALL_PERMISSIONS)}


class EngineUsers:
    """The manager of the engine's ACL users: it configures them and caches their permissions.

    `on_change` is called when the users have been configured, and when a permission check is answered.
    Waiting clients can then retry.
    """

    def __init__(self, engine: Engine, log: Log, on_change: Callable[[], None]) -> None:
        self.version = UNCONFIGURED  # the version of the users that the engine has completely received
        self._engine = engine
        self._log = log
        self._on_change = on_change
        self._lane: Lane | None = None
        self._splitter = ReplySplitter()
        self._expected: deque[OnReply] = deque()
        self._questions: list[OnReply] = []  # callbacks of pending `request` calls
        self._known: set[str] = set()  # the users that the engine may have, by their engine names
        self._confirmed: set[str] = set()  # those that are current and certainly exist in the engine
        self._rules: dict[str, str] = {}  # the access string of each user
        # By access string and command. None: the engine is being asked.
        self._rights: dict[str, dict[str, bool | None]] = {}
        self._busy = ""  # the engine's BUSY error, only while it is passed on to the clients that wait
        self.refused: dict[str, str] = {}  # the error for each user whose rules this engine rejects
        self._table: CommandTable | None = None
        self._users_table: CommandTable | None = None  # the table for which the users were last sent
        self._denials: list[str] = []  # the rules that the engine's `default` user should have
        self._confirmed_denials: list[str] = []  # those that it has
        self._foreign_rules: list[str] = []  # empty until the first slot move
        self.knows_foreign_slots = True  # the engine has confirmed those rules for all users

    def learn(self, table: CommandTable) -> None:
        """Use a new command table for the users' rules. The next `tell` and `restrict_default_user` send
        them."""
        self._table, self._denials = table, acl_rules.denials_for_everyone(table)

    @property
    def is_behind_table(self) -> bool:
        """Whether the engine may still have rules that were made for an earlier command table."""
        has_old_users = bool(self._rules) and (self._users_table is not self._table or bool(self._expected))
        return has_old_users or self._confirmed_denials != self._denials

    def restrict_default_user(self) -> None:
        """Deny the refused commands of modules to the engine's `default` user, unless that is done or earlier
        requests are unanswered."""
        denials = self._denials

        def answered(reply: bytes) -> None:
            if reply == b"+OK\r\n":
                self._confirmed_denials = denials

        if self._confirmed_denials != denials and not self._expected:
            self._send(["ACL", "SETUSER", DEFAULT, "+@all", *denials, *self._foreign_rules], answered)

    def set_foreign_slots(self, slots: frozenset[Slot]) -> None:
        """Make the engine's scripts refuse and hide the keys in `slots`."""
        self._foreign_rules, self.knows_foreign_slots = acl_rules_for(slots, 1 + len(self._known)), False
        self._send_foreign_slots()

    def retry_foreign_slots(self) -> None:
        """Send the foreign slots again, unless the engine has them or earlier requests are unanswered."""
        if not (self.knows_foreign_slots or self._expected):
            self._send_foreign_slots()

    def _send_foreign_slots(self) -> None:
        rules, names, replies = self._foreign_rules, [DEFAULT, *sorted(self._known)], list[bytes]()

        def answered(reply: bytes) -> None:
            replies.append(reply)
            if len(replies) == len(names) and rules is self._foreign_rules and set(replies) == {b"+OK\r\n"}:
                self.knows_foreign_slots = True
                self._on_change()

        for name in names:
            self._send(["ACL", "SETUSER", name, *rules], answered)

    def forget(self) -> None:
        """Discard all state about the engine, because its process has stopped or been replaced."""
        if self._lane is not None:
            self._lane.close()  # or its late replies would be matched to requests on the next lane
        self._known.clear()
        self._confirmed = set()
        self._confirmed_denials = []
        self.knows_foreign_slots = not self._foreign_rules
        self._on_closed()

    def tell(self, version: int, users: Mapping[str, User]) -> None:
        """Configure `users` in the engine with ACL SETUSER. Does nothing if the engine already has this
        `version` of the users, or has not yet answered earlier requests."""
        if self._expected or (self.version == version and self._users_table is self._table):
            return
        if self._users_table is not self._table:
            self._users_table, self._rights = self._table, {}
        refused: dict[str, str] = {}
        busy = False
        names = {engine_name(name) for name in users}
        self._rules = {name: user.access for name, user in users.items()}
        self._rights = {rules: self._rights.get(rules, {}) for rules in self._rules.values()}

        def answered(name: str | None, reply: bytes) -> None:
            nonlocal busy
            if is_transient(reply):
                busy = True
            elif reply[:1] == b"-" and name is not None:
                refused[name] = _text(reply)
                self._log.error("user_refused_by_engine", user=name, reason=_text(reply))

        for name in sorted((self._known | names) - (self._confirmed & names)):
            self._revoke(name, partial(answered, None))
        self._known |= names
        self._confirmed &= names
        for name, user in users.items():
            access = acl_rules.rules_for_engine(user.access, self._table)
            access += acl_rules.selectors_for_delivery_counts(user.access, self._table)
            access = [*acl_rules.with_rule_in_selectors(access, NO_FOREIGN_SLOTS), *self._foreign_rules]
            rules = ["reset", "on", "nopass", *access, *LANE_RULES, *determinism.ACL_RULES]
            self._send(["ACL", "SETUSER", engine_name(name), *rules], partial(answered, name))

        def on_users_set(reply: bytes) -> None:
            if busy:
                self.version = UNCONFIGURED  # the next tick sends the users again
                return
            self._confirmed, self.refused = names, refused
            for name in refused:
                self._revoke(engine_name(name), partial(answered, None))
                self._rules[name] = ""  # and it gets the cached answers of a user without permissions
            for name in users:
                self._fetch_lane_rights(self._rules[name], partial(answered, None))
                for command, arity in PREFETCHED.items():
                    self._fetch_right(name, command, arity, partial(answered, None))
            self._send(["PING"], ready)

        def ready(reply: bytes) -> None:
            self.version = UNCONFIGURED if busy else version
            self._on_change()

        self._send(["PING"], on_users_set)

    def _revoke(self, name: str, on_reply: OnReply) -> None:
        """Remove all permissions from the engine's user `name`, and create that user if necessary."""
        self._send(["ACL", "SETUSER", name, "reset", "on", "nopass", *LANE_RULES], on_reply)

    def probe(self, access: str, on_done: Callable[[str], None]) -> None:
        """Check whether the engine accepts the ACL rules in `access`. `on_done` receives "" if it does, and
        otherwise the engine's error. It is not called if the engine dies first."""

        def answered(reply: bytes) -> None:
            on_done(_text(reply) if reply[:1] == b"-" else "")

        self._send(
            ["ACL", "SETUSER", _PROBE, "reset", *acl_rules.rules_for_engine(access, self._table)], answered
        )
        self._send(["ACL", "DELUSER", _PROBE], lambda reply: None)

    def may(self, user: str, spec: CommandSpec) -> bool | None:
        """Return whether an ACL user may run a command that the node answers without the engine.

        Returns None on a cache miss, and starts fetching the permission from the engine. Raises Busy if that
        fetch has just failed because a script blocks the engine.
        """
        if user not in self._rules:
            return False
        allowed = self._rights.get(self._rules[user], {}).get(spec.full_name)
        if allowed is None and self._busy:
            raise Busy(self._busy)
        if allowed is None and f"+{spec.full_name}" in LANE_RULES:
            self._fetch_lane_rights(self._rules[user], self._on_right)
        elif allowed is None:
            self._fetch_right(user, spec.full_name, spec.arity, self._on_right)
        return allowed

    def prefetched_right(self, access: str, spec: CommandSpec) -> bool | None:
        """Return whether the rules in `access` allow a command whose permission is fetched with the users, or
        None if that is unknown. The answer also holds while the engine lacks the current users."""
        is_prefetched = spec.full_name in PREFETCHED or spec.full_name in TRANSACTING
        return self._rights.get(access, {}).get(spec.full_name) if is_prefetched else None

    def _fetch_right(self, user: str, command: str, arity: int, on_reply: OnReply) -> None:
        """Ask the engine with ACL DRYRUN whether `user` may run `command`. The answer is cached, and the
        reply is passed to `on_reply`. Does nothing if the answer is already cached or requested."""
        rules = self._rules[user]
        rights = self._rights.setdefault(rules, {})
        if command in rights:
            return
        rights[command] = None
        words = command.split("|")
        words += ["x"] * (abs(arity) - len(words))
        self._send(
            ["ACL", "DRYRUN", engine_name(user), *words], partial(_cache_right, rights, command, on_reply)
        )

    def _fetch_lane_rights(self, access: str, on_reply: OnReply) -> None:
        """Ask the engine whether the rules in `access` allow the commands of `LANE_RULES`, and cache the
        answers. Every reply is passed to `on_reply`. Does nothing if the answers are cached or requested."""
        rights = self._rights.setdefault(access, {})
        missing = [command for command in (*TRANSACTING, "role") if command not in rights]
        if not missing:
            return
        rules = acl_rules.without_module_categories(access, self._table)
        is_busy = False

        def answered(command: str | None, reply: bytes) -> None:
            nonlocal is_busy
            is_busy |= is_transient(reply)
            if command is not None:
                _cache_right(rights, command, on_reply, b"-BUSY \r\n" if is_busy else reply)

        self._send(["ACL", "SETUSER", _PROBE, "reset", *rules], partial(answered, None))
        for command in missing:
            rights[command] = None
            self._send(["ACL", "DRYRUN", _PROBE, command], partial(answered, command))
        self._send(["ACL", "DELUSER", _PROBE], partial(answered, None))

    def users_without_transactions(self) -> frozenset[str]:
        """Return the users that are not known to have the permissions for MULTI, EXEC and UNWATCH."""
        return frozenset(
            name
            for name, access in self._rules.items()
            if not all(self._rights.get(access, {}).get(command) for command in TRANSACTING)
        )

    def _on_right(self, reply: bytes) -> None:
        self._busy = _text(reply).removeprefix("BUSY ") if reply.startswith(b"-BUSY ") else ""
        self._on_change()
        self._busy = ""

    def ask_whether(self, user: str, words: list[bytes], on_reply: OnReply) -> None:
        """Ask the engine with ACL DRYRUN whether `user` may run the command with the arguments `words`.
        `on_reply` receives `+OK`, or the reason for the denial."""
        self.request([b"ACL", b"DRYRUN", engine_name(user).encode(), *words], on_reply)

    def ping(self, on_reply: OnReply) -> None:
        """Send PING to the engine. The reply is `-BUSY …` during a long-running script."""
        self.request([b"PING"], on_reply)

    def ask_for_memory(self, on_reply: OnReply) -> None:
        """Check whether the engine is out of memory. `on_reply` receives `-OOM …` if it is. The check queues
        a no-op write in a transaction, and then discards the transaction."""
        self._send(["MULTI"], lambda reply: None)
        self.request([b"SETRANGE", _PROBE.encode(), b"0", b""], on_reply)
        self._send(["DISCARD"], lambda reply: None)

    def set_active_expiry(self, is_on: bool, on_reply: OnReply) -> None:
        """Switch the engine's background deletion of expired keys on or off. `on_reply` is not called if the
        engine dies first."""
        self._write([b"DEBUG", b"SET-ACTIVE-EXPIRE", b"%d" % is_on], on_reply)

    def describe(self, user: User, on_reply: OnReply) -> None:
        """Fetch the ACL GETUSER reply for `user`, in RESP2, and pass it to `on_reply`.

        The user's real entry in the engine would mislead clients: it has no passwords, and includes the
        node's internal rules. So the engine is asked about a temporary user with the configured rules
        instead.
        """
        passwords = [f"#{password}" for password in user.passwords] or ["nopass"]
        refusal = b""

        def on_set(reply: bytes) -> None:
            nonlocal refusal
            refusal = reply if reply[:1] == b"-" else b""

        rules = acl_rules.without_module_categories(user.access, self._table)
        self._send(["ACL", "SETUSER", _PROBE, "reset", "on", *passwords, *rules], on_set)
        self.request([b"ACL", b"GETUSER", _PROBE.encode()], lambda reply: on_reply(refusal or reply))
        self._send(["ACL", "DELUSER", _PROBE], lambda reply: None)

    def request(self, words: list[bytes], on_reply: OnReply) -> None:
        """Send a command to the engine with the node's own permissions, and pass the reply to `on_reply`. The
        reply is a TRYAGAIN error if the connection is lost."""
        self._questions.append(on_reply)

        def answered(reply: bytes) -> None:
            self._questions.remove(on_reply)
            on_reply(reply)

        self._write(words, answered)

    def _send(self, words: list[str], on_reply: OnReply) -> None:
        self._write([word.encode() for word in words], on_reply)

    def _write(self, words: list[bytes], on_reply: OnReply) -> None:
        if self._lane is None:
            self._lane = self._engine.open_lane(self._on_data, self._on_closed)
        self._expected.append(on_reply)
        self._lane.write(encode_command(words))

    def _on_data(self, data: bytes) -> None:
        for reply in self._splitter.feed(data):
            self._expected.popleft()(reply)

    def _on_closed(self) -> None:
        """Handle the loss of the connection: mark the engine's users as unknown, drop cached permissions, and
        fail pending requests with TRYAGAIN."""
        self._lane = None
        self._splitter = ReplySplitter()
        self._expected.clear()
        self._rights = {}
        self.version = UNCONFIGURED
        questions, self._questions = self._questions, []
        for on_reply in questions:
            on_reply(TryAgain("The engine could not be asked").resp())


def _cache_right(rights: dict[str, bool | None], command: str, on_reply: OnReply, reply: bytes) -> None:
    """Record the engine's `reply` to ACL DRYRUN in `rights`, unless it is a transient error."""
    if is_transient(reply):
        del rights[command]
    else:
        rights[command] = reply == b"+OK\r\n"
    on_reply(reply)


def as_described(reply: bytes, protocol: int) -> bytes:
    """Convert the engine's RESP2 reply to ACL GETUSER to the client's protocol."""
    reader = hiredis.Reader()
    reader.feed(reply)
    fields = reader.gets()
    if protocol == 2 or not isinstance(fields, list):
        return reply

    def encode(name: bytes, value: bytes | list[Any]) -> bytes:
        if isinstance(value, bytes):
            return encode_bulk(value)
        if name == b"flags":
            return encode_set([encode_bulk(each) for each in value], protocol)
        return encode_array(
            [encode_fields(each) if name == b"selectors" else encode_bulk(each) for each in value]
        )

    def encode_fields(flat: list[Any]) -> bytes:
        names = zip(flat[::2], flat[1::2], strict=True)
        return encode_map([(encode_bulk(name), encode(name, value)) for name, value in names], protocol)

    return encode_fields(fields)


def _text(error: bytes) -> str:
    return error[1:-2].decode("utf-8", "replace")
