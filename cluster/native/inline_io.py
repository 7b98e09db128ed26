"""The native path's I/O without a thread: an event loop runs the data thread's turns (inline_core.py), and
Python copies the bytes between the sockets in memory and its own connections.

The simulator uses this, and so does a node on a system without epoll.
"""

import random
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.front.session.host import Transport
from azimuth.cluster.front.session.native_client import SessionOwner, adopt_client
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.native.inline_core import InlineCore, MemorySocket
from azimuth.cluster.types import Subscribers

UNREAD_BYTES_MAX: Final = 256 << 10  # of a client's input in its socket; then its connection is not read
_NEVER: Final = 1 << 62


class EventLoop(Protocol):
    def now_us(self) -> int: ...
    def call_soon(self, callback: Callable[[], None]) -> None: ...
    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...


class InlineIo:
    """The `NativeIo` of an `InlineCore`."""

    adopts_lanes = False  # the descriptor of a session's lane is not one of this system

    def __init__(self, core: InlineCore, loop: EventLoop) -> None:
        self.core = core
        self.call_later = loop.call_later
        self.after_turn = Subscribers[[]]()  # notified before the turn's output leaves
        self._loop = loop
        self._on_wakeup = Subscribers[[]]()
        self._lanes: dict[int, _LaneSocket] = {}
        self._is_turn_due = self._is_wakeup_due = False
        self._deadline_us: int | None = None  # when the data thread's wait times out; None before it waits
        self._timer_us = _NEVER  # of the earliest timer that is pending

    def start(self, on_wakeup: Callable[[], None]) -> None:
        self._on_wakeup.add(on_wakeup)
        self.core.on_ready.add(self._schedule)

    def accept_for(self, native_path: NativePath, owner: SessionOwner) -> InlineClients:
        """Return a stand-in for `owner` whose clients first pass through `native_path`, which uses this."""
        return InlineClients(self.core, native_path, owner)

    # -- turns ---------------------------------------------------------------------------------------------

    def _schedule(self) -> None:
        """Schedule a turn of the data thread and Python's handling of its events, if they are due."""
        core = self.core
        if not self._is_wakeup_due and core.wakes_python:
            self._is_wakeup_due = True
            self._loop.call_soon(self._wake_python)
        if self._is_turn_due:
            return
        if core.poll():
            self._is_turn_due = True
            self.schedule_turn(self._turn)
        elif self._deadline_us is None:
            timeout_ms = core.timeout_ms
            self._deadline_us = _NEVER if timeout_ms < 0 else self._loop.now_us() + 1000 * timeout_ms
            self._start_timer(self._deadline_us)

    def schedule_turn(self, turn: Callable[[], None]) -> None:
        """Run `turn` after the time that the data thread needs to wake up and get its lock."""
        self._loop.call_soon(turn)

    def _start_timer(self, at_us: int) -> None:
        if at_us < self._timer_us:
            self._timer_us = at_us
            self._loop.call_later(max(0, at_us - self._loop.now_us()), partial(self._on_timer, at_us))

    def _on_timer(self, at_us: int) -> None:
        if at_us != self._timer_us:
            return
        self._timer_us = _NEVER
        if self._is_turn_due or self._deadline_us is None:
            return
        if self._deadline_us <= at_us:
            self._is_turn_due = True
            self._turn()
        else:
            self._start_timer(self._deadline_us)

    def _turn(self) -> None:
        self.core.turn()
        self.after_turn.notify()
        self._is_turn_due, self._deadline_us = False, None
        self.core.pass_news()

    def _wake_python(self) -> None:
        if self.core.wakes_python:
            self._on_wakeup.notify()
        self._is_wakeup_due = False
        if self.core.wakes_python:
            self._schedule()

    # -- sockets -------------------------------------------------------------------------------------------

    def connect_engine(self, engine: OpensLanes) -> int:
        return _LaneSocket(self, engine, self._lanes).socket.descriptor

    def to_lane(self, socket: int) -> OpensLanes:
        return self._lanes[socket]

    def cork(self, socket: int, corked: bool) -> None:
        """Do nothing, because the other end gets the last reply and the close together anyway."""

    def detect_dead_peer(self, socket: int) -> None:
        """Do nothing, because the connection at the other end has its own options."""


class _LaneSocket:
    """A socket in memory whose other end is a lane. A session can take the lane over."""

    def __init__(self, io: InlineIo, engine: OpensLanes, by_descriptor: dict[int, _LaneSocket]) -> None:
        self._call_later = io.call_later
        self._by_descriptor = by_descriptor
        self._has_ended = self._is_closed = False
        self._unread: bytes | None = None  # input that waits for the session that has taken the lane over
        self._lane = engine.open_lane(self._receive, self._end)
        self.socket: MemorySocket = io.core.open_socket(self._lane.write, self._on_socket_closed)
        self._on_data: Callable[[bytes], None] = self.socket.put
        self._on_closed: Callable[[], None] = self.socket.end
        by_descriptor[self.socket.descriptor] = self

    def _receive(self, data: bytes) -> None:
        if self._unread is None:
            self._on_data(data)
        else:
            self._unread += data

    def _end(self) -> None:
        self._has_ended = True
        if self._unread is None:
            self._on_closed()

    def _on_socket_closed(self) -> None:
        del self._by_descriptor[self.socket.descriptor]
        self._lane.close()

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        """Return the existing lane, which calls these callbacks from now on."""
        del self._by_descriptor[self.socket.descriptor]
        self._on_data, self._on_closed, self._unread = on_data, on_closed, self.socket.withdraw()
        self._call_later(0, self._pass_unread)
        return self

    def _pass_unread(self) -> None:
        unread, self._unread = self._unread, None
        if unread and not self._is_closed:
            self._on_data(unread)
        if self._has_ended and not self._is_closed:
            self._on_closed()

    def write(self, data: bytes) -> None:
        self._lane.write(data)

    def close(self) -> None:
        self._is_closed = True
        self._lane.close()


class InlineConnection:
    """A client's connection to an `InlineCore`. It has the methods with which a transport feeds a session."""

    may_delay_input = False  # `receive` limits the unread input itself

    def __init__(self, core: InlineCore, transport: Transport) -> None:
        self._transport = transport
        self._is_lost = False
        self.socket = core.open_socket(self._write, self._close)
        self.session: Session | None = None  # None if the client was refused, or has not needed one yet
        self.client_in_c = 0  # its id there, if C has admitted the client without a session
        self.on_closed = Subscribers[[]]()

    def set_session(self, session: Session) -> None:
        self.session = session

    def receive(self, data: bytes) -> None:
        self.socket.put(data)
        if self.socket.unread_bytes > UNREAD_BYTES_MAX:
            self._transport.pause_reading()
            self.socket.when_read(self._transport.resume_reading)

    def end_of_input(self) -> bool:
        self.socket.end()
        return True

    def set_backpressure(self, backpressured: bool) -> None:
        self.socket.set_reading(not backpressured)

    def hang_up(self) -> None:
        """Close the client's end. As with TCP, C reads the end of the input, and a write causes a reset."""
        self._is_lost = True
        self.socket.end()
        self.socket.set_reading(True)

    def _write(self, data: bytes) -> None:
        if self._is_lost:
            self.socket.reset()
        else:
            self._transport.write(data)

    def _close(self) -> None:
        self.on_closed.notify()
        if self._is_lost:
            return
        if not self.socket.is_reading and self.session is not None and self.session.output.is_aborted:
            self._transport.abort()  # a close would wait for a client that does not read
        else:
            self._transport.close()  # C has sent all replies, but the transport may still buffer some


class InlineClients:
    """A stand-in for a node's client manager or a router, whose clients first pass through the native
    path."""

    def __init__(self, core: InlineCore, native_path: NativePath, owner: SessionOwner) -> None:
        self._core = core
        self._native_path = native_path
        self._owner = owner

    def open_session(self, transport: Transport, address: str) -> InlineConnection:
        connection = InlineConnection(self._core, transport)
        socket, sessionless = connection.socket.descriptor, self._native_path.sessionless
        if sessionless is not None and (
            number := sessionless.maybe_admit(self._owner, address, socket, None, b"")
        ):
            connection.client_in_c = number
            connection.on_closed.add(sessionless.when_opened(number, connection.set_session))
        else:
            connection.session = adopt_client(self._native_path, self._owner, address, socket)
        return connection

    def close_session(self, connection: InlineConnection) -> None:
        connection.hang_up()


def inline_io(command_bytes_max: int, loop: EventLoop) -> InlineIo:
    """Create the I/O for a node that has no data thread, and so never hands its log off."""
    return InlineIo(InlineCore(command_bytes_max, loop.now_us, random.Random(0)), loop)
