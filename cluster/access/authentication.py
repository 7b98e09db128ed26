"""Authentication and authorization by the newest committed user record (cluster/access/acl.py).

A node that starts does not know how much of its log it had applied. Its snapshot, and the entries that it
replays, may hold users that were deleted later. So if the cluster has ever had users, the node admits no
client until it has applied everything that its leader has committed.
"""

import hashlib
import hmac
from collections.abc import Callable
from functools import partial

from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.access.acl import decode as decode_access
from azimuth.cluster.access.engine_users import (
    DEFAULT,
    EngineUsers,
    OnReply,
    as_described,
    engine_name,
    known_users,
)
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import encode_null
from azimuth.cluster.node.part import Part
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.types import Log

HOLDS_SHARED_STATE = False

RULES_REFUSED = "its engine refuses the rules of user"  # begins a problem in a node's status


class Admission(Part):
    """A node's copy of the users, which decides on logins and permissions."""

    def __init__(
        self,
        engine: EngineUsers | None,
        log: Log,
        call_soon: Callable[[Callable[[], None]], None],
        *,
        needs_users: bool,
        had_user_record: bool,
        verify_token: Callable[[str, str], bool] | None,
    ) -> None:
        """Start without users. `had_user_record` is whether the node's log holds a record of users.
        `verify_token(user, token)` checks a temporary token; if it is None, all tokens are rejected."""
        self.engine = engine
        self.has_caught_up = False  # since it started, the node has applied its leader's committed log once
        self._had_user_record = had_user_record
        self.access = Access()
        self.inherited = Access()  # the newest users that peers sent while this node had no log
        self.version_min = 0  # after an accepted loss, no client is admitted with older users
        self.version_elsewhere: int | None = None  # the highest that another shard's leader has sent
        self.is_open = True  # no login is needed; caches `access.is_open` for the hot path
        self.logins_refused = 0
        self._verify_token = verify_token
        self._call_soon = call_soon
        self._admitted: dict[str, User] = {}
        self._needs_users = needs_users
        self._log = log

    def learn(self, data: bytes) -> bool:
        """Apply a committed list of ACL users, and return whether it was newer than the current list. Raises
        ValueError if the list has a newer release's format. That error stops the node."""
        access = decode_access(data)
        if access.version <= self.access.version:
            return False
        self.access, self.is_open = access, access.is_open
        self._admitted = access.admitted()
        self._log.info(
            "users_changed", version=access.version, users=len(self._admitted), open=access.is_open
        )
        return True

    @property
    def record(self) -> str:
        """The encoded list of ACL users in hex, for a snapshot's manifest, or "" if none was ever
        committed."""
        return self.access.encode().hex() if self.access.version else ""

    @property
    def is_known(self) -> bool:
        """Whether the users are at least as new as any that this node applied before it restarted."""
        return self.has_caught_up or not (self._had_user_record or self.access.version or self.version_min)

    def rules_of(self, name: str) -> str:
        """Return the access string of an admitted user, and "" for any other name."""
        user = self._admitted.get(name)
        return "" if user is None else user.access

    def first_user(self) -> str:
        """Return the ACL user that a new connection starts as. Returns "default" if that user needs no
        password, and "" if the client must log in first."""
        default = self._admitted.get(DEFAULT)
        if not self.is_known:
            return ""
        if self.is_open:
            return "" if self._needs_users else DEFAULT
        return DEFAULT if (default is not None and not default.passwords) else ""

    def log_in(self, name: str, password: bytes) -> bool:
        admitted = self.accepts(name, password)
        self.logins_refused += not admitted
        return admitted

    def accepts(self, name: str, password: bytes) -> bool:
        """Return whether the user may log in with `password` now, without counting a refusal."""
        user = self._admitted.get(name)
        given = hashlib.sha256(password).hexdigest()
        if not self.is_known:
            admitted = False
        elif self.is_open:
            admitted = name == DEFAULT and not self._needs_users
        elif user is None:
            admitted = False
        elif user.by_token:
            token = password.decode("ascii", "replace")
            admitted = self._verify_token is not None and self._verify_token(name, token)
        else:
            admitted = not user.passwords or any(hmac.compare_digest(given, one) for one in user.passwords)
        return admitted

    def by_token(self, name: str) -> bool:
        user = self._admitted.get(name)
        return user is not None and user.by_token

    def may_stay(self, name: str) -> bool:
        return not name or self.is_open or name in self._admitted

    def may(self, user: str, spec: CommandSpec) -> bool | None:
        """Return whether the ACL permits `user` to run the command `spec`, or None if that is not known yet.

        This is for commands that the node handles without the engine. The engine still evaluates the ACL, and
        its answer arrives asynchronously.
        """
        if self.is_open:
            return True
        if self.engine is None:
            return None
        if self.lanes_open:
            return self.engine.may(user, spec)
        return self.engine.prefetched_right(self.rules_of(user), spec)

    # -- the engine ------------------------------------------------------------------------------------

    @property
    def lanes_open(self) -> bool:
        """Whether engine connections can be opened for clients now. That requires the engine to have the
        current ACL users, unless no login is needed."""
        return self.is_open or (self.engine is not None and self.engine.version == self.access.version)

    def problems(self) -> list[str]:
        """Describe the users whose rules the engine rejects, for example because it is older than the
        primary's."""
        refused = {} if self.engine is None or self.is_open else self.engine.refused
        return [
            f"{RULES_REFUSED} {name} ({reason}), who has no permissions there: "
            "change the rules or upgrade the engine"
            for name, reason in sorted(refused.items())
        ]

    def engine_user(self, name: str) -> str | None:
        """Return the engine's user name for the ACL user `name`, or None if authentication is off."""
        return None if self.is_open else engine_name(name)

    def engine_names(self) -> set[str]:
        return {engine_name(name) for name in self._admitted}

    def ping_engine(self, session: object, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        assert self.engine is not None, "only a node with an engine pings it"
        self.engine.ping(on_done)

    def ask_for_memory(self, session: object, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        assert self.engine is not None, "a primary has an engine"
        self.engine.ask_for_memory(on_done)

    def describe(self, session: Client, words: list[bytes], on_done: OnReply) -> None:
        """Answer ACL GETUSER with the cluster's record of the user, formatted by the engine."""
        user = known_users(self.access).get(words[2].decode("utf-8", "replace"))
        if user is None or self.engine is None:  # deferred, or a pipeline of these would recurse
            self._call_soon(partial(on_done, encode_null(session.protocol)))
            return

        def on_reply(reply: bytes) -> None:
            on_done(as_described(reply, session.protocol))

        self.engine.describe(user, lambda reply: call_for(session, on_reply, reply))

    def sync_engine(self) -> None:
        """Send the current users to the engine."""
        if self.engine is None:
            return
        if self.access.version:
            self.engine.tell(self.access.version, self._admitted)
        self.engine.restrict_default_user()
        self.engine.retry_foreign_slots()

    def on_serving_changed(self, serving: Serving) -> None:
        if serving is Serving.BOOTING:
            self.forget_engine()

    def forget_engine(self) -> None:
        """Forget which ACL users were sent to the engine, so that they are sent again. Call this when the
        engine dies or restarts."""
        if self.engine is not None:
            self.engine.forget()
