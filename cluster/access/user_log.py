"""Keeps the record of users in a shard's log, and applies each committed one to the node and its clients."""

from dataclasses import replace

from azimuth.cluster.access.acl import Access
from azimuth.cluster.access.authority import ChangeAuthority
from azimuth.cluster.access.tickets.service import Tickets
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.native.admission import SessionlessFilter
from azimuth.cluster.front.session.session import give_up_all
from azimuth.cluster.node.clients.manager import Clients
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.types import NodeId, Subscribers, Term


class UserLog:
    def __init__(
        self,
        context: NodeContext,
        clients: Clients,
        settings: ClusterSettings,
        authority: ChangeAuthority,
        tickets: Tickets,
    ) -> None:
        self._context = context
        self._users = context.users
        self._clients = clients
        self._settings = settings
        self._authority = authority
        self._tickets = tickets
        self.on_changed = Subscribers[[]]()
        self._proposed = (Term(0), 0)  # the term and the version of the last record that this node proposed

    # -- changes ---------------------------------------------------------------------------------------------

    def propose(self, access: Access) -> None:
        """Propose a new list of ACL users, which takes effect once committed. Raises NotLeader if this node
        is not the leader or is transferring leadership."""
        self._context.raft.propose(EntryKind.CONTROL, access.encode())
        self._proposed = (self._context.raft.term, access.version)
        self._grant_missing_tickets()  # by the commit, this node may no longer be their issuer
        self._context.touch()

    def renew(self) -> None:
        """Propose the current users with the next version, unless this node cannot change them now."""
        raft, access = self._context.raft, self._users.access
        if raft.is_leader and raft.transferring_to is None and not self.why_no_change():
            self.propose(replace(access, version=access.version + 1))

    def take_over(self, access: Access) -> None:
        """Propose the ACL users received from another node to this shard's log, if they are newer than the
        committed ones. Only the leader does this, at most once per version and term."""
        if not self._context.raft.last_index and access.version > self._users.inherited.version:
            self._users.inherited = access
        proposed = (self._context.raft.term, access.version)
        takes = (
            self._context.raft.is_leader and self._context.raft.transferring_to is None
        )  # otherwise gossip repeats it
        if takes and access.version > self._users.access.version and proposed > self._proposed:
            self.propose(access)

    @property
    def is_settled(self) -> bool:
        """Whether no list of users in this leader's log can still commit. Only then is the next version
        unused."""
        is_applied = self._proposed <= (self._context.raft.term, self._users.access.version)
        return is_applied and self._context.has_applied_entry_of_term()

    def why_no_change(self) -> str:
        """Return why this leader's users may not be the newest, or "" if a change can be based on them.

        All members may have started from older copies of their disks, which only another shard can show.
        """
        if not self.is_settled:
            return "an earlier change of users may still commit"
        version = self._users.version_elsewhere
        if version is None and self._nodes_of_other_owners():
            return "no other shard has served since this node started, and they may have newer users"
        return "another shard has newer users" if (version or 0) > self._users.access.version else ""

    def request_newer(self) -> None:
        """Exchange gossip with the other shards now, if a change of users would have to wait for it."""
        if self.why_no_change():
            self._settings.ask(self._nodes_of_other_owners())

    def _nodes_of_other_owners(self) -> list[NodeId]:
        """Return the nodes of all other shards that own slots."""
        others = [it for it in self._context.topology.shards if it.id != self._context.shard.id]
        return [node.id for it in others if self._context.shard_map.slots_of(it.id) for node in it.nodes]

    # -- committed records -----------------------------------------------------------------------------------

    def learn(self, data: bytes) -> None:
        """Apply a committed list of ACL users, and disconnect the clients whose user may no longer log in."""
        was_open, was_known = self._users.is_open, self._users.is_known
        admitted = set(self._users.access.admitted())
        # End the logins that C repeats, and grant their tickets while the passwords are still valid.
        self._clients.sessionless.forget_decisions()
        self._grant_missing_tickets()
        if self._users.learn(data):
            self._clients.publish_state()
            has_switched = was_known and was_open != self._users.is_open
            self._disconnect_unauthorized(admitted, all_clients=has_switched)
            self.sync_engine()
            self._authority.on_progress()
            self._tickets.on_users_changed()
            self.on_changed.notify()

    def admit_if_caught_up(self) -> None:
        """Begin to admit clients once this node has applied its leader's committed log
        (authentication.py). Clients that have connected earlier get the user of a new connection."""
        users = self._users
        if (
            users.has_caught_up
            or not self._context.has_applied_log()
            or users.access.version < users.version_min
        ):
            return
        was_known, self._users.has_caught_up = self._users.is_known, True
        if not was_known:
            for session in self._clients.sessions.values():
                session.log_in(session.user or self._users.first_user())
            self._clients.retry_soon()

    def sync_engine(self) -> None:
        if self._clients.table is not None:
            self._users.sync_engine()

    def on_engine_synced(self) -> None:
        if self._clients.native_path is not None and self._users.engine is not None:
            self._set_users_without_transactions(self._users.engine.users_without_transactions())
        self._clients.retry_waiting()

    def _grant_missing_tickets(self) -> None:
        """Let the clients that C has admitted get their tickets, if this node may have to forward them."""
        if self._tickets.forwards_logins:
            self._clients.sessionless.open_gradually_where(
                lambda record: True, self._tickets.prepare_late_grants(), among=SessionlessFilter.DIRECT
            )

    def _disconnect_unauthorized(self, admitted: set[str], *, all_clients: bool) -> None:
        """Disconnect the clients whose ACL user may no longer log in. The users `admitted` could do so.

        `all_clients=True` disconnects every client. Use it when authentication is turned on or off, because
        existing connections would keep their old permissions.
        """
        users, sessions = self._users, self._clients.sessions.values()
        give_up_all(
            (one for one in sessions if all_clients or not users.may_stay(one.user)), CloseReason.ACCESS_ENDED
        )
        if (ended := {name for name in admitted if not users.may_stay(name)}) or all_clients:
            self._clients.revocations += 1  # C runs no command until all are disconnected
            self._clients.sessionless.disconnect_where(
                lambda record: all_clients or record.state.user in ended, self._on_revoked
            )
        self._clients.lanes.keep_only(users.engine_names())

    def _on_revoked(self) -> None:
        self._clients.revocations -= 1

    def _set_users_without_transactions(self, denied: frozenset[str]) -> None:
        """Pass the users that lack MULTI, EXEC or UNWATCH to the native path, for all clients."""
        native_path = self._clients.native_path
        if native_path is None or not (changed := denied ^ native_path.users_without_transactions):
            return
        native_path.users_without_transactions = denied
        self._clients.sessionless.forget_decisions()
        self._clients.revocations += 1  # C runs no command until it knows the rights of all clients
        self._clients.sessionless.open_gradually_where(
            lambda record: record.state.user in changed,
            lambda session: session.native.on_users_changed(),
            self._on_revoked,
        )
        for session in self._clients.sessions.values():
            session.native.on_users_changed()
