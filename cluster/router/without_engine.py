"""The services of a session's host (front/session/host.py) that only a node with an engine has.

A session that forwards its commands never uses most of them, and a router always forwards.
"""

from collections import Counter
from collections.abc import Callable
from typing import NoReturn

from azimuth.cluster.front.engine.client_state import Client
from azimuth.cluster.front.protocol.command_table import CommandSpec


def needs_engine(*args: object, **options: object) -> NoReturn:
    raise AssertionError("a router forwards every command that needs an engine")


class ForwardedSearch:
    """The `SearchService` of a router. The primary checks and runs search commands."""

    spans_shards = False
    drop_definitions = execute = needs_engine

    def authorize(self, client: Client, spec: CommandSpec) -> None: ...


class ErrorCounts:
    """The `Statistics` of a router."""

    def __init__(self) -> None:
        self.errors: Counter[str] = Counter()

    reset = needs_engine


class ForwardedUsers:
    """The `Users` of a router. The primary checks the permission for every command that reaches it."""

    def __init__(
        self, is_accepted: Callable[[tuple[bytes, bytes]], bool], first_user: Callable[[], str]
    ) -> None:
        self._is_accepted = is_accepted
        self.first_user = first_user

    def log_in(self, name: str, password: bytes) -> bool:
        return self._is_accepted((name.encode(), password))

    def by_token(self, name: str) -> bool:
        return False  # the node closes the connection when the login ends

    def may(self, user: str, spec: CommandSpec) -> bool:
        return True

    def engine_user(self, user: str) -> None: ...

    describe = ping_engine = needs_engine


class HostWithoutEngine:
    """The constant and the unused part of a router's `SessionHost`."""

    cluster_enabled = is_paused = holds_all = is_primary = False
    blocks_writes_to_any_key = may_be_busy = may_lack_users = False
    is_forwarding = True
    write_refusal = zone = ""
    engine_mark = 0

    owns = shared_lane = open_relay = change_functions = unblock = engine_client = needs_engine
    record_audit_event = rewrite_acl_log = pause_clients = unpause_clients = needs_engine

    def note_refused(self, session: object, name: str) -> None:
        """Do nothing, because the node that checks a login logs its refusal."""

    @property
    def _unused(self) -> NoReturn:
        needs_engine()

    topology = parameters = cross_shard = replicas = slow_clients = _unused
