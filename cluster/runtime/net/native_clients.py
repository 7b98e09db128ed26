"""Client sockets that are owned by the native path's thread (cluster/native), which never holds the GIL.

The thread answers data commands itself. On any other command it hands the client off to its Python session.
The session receives the bytes and sends its replies through the thread, which reclaims the client once
nothing is in flight.

The thread is unavailable without epoll, or if TLS uses an OpenSSL that the C extension cannot find. Then
asyncio owns the sockets (client_connection.py), and sessions pass data commands to the extension
(`NativePath`).
"""

import asyncio
import socket
from collections.abc import Callable
from functools import partial

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.engine.native_core import ClientState, LostReplies, ThreadCore
from azimuth.cluster.front.engine.native_path import (
    CONNECTION_CLOSING,
    NativePath,
    NativePathHost,
    lost_replies,
)
from azimuth.cluster.front.session.host import Transport
from azimuth.cluster.front.session.output import SendProgress, SocketTransport
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.runtime.net.listener import ACCEPTED_A_ROUND, cork
from azimuth.cluster.runtime.net.multiplexing import ThreadedUpstreams
from azimuth.cluster.runtime.security.tls_layer import Tls
from azimuth.cluster.runtime.valkey.connections import LaneLink
from azimuth.cluster.types import Subscribers

# A client that always has commands in flight would stay in Python forever. So its input is held back from
# time to time, until those commands are answered.
DRAIN_INTERVAL_S = 0.1  # doubled after each drain that does not return the client
DRAIN_INTERVAL_MAX_S = 10.0
DRAIN_TIMEOUT_S = 0.25
DRAIN_POLL_S = 0.001
LOST_ON_CLOSE = LostReplies(*lost_replies(CONNECTION_CLOSING))


class DetachedLane:
    """An engine connection that the thread has given up, and that a session continues on the event loop."""

    def __init__(
        self, descriptor: int, loop: asyncio.AbstractEventLoop, tasks: set[asyncio.Task[None]]
    ) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._loop = loop
        self._tasks = tasks  # keeps the task alive

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        link = LaneLink(on_data, on_closed, {})
        task = self._loop.create_task(self._register(link))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return link

    async def _register(self, link: LaneLink) -> None:
        try:
            await self._loop.create_unix_connection(lambda: link, sock=self._socket)
        except OSError:
            self._socket.close()
            link.end()


class ThreadedNativePath(NativePath):
    """The interface to the C extension when the extension serves client sockets in its own thread."""

    has_thread = True
    core: ThreadCore
    upstreams: ThreadedUpstreams

    def __init__(
        self,
        core: ThreadCore,
        host: NativePathHost,
        connect: Callable[[], socket.socket],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """Start the C extension's thread for client I/O. Raises OSError if it cannot be started. `connect()`
        must open a connection to the engine, or raise OSError if no engine is running."""
        super().__init__(core, host)
        self.upstreams = ThreadedUpstreams(core.upstreams, connect, loop)
        self._connect_engine = connect
        self.loop = loop
        self._tasks: set[asyncio.Task[None]] = set()
        self._clients: dict[int, ThreadClient] = {}
        self.on_woken = Subscribers[[]]()
        self.before_events = Subscribers[[int]]()  # gets the bytes that C holds (node/grace.py)
        loop.add_reader(core.start(), self._turn)

    def _connect(self, lane: int) -> None:
        try:
            self.core.attach(lane, self._connect_engine().detach())
        except OSError:  # the engine is about to be declared dead
            self.core.fail_lane(lane)

    def _close_lanes(self) -> None:
        """Do nothing, because C closes the sockets itself."""

    def _detach(self, state: ClientState) -> OpensLanes:
        return DetachedLane(state.socket, self.loop, self._tasks)

    def _write_output(self) -> None:
        """Do nothing, because the C extension's thread writes to the sockets itself."""

    def _session_of(self, client: int) -> object:
        return self._clients[client].session if client in self._clients else None

    def _disconnect(self, client: int) -> None:
        if (found := self._clients.get(client)) is not None:
            if found.session is not None:
                found.session.on_replies_lost(has_write=self.core.has_lost_write(client))
            found.close()

    def _pass_bytes(self) -> None:
        self.upstreams.handle_events()  # so that a session does not send commands on a lost upstream
        events = self.core.take_events()  # take the events first, so that later ones wake the loop again
        self.before_events.notify(self.core.held_bytes())
        self.on_woken.notify()
        for number, unread, backpressured, ended, lost in events:
            client = self._clients.get(number)
            if client is not None:  # an earlier event may have closed this client
                client.on_event(unread, backpressured=backpressured, ended=ended, lost=lost)
        self.upstreams.handle_events()  # again, because `take_events` has reset the wakeup
        self.core.end_events()

    def adopt(
        self,
        connection: socket.socket,
        open_session: Callable[[Transport], Session],
        close_session: Callable[[Session], None],
        tls: Tls | None = None,
    ) -> None:
        """Give a new client's socket to the C extension, and create the client's session with `open_session`.
        `close_session` is called when the connection ends. If `tls` is given, its handshake must be
        complete."""
        try:
            first = b"" if tls is None else tls.decrypt(b"")
            if first is None:
                raise ConnectionResetError("it has closed again")
            number = self.core.adopt(connection.fileno(), None if tls is None else tls.for_core)
        except OSError:  # the client has already gone, or epoll is full
            connection.close()
            return
        descriptor = connection.detach()
        accept = partial(self._accept_streams, open_session, close_session)
        convert = partial(self.upstreams.maybe_convert, number, descriptor, tls and tls.for_core, accept)
        client = self._clients[number] = ThreadClient(self, number, close_session, convert)
        client.begin(open_session, first, descriptor)

    def _accept_streams(
        self,
        open_session: Callable[[Transport], Session],
        close_session: Callable[[Session], None],
        connection: int,
    ) -> None:
        """Create a client and a session for some of the new streams of a follower's multiplexed
        connection."""
        for _ in range(ACCEPTED_A_ROUND):
            number = self.core.adopt()
            if not self.core.upstreams.accept_stream(connection, number):
                self.core.close(number)
                return
            client = self._clients[number] = ThreadClient(self, number, close_session, lambda data: False)
            client.begin(open_session, b"", -1)

    def take_back(self, client: int) -> None:
        if client in self._clients:
            self._clients[client].maybe_give_back()

    def forget(self, number: int) -> None:
        del self._clients[number]
        self.core.close(number)


class ThreadClient(SocketTransport):
    """The Python transport for a client connection whose socket is managed by the C extension's thread."""

    def __init__(
        self,
        native_path: ThreadedNativePath,
        number: int,
        close_session: Callable[[Session], None],
        maybe_convert: Callable[[bytes], bool],
    ) -> None:
        """`maybe_convert(first input)` turns the connection into a multiplexed one if a follower asks for
        that, and returns whether it did."""
        self._maybe_convert = maybe_convert
        self._native_path = native_path
        self._core = native_path.core
        self._number = number
        self._descriptor = -1  # until `begin`
        self._close_session = close_session
        self.session: Session | None = None
        self._is_handed_off = False  # the Python session already has the client
        self._backpressured = False
        self._reads = True
        self._waits = False  # the thread is waiting for permission to read more
        self._gone = False
        self._is_draining = False  # input is held back until the session has nothing in flight
        self._drain_interval_s = DRAIN_INTERVAL_S
        self._next_drain_s = 0.0

    def send_progress(self, written: int) -> SendProgress:
        return SendProgress(*self._core.send_progress(self._number))

    def cork(self, corked: bool) -> None:
        cork(self._descriptor, corked)

    def begin(self, open_session: Callable[[Transport], Session], first: bytes, descriptor: int) -> None:
        """Create the client's session with `open_session`, and pass it the bytes already received (`first`).
        `descriptor` is the client's socket, which the C extension keeps open until the session ends."""
        self._descriptor = descriptor
        try:
            self.session = open_session(self)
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
                    self._close_session(session)
                self._native_path.forget(self._number)
            return
        if backpressured != self._backpressured:
            self._backpressured = backpressured
            session.set_backpressure(backpressured)
        if unread is None or self._maybe_multiplex(session, unread):
            return
        if not self._is_handed_off:
            self._native_path.restore(self._number)
            self._schedule_drain(DRAIN_INTERVAL_S)
        elif not ended and self._is_drain_due(session):
            self._drain(session, unread, self._native_path.loop.time() + DRAIN_TIMEOUT_S)
            return
        self._pass_input(session, unread, ended=ended)

    def _schedule_drain(self, interval_s: float) -> None:
        self._drain_interval_s = min(interval_s, DRAIN_INTERVAL_MAX_S)
        self._next_drain_s = self._native_path.loop.time() + self._drain_interval_s

    def _is_drain_due(self, session: Session) -> bool:
        """Return whether to hold the client's input back, so that the client can return to the native path.
        The input of a client that may be blocked is always read, to notice a disconnect."""
        is_busy = bool(session.replies) and not (session.may_block or session.input.buffered)
        return is_busy and self._native_path.serves and self._native_path.loop.time() >= self._next_drain_s

    def _drain(self, session: Session, unread: bytes, deadline_s: float) -> None:
        """Pass `unread` on once the session's commands in flight are answered, or at the deadline."""
        loop = self._native_path.loop
        self._is_draining = bool(session.replies) and loop.time() < deadline_s
        if self._is_draining:
            loop.call_later(DRAIN_POLL_S, self._drain, session, unread, deadline_s)
        elif not self._gone:
            self._schedule_drain(2 * self._drain_interval_s)
            self._pass_input(session, unread, ended=False)

    def _pass_input(self, session: Session, unread: bytes, *, ended: bool) -> None:
        """Give input to the session, or back to the native path if the session no longer needs it."""
        if self._is_handed_off and not ended and self._may_go_back(session):
            self._give_back(session, unread)
            return
        self._is_handed_off = self._waits = True
        if unread:
            session.receive(unread)
        if not ended:
            self._continue_reading()
        elif not session.end_of_input():
            self.close()

    def _maybe_multiplex(self, session: Session, data: bytes) -> bool:
        """End the session if its connection becomes a multiplexed one. Returns whether it does."""
        if session.input.bytes_in or not self._maybe_convert(data):
            return False
        self.on_event(None, backpressured=False, ended=False, lost=True)
        return True

    def maybe_give_back(self) -> None:
        """Return the client to the native path now, if Python has it and its session allows that."""
        session = self.session
        if self._is_handed_off and self._reads and not self._gone and session and self._may_go_back(session):
            self._give_back(session, b"")

    def _may_go_back(self, session: Session) -> bool:
        return self._native_path.serves and not self._is_draining and session.can_use_native_path

    def _give_back(self, session: Session, unread: bytes) -> None:
        session.prepare_native_path()
        self._is_handed_off = self._waits = False
        self._core.receive(self._number, unread)

    def _continue_reading(self) -> None:
        """Let the C extension resume reading from this client, unless the session has paused reading. Also
        returns the client to the native path if possible."""
        if not self._waits or not self._reads or self._gone or self.session is None:
            return
        if self._may_go_back(self.session):
            self._give_back(self.session, b"")
        else:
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
