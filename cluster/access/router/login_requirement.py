"""A router's knowledge of whether clients must log in, and the effect of a change on open connections.

The primary of the first shard commits the users, so only its report is certain. Any other node may be behind.
Its answer lets the router open its port during an outage, and correcting that answer disconnects no client
that is only waiting.
"""

from collections.abc import Container
from enum import Enum, auto

from azimuth.cluster.access.engine_users import DEFAULT
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.commands.routes import NodeReport
from azimuth.cluster.front.session.session import Session

HOLDS_SHARED_STATE = False


class _Change(Enum):
    """The reason why the router's answer has changed."""

    CORRECTION = auto()  # the previous answer came from a node that may have been behind
    SWITCH = auto()  # the first user was created or the last one deleted, so the nodes disconnect everyone
    DEFAULT_USER = auto()  # `default` has got or lost a password, so connections stay open, as in Valkey


class LoginRequirement:
    """Whether a new client must log in."""

    def __init__(self) -> None:
        self.is_required: bool | None = None  # None until a node has answered
        self.is_certain = False
        self._change = _Change.CORRECTION  # the latest one

    @property
    def first_user(self) -> str:
        """The user of a new connection, or "" if it must log in."""
        return DEFAULT if self.is_required is False else ""

    def on_report(self, report: NodeReport, earlier: Container[bool], *, is_certain: bool) -> None:
        """Learn from a node's report. `earlier` holds the values of `needs_login` in the earlier reports on
        the same connection. `is_certain` means that the node is the primary of the first shard."""
        # A node in term 0 has started empty and has not heard from its shard, so it knows no users yet.
        is_first = self.is_required is None and report.term > 0
        if is_certain or is_first or (report.is_primary and not self.is_certain):
            self._set(report.needs_login, has_kept_connection=self.is_required in earlier)
            self.is_certain = is_certain

    def on_polls_refused(self) -> None:
        """Learn that most nodes report only after a login."""
        self._set(True, has_kept_connection=False)

    def _set(self, is_required: bool, *, has_kept_connection: bool) -> None:
        if is_required != self.is_required:
            real_change = _Change.DEFAULT_USER if has_kept_connection else _Change.SWITCH
            self._change = real_change if self.is_certain else _Change.CORRECTION
            self.is_required, self.is_certain = is_required, False

    def apply_change(self, session: Session) -> None:
        """Disconnect a client or change its user, if the latest change of `is_required` demands that."""
        is_wrongly_admitted = (
            self._change is _Change.CORRECTION and self.is_required and session.credentials is None
        )
        has_used_a_node = session.engine_links > 0
        if self._change is _Change.SWITCH or (is_wrongly_admitted and has_used_a_node):
            session.give_up(CloseReason.ACCESS_ENDED)
        elif is_wrongly_admitted or not session.user:
            session.log_in(self.first_user)
