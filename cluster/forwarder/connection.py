"""One client's connection to a primary: its state (states.py), and the numbering of its requests.

The handshake binds the connection to the primary's term. Writes are then numbered, and the primary records
their replies. A read that was pipelined before a committed write cannot be sent again, because it would see
that write. So the requests in flight are always some numbered ones followed by some without a number:

* a write waits while a request without a number is in flight;
* a read behind a write is numbered too, so that a mixed pipeline waits only once.

The native path shares the connection, and follows the same rules (cluster/native/c/forward.c).
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import count
from typing import Final, Protocol

from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.forwarder.handshake import BindRequest, LeaderFront
from azimuth.cluster.forwarder.states import TRANSITIONS, Event, State
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.forwarding.forwarded import Request, RequestKind
from azimuth.cluster.front.forwarding.upstreams import Upstream
from azimuth.cluster.front.settlement.protocol import Bound, parse_bound, with_number

HOLDS_SHARED_STATE = True

_PUSH: Final = ord(">")
_TAKES_COMMANDS: Final = (State.UNBOUND, State.BOUND)
_HAS_ENDED: Final = (State.SETTLING, State.LOST, State.CLOSED)


class Sender(Protocol):
    """The client whose requests a connection carries."""

    @property
    def is_abandoned(self) -> bool:
        """Whether the client has gone after a wait (front/session/abandonment.py)."""
        ...

    def with_time_left(self, raw: bytes) -> bytes:
        """Shorten the timeout of an encoded blocking command by the time that it has already waited."""
        ...

    def give_up(self, reason: CloseReason) -> None: ...


class Connection:
    """A connection to the primary that `front` leads to, and the requests that it has not answered.

    * `key` names the connection in the primary's log.
    * `known_commit_index` returns a log index that the shard has committed.
    * `on_sendable` is called when a request that has had to wait may be sent.
    * `on_returned` is called when a former primary has returned all requests without executing them.
    """

    def __init__(
        self,
        front: LeaderFront,
        key: bytes,
        client: Sender,
        *,
        known_commit_index: Callable[[], int],
        on_sendable: Callable[[], None],
        on_returned: Callable[[], None],
    ) -> None:
        self.state = State.CONNECTING
        self.key = key
        self.returned_reply = front.returned_reply
        self.upstream: Upstream | None = None  # set if the native path uses the connection too
        self._front = front
        self._client = client
        self._known_commit_index = known_commit_index
        self._on_sendable = on_sendable
        self._on_returned = on_returned
        self._acceptance: Event | None = None  # how the primary has answered the handshake
        self.bound: Bound | None = None  # the term and index in that answer, if it records replies
        self._numbers = count(1, 2)  # the native path uses the even ones
        self._unsent: deque[Request] = deque()
        self._in_flight: deque[Request] = deque()
        self._writes_in_flight = 0
        self._partial: list[bytes] = []  # the first replies to the oldest request

    # -- the state -----------------------------------------------------------------------------------------

    def on_event(self, event: Event) -> None:
        """Change the state as `TRANSITIONS` prescribes for `event`."""
        assert event in TRANSITIONS[self.state], f"{event} in {self.state}"
        self.state = TRANSITIONS[self.state][event]
        if event is Event.CLOSED:
            self._unsent.clear()
            self._in_flight.clear()

    @property
    def is_usable(self) -> bool:
        """Whether the connection takes new commands."""
        return self.state in _TAKES_COMMANDS

    @property
    def is_outdated(self) -> bool:
        """Whether the connection has ended, or takes no new command because it is to be replaced."""
        return self.state is State.OUTDATED or self.has_ended

    @property
    def has_ended(self) -> bool:
        """Whether nothing is sent or received any more."""
        return self.state in _HAS_ENDED

    @property
    def was_accepted(self) -> bool:
        """Whether the node has answered the handshake, whatever has happened since."""
        return self._acceptance is not None

    def is_bound_before(self, term: int) -> bool:
        """Return whether the connection is bound to an earlier term than `term`."""
        return self.bound is not None and self.bound.term < term

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        """Connect to the primary, and send the handshake. `on_data` receives all later replies."""
        lane = self._front.open_lane(
            on_data, on_closed, BindRequest(self.key, lambda line: self.on_accepted(parse_bound(line)))
        )
        self.upstream = lane if isinstance(lane, Upstream) else None
        return lane

    def on_accepted(self, bound: Bound | None) -> None:
        """Record that the primary has accepted the connection. `bound` is None if it records no replies."""
        self.bound = bound
        self._acceptance = Event.ACCEPTED_UNBOUND if self.bound is None else Event.ACCEPTED_BOUND
        self.on_event(self._acceptance)
        if self.bound is not None and self.upstream is not None:
            self.upstream.bind()

    # -- requests ------------------------------------------------------------------------------------------

    @property
    def unanswered(self) -> list[Request]:
        """The requests that Python has added and that have no reply yet, oldest first."""
        return [*self._in_flight, *self._unsent]

    @property
    def has_unsent(self) -> bool:
        """Whether a request waits for `take_output`."""
        return bool(self._unsent)

    @property
    def can_settle_some(self) -> bool:
        """Whether a settlement can answer requests. Those that were never sent are not in doubt, even if the
        primary records no replies."""
        return self.bound is not None or (self.was_accepted and not self._in_flight)

    @property
    def can_settle_all(self) -> bool:
        """Whether the next primary can report the outcome of every request in flight. C's requests need no
        check, because C forwards only such requests."""
        is_unsettled = any(request.kind is RequestKind.UNSETTLED for request in self._in_flight)
        return self.bound is not None and not is_unsettled

    def add(self, request: Request) -> None:
        """Queue a request for `take_output`."""
        self._unsent.append(request)

    def take_output(self) -> list[bytes]:
        """Number and encode the queued requests, as far as they need not wait. The caller must send them."""
        if self._unsent and self._client.is_abandoned:
            self._client.give_up(CloseReason.ABANDONED)
            return []
        encoded = []
        while self._unsent and not self.has_ended and not self._must_wait(self._unsent[0]):
            request = self._unsent.popleft()
            is_behind_write = self._writes_in_flight > 0 and self._in_flight[-1].number > 0
            is_numbered = request.kind.is_write or (request.kind is RequestKind.READ and is_behind_write)
            request.number = next(self._numbers) if is_numbered and self.bound is not None else 0
            request.since = self._known_commit_index()
            self._in_flight.append(request)
            self._writes_in_flight += request.kind.is_write
            if request.blocks:
                request = replace(request, raw=self._client.with_time_left(request.raw))
            encoded.append(with_number(request))
        return encoded

    def _must_wait(self, request: Request) -> bool:
        has_unnumbered = bool(self._in_flight) and not self._in_flight[-1].number
        return request.kind.is_write and has_unnumbered and self.bound is not None

    def on_reply(self, reply: bytes, *, is_for_login: bool) -> Sequence[bytes]:
        """Take one reply of the primary, and return the replies that the lane may pass on. Those to one
        request are returned together, so that a lost connection leaves no request half answered."""
        if self.has_ended:
            return ()
        if self.bound is not None and reply == self.returned_reply:
            for request in self._in_flight:
                request.since = None
            self._on_returned()
            return ()
        if reply[0] == _PUSH or is_for_login or not self._in_flight:
            return (reply,)
        self._partial.append(reply)
        if len(self._partial) < self._in_flight[0].replies:
            return ()
        replies, self._partial = self._partial, []
        self.complete_oldest()
        return replies

    def complete_oldest(self) -> None:
        """Remove the oldest request, because it has been answered."""
        if self._in_flight:
            self._writes_in_flight -= self._in_flight.popleft().kind.is_write
        else:
            self._unsent.popleft()
        if self._unsent:
            self._on_sendable()
