"""The connection between a client whose socket the native path owns (cluster/native) and its Python session.

The data thread answers data commands itself. On any other command it hands the client off to its session. The
session receives the bytes and sends its replies through the thread, which gets the client back once nothing
is in flight.
"""

from functools import partial
from typing import Protocol, TypeVar

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.engine.client_errors import call_for
from azimuth.cluster.front.engine.close_reasons import CloseReason
from azimuth.cluster.front.engine.native_core import LostReplies
from azimuth.cluster.front.engine.native_path import CONNECTION_CLOSING, NativePath, lost_replies
from azimuth.cluster.front.session.host import Transport
from azimuth.cluster.front.session.output import SendProgress, SocketTransport
from azimuth.cluster.front.session.session import Session

# A client that always has commands in flight would stay in Python forever. So it is drained from time to
# time: its session parses no further input until those commands are answered, and that input returns to C.
DRAIN_INTERVAL_US = 100_000  # doubled after each drain that does not return the client
DRAIN_INTERVAL_MAX_US = 10_000_000
DRAIN_TIMEOUT_US = 250_000
DRAIN_POLL_US = 1_000
# A forwarder also drains a client whose input it has read ahead. That copies the input, and C may pass it
# back at once. So the more there is, the longer it waits, and the copies take a bounded share of the time.
READ_AHEAD_BYTES_PER_US = 50
STREAMS_A_TURN = 16  # so that a burst of clients does not delay heartbeats
LOST_ON_CLOSE = LostReplies(*lost_replies(CONNECTION_CLOSING))


S = TypeVar("S")


class Acceptor(Protocol[S]):
    """An object that accepts clients. It returns the `S` that must get a client's input."""

    def open_session(self, transport: Transport, address: str) -> S: ...
    def close_session(self, session: S, /) -> None: ...


SessionOwner = Acceptor[Session]  # a node's client manager, or a router


def adopt_client(
    native_path: NativePath,
    owner: SessionOwner,
    address: str,
    socket: int,
    tls: object = None,
    first: bytes = b"",
) -> Session | None:
    """Give a new client's socket to the C extension, and return the session that `owner` has opened for it.

    `first` is the input that has already been read. Returns None if the client is refused.
    """
    try:
        number = native_path.core.adopt(socket, tls)
    except OSError:  # the client has already gone, or epoll is full
        native_path.core.close_socket(socket)
        return None
    client = ThreadClient(native_path, number, owner, address, socket, tls)
    client.begin(first)
    return client.session


class _StreamSessions:
    """The `StreamAcceptor` of a forwarder's multiplexed connection from `address`."""

    def __init__(self, native_path: NativePath, owner: SessionOwner, address: str) -> None:
        self._native_path, self._owner, self.address = native_path, owner, address
        self._sessions: list[Session] | None = []  # None once one of them has logged in

    def accept_streams(self, connection: int) -> None:
        """Create a client and a session for some of the connection's new streams."""
        core = self._native_path.core
        for _ in range(STREAMS_A_TURN):
            number = core.adopt()
            if not core.upstreams.accept_stream(connection, number):
                core.close(number)
                return
            client = ThreadClient(self._native_path, number, self._owner, self.address)
            client.begin(b"")
            if self._sessions is not None and client.session is not None:
                self._sessions.append(client.session)

    def has_seen_login(self) -> bool:
        """Return whether any stream has logged in. Also releases the sessions that are closed."""
        if self._sessions is None or any(session.user for session in self._sessions):
            self._sessions = None
            return True
        self._sessions = [session for session in self._sessions if not session.closed]
        return False


class ThreadClient(SocketTransport):
    """The Python transport for a client connection whose socket is managed by the C extension's thread."""

    def __init__(
        self,
        native_path: NativePath,
        number: int,
        owner: SessionOwner,
        address: str,
        socket: int = -1,
        tls: object = None,
    ) -> None:
        """Register C's client `number`. The C extension keeps `socket` open until the session ends. A stream
        of a multiplexed connection has none."""
        native_path.clients[number] = self
        self._native_path = native_path
        self._core = native_path.core
        self._number = number
        self._owner, self._address = owner, address
        self._socket, self._tls = socket, tls
        self.session: Session | None = None
        self._is_handed_off = False  # the Python session already has the client
        self._backpressured = False
        self._reads = True
        self._waits = False  # the thread is waiting for permission to read more
        self._gone = False
        self._is_draining = False
        self._drain_interval_us = DRAIN_INTERVAL_US
        self._next_drain_us = 0
        self._has_drain_timer = False

    def send_progress(self, written: int) -> SendProgress:
        return SendProgress(*self._core.send_progress(self._number))

    def cork(self, corked: bool) -> None:
        self._native_path.io.cork(self._socket, corked)

    def begin(self, first: bytes) -> None:
        """Open the client's session, and pass it the bytes already received (`first`)."""
        try:
            self.session = self._owner.open_session(self, self._address)
            self.session.native.client_id = self._number
        except ReplyError as error:
            self.write(error.resp())
            self.close()
        self._waits = True
        if first and self.session is not None and not self._maybe_multiplex(self.session, first):
            self._is_handed_off = True
            self.session.receive(first)
        self._continue_reading()

    def on_event(self, unread: bytes | None, *, backpressured: bool, ended: bool, lost: bool) -> None:
        session = self.session
        if lost or session is None:
            self._gone = self._gone or lost
            if lost:
                if session is not None:
                    self._owner.close_session(session)
                self._native_path.forget(self._number)
                self._tls = None  # its buffers would otherwise stay until the next garbage collection
            return
        if backpressured != self._backpressured:
            self._backpressured = backpressured
            session.set_backpressure(backpressured)
        if unread is None or session.memory.is_closed or self._maybe_multiplex(session, unread):
            return  # an evicted client is no longer measured, so its input must not be parsed
        if not self._is_handed_off:
            session.replies.large_reply_bytes = self._core.large_reply_bytes(self._number)
            self._native_path.restore(self._number)
            self._postpone_drain(DRAIN_INTERVAL_US)
        elif not ended and self._is_drain_due(session):
            self._begin_drain(session)
        self._pass_input(session, unread, ended=ended)

    def _pass_input(self, session: Session, unread: bytes, *, ended: bool) -> None:
        """Give input to the session, or back to the native path if the session no longer needs it."""
        if self._is_handed_off and not ended and self._maybe_give_back_with(session, unread):
            return
        self._is_handed_off = self._waits = True
        if unread:
            session.receive(unread)
        session.closing.on_progress()
        if not ended:
            self._maybe_start_drain_timer(session)
            self._continue_reading()
        elif not session.end_of_input():
            self.close()
        elif self._is_draining:  # the client cannot return to C, and a wait would count as abandonment
            self._end_drain(session)

    def _postpone_drain(self, interval_us: int) -> None:
        self._drain_interval_us = min(interval_us, DRAIN_INTERVAL_MAX_US)
        self._next_drain_us = self._native_path.now_us() + self._drain_interval_us

    def _is_drain_due(self, session: Session) -> bool:
        """Return whether to drain a client that sends more input while it has commands in flight. The
        commands of a blocked client would not be answered, and the next SUBSCRIBE of a client that awaits a
        confirmation must not wait for a commit."""
        if session.subscriber.awaits_confirmation:
            return False
        is_busy = bool(session.replies) and not (session.may_block or session.input.buffered)
        return is_busy and self._native_path.serves and self._native_path.now_us() >= self._next_drain_us

    def _maybe_start_drain_timer(self, session: Session) -> None:
        """Schedule a drain if the session has read far ahead, because no further input may arrive."""
        if not (self._has_drain_timer or session.closed) and session.pipeline.has_read_ahead:
            self._has_drain_timer = True
            delay_us = session.input.buffered // READ_AHEAD_BYTES_PER_US
            self._native_path.io.call_later(delay_us, partial(self._on_drain_timer, session))

    def _on_drain_timer(self, session: Session) -> None:
        self._has_drain_timer = False
        if session.is_blocked:
            self._maybe_start_drain_timer(session)
        elif self._is_handed_off:
            self._begin_drain(session)

    def _begin_drain(self, session: Session) -> None:
        if not self._is_draining:
            self._is_draining = True
            session.pipeline.pause_parsing()
            deadline_us = self._native_path.now_us() + DRAIN_TIMEOUT_US
            self._native_path.io.call_later(DRAIN_POLL_US, partial(self._poll_drain, session, deadline_us))

    def _poll_drain(self, session: Session, deadline_us: int) -> None:
        """End the drain if nothing is in flight, or at the deadline."""
        if session.closed or not self._is_draining:
            return
        if session.pipeline.is_busy and self._native_path.now_us() < deadline_us:
            self._native_path.io.call_later(DRAIN_POLL_US, partial(self._poll_drain, session, deadline_us))
        else:
            self._end_drain(session)

    def _end_drain(self, session: Session) -> None:
        """Return the unparsed input to the native path if possible, or else let the session parse it."""
        self._is_draining = False
        self._postpone_drain(2 * self._drain_interval_us)
        call_for(session, session.pipeline.resume_parsing, partial(self._maybe_give_back_with, session))
        self._maybe_start_drain_timer(session)

    def _maybe_multiplex(self, session: Session, data: bytes) -> bool:
        """End the session if its connection becomes a multiplexed one. Returns whether it does."""
        if session.input.bytes_in or self._socket < 0:
            return False
        accept = partial(_StreamSessions, self._native_path, self._owner, self._address)
        if not self._native_path.upstreams.maybe_convert(self._number, self._socket, self._tls, accept, data):
            return False
        self.on_event(None, backpressured=False, ended=False, lost=True)
        return True

    def on_replies_lost(self) -> None:
        """Disconnect the client, because it cannot be told that the replies to its commands in C are lost."""
        if self.session is not None:
            self.session.on_replies_lost()
            self.session.give_up(CloseReason.OWN_ENGINE_LOST)
        else:
            self.close()

    def maybe_give_back(self) -> None:
        """Return the client to the native path now, if Python has it and its session allows that."""
        if self._is_handed_off and self._reads and self.session is not None:
            self._maybe_give_back_with(self.session, b"")

    def _maybe_give_back_with(self, session: Session, unread: bytes) -> bool:
        """Return the client to the native path with the input `unread`, if its session allows that. Returns
        whether it does."""
        if self._gone or self._is_draining or not (self._native_path.serves and session.can_use_native_path):
            return False
        session.prepare_native_path()
        if self._is_handed_off:
            self._core.set_large_reply_bytes(self._number, session.replies.large_reply_bytes)
        self._is_handed_off = self._waits = False
        self._core.receive(self._number, unread, is_returned=True)
        return True

    def _continue_reading(self) -> None:
        """Let the C extension resume reading from this client, unless the session has paused reading. Also
        returns the client to the native path if possible."""
        if not self._waits or not self._reads or self._gone or self.session is None:
            return
        if not self._maybe_give_back_with(self.session, b""):
            self._waits = False
            self._core.read_on(self._number, self.session.may_block)

    # -- Transport ---------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        if not self._gone:
            self._core.write(self._number, data)

    def close(self) -> None:
        self._finish(at_once=False)

    def abort(self) -> None:
        self._finish(at_once=True)

    def _finish(self, *, at_once: bool) -> None:
        if not self._gone:
            self._waits = False
            self._core.lose_client(self._number, LOST_ON_CLOSE)  # it may wait for a reply
            self._core.finish(self._number, at_once)

    def pause_reading(self) -> None:
        self._reads = False

    def resume_reading(self) -> None:
        self._reads = True
        self._continue_reading()
