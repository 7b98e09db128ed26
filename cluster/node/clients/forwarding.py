"""Forwarding in a plain cluster: a node that is not the leader forwards its clients' commands to the leader.

Clients stay connected when the leader changes. Their commands in flight are settled at the new leader
(front/settlement/). For a command that cannot be settled, a client waits for the old leader's answer, but not
for long.
"""

from collections.abc import Mapping
from typing import Final

from azimuth.cluster.front.engine.client_errors import call_for
from azimuth.cluster.front.engine.client_state import Client
from azimuth.cluster.front.engine.forwarding import Connect, LeaderFront, greeting_commands, login_commands
from azimuth.cluster.front.engine.native_core import UpstreamKind
from azimuth.cluster.front.engine.node_tokens import NodeTokens
from azimuth.cluster.front.engine.upstreams import Upstreams
from azimuth.cluster.front.session.command_queue import BUFFERED_BYTES_MAX
from azimuth.cluster.front.session.host import Route
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.settlement.forwarding_lane import ForwardingLane
from azimuth.cluster.front.settlement.resumption import Primary
from azimuth.cluster.front.settlement.settler import Settler
from azimuth.cluster.node.clients.pause_detector import PauseDetector
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.shard.routing.health import Health
from azimuth.cluster.types import NodeId

UNREACHABLE_PAUSE_US: Final = 20_000  # pause after the leader could not be reached
FORMER_LEADER_US: Final = 10_000_000  # for the replies of a former leader that is known to be alive
LONG_PAUSE_US: Final = 2_000_000  # a shorter pause may be heavy work, which must not interrupt a bulk load
UNBOUND_US: Final = 10_000_000  # how often lanes that cannot settle writes are replaced
SESSIONS_PER_TICK_MAX: Final = 256  # closing thousands of connections at once would delay heartbeats


class Passing:
    """A follower's state for forwarding client commands to the leader, used when Redis cluster mode is
    disabled.

    The state includes the current leader, and the sessions that are still connected to a former leader.
    """

    def __init__(
        self, context: NodeContext, sessions: Mapping[int, Session], connect: Connect, tokens: NodeTokens
    ) -> None:
        self.pause_detector = PauseDetector(context.host, self._set_native_deadline, self._drop_abandoned)
        self.upstreams: Upstreams | None = None  # set if the node has a native path
        self._context = context
        self._sessions = sessions
        self._connect = connect
        self._tokens = tokens
        self._native_farewell = tokens.farewell(tokens.own)
        self._leadership: Primary | None = None  # as of the last tick
        self._changed_us = 0
        self._left: list[Session] = []  # sessions that still forward to a former leader
        self._paused_until_us = 0
        self._next_renewal_us = 0
        self.now_us, self.call_soon = context.host.now_us, context.host.call_soon
        self.call_later = context.host.call_later
        self.settler = Settler(self, connect, tokens.own)

    # -- for the settler (`SettlerHost`) -------------------------------------------------------------------

    @property
    def primary_wait_us(self) -> int:
        """The time for two elections, and for a command's usual wait for a primary."""
        settings = self._context.settings
        return 2_000 * settings.raft.election_timeout_max_ms + settings.unavailable_wait_us

    def current_primary(self) -> Primary | None:
        raft = self._context.raft
        leader = self._context.topology.find(raft.leader)
        if leader is None or leader.journal_only or not self.pause_detector.may_forward:
            return None
        return Primary(leader.id, raft.term)

    def known_commit_index(self) -> int:
        return self._context.raft.commit_index

    # -- forwarding ----------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """Whether another node is the leader and client commands can be forwarded to it now."""
        is_due = self._context.host.now_us() >= self._paused_until_us
        return self._serving_leader is not None and is_due and self.pause_detector.may_forward

    @property
    def _serving_leader(self) -> NodeId | None:
        """The leader, if it is another node and has an engine."""
        leader = self._context.topology.find(self._context.raft.leader)
        return (
            None if leader is None or leader.id == self._context.node_id or leader.journal_only else leader.id
        )

    def update_native_path(self) -> None:
        """Let the native path forward new commands only to the current leader. It knows only one
        farewell, so Python does the forwarding to a leader that needs the legacy token."""
        if self.upstreams is not None:
            leader = self._serving_leader
            leader = None if self._tokens.is_legacy(leader) else leader
            self.upstreams.set_leader(leader, self._native_farewell)
            self.upstreams.set_commit_index(self.known_commit_index())

    def _set_native_deadline(self, until_us: int) -> None:
        if self.upstreams is not None:
            self.upstreams.forward_until(until_us)

    def _drop_abandoned(self, paused_us: int) -> None:
        """Disconnect the clients whose waiting commands may have been abandoned while this node was paused.

        These have closed their side of the connection, or the node cannot see whether they have: they are
        connected through another node, or it has stopped reading their input.
        """
        if self._context.is_primary:
            return
        for session in list(self._sessions.values()):
            commands = session.input
            is_unknown = session.farewell or (
                paused_us >= LONG_PAUSE_US and commands.buffered > BUFFERED_BYTES_MAX
            )
            if (commands.held is not None or commands.buffered) and (commands.has_ended or is_unknown):
                session.disconnect()

    @property
    def route(self) -> Route:
        return Route.LEADER if self.is_open else Route.WAIT

    def _pause_forwarding(self) -> None:
        """Pause command forwarding briefly, because the leader was unreachable and may have failed."""
        self._paused_until_us = self._context.host.now_us() + UNREACHABLE_PAUSE_US

    def front(self, session: Client, kind: UpstreamKind | None = None) -> LeaderFront:
        """Return the factory for the session's connections to the leader. With `kind`, they are upstreams
        that the native path can use too, unless the client is connected through another node."""
        leader, connect = self._context.raft.leader, self._connect
        assert leader is not None, "there is a route"
        if self.upstreams is not None and kind is not None and not session.farewell:
            connect = self.upstreams.to_leader(self._sessions[session.id], kind, connect)
        token = self._tokens.to_present(leader)
        return LeaderFront(
            leader,
            connect,
            session,
            lambda: greeting_commands(session, token),
            self._pause_forwarding,
            self._tokens.farewell(token),
            lambda: login_commands(session),
            self._context.identity_of,
        )

    def renew_unbound_lanes(self, now_us: int, *, can_bind: bool) -> None:
        """Close the idle lanes that were opened before all members could settle writes, if they now can."""
        if not can_bind or now_us < self._next_renewal_us:
            return
        self._next_renewal_us = now_us + UNBOUND_US
        for session in list(self._sessions.values()):
            lane = session.lanes.dedicated
            is_unbound = isinstance(lane, ForwardingLane) and lane.front.reached and lane.bound is None
            if is_unbound and session.is_ordinary and not self._has_forwarded(session):
                session.lanes.close_dedicated()

    def _has_forwarded(self, session: Session) -> bool:
        return bool(session.replies) or (self.upstreams is not None and self.upstreams.has_forwarded(session))

    @property
    def awaits_tick(self) -> bool:
        return bool(self._left) or self._leadership != self._current_leadership

    @property
    def _current_leadership(self) -> Primary | None:
        raft = self._context.raft
        return None if raft.leader is None else Primary(raft.leader, raft.term)

    def on_tick(self, now_us: int) -> None:
        if self._context.awaits_file:
            return  # no node serves during a load, so commands stay where they are
        leader, term = self._context.raft.leader, self._context.raft.term
        if self._leadership != self._current_leadership:
            self._leadership, self._changed_us = self._current_leadership, now_us
            self._left = [one for one in self._sessions.values() if one.leader is not None]
        if not self._left:
            return
        self.update_native_path()  # so that an idle client stays idle
        left, self._left = self._left[:SESSIONS_PER_TICK_MAX], self._left[SESSIONS_PER_TICK_MAX:]
        waited = now_us - self._changed_us >= self._context.settings.unavailable_wait_us
        health, shard = self._context.shard_map.health, self._context.shard.id
        for session in left:
            lane = session.lanes.dedicated
            bound = lane if isinstance(lane, ForwardingLane) and lane.settles else None
            # A leader that has lost power and is elected again has not closed its connections.
            has_expired = bound is not None and bound.is_bound_before(term)
            if (
                session.closed
                or session.leader is None
                or (session.leader.node == leader and not has_expired)
            ):
                continue
            if leader is None and not waited:
                self._left.append(session)
                continue
            silent = health.of(session.leader.node, shard) is Health.FAIL
            is_alive = self._context.gossip_received_us.get(session.leader.node, 0) > self._changed_us
            is_late = now_us - self._changed_us >= FORMER_LEADER_US if is_alive else waited
            only_blocks = session.only_blocks or session.native.status.blocked
            is_given_up = silent or (is_late and not only_blocks)
            if _uses_local_engine(session):
                _leave_leader(session)
            elif not self._has_forwarded(session) or (is_given_up and bound is None):
                session.lanes_lost()
            else:
                session.leader.is_former_leader = True
                self._left.append(session)
                if bound is not None and (is_given_up or (leader is not None and bound.can_settle_all)):
                    call_for(session, bound.leave)


def _uses_local_engine(session: Session) -> bool:
    """Return whether the session has commands in flight on this node's engine, because this node now
    leads."""
    lane, lanes = session.replies.lane, session.lanes
    return bool(session.replies) and lane is not None and not (lanes.is_at_leader and lane is lanes.dedicated)


def _leave_leader(session: Session) -> None:
    """Close the session's connections to a former leader, which carry no commands."""
    session.subscriber.reconnect()
    if session.lanes.is_at_leader:
        session.lanes.close_dedicated()
    session.leader = None
