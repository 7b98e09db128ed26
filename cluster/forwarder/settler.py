"""Runs the resumptions of one forwarder for one shard: waits for a primary, and limits their connections."""

import hashlib
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Final, Protocol

from azimuth.cluster.access.node_tokens import farewell_for
from azimuth.cluster.forwarder.forwarding_lane import ForwardingLane, Loss
from azimuth.cluster.forwarder.handshake import LeaderFront
from azimuth.cluster.forwarder.resumption import Primary, Resumption
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.forwarding.protocol import Connect
from azimuth.cluster.shard.ledger import SESSION_KEY_BYTES
from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = True

CONNECTING_MAX: Final = 32
POLL_US: Final = 10_000
# Until a primary has answered, however many clients are ahead. A longer wait for a primary replaces it.
SETTLE_US_MAX: Final = 30_000_000


class SettlerHost(Protocol):
    """The forwarder's knowledge of a shard."""

    @property
    def primary_wait_us(self) -> int:
        """How long a lost request waits for a primary that can be reached."""
        ...

    def now_us(self) -> int: ...
    def call_soon(self, callback: Callable[[], None]) -> None: ...
    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...

    def current_primary(self) -> Primary | None:
        """Return the shard's leader, which may be the forwarder's own node. Returns None if there is none."""
        ...

    def may_forward(self) -> bool:
        """Return whether clients' commands may be sent now. A query about their outcome always may."""
        ...

    def known_commit_index(self) -> int:
        """Return a log index that the shard has committed. It may be old."""
        ...


class Settler:
    def __init__(self, host: SettlerHost, connect: Connect, secret: bytes) -> None:
        """Start without resumptions. `connect` opens a connection to a node's client port. `secret` must be
        random for each process and shard, because the keys of connections are derived from it."""
        self.known_commit_index = host.known_commit_index
        self.results = Counter[bool]()  # of the finished resumptions: whether all requests were answered
        self._host = host
        self._connect = connect
        self._secret = secret
        self._keys = count()
        self._waiting: dict[Resumption, None] = {}  # oldest first
        self._connecting: dict[Resumption, None] = {}  # until the requests are answered or sent again
        self._resending: dict[Resumption, None] = {}
        self._is_polling = False

    def new_key(self) -> bytes:
        """Return a key for a connection, which nobody else can guess."""
        return hashlib.sha256(b"connection %d of %b" % (next(self._keys), self._secret)).digest()[
            :SESSION_KEY_BYTES
        ]

    def settle(self, loss: Loss) -> Resumption:
        """Begin to settle the requests of a lost connection. No callback runs before this method returns."""

        def on_done(is_complete: bool) -> None:
            self.results[is_complete and not resumption.has_reported_doubt] += 1
            loss.on_done(is_complete)

        resumption = Resumption(loss._replace(on_done=on_done), self, self._host.now_us())
        self._host.call_soon(lambda: self._begin(resumption))
        return resumption

    def _begin(self, resumption: Resumption) -> None:
        if not resumption.has_finished and resumption.begin():
            self._waiting[resumption] = None
            self._connect_waiting()
            self._poll_later()

    def _connect_waiting(self) -> None:
        while self._waiting and len(self._connecting) < CONNECTING_MAX:
            if (primary := self._host.current_primary()) is None:
                return
            resumption = next(iter(self._waiting))
            del self._waiting[resumption]
            self._connecting[resumption] = None
            resumption.connect(primary)

    def _poll_later(self) -> None:
        if not self._is_polling and (self._waiting or self._connecting or self._resending):
            self._is_polling = True
            self._host.call_later(POLL_US, self._poll)

    def _poll(self) -> None:
        """Leave the nodes that no longer lead, and end the resumptions that have waited too long."""
        self._is_polling = False
        primary = self._host.current_primary()
        answer_wait_us = max(SETTLE_US_MAX, self._host.primary_wait_us)
        for resumption in list(self._connecting):
            if resumption.primary != primary or self._has_waited(resumption, answer_wait_us):
                resumption.on_lane_lost()
            elif resumption.is_delayed:
                resumption.retry()
        for resumption in list(self._resending):
            if primary is not None and resumption.primary == primary:
                resumption.began_us = self._host.now_us()
            elif resumption.lane is not None and (primary is not None or self._is_overdue(resumption)):
                resumption.lane.leave()
        for resumption in list(self._waiting):
            # An error would end many a worker that is blocked in a pop, and waiting does it no harm.
            is_brief = primary is None and not resumption.loss.lane.is_client_patient
            if self._has_waited(resumption, self._host.primary_wait_us if is_brief else answer_wait_us):
                resumption.finish(CloseReason.NO_PRIMARY)
        self._connect_waiting()
        self._poll_later()

    def _has_waited(self, resumption: Resumption, wait_us: int) -> bool:
        return self._host.now_us() >= resumption.began_us + wait_us

    def _is_overdue(self, resumption: Resumption) -> bool:
        return self._has_waited(resumption, self._host.primary_wait_us)

    # -- for the resumptions -------------------------------------------------------------------------------

    def may_resend(self) -> bool:
        return self._host.current_primary() is not None and self._host.may_forward()

    def open_lane(self, node: NodeId, resumption: Resumption) -> ForwardingLane:
        """Open a resumption's temporary connection. It needs the client's login, but not its identity."""
        lost, key = resumption.loss.lane, self.new_key()
        login, identify = lost.front.login, lost.front.identify
        front = LeaderFront(
            node,
            self._connect,
            resumption,
            partial(login, node),
            lambda: None,
            farewell_for(key),
            login,
            identify,
            on_refused=resumption.on_refused,
            on_farewell=partial(resumption.give_up, CloseReason.KILLED),
        )
        return ForwardingLane(
            front,
            self,
            protocol=lost.protocol,
            on_lost=resumption.on_lane_lost,
            client=resumption,
            call_soon=self._host.call_soon,
            scripts=lost.scripts,
            outage_error=lost.outage_error,
            key=key,
            resends=lost.resends + 1,
        )

    def on_answered(self, resumption: Resumption) -> None:
        del self._connecting[resumption]
        self._resending[resumption] = None
        self._host.call_soon(self._connect_waiting)

    def on_failed(self, resumption: Resumption) -> None:
        """Let a resumption whose connection has failed try again at the next poll."""
        del self._connecting[resumption]
        if self._is_overdue(resumption):
            resumption.finish(CloseReason.NO_PRIMARY)
        else:
            self._waiting[resumption] = None

    def on_ended(self, resumption: Resumption) -> None:
        for group in (self._waiting, self._connecting, self._resending):
            group.pop(resumption, None)
        if self._waiting:
            self._host.call_soon(self._connect_waiting)
