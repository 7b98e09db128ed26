"""A client's output: writes to its socket, and disconnects a subscriber that does not read."""

from abc import ABC, abstractmethod
from typing import Final, NamedTuple

from azimuth.cluster.front.clients.connection_record import ConnectionRecord
from azimuth.cluster.front.clients.memory_meter import MemoryMeter
from azimuth.cluster.front.session.host import Transport

PUSHED_BYTES_MAX: Final = 8 << 20  # limit on push messages for a client that does not read


class SendProgress(NamedTuple):
    """The numbers of bytes that have been sent, and that still wait to be sent, on one client connection."""

    sent: int  # since the connection was opened
    unsent: int


class SocketTransport(ABC):
    """The additional operations of a `Transport` that writes to a real socket."""

    record: ConnectionRecord | None = None  # set if C has the socket, and so the client's record

    @abstractmethod
    def send_progress(self, written: int) -> SendProgress:
        """Return how much output has been sent. `written` is the number of bytes that the session wrote."""

    @abstractmethod
    def cork(self, corked: bool) -> None:
        """Begin or stop delaying output, so that the last reply is sent together with the close."""


class Output:
    """The sending side of a client's connection. It counts the bytes that the client has not read."""

    def __init__(self, transport: Transport, memory: MemoryMeter, record: ConnectionRecord) -> None:
        self.memory = memory
        self._record = record
        self.unread_bytes = 0  # written since the backpressure began
        self.is_backpressured = False
        self.is_aborted = False
        self.overflowed = False  # the client was disconnected for not reading push messages
        self._socket = transport if isinstance(transport, SocketTransport) else None
        self._transport = transport
        self._unread_push_bytes = 0

    def write(self, data: bytes) -> None:
        self._transport.write(data)
        self._record.count_output(len(data))
        if self.is_backpressured:
            self.unread_bytes += len(data)
        self.memory.add(len(data))

    def send_progress(self) -> SendProgress:
        """Return how much output has been sent. Without a socket, only backpressure shows unsent bytes."""
        if self._socket is not None:
            return self._socket.send_progress(self._record.bytes_out)
        return SendProgress(self._record.bytes_out - self.unread_bytes, self.unread_bytes)

    def cork(self, corked: bool) -> None:
        if self._socket is not None:
            self._socket.cork(corked)

    def admit_push(self, size: int) -> bool:
        """Count a push message of `size` bytes against the limit for a client that does not read. Returns
        False, and disconnects the client, if the limit is exceeded."""
        if self.is_backpressured:
            self._unread_push_bytes += size
            if self._unread_push_bytes > PUSHED_BYTES_MAX:
                self.overflowed = True
                self.abort()
                return False
        return True

    def set_backpressure(self, is_backpressured: bool) -> None:
        """Record that the client has stopped or resumed reading."""
        self.is_backpressured = is_backpressured
        self.unread_bytes = self._unread_push_bytes = 0

    def close(self) -> None:
        """Close the connection after all buffered output has been sent."""
        self._transport.close()

    def abort(self) -> None:
        """Close the connection at once, and discard buffered output."""
        self.is_aborted = True
        self._transport.abort()
