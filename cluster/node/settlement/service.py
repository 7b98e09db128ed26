"""Binds forwarders' connections to this primary, and tells forwarders what became of their lost commands.

An answer is final, because the lost connection can have no further effect:

1. If the connection is still open at this primary, it is closed, and its commands are awaited. A connection
   to an earlier primary cannot commit anything once this term has a committed entry. A connection whose
   pipelined opening has not arrived yet is refused later, because `opening_epoch` has changed.
2. A ROLE command passes the reply gate. All effects so far are then committed, and this node still leads.
3. Only then is the log searched.

An answer with the reply of a publisher waits for the relay (node/messages/publishers.py).
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from azimuth.cluster.access.node_tokens import farewell_for
from azimuth.cluster.errors import Err
from azimuth.cluster.front.lanes.lane_completions import NumberedCommands
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.settlement.binding import Binding
from azimuth.cluster.front.settlement.protocol import Bound, Query, encode_outcomes, parse_key
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.messages.relay import Relay
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.settlement.record_search import RecordCache, RecordSearch

HOLDS_SHARED_STATE = False

POLL_US: Final = 1_000
CACHE_US: Final = 10_000_000  # after the last query
_NOT_PRIMARY: Final = "this node is not the shard's primary"

OnReply = Callable[[bytes], None]


class SettlementService(Part):
    def __init__(self, context: NodeContext, lanes: Lanes, commands: NumberedCommands, relay: Relay) -> None:
        self.opening_epoch = 0  # a pipelined opening must name it (front/forwarding/opening.py)
        self._context = context
        self._lanes = lanes
        self._commands = commands
        self._relay = relay
        self._bound: dict[bytes, Session] = {}  # by key
        self._cache = RecordCache()
        self._queried_us = 0
        self._tenure = 0  # changes when the lanes are lost, which ends all queries

    @property
    def awaits_promotion(self) -> bool:
        """Whether a new connection should wait, because this node may soon be able to bind it."""
        context = self._context
        return not context.is_primary and context.raft.leader in (None, context.node_id)

    def bind(self, session: Session, key: bytes) -> bytes:
        """Answer AZIMUTH.SESSION. Raises Err if the key is invalid or this node is not the primary."""
        context = self._context
        if parse_key(key) in self._bound or session.pipeline.binding is not None:
            raise Err("the key or the connection is bound already")
        if not (context.is_primary and context.raft.is_leader) or session.leader is not None:
            raise Err(_NOT_PRIMARY)
        self.add_bound(session, key)
        return Bound(context.raft.term, context.raft.commit_index).encode()

    def add_bound(self, session: Session, key: bytes) -> None:
        """Record that the connection of `session` is bound with `key`."""
        self._bound[key] = session
        session.pipeline.binding = Binding(key)
        session.farewell = session.farewell or farewell_for(key)

    def is_current(self, term: int, epoch: int) -> bool:
        """Return whether a pipelined opening for `term` and `epoch` may still take effect."""
        return (term, epoch) == (self._context.raft.term, self.opening_epoch)

    def on_session_closed(self, session: Session) -> None:
        if (binding := session.pipeline.binding) is not None:
            self._bound.pop(binding.key, None)

    def settle(self, query: Query, on_done: OnReply) -> None:
        """Answer AZIMUTH.SETTLE. `on_done` is not called if the lanes are lost first."""
        context = self._context
        if not context.is_primary or query.term > context.raft.term:
            context.host.call_soon(partial(on_done, Err(_NOT_PRIMARY).resp()))
            return
        if query.term == context.raft.term and query.key not in self._bound:
            self._refuse_earlier_openings(query.key)
        if (session := self._bound.get(query.key)) is not None:
            session.abort()
        self._later(0, partial(self._await_commands, query, on_done))

    def _refuse_earlier_openings(self, key: bytes) -> None:
        """Refuse the pipelined openings that are on their way, because one of them may have `key`. If C has
        already answered that one, give its stream a session."""
        self.opening_epoch += 1
        if (native_path := self._lanes.native_path) is not None and native_path.sessionless is not None:
            native_path.core.forget_replies()
            native_path.sessionless.open_with_key(key)

    def _later(self, delay_us: int, step: Callable[[], None]) -> None:
        tenure = self._tenure
        self._context.call_later(delay_us, lambda: step() if tenure == self._tenure else None)

    def _await_commands(self, query: Query, on_done: OnReply) -> None:
        context, raft = self._context, self._context.raft
        is_current = query.term == raft.term
        is_running = is_current and self._commands.has_unfinished(query.key)
        if is_running or raft.term_at(raft.commit_index) != raft.term:
            self._later(POLL_US, partial(self._await_commands, query, on_done))
            return
        unlogged = context.ledger.peek_records() if is_current else b""
        search = RecordSearch(query, raft, self._cache, unlogged)
        self._lanes.execute(
            [b"ROLE"], lambda reply: self._later(0, partial(self._on_committed, search, reply, on_done))
        )

    def _on_committed(self, search: RecordSearch, reply: bytes, on_done: OnReply) -> None:
        if reply[:1] == b"-":  # a script keeps the engine busy
            on_done(reply)
            return
        self._later(0, partial(self._search, search, search.run(), on_done))

    def _search(self, search: RecordSearch, steps: Iterator[None], on_done: OnReply) -> None:
        self._queried_us = self._context.host.now_us()
        if not self._context.raft.is_leader:  # its log may be replaced, and the lanes are about to be lost
            return
        for _ in steps:
            self._later(0, partial(self._search, search, steps, on_done))
            return
        outcomes, tenure = search.outcomes, self._tenure

        def answer() -> None:
            if tenure == self._tenure:
                on_done(encode_outcomes(outcomes))

        if search.has_publisher:
            self._relay.after_relay(self._context.replica.stream.offset, answer)
        else:
            answer()

    def on_lanes_lost(self) -> None:
        self._tenure += 1
        self._cache.clear()

    def on_slow_tick(self, now_us: int) -> None:
        if now_us > self._queried_us + CACHE_US:
            self._cache.clear()
