"""The interface through which the native path gets its sockets and its turns.

A node on Linux uses the operating system's sockets and the data thread
(cluster/runtime/net/native_sockets.py). The simulator, and a node without epoll, use sockets in memory
(cluster/native/inline_io.py). A socket is identified by its descriptor.
"""

from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.front.native.core import Core
from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = False

DIAL_US_MAX: Final = 5_000_000


class Dialed(NamedTuple):
    """A new connection to a node's client port. Its receiver owns the socket."""

    socket: int
    tls: object = None  # None if unencrypted
    reply: bytes = b""  # the line with which the node has answered the request


# `dial(node, request, on_done)` connects to a node's client port, and sends `request` unless it is empty. It
# calls `on_done` later, but within `DIAL_US_MAX`, and with None if it has failed.
Dial = Callable[[NodeId, bytes, Callable[[Dialed | None], None]], None]


class NativeIo(Protocol):
    @property
    def core(self) -> Core: ...

    @property
    def adopts_lanes(self) -> bool:
        """Whether C can use the descriptor of a `DetachableLane`."""
        ...

    def start(self, on_wakeup: Callable[[], None]) -> None:
        """Start the turns of the data thread, and call `on_wakeup` whenever it has events for Python. Raises
        OSError if that is not possible."""
        ...

    def call_later(self, delay_us: int, callback: Callable[[], None], /) -> None: ...

    def connect_engine(self, engine: OpensLanes) -> int:
        """Return a new socket to `engine`, which the caller owns. Raises OSError."""
        ...

    def to_lane(self, socket: int) -> OpensLanes:
        """Take over a socket to the engine that C has given up. The result opens it as a lane, once."""
        ...

    def cork(self, socket: int, corked: bool) -> None:
        """Begin or stop delaying output, so that the last reply is sent together with the close."""
        ...

    def detect_dead_peer(self, socket: int) -> None:
        """Make a connection fail soon if its other end has stopped answering."""
        ...
