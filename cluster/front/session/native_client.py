"""The connection between a client whose socket the native path owns (cluster/native) and its Python session.

The data thread answers data commands itself. On any other command it hands the client off to its session. The
input stays in C. The session borrows a run of commands from it, and sends the replies through the thread. C
continues after those replies, unless the session has state that needs Python, such as an open transaction.
"""

from functools import partial
from typing import Protocol

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.lanes.arrival_order import Release
from azimuth.cluster.front.native.core import LostReplies, NativeRoute
from azimuth.cluster.front.native.path import CONNECTION_CLOSING, NativePath, lost_replies
from azimuth.cluster.front.session.host import Transport
from azimuth.cluster.front.session.order_release import OrderRelease
from azimuth.cluster.front.session.output import SendProgress, SocketTransport
from azimuth.cluster.front.session.pipeline import Stall
from azimuth.cluster.front.session.session import Session

STREAMS_A_TURN = 16  # so that a burst of clients does not delay heartbeats
LOST_ON_CLOSE = LostReplies(*lost_replies(CONNECTION_CLOSING))


class Acceptor[S](Protocol):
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
            if client.session is not None:
                self.add_session(client.session)

    def add_session(self, session: Session) -> None:
        """Observe whether the session of one of the connection's streams logs in."""
        if self._sessions is not None:
            self._sessions.append(session)

    def has_seen_login(self) -> bool:
        """Return whether any stream has logged in. Also releases the sessions that are closed."""
        if self._sessions is None or any(session.user for session in self._sessions):
            self._sessions = None
            return True
        self._sessions = [session for session in self._sessions if not session.closed]
        return False


class ThreadClient(SocketTransport):
    """The Python transport for a client connection whose socket is managed by the C extension's thread. It is
    also the `Lender` of the session's input, and its `MarkedInput`."""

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
        self.record = self._core.record(number)
        self._owner, self._address = owner, address
        self._socket, self._tls = socket, tls
        self.session: Session | None = None
        self._is_handed_off = False  # the Python session already has the client
        self._backpressured = False
        self._reads = True
        self._waits = False  # the thread is waiting for permission to read more
        self._gone = False
        self._is_return_due = False  # `_return_or_borrow` is scheduled
        self._order: OrderRelease | None = None  # most clients never need one
        self._is_lane_idle = False  # as C knows it
        self._must_lend = False  # the client could not return to C, so the session needs the next run

    def send_progress(self, written: int) -> SendProgress:
        return SendProgress(*self._core.send_progress(self._number))

    def cork(self, corked: bool) -> None:
        self._native_path.io.cork(self._socket, corked)

    def begin(self, first: bytes) -> None:
        """Open the client's session, and pass C the bytes already received (`first`)."""
        try:
            self.session = self._owner.open_session(self, self._address)
            self.session.native.client_id = self._number
            self.session.input.lender = self
        except ReplyError as error:
            self.write(error.resp())
            self.close()
        self._waits = True
        if first and self.session is not None and not self._maybe_multiplex(self.session, first):
            self._core.add_input(self._number, first)
        self._continue_reading()

    def on_event(self, *, has_input: bool, backpressured: bool, ended: bool, lost: bool) -> None:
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
        if not has_input or session.memory.is_closed:
            return  # an evicted client is no longer measured, so its input must not be parsed
        if (announced := self._core.announced_bytes(self._number)) is None:
            return
        if not self._is_handed_off:
            self._take_over(session, announced, ended=ended)
        elif ended or not self._maybe_give_back(session):
            self._pass_input(session, b"", announced - session.input.waiting_bytes, ended=ended)

    def _take_over(self, session: Session, announced: int, *, ended: bool) -> None:
        """Give the session the state and the first run of a client that C has just handed off."""
        run = self._core.borrow(self._number, announced)
        if len(run) == announced and self._maybe_multiplex(session, run):
            return
        session.replies.large_reply_bytes = self._core.large_reply_bytes(self._number)
        self._native_path.restore(self._number)
        self._pass_input(session, run, announced - len(run), ended=ended)

    def _pass_input(self, session: Session, run: bytes, waiting_bytes: int, *, ended: bool) -> None:
        """Give the session `run`, and announce `waiting_bytes` more bytes that stay in C."""
        self._is_handed_off = self._waits = True
        if run or waiting_bytes > 0:
            session.receive(run, waiting_bytes)
            session.pipeline.abandonment.add_wait(self._core.take_order_wait_us(self._number))
        if session.pipeline.stall is Stall.CLOSING:
            self._core.discard_announced(self._number)
            session.input.waiting_bytes = 0
        session.closing.on_progress()
        self.on_progress()
        if not ended:
            self._continue_reading()
        elif not session.end_of_input():
            self.close()

    def _maybe_multiplex(self, session: Session, data: bytes) -> bool:
        """End the session if its connection becomes a multiplexed one. Returns whether it does."""
        if session.input.bytes_in or self._socket < 0:
            return False
        accept = partial(_StreamSessions, self._native_path, self._owner, self._address)
        if not self._native_path.upstreams.maybe_convert(self._number, self._socket, self._tls, accept, data):
            return False
        self.on_event(has_input=False, backpressured=False, ended=False, lost=True)
        return True

    def on_replies_lost(self) -> None:
        """Disconnect the client, because it cannot be told that the replies to its commands in C are lost."""
        if self.session is not None:
            self.session.on_replies_lost()
            self.session.give_up(CloseReason.OWN_ENGINE_LOST)
        else:
            self.close()

    def maybe_give_back(self) -> bool:
        """Return the client to the native path now, if Python has it and its session allows that. Returns
        whether it does."""
        session = self.session
        return self._is_handed_off and self._reads and session is not None and self._maybe_give_back(session)

    def _maybe_give_back(self, session: Session) -> bool:
        """Let C continue with the client's input, if its session allows that. Returns whether it does."""
        if self._gone or not (self._native_path.serves and session.can_use_native_path):
            return False
        session.prepare_native_path()
        if self._is_lane_idle:  # it has moved to C
            self._report_lane()
        if self._is_handed_off:
            self._core.set_large_reply_bytes(self._number, session.replies.large_reply_bytes)
        self._is_handed_off = self._waits = self._must_lend = False
        session.pipeline.end_borrowing()
        self._core.resume(self._number)
        return True

    def _continue_reading(self) -> None:
        """Let the C extension resume reading from this client, unless the session has paused reading. Also
        returns the client to the native path if possible."""
        if not self._waits or not self._reads or self._gone or self.session is None:
            return
        if not self._maybe_give_back(self.session):
            self._waits = False
            self._core.read_on(self._number, self.session.may_block)

    # -- Lender ------------------------------------------------------------------------------------------

    def lend(self, size_max: int, *, is_inside_command: bool) -> bytes:
        self._must_lend = False
        return b"" if self._gone else self._core.borrow(self._number, size_max, is_inside_command)

    @property
    def has_client_ended(self) -> bool:
        return self._is_handed_off and not self._gone and self._core.has_input_ended(self._number)

    @property
    def can_continue(self) -> bool:
        if self._gone or self._must_lend or not self._native_path.serves:
            return False
        assert self.session is not None, "only a session borrows"
        return not (self.session.needs_python or self._core.next_needs_python(self._number))

    def on_progress(self) -> None:
        session = self.session
        if not self._is_handed_off or session is None:
            return
        if self._is_lane_idle or session.lanes.has_settings:
            self._report_lane()
        if self.delays_others:
            self._order = self._order or OrderRelease(
                session, session.pipeline, session.subscriber, self, self._native_path.call_soon
            )
            self._order.check_soon()
        if self._is_return_due or session.replies:
            return
        if session.pipeline.stall is Stall.BORROWED or (not self._waits and session.pipeline.is_answered):
            self._is_return_due = True  # later, because the caller may be a lane that the return closes
            self._native_path.call_soon(partial(call_for, session, self._return_or_borrow, session))

    def _report_lane(self) -> None:
        """Report to C whether the client has an idle lane with settings, now and when that lane is used."""
        session, is_idle = self.session, False
        if self._gone or session is None:
            return
        if (
            (lane := session.lanes.dedicated)
            and session.lanes.has_settings
            and self._native_path.route is NativeRoute.PRIMARY
        ):
            lane.on_activity = self._report_lane
            is_idle = session.pipeline.is_answered and not (lane.asking or lane.closed)
        if is_idle != self._is_lane_idle:
            self._is_lane_idle = is_idle
            self._core.set_lane_idle(self._number, is_idle)

    def _return_or_borrow(self, session: Session) -> None:
        """Return the client to C after its last reply, or else let the session borrow the next run."""
        self._is_return_due = False
        if not self._is_handed_off or session.replies or self._maybe_give_back(session):
            return
        if session.pipeline.stall is Stall.BORROWED:
            self._must_lend = True
            session.pipeline.run()

    # -- MarkedInput -------------------------------------------------------------------------------------

    @property
    def delays_others(self) -> bool:
        return not self._gone and self._core.delays_others(self._number)

    def release(self, unsent_bytes: int, release: Release) -> None:
        if self.delays_others:
            self._core.release_others(self._number, unsent_bytes, release)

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
        if not self._gone:
            self._core.suspend_order(self._number)

    def resume_reading(self) -> None:
        self._reads = True
        self._continue_reading()
