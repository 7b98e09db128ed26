"""A client connection on asyncio, used when there is no data thread."""

import asyncio
from typing import Any, Protocol, cast

from azimuth.cluster.errors import (
    ReplyError,
)
from azimuth.cluster.front.session.native_client import Acceptor
from azimuth.cluster.front.session.output import SendProgress, SocketTransport
from azimuth.cluster.front.session.timeouts import CLOSE_S
from azimuth.cluster.runtime.net.listener import cork

HOLDS_SHARED_STATE = False

WRITE_HIGH_WATER = 1 << 20
# After so much input, a client waits for the next iteration of the event loop. uvloop would read up to 8 MB
# from each socket, so a burst of pipelines would delay the timers as long as a pause of the process does.
TURN_BYTES = 128 << 10


class Receiver(Protocol):
    """A client's session, or its socket in memory if the event loop runs the native path."""

    @property
    def may_delay_input(self) -> bool: ...
    def receive(self, data: bytes, /) -> None: ...
    def end_of_input(self) -> bool | None: ...
    def set_backpressure(self, backpressured: bool, /) -> None: ...


class ClientConnection(asyncio.Protocol, SocketTransport):
    """A client's TCP connection on asyncio. It passes input to the client's session and sends the session's
    replies."""

    def __init__(self, clients: Acceptor[Any], *, reads_ahead: bool = False) -> None:
        """Create the connection. With `reads_ahead`, it also reads from a client that does not read its
        replies, as the data thread does for a session. Only the memory budget then limits that input."""
        self._reads_ahead = reads_ahead
        self._clients = clients
        self._transport: asyncio.Transport | None = None
        self._session: Receiver | None = None
        self._reading = True
        self._backpressured = self._awaits_turn = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass
        transport.set_write_buffer_limits(high=WRITE_HIGH_WATER)
        peer = transport.get_extra_info("peername") or ("", 0)
        try:
            self._session = self._clients.open_session(self, f"{peer[0]}:{peer[1]}")
        except ReplyError as error:
            transport.write(error.resp())
            transport.close()

    def cork(self, corked: bool) -> None:
        if self._transport is not None and not self._transport.is_closing():
            cork(self._transport.get_extra_info("socket").fileno(), corked)

    def send_progress(self, written: int) -> SendProgress:
        assert self._transport is not None
        unsent = self._transport.get_write_buffer_size()
        return SendProgress(written - unsent, unsent)

    def data_received(self, data: bytes) -> None:
        if self._session is not None:
            self._session.receive(data)
            if len(data) >= TURN_BYTES and self._session.may_delay_input:
                self._set_awaits_turn(True)
                asyncio.get_running_loop().call_soon(self._set_awaits_turn, False)

    def _set_awaits_turn(self, awaits_turn: bool) -> None:
        self._awaits_turn = awaits_turn
        self._apply_reading()

    def write(self, data: bytes) -> None:
        if self._transport is not None:
            self._transport.write(data)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._session is not None:
            self._clients.close_session(self._session)

    def eof_received(self) -> bool:
        """Handle EOF from the client, and return whether to keep the connection half-open for pending
        replies."""
        return self._session is not None and bool(self._session.end_of_input())

    def close(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.close()
            self._abort_unless_read(self._transport)

    def _abort_unless_read(self, transport: asyncio.Transport, unsent_before: int = -1) -> None:
        """Abort the closing connection if its client reads none of the remaining output for CLOSE_S. The
        session cannot do that, because it ends when the native path has passed all output on."""
        unsent = transport.get_write_buffer_size()
        if unsent == unsent_before:
            transport.abort()
        elif unsent:
            asyncio.get_running_loop().call_later(CLOSE_S, self._abort_unless_read, transport, unsent)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def pause_reading(self) -> None:
        self._reading = False
        self._apply_reading()

    def resume_reading(self) -> None:
        self._reading = True
        self._apply_reading()

    def pause_writing(self) -> None:
        """Stop executing the commands of a client that does not read its replies."""
        self._set_backpressure(True)

    def resume_writing(self) -> None:
        self._set_backpressure(False)

    def _set_backpressure(self, backpressured: bool) -> None:
        self._backpressured = backpressured
        self._apply_reading()
        if self._session is not None:
            self._session.set_backpressure(backpressured)

    def _apply_reading(self) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if self._reading and not self._awaits_turn and (self._reads_ahead or not self._backpressured):
            transport.resume_reading()
        else:
            transport.pause_reading()
