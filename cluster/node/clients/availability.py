"""Detects that a node of a plain cluster cannot serve clients, and makes its clients go elsewhere.

Clients of a plain cluster get no redirects, so they stay with a node until it fails visibly. A node is
*unavailable* once it has known no serving leader for longer than an election takes. Until it knows one again:

* PING fails, so that load balancers stop sending it clients.
* Subscribed and blocked clients are disconnected, because they would wait forever without an error.
* Other clients are disconnected after their next LOADING error (front/session/dispatcher.py).
"""

from collections.abc import Mapping

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.session.session import Session, give_up_all
from azimuth.cluster.node.context import NodeContext

HOLDS_SHARED_STATE = False


class Availability:
    """The tracker of how long a node of a plain cluster has been without a serving leader."""

    def __init__(self, context: NodeContext, sessions: Mapping[int, Session]) -> None:
        self._context = context
        self._sessions = sessions
        self._leaderless_since_us: int | None = None
        self._has_timed_out = False

    def serving_leader(self) -> NodeSpec | None:
        """Return the node that executes this node's client commands, which may be this node. Returns None
        during an election, and while the leader's engine is not ready."""
        context = self._context
        leader = context.topology.find(context.raft.leader)
        if leader is None or leader.journal_only:
            return None
        if leader.id == context.node_id:
            return leader if context.is_primary else None
        return None if context.shard_map.health.is_loading(leader.id) else leader

    def leaderless_since_us(self) -> int | None:
        """Return since when this node has known no serving leader. Returns None if it knows one."""
        return self._leaderless_since_us if self.serving_leader() is None else None

    def is_unavailable(self) -> bool:
        return self._has_timed_out and self.serving_leader() is None

    def on_tick(self, now_us: int) -> None:
        # During a restore no node serves, and commands wait for its end.
        if self.serving_leader() is not None or self._context.awaits_file:
            if self._has_timed_out:
                self._context.log.info("serving_clients_again")
            self._leaderless_since_us, self._has_timed_out = None, False
        elif self._leaderless_since_us is None:
            self._leaderless_since_us = now_us
        elif not self._has_timed_out and now_us - self._leaderless_since_us >= self._timeout_us:
            self._has_timed_out = True
            self._disconnect_waiting_clients()

    @property
    def _timeout_us(self) -> int:
        """The time for an election that needs a second round, plus the time that a command waits."""
        settings = self._context.settings
        return 2 * settings.raft.election_timeout_max_ms * 1000 + settings.unavailable_wait_us

    def _disconnect_waiting_clients(self) -> None:
        waiting = [
            session
            for session in self._sessions.values()
            if session.subscriber.is_subscribed or session.replies.blocked_in or session.native.status.blocked
        ]
        self._context.log.warning("cannot_serve_clients", disconnected=len(waiting))
        give_up_all(waiting, CloseReason.NO_PRIMARY, at_once=True)
