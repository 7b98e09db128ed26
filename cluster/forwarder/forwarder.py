"""The forwarder: the connections on which a router, or a follower of a plain cluster, sends its clients'
commands to the primaries.

Each connection belongs to one client, and logs in with that client's ticket or password. Clients stay
connected when a primary changes:

1. A lane to a former primary is left at once if it is idle, or if its commands in flight can be settled at
   the new primary (front/settlement/).
2. For any other command, the client waits for the former primary's reply, but not for long.
3. Subscriptions move to the new primary.
4. If no primary follows, a client gets its errors before its library would time out and repeat the commands.

If a primary refuses a client, the commands that the client has sent for it so far get the error REFUSED, and
all its other commands run.

The owner supplies its knowledge of the cluster as a `ClusterView`.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.access.node_tokens import farewell_for
from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.errors import ClientRefused, ClusterDown, Loading
from azimuth.cluster.forwarder.forwarding_lane import ForwardingLane, ScriptObserver
from azimuth.cluster.forwarder.handshake import (
    Guest,
    LeaderFront,
    LoginRequest,
    Refusal,
    greeting_for,
    greeting_for_settlement,
)
from azimuth.cluster.forwarder.pause_detector import PauseDetector
from azimuth.cluster.forwarder.resumption import Primary
from azimuth.cluster.forwarder.settler import Settler
from azimuth.cluster.forwarder.states import Event, State
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.clients.timers import Scheduler, Timers
from azimuth.cluster.front.clients.work_budget import RecurringPass, Turns
from azimuth.cluster.front.forwarding.identity import NodeIdentity
from azimuth.cluster.front.forwarding.protocol import Connect
from azimuth.cluster.front.forwarding.upstreams import Upstreams
from azimuth.cluster.front.native.admission import OpenedUpstream
from azimuth.cluster.front.native.core import UpstreamKind
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.settlement.protocol import Bound
from azimuth.cluster.types import NodeId, ShardId

HOLDS_SHARED_STATE = False

UNREACHABLE_PAUSE_US: Final = 20_000  # between attempts to connect to a primary that cannot be reached
SILENT_PRIMARY_US: Final = 1_000_000  # for the replies of a former primary that may have failed
LIVE_PRIMARY_US: Final = 10_000_000  # for those of a former primary that is known to be alive


class ClusterView(Protocol):
    """The knowledge of the cluster that a follower or a router has, and its way to reach the nodes."""

    @property
    def own_node(self) -> NodeId | None:
        """The node that owns the forwarder, or None for a router."""
        ...

    @property
    def token(self) -> bytes:
        """The token to present to the nodes (access/node_tokens.py)."""
        ...

    @property
    def primaries(self) -> Mapping[ShardId, Primary]:
        """The primaries of the shards that have one, which may include `own_node`."""
        ...

    @property
    def shards(self) -> list[ShardId]:
        """The shards that own slots."""
        ...

    @property
    def first_shard(self) -> ShardId:
        """The shard that takes subscriptions and commands without a key."""
        ...

    @property
    def primary_wait_us(self) -> int:
        """How long a new command waits for its shard to get a primary."""
        ...

    @property
    def settlement_wait_us(self) -> int:
        """How long a command whose connection is lost waits for a primary that settles it."""
        ...

    @property
    def reply_wait_us(self) -> int:
        """How long a client waits for a reply in all, including the time in which an outage is unnoticed."""
        ...

    def commit_index(self, shard: ShardId) -> int:
        """Return a log index that the shard has committed. It may be old."""
        ...

    def has_failed(self, node: NodeId) -> bool:
        """Return whether `node` has been silent for so long that it counts as failed."""
        ...

    def is_alive(self, node: NodeId, since_us: int) -> bool:
        """Return whether a former primary has shown that it is alive since it was replaced at `since_us`."""
        ...

    def may_have_restarted(self, node: NodeId, since_us: int) -> bool:
        """Return whether a new process may have replaced that of `node` after `since_us`, although the node
        does not count as failed now."""
        ...

    def connect(self, node: NodeId, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        """Open a connection to the client port of `node`."""
        ...

    def identity_of(self, node: NodeId) -> NodeIdentity: ...

    def ticket_for(self, session: Session, node: NodeId) -> bytes:
        """Return the ticket with which a client logs in at `node` (access/tickets/protocol.py), or b""."""
        ...

    def new_secret(self) -> bytes:
        """Return an unpredictable secret, from which the keys of one shard's connections are derived."""
        ...


@dataclass(slots=True, eq=False)
class Link:
    """One client's lane to a shard's primary."""

    session: Session
    shard: ShardId
    primary: Primary
    lane: ForwardingLane
    opened_us: int
    unconfirmed_since_us: int | None = None  # since when its node is not known to be the primary


class _Refused(NamedTuple):
    """A node's refusal of a client. It applies until the client sends more input, or changes its login."""

    error: ClientRefused
    bytes_in: int
    credentials: tuple[bytes, bytes] | None


class _ShardView:
    """The `SettlerHost` for one shard."""

    def __init__(self, host: Scheduler, view: ClusterView, shard: ShardId, pauses: PauseDetector) -> None:
        self.now_us, self.call_soon, self.call_later = host.now_us, host.call_soon, host.call_later
        self.known_commit_index = partial(view.commit_index, shard)
        self._view, self._shard, self._pauses = view, shard, pauses

    @property
    def primary_wait_us(self) -> int:
        return self._view.settlement_wait_us

    def current_primary(self) -> Primary | None:
        return self._view.primaries.get(self._shard)

    def may_forward(self) -> bool:
        return self._pauses.may_forward


class Forwarder:
    """The owner of all connections that carry clients' commands and subscriptions to other nodes."""

    def __init__(
        self,
        host: Scheduler,
        view: ClusterView,
        sessions: Mapping[int, Session],
        turns: Turns,
        pause_timers: Timers,
    ) -> None:
        """Create the forwarder. The pause detector uses `pause_timers`, which run often and so should not
        fetch the log's progress from C as the timers of a node's `host` do."""
        self.upstreams: Upstreams | None = None  # set while the native path forwards commands too
        self.scripts: ScriptObserver | None = None  # a node needs none, because it replicates its own cache
        self.has_shards = False  # a client has a lane to each shard, and the native path chooses by slot
        self.reads = Counter[NodeId]()  # that Python has forwarded to each node
        self.pause_detector = PauseDetector(
            pause_timers,
            self._set_native_deadline,
            self._read_stalled_input,
            self._drop_abandoned,
            self._has_read_sockets,
        )
        self._host = host
        self._view = view
        self._sessions = sessions
        self._turns = turns
        self._farewell = farewell_for(view.token)
        self._settlers: dict[ShardId, Settler] = {}
        self._links: dict[Session, list[Link]] = {}  # includes closed ones, until they are reviewed
        self._shards_used: dict[Session, set[ShardId]] = {}  # only at a router
        self._refused: dict[Session, dict[NodeId, _Refused]] = {}
        self._subscribed_at: dict[Session, Primary] = {}
        self._known_primaries: dict[ShardId, Primary] = {}  # as of the last tick
        self._to_review: dict[Session, None] = {}  # they may still be connected to a former primary
        self._review = RecurringPass(host)
        self._paused_until_us: dict[NodeId, int] = {}

    # -- primaries -----------------------------------------------------------------------------------------

    def reachable_primary(self, shard: ShardId) -> Primary | None:
        """Return the other node to which the shard's commands can be forwarded now. Returns None if there is
        none, if a connection to it has just failed, or if this process has just been paused."""
        primary = self._view.primaries.get(shard) if self.pause_detector.may_forward else None
        if primary is None or primary.node == self._view.own_node:
            return None
        return primary if self._host.now_us() >= self._paused_until_us.get(primary.node, 0) else None

    def commit_indexes(self) -> dict[ShardId, int]:
        """Return a committed log index of the first shard, and of each that has slots and a primary."""
        view = self._view
        serving = (shard for shard in view.shards if shard in view.primaries)
        return {shard: view.commit_index(shard) for shard in (view.first_shard, *serving)}

    def update_native_path(self) -> None:
        """Let the native path forward new commands only to the current primary."""
        if self.upstreams is None:
            return
        view, shard = self._view, self._view.first_shard
        if self.has_shards:
            nodes = {shard: primary.node for shard, primary in view.primaries.items()}
            self.upstreams.set_primaries(nodes, view.commit_index, self._farewell)
            return
        node = None if (primary := view.primaries.get(shard)) is None else primary.node
        self.upstreams.set_leader(None if node == view.own_node else node, self._farewell)
        self.upstreams.set_commit_index(view.commit_index(shard))

    def _set_native_deadline(self, until_us: int) -> None:
        if self.upstreams is not None:
            self.upstreams.forward_until(until_us)

    def _has_read_sockets(self) -> bool:
        return self.upstreams is None or self.upstreams.confirm_turn()

    # -- opening connections -------------------------------------------------------------------------------

    def open_link(self, session: Session, shard: ShardId, guest: Guest, on_lost: Callable[[], None]) -> Link:
        """Open a lane for the client's commands to the primary of `shard`, which must have one. `guest`
        receives the events of the handshake. Raises ClientRefused if that primary has just refused the
        client."""
        primary = self._view.primaries[shard]
        self._check_not_refused(session, primary.node)
        front = self.front(session, primary.node, guest, self._link_kind, shard)
        return self._add_link(session, shard, primary, front, on_lost)

    def open_link_with_login(
        self, session: Session, login: LoginRequest, on_lost: Callable[[], None]
    ) -> Link:
        """Do what `open_link` does for the first shard, with a login that is not checked yet."""
        shard = self._view.first_shard
        primary = self._view.primaries[shard]
        front = self.front(session, primary.node, session, self._link_kind, shard, new_login=login)
        return self._add_link(session, shard, primary, front, on_lost)

    @property
    def _link_kind(self) -> UpstreamKind:
        return UpstreamKind.SHARD if self.has_shards else UpstreamKind.COMMANDS

    def shard_of(self, opened: OpenedUpstream) -> ShardId:
        """Return the shard to which C has opened an upstream."""
        assert self.upstreams is not None, "C has opened the upstream"
        return self.upstreams.shard_of(opened) if self.has_shards else self._view.first_shard

    def take_over_link(
        self, session: Session, opened: OpenedUpstream, guest: Guest, on_lost: Callable[[], None]
    ) -> Link:
        """Do what `open_link` does, with an upstream that C has opened before the client had a session."""
        assert self.upstreams is not None, "C has opened the upstream"
        primary = Primary(self.upstreams.node_of(opened), opened.term)
        front = self._front(
            session,
            primary.node,
            guest,
            None,
            self.upstreams.taking_over(session, opened),
            has_sent_handshake=True,
        )
        link = self._add_link(session, self.shard_of(opened), primary, front, on_lost, opened=opened)
        self.review(session)
        return link

    def _add_link(
        self,
        session: Session,
        shard: ShardId,
        primary: Primary,
        front: LeaderFront,
        on_lost: Callable[[], None],
        *,
        opened: OpenedUpstream | None = None,
    ) -> Link:
        lane = ForwardingLane(
            front,
            self._settler(shard),
            protocol=session.protocol,
            on_lost=on_lost,
            client=session,
            call_soon=self._host.call_soon,
            turns=self._turns,
            returns_blocking=True,
            scripts=self.scripts,
            outage_error=ClusterDown if session.routes_to_shards else Loading,
            answers_indoubt=lambda: (
                not session.closes_in_doubt or len(self._shards_used.get(session, ())) > 1
            ),
            on_read=partial(self.reads.update, [primary.node]),
            maybe_delay=self.pause_detector.maybe_delay,
            key=None if opened is None else opened.key,
            bound=None if opened is None else Bound(opened.term, commit_index=0),
        )
        if self._view.own_node is None:
            self._shards_used.setdefault(session, set()).add(shard)
        link = Link(session, shard, primary, lane, self._host.now_us())
        self._links[session] = [*self.open_links(session), link]
        return link

    def front_for_subscriptions(self, session: Session) -> LeaderFront:
        """Return the factory for the client's connection to the first shard's primary, which must exist.
        Published messages reach all shards. Raises ClientRefused if that primary has just refused the
        client's first subscription."""
        primary = self._view.primaries[self._view.first_shard]
        if session.subscriptions is None:
            self._check_not_refused(session, primary.node)
        self._subscribed_at[session] = primary
        return self.front(session, primary.node, session, UpstreamKind.SUBSCRIPTIONS)

    def front(
        self,
        session: Session,
        node: NodeId,
        guest: Guest,
        kind: UpstreamKind | None = None,
        shard: ShardId | None = None,
        *,
        new_login: LoginRequest | None = None,
    ) -> LeaderFront:
        """Return the factory for the client's connections to `node`. With `kind`, the native path can use the
        connections too, unless the client is connected through another forwarder."""
        connect: Connect = self._view.connect
        if self.upstreams is not None and kind is not None and not session.farewell:
            connect = self.upstreams.to_leader(session, kind, connect, shard)
        return self._front(session, node, guest, kind, connect, new_login=new_login)

    def _front(
        self,
        session: Session,
        node: NodeId,
        guest: Guest,
        kind: UpstreamKind | None,
        connect: Connect,
        *,
        has_sent_handshake: bool = False,
        new_login: LoginRequest | None = None,
    ) -> LeaderFront:
        view = self._view
        return LeaderFront(
            node,
            connect,
            guest,
            lambda: greeting_for(session, view.token, view.ticket_for(session, node)),
            partial(self._on_unreached, node),
            self._farewell,
            lambda settling: greeting_for_settlement(
                session, view.ticket_for(session, settling), session.lanes.settings_for_settlement()
            ),
            view.identity_of,
            on_refused=lambda refusal: call_for(session, self._on_refused, session, node, kind, refusal),
            on_farewell=partial(call_for, session, session.give_up, CloseReason.KILLED),
            has_sent_handshake=has_sent_handshake,
            new_login=new_login,
        )

    def _on_refused(
        self, session: Session, node: NodeId, kind: UpstreamKind | None, refusal: Refusal
    ) -> None:
        """Record the refusal for the commands that wait. Close the client's connection once they are answered
        if the client would miss messages, or needs a new login."""
        if session.closed:
            return
        refused = _Refused(refusal.error, session.connection_record.bytes_in, session.credentials)
        self._refused.setdefault(session, {})[node] = refused
        is_for_messages = kind is UpstreamKind.SUBSCRIPTIONS
        if session.subscriber.is_subscribed if is_for_messages else session.tracking.gets_broadcasts:
            reason = CloseReason.MESSAGES_MISSED
        elif refusal.is_full:
            return
        else:
            reason = CloseReason.LOGIN_REFUSED
        # Later, because the owner of the refused connection has yet to learn of its end.
        self._host.call_soon(partial(call_for, session, session.give_up, reason))

    def _check_not_refused(self, session: Session, node: NodeId) -> None:
        """Raise ClientRefused if the client must go, or if `node` has refused it since its last input."""
        refused, error = self._refused.get(session, {}).get(node), session.refusal
        if refused is not None and refused[1:] == (session.connection_record.bytes_in, session.credentials):
            error = refused.error
        if error is not None:
            raise ClientRefused(error.text)

    def _on_unreached(self, node: NodeId) -> None:
        self._paused_until_us[node] = self._host.now_us() + UNREACHABLE_PAUSE_US

    def count_settlements(self, *, are_complete: bool) -> int:
        """Return how many lost connections were settled with all their requests answered, or without."""
        return sum(settler.results[are_complete] for settler in self._settlers.values())

    def _settler(self, shard: ShardId) -> Settler:
        if shard not in self._settlers:
            host = _ShardView(self._host, self._view, shard, self.pause_detector)
            self._settlers[shard] = Settler(host, self._view.connect, self._view.new_secret())
        return self._settlers[shard]

    # -- sessions ------------------------------------------------------------------------------------------

    def has_subscriptions(self, session: Session) -> bool:
        """Return whether the client's subscriptions were last opened at another node."""
        return session in self._subscribed_at

    def has_commands_in_c(self, session: Session) -> bool:
        return self.upstreams is not None and self.upstreams.has_forwarded(session)

    def on_session_closed(self, session: Session) -> None:
        """Forget a client. The caller must call this before the session discards its input."""
        if session.input.held is not None:
            self.pause_detector.on_hangup()
        for by_session in (
            self._links,
            self._shards_used,
            self._refused,
            self._subscribed_at,
            self._to_review,
        ):
            by_session.pop(session, None)

    def replace_unbound_links(self, can_bind: Callable[[NodeId], bool]) -> None:
        """Begin to replace the links that cannot settle writes, if their node `can_bind` new ones by now.

        Only a primary of release 0.7.0 leaves a link unbound (cluster/previous_release.py).
        """
        for session, links in self._links.items():
            for link in links:
                connection = link.lane.connection
                if connection.state is State.UNBOUND and can_bind(link.primary.node) and session.is_ordinary:
                    connection.on_event(Event.REPLACEMENT_DUE)
                    self._to_review[session] = None

    def _read_stalled_input(self) -> None:
        """Resume reading from clients with much unparsed input, because their disconnect may be behind it.
        Work for all other clients could take so long that it would count as another pause."""
        for session in list(self._sessions.values()):
            if session.input.is_reading_paused:
                call_for(session, session.pipeline.update_reading)

    def _drop_abandoned(self) -> None:
        """Disconnect the clients whose waiting commands may have been abandoned while this process was
        paused, so that those commands do not overwrite newer values.

        These clients have closed their side of the connection, or are connected through another forwarder,
        which hides that.
        """
        if any(primary.node == self._view.own_node for primary in self._view.primaries.values()):
            return
        for session in list(self._sessions.values()):
            commands = session.input
            if (commands.held is not None or commands.buffered) and (session.has_ended or session.farewell):
                session.give_up(CloseReason.ABANDONED)

    # -- leaving former primaries --------------------------------------------------------------------------

    @property
    def awaits_tick(self) -> bool:
        return bool(self._to_review) or self._known_primaries != self._view.primaries

    def review(self, session: Session) -> None:
        """Let the next tick move the client if it is connected to a former primary. This finds a connection
        whose handshake ended after the primary had changed."""
        if self._has_outdated_subscriptions(session) or any(map(self._is_outdated, self.open_links(session))):
            self._to_review[session] = None

    def on_tick(self) -> None:
        """Begin to move the clients that are connected to a former primary."""
        if self._known_primaries != self._view.primaries:
            self._known_primaries = dict(self._view.primaries)
            self._to_review |= dict.fromkeys([*self._links, *self._subscribed_at])
        if self._to_review:
            self._review.maybe_start(lambda: list(self._to_review), self._on_review_due)

    def _on_review_due(self, session: Session) -> None:
        self._to_review.pop(session, None)
        if not session.closed:
            self.update_native_path()  # so that an idle client stays idle
            call_for(session, self._leave_former_primaries, session)

    def _leave_former_primaries(self, session: Session) -> None:
        if self._has_outdated_subscriptions(session):
            del self._subscribed_at[session]
            session.subscriber.on_server_replaced()
        for link in self.open_links(session):
            if not link.lane.closed and self._must_leave(link):
                link.lane.leave()
            if not link.lane.closed and self._is_reply_overdue(link):
                link.lane.stop_waiting()
        self.review(session)

    def _is_reply_overdue(self, link: Link) -> bool:
        """Return whether the link's shard has no primary, and its client may soon time out. An election gets
        at least half of the usual wait. A client that had waited longer before the outage has no timeout."""
        view, wait = self._view, link.session.pipeline.outage_wait
        if link.shard in view.primaries:
            return False
        outage_us, silence_us = wait.outage_us(link.shard), wait.silence_us
        link.lane.is_client_patient = silence_us - outage_us >= view.reply_wait_us
        has_waited = outage_us >= view.settlement_wait_us // 2 and silence_us >= view.reply_wait_us
        return has_waited and not link.lane.is_client_patient

    def open_links(self, session: Session) -> list[Link]:
        return [link for link in self._links.get(session, ()) if not link.lane.closed]

    def _has_outdated_subscriptions(self, session: Session) -> bool:
        subscribed_at, view = self._subscribed_at.get(session), self._view
        return subscribed_at is not None and view.primaries.get(view.first_shard) not in (None, subscribed_at)

    def _is_outdated(self, link: Link) -> bool:
        """Return whether the link's node is not known to be the primary in the link's term. A primary that
        has lost power and is elected again has not closed its connections."""
        primary, connection = self._view.primaries.get(link.shard), link.lane.connection
        if primary is None or primary.node != link.primary.node:
            return True
        if connection.bound is None and link.primary.term < primary.term:
            return True
        return connection.is_outdated or connection.is_bound_before(primary.term)

    def _must_leave(self, link: Link) -> bool:
        """Record since when the link is outdated, and return whether to leave it now."""
        if not self._is_outdated(link):
            link.unconfirmed_since_us = None
            return False
        view, session, lane, now_us = self._view, link.session, link.lane, self._host.now_us()
        is_unbound = lane.connection.bound is None
        if is_unbound and lane.connection.was_accepted and view.primaries.get(link.shard) == link.primary:
            return self._continue_replacement(link)
        if is_unbound and lane.has_client_ended:
            return True  # or the node would pass the abandoned commands on to its successor
        since_us = link.unconfirmed_since_us = link.unconfirmed_since_us or now_us
        has_successor = link.shard in view.primaries
        if not has_successor and now_us - since_us < view.primary_wait_us:
            return self._have_reads_waited(link)  # otherwise the same node may be elected again
        lane.connection.on_event(Event.REPLACEMENT_DUE)
        is_idle = not (lane.busy or self.has_commands_in_c(session))
        if is_idle or (has_successor and lane.connection.can_settle_all):
            return True
        node, successor, waited_us = link.primary.node, view.primaries.get(link.shard), now_us - since_us
        if view.has_failed(node):
            return True
        # A node that runs has answered the blocked commands of its earlier term, unless it has lost power.
        is_reelected = successor is not None and successor.node == node and successor.term > link.primary.term
        # A new process cannot answer on this link. An earlier restart would have caused an earlier election.
        restart_us_min = max(link.opened_us, since_us - view.settlement_wait_us)
        if is_reelected or view.may_have_restarted(node, restart_us_min):
            return waited_us >= SILENT_PRIMARY_US
        if view.is_alive(node, since_us):
            return waited_us >= LIVE_PRIMARY_US
        return waited_us >= SILENT_PRIMARY_US and not (session.only_blocks or session.native.status.blocked)

    def _continue_replacement(self, link: Link) -> bool:
        """Return whether an outdated, unbound link to the current primary is idle, and stays so. If its
        client has come to need the link, make it usable again instead."""
        session, lane = link.session, link.lane
        if session.is_ordinary and not lane.has_client_ended:
            # C could send a further command at any time, unless the client is recalled.
            return not (lane.busy or session.native.recall(has_input=True))
        if lane.connection.state is State.OUTDATED:
            lane.connection.on_event(Event.REPLACEMENT_CANCELLED)
        return False

    def _have_reads_waited(self, link: Link) -> bool:
        """Return whether a router's link has only reads in flight, and their wait for a primary is over. That
        wait includes the time in which a silent primary still seemed to serve."""
        session, lane = link.session, link.lane
        if self._view.own_node is not None or not lane.connection.can_settle_all:
            return False
        is_over = not session.pipeline.outage_wait.time_left_us(link.shard, self._view.primary_wait_us)
        return is_over and (lane.busy or self.has_commands_in_c(session)) and lane.has_only_reads
