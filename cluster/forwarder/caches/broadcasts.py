"""Sends a client with CLIENT TRACKING … BCAST the invalidations that it has missed between two connections.

Such a client may cache keys that it has read on other connections, so only the log can name them. The client
has a position in each shard's log, up to which it has got all invalidations. AZIMUTH.CHANGES advances the
position once a second. After a null invalidation, the position is behind: it advances only together with the
keys that have changed since. If the log cannot name them all, the client is disconnected.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from azimuth.cluster.forwarder.forwarder import Forwarder
from azimuth.cluster.forwarder.forwarding_lane import ForwardingLane
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.commands.changed_keys import INCOMPLETE_MARK, encode_query, parse_changes
from azimuth.cluster.front.commands.tracking_redirect import invalidation_of
from azimuth.cluster.front.forwarding.forwarded import Forwarded, RequestKind
from azimuth.cluster.front.lanes.lane import ClientLane, ReplyTo
from azimuth.cluster.front.session.host import ChangeSource
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.types import ShardId

HOLDS_SHARED_STATE = False

OVERDUE_SWEEPS_MAX: Final = 10


@dataclass(slots=True, eq=False)
class _Position:
    """One client's position in one shard's log. A new shard's log is needed from its start."""

    index: int = 0
    is_behind: bool = True
    follows_loss: bool = False  # it is behind because of lost invalidations, and not only a flush
    overdue_sweeps: int = 0  # for which it has been behind, or has awaited a reply
    asked_on: ClientLane | None = None  # its reply is awaited
    refused_on: ClientLane | None = None  # its node has not accepted CLIENT TRACKING


class Broadcasts:
    """The positions of all clients of one node or router."""

    def __init__(
        self, forwarder: Forwarder, own_log: ChangeSource | None, close: Callable[[Session], None]
    ) -> None:
        """Start without clients. `own_log` serves a node's clients while they use that node's engine."""
        self._forwarder = forwarder
        self._close = close
        self._own_log = own_log
        self._positions: dict[Session, dict[ShardId, _Position]] = {}

    def add(self, session: Session) -> None:
        """Begin to follow a client that has turned BCAST on. It reads no older values from now on."""
        if session not in self._positions:
            indexes = self._forwarder.commit_indexes().items()
            self._positions[session] = {shard: _Position(index, False) for shard, index in indexes}

    def forget(self, session: Session) -> None:
        self._positions.pop(session, None)

    def on_gap(self, session: Session) -> None:
        """Mark the client's positions as behind. Replies to earlier queries are then ignored."""
        if (positions := self._positions.get(session)) is not None:
            self._positions[session] = {
                shard: _Position(old.index, True, old.is_behind and old.follows_loss, old.overdue_sweeps)
                for shard, old in positions.items()
            }

    def on_loss(self, session: Session) -> None:
        for position in self._positions.get(session, {}).values():
            position.follows_loss = True

    def sweep(self, session: Session) -> None:
        """Advance the client's positions, or close it if a shard has long failed to name its changes."""
        for position in self._positions.get(session, {}).values():
            position.overdue_sweeps += position.is_behind or position.asked_on is not None
            if position.overdue_sweeps > OVERDUE_SWEEPS_MAX:
                self._close(session)
        self.advance(session)

    def advance(self, session: Session) -> None:
        """Ask each shard that the client is connected to for a newer position."""
        if (positions := self._positions.get(session)) is None:
            return
        for shard, lane in self._lanes_of(session):
            position = positions.setdefault(shard, _Position())
            if position.asked_on is lane or (lane.busy and session.replies.blocking is not None):
                continue
            if position.refused_on is lane and isinstance(lane, ForwardingLane) and not lane.busy:
                lane.leave()  # an idle client would never try another connection
                return
            position.asked_on = lane
            since = position.index if position.is_behind else None
            on_reply = partial(self._on_reply, session, shard, position)
            if self._own_log is not None and session.lanes.is_at_primary:
                self._own_log.find(
                    lane, session.user, session.tracking.prefixes, since, partial(call_for, session, on_reply)
                )
            else:
                receiver = Forwarded(ReplyTo(on_reply, session), RequestKind.REPEATABLE)
                lane.submit(receiver, encode_query(since))

    def _lanes_of(self, session: Session) -> Iterator[tuple[ShardId, ClientLane]]:
        if session.lanes.is_at_primary and session.lanes.dedicated is not None:
            (shard,) = self._forwarder.commit_indexes()  # a node that forwards has one shard
            yield shard, session.lanes.dedicated
        for link in self._forwarder.open_links(session):
            if link.lane.connection.is_usable:
                yield link.shard, link.lane

    def _on_reply(self, session: Session, shard: ShardId, position: _Position, reply: bytes) -> None:
        if self._positions.get(session, {}).get(shard) is not position:
            return
        if isinstance(position.asked_on, ForwardingLane) and position.asked_on.connection.has_ended:
            return  # a settlement has sent the query again, on a connection without the invalidations
        position.refused_on = position.asked_on if reply.startswith(b"-ERR ") else None
        position.asked_on = None
        if (changes := parse_changes(reply)) is not None:
            position.index, position.is_behind, position.overdue_sweeps = changes.position, False, 0
            if keys := [key for key in changes.keys if key != INCOMPLETE_MARK]:
                session.push(b"".join(map(invalidation_of, keys)))
            if position.follows_loss and INCOMPLETE_MARK in changes.keys:
                self._close(session)
