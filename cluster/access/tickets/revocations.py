"""The revocations of tickets, which reach all nodes as cluster-wide settings. They hold no secret.

| setting | content | written by |
|---|---|---|
| `revoked.before` | for each user who may log in, the version of the users since which it may | any node |
| `revoked.user.USER` | the last CLIENT KILL USER | the node that has run it |
| `revoked.clients.NODE` | the serials of the last clients that NODE has killed | NODE |

None of them expires, so a node that was away for any time still receives them. `revoked.before` has the
version of the users that it describes. It does not name deleted users, so it does not grow with them.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from azimuth.cluster.access.acl import Access
from azimuth.cluster.access.tickets.ticket import Ticket
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.shard.settings import Change, SettingsRecord
from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = False

PREFIX: Final = "revoked."
_BEFORE: Final = PREFIX + "before"
_USER: Final = PREFIX + "user."
_CLIENTS: Final = PREFIX + "clients."
SERIALS_MAX: Final = 256  # for each node; the forwarders of earlier clients have closed them long ago
SPARED_MAX: Final = 64  # client ids that CLIENT KILL USER leaves out, such as the caller's
RECONNECT_MS: Final = 1_000


class Revocations:
    """The revocations of all nodes. `on_change` is called after they have changed."""

    def __init__(self, node_id: NodeId, settings: ClusterSettings, on_change: Callable[[], None]) -> None:
        self.users_version = 0  # changes with each setting that can revoke all tickets of a user
        self._settings = settings
        self._on_change = on_change
        self._own_setting = _CLIENTS + node_id
        self._changes: dict[str, Change] = {}
        self._serials: set[str] = set()  # in the settings of all nodes
        self._admitted_since: dict[str, int] = {}
        self._unpublished: deque[str] = deque(maxlen=SERIALS_MAX)
        self._taken_kills: dict[str, Change] = {}  # the settings that `take_kills` has returned
        settings.observers.append(self._read)
        self._read()

    def kill_version(self, user: str) -> int:
        """Return the version of the last CLIENT KILL USER, which a new ticket of `user` must name."""
        return self._settings.record.version(_USER + user)

    def covers(self, ticket: Ticket) -> bool:
        """Return whether `ticket` was revoked."""
        return (
            ticket.access_version
            < self._admitted_since.get(ticket.user, self._settings.record.version(_BEFORE))
            or ticket.serial in self._serials
            or ticket.serial in self._unpublished
            or self._is_user_killed(ticket)
        )

    def _is_user_killed(self, ticket: Ticket) -> bool:
        """Return whether CLIENT KILL USER has revoked `ticket`.

        A killed client may log in again before the issuer has received the revocation. Its new ticket must
        stay valid. That lets in nobody whose password has changed, because the users must be unchanged.
        """
        text = self._settings.values.get(_USER + ticket.user)
        if text is None or ticket.kill_version >= self.kill_version(ticket.user):
            return False
        at_ms, access_version, *spared = map(int, text.split())
        is_new = ticket.login_ms > at_ms - RECONNECT_MS and ticket.access_version >= access_version
        return not (is_new or ticket.client_id in spared)

    def take_kills(self, users_version: int) -> dict[str, set[int]]:
        """Return the user and the spared client ids of each new CLIENT KILL USER. A kill is returned once,
        and only when `users_version` includes the changes of passwords that preceded it."""
        kills = {}
        for name, change in self._changes.items():
            if name.startswith(_USER) and change.value and self._taken_kills.get(name) != change:
                _, access_version, *spared = map(int, change.value.split())
                if access_version <= users_version:
                    self._taken_kills[name], kills[name.removeprefix(_USER)] = change, set(spared)
        return kills

    def record_users(self, access: Access, *, may_skip: bool) -> None:
        """Revoke the tickets of the users that `access` does not admit, also for the time after their return.

        All nodes that have recorded the previous version make the same change. A node that has not may have
        missed a removal, and waits for the setting of the others, unless it `may_skip` versions.
        """
        next_version = self._settings.record.version(_BEFORE) + 1
        if access.version == next_version or (may_skip and access.version > next_version):
            words = (f"{user}:{self._admitted_since.get(user, next_version)}" for user in access.admitted())
            self._settings.merge(SettingsRecord({_BEFORE: Change(access.version, " ".join(words))}))

    def kill_user(self, user: str, at_ms: int, access_version: int, spared: Sequence[int]) -> None:
        """Revoke the tickets that `user` had at Unix time `at_ms`, except for the client ids `spared`."""
        self._settings.set({_USER + user: " ".join(map(str, [at_ms, access_version, *spared[:SPARED_MAX]]))})

    def kill_clients(self, tickets: Iterable[Ticket]) -> None:
        """Revoke `tickets` on this node. `publish` sends them to the others."""
        self._unpublished.extend(ticket.serial for ticket in tickets)

    def publish(self) -> None:
        """Send the tickets of the clients killed since the last call to all nodes, as one change."""
        if self._unpublished:
            serials = [*self._settings.values.get(self._own_setting, "").split(), *self._unpublished]
            self._unpublished.clear()
            self._settings.set({self._own_setting: " ".join(serials[-SERIALS_MAX:])})

    def _read(self) -> None:
        changes = {
            name: one for name, one in self._settings.record.changes.items() if name.startswith(PREFIX)
        }
        if changes != self._changes:
            self._changes = changes
            lists = [one.value or "" for name, one in changes.items() if name.startswith(_CLIENTS)]
            self._serials = {serial for text in lists for serial in text.split()}
            pairs = (word.split(":") for word in self._settings.values.get(_BEFORE, "").split())
            self._admitted_since = {user: int(version) for user, version in pairs}
            self.users_version = sum(
                one.version for name, one in changes.items() if not name.startswith(_CLIENTS)
            )
            self._on_change()
