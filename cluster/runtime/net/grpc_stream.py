"""One bidirectional streaming gRPC call on its own HTTP/2 connection: bytes in, messages out.

There is no I/O here, and the wire format is standard gRPC. `h2` handles the rare events: preface, settings,
headers, trailers, pings, resets, GOAWAY, and protocol errors in those. The per-message work is done here at a
tenth of the cost: splitting frames, DATA and WINDOW_UPDATE. h2 never sees these frames, so its own
flow-control windows are stale and unused.

1. A side may send what the peer's windows allow (RFC 9113, 5.2). The rest waits in `_waiting`. `is_blocked`
   is then true, and the sender should stop.
2. Received data is consumed immediately, so flow-control credit is returned in large batches.
3. An oversized message is refused based on its length prefix, before it is buffered.
4. Whatever ends the call also ends the connection, and is reported once in `ended`.
5. Padding is skipped, and counts for flow control (RFC 9113, 6.1). Unknown flags are ignored (4.1).
6. Once the call has begun, the server announces a limit of one stream. A stream that the client opens before
   it receives that limit is refused, and the call continues. The higher limit in the first SETTINGS frame is
   for connections that are proxied to the admin service.

Not implemented: compression (never offered, so no correct peer uses it) and call deadlines.
"""

import struct
import sys
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from io import BytesIO
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    ConnectionTerminated,
    Event,
    RemoteSettingsChanged,
    RequestReceived,
    ResponseReceived,
    StreamEnded,
    StreamReset,
    TrailersReceived,
)
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings

HOLDS_SHARED_STATE = False

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
WINDOW_BYTES: Final = 16 << 20
FRAME_BYTES_MAX: Final = 1 << 20  # the largest frame that this side accepts; HTTP/2's default is 16 KB
LARGE_MESSAGE_BYTES: Final = 4 << 20
NUMBER_MAX: Final = (1 << 31) - 1
_DATA, _WINDOW_UPDATE = 0, 8
_END_STREAM, _PADDED = 0x1, 0x8  # the flags of a DATA frame
_DEFAULT_WINDOW, _DEFAULT_FRAME = 65_535, 16_384
_OUR_SETTINGS: dict[Any, int] = {
    SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
    SettingCodes.MAX_FRAME_SIZE: FRAME_BYTES_MAX,
}
_CALLER_SETTINGS = {**_OUR_SETTINGS, SettingCodes.ENABLE_PUSH: 0}
_SERVER_SETTINGS = {**_OUR_SETTINGS, SettingCodes.MAX_CONCURRENT_STREAMS: 1}
_HEAD = struct.Struct(">HBBBL")  # length in 24 bits as 16 and 8, type, flags, stream
_PREFIX = struct.Struct(">BL")  # prefix of a gRPC message: compressed flag, length
_CREDIT = struct.Struct(">L")

OK, UNKNOWN, RESOURCE_EXHAUSTED, FAILED_PRECONDITION, INTERNAL, UNAVAILABLE = 0, 2, 8, 9, 13, 14


@dataclass(frozen=True, slots=True)
class Status:
    """The outcome of a gRPC call: a status code and a detail message."""

    code: int
    details: str = ""


class LargeMessage(BytesIO):
    """A received message beyond `LARGE_MESSAGE_BYTES`. Its receiver can change it in place, and turn it into
    `bytes` without a copy."""

    def __len__(self) -> int:
        return self.getbuffer().nbytes


Received = bytes | LargeMessage


class StreamState(NamedTuple):
    call: int
    call_window: int  # bytes that the peer is ready to receive
    connection_window: int
    taken: int  # bytes received for which no credit has been returned


def _headers_of(event: RequestReceived | ResponseReceived | TrailersReceived) -> dict[str, str]:
    """Return the event's headers as text. A value may contain any bytes (RFC 9113, 8.2.1)."""
    return {name.decode(errors="replace"): value.decode(errors="replace") for name, value in event.headers}


class MessageStream:
    """A sans-I/O HTTP/2 state machine for one streaming gRPC call.

    The caller must pass incoming bytes to `receive()`. After every method call, it must write the result of
    `take()` to the socket.
    """

    def __init__(self, path: str, message_bytes_max: int, *, authority: str = "", scheme: str = "http"):
        """Set up one side of a gRPC call to the method `path`. With `authority` (the server's address), this
        is the client side. Otherwise it is the server side."""
        self._path = path
        self._message_bytes_max = message_bytes_max
        self._is_caller = bool(authority)
        self.ended: Status | None = None
        self.is_foreign = False  # the first request is for another service, whose server needs all bytes
        self._out: list[bytes | memoryview] = []
        self._waiting: deque[memoryview] = deque()
        self._kept = b""  # an incomplete frame
        self._data_left = 0  # bytes of a DATA frame that are still to come
        self._refused_up_to = 0  # the id of the last stream that was refused
        self._body = bytearray()  # received messages, the last of them incomplete
        self._large: LargeMessage | None = None  # an incomplete one; `_body` then holds only its prefix
        self._taken = 0  # bytes received for which no credit has been returned
        self._connection_window = self._call_window = _DEFAULT_WINDOW
        self._frame_max = _DEFAULT_FRAME
        self._headers_sent = self._is_caller  # this side's headers have been sent
        self._call = 1 if self._is_caller else 0  # the HTTP/2 stream id; 0: no call yet
        self._preface_left = 0 if self._is_caller else len(PREFACE)
        self._h2 = H2Connection(H2Configuration(client_side=self._is_caller))
        if self._is_caller:
            self._h2.local_settings = Settings(initial_values=_CALLER_SETTINGS)
            self._h2.max_inbound_frame_size = FRAME_BYTES_MAX
        self._h2.initiate_connection()
        if self._is_caller:
            request = [
                (":method", "POST"),
                (":scheme", scheme),
                (":path", path),
                (":authority", authority),
                ("te", "trailers"),
                ("content-type", "application/grpc"),
            ]
            self._h2.send_headers(self._call, request)
        self._flush_h2()
        if self._is_caller:
            self._give_credit(0, WINDOW_BYTES - _DEFAULT_WINDOW)

    # ── output ──────────────────────────────────────────────────────────────────────────────────────────────

    def take(self, bytes_max: int = sys.maxsize) -> bytes:
        """Remove and return the bytes that are ready to be written to the connection. The pieces that follow
        the first `bytes_max` bytes are left for the next call."""
        count = size = 0
        while count < len(self._out) and size < bytes_max:
            size += len(self._out[count])
            count += 1
        out, self._out = self._out[:count], self._out[count:]
        return b"".join(out)

    @property
    def output_pieces(self) -> int:
        """The number of pieces, such as frames or their headers, that `take` has not returned yet."""
        return len(self._out)

    @property
    def is_open(self) -> bool:
        """Whether the gRPC call has started, which means that its request headers were sent or received."""
        return self._call != 0

    @property
    def is_blocked(self) -> bool:
        """Whether output is waiting for flow-control credit from the peer."""
        return bool(self._waiting)

    @property
    def is_inside_message(self) -> bool:
        """Whether only a part of a gRPC message has been received."""
        return bool(self._body or self._data_left)

    def send(self, *pieces: bytes) -> None:
        """Send one gRPC message, which is the concatenation of `pieces`. Any part that exceeds the
        flow-control windows is queued, and a large message is queued without being copied."""
        size = sum(map(len, pieces)) + _PREFIX.size
        pieces = (_PREFIX.pack(0, size - _PREFIX.size), *pieces)
        if not self._headers_sent:
            self._answer()
        if (
            not self._waiting
            and size <= self._frame_max
            and size <= self._call_window
            and size <= self._connection_window
        ):
            self._call_window -= size
            self._connection_window -= size
            self._out += (_HEAD.pack(size >> 8, size & 0xFF, _DATA, 0, self._call), *pieces)
            return
        if size <= FRAME_BYTES_MAX:  # the C extension reads only messages that fit in one frame
            pieces = (b"".join(pieces),)
        self._waiting.extend(memoryview(piece) for piece in pieces if piece)
        self._send_waiting()

    def _send_waiting(self) -> None:
        """Move as much waiting data to the output as the flow-control windows allow."""
        waiting = self._waiting
        while waiting:
            size = min(len(waiting[0]), self._frame_max, self._call_window, self._connection_window)
            if size <= 0:
                return
            self._call_window -= size
            self._connection_window -= size
            self._out += (_HEAD.pack(size >> 8, size & 0xFF, _DATA, 0, self._call), waiting[0][:size])
            if size < len(waiting[0]):
                waiting[0] = waiting[0][size:]
            else:
                waiting.popleft()

    def hand_off(self) -> StreamState | None:
        """Return the stream id and flow-control state, so that the C extension can take over this stream.

        Returns None if data is in flight or the stream is not fully established. The caller must call
        `resume` when Python takes the stream back.
        """
        is_quiescent = not (self._waiting or self._kept or self._body or self._data_left or self._out)
        if (
            not is_quiescent
            or self.ended is not None
            or not self._headers_sent
            or self._frame_max < FRAME_BYTES_MAX
        ):
            return None
        return StreamState(self._call, self._call_window, self._connection_window, 0)

    def resume(self, state: StreamState) -> None:
        self._call_window, self._connection_window = state.call_window, state.connection_window
        self._taken += state.taken

    def ping(self) -> None:
        """Send an HTTP/2 PING, which a live peer answers."""
        if self.ended is None:
            self._h2.ping(bytes(8))
            self._flush_h2()

    def end(self, code: int = OK, details: str = "") -> None:
        """End the call with this status. Idempotent."""
        if self.ended is not None:
            return
        self.ended = Status(code, details)
        if self._is_caller:
            self._h2.reset_stream(self._call, ErrorCodes.CANCEL)
            self._h2.close_connection()
        elif self._call:
            status = [("grpc-status", str(code)), ("grpc-message", quote(details))]
            if not self._headers_sent:
                status = [(":status", "200"), ("content-type", "application/grpc"), *status]
            self._h2.send_headers(self._call, status, end_stream=True)
            self._h2.reset_stream(self._call, ErrorCodes.NO_ERROR)  # the caller need not send the rest
        else:
            self._h2.close_connection()
        self._flush_h2()

    def _answer(self) -> None:
        self._headers_sent = True
        self._h2.send_headers(self._call, [(":status", "200"), ("content-type", "application/grpc")])
        self._flush_h2()

    def _flush_h2(self) -> None:
        if output := self._h2.data_to_send():
            self._out.append(output)

    def _give_credit(self, stream: int, size: int) -> None:
        self._out.append(_HEAD.pack(0, _CREDIT.size, _WINDOW_UPDATE, 0, stream) + _CREDIT.pack(size))

    # ── input ───────────────────────────────────────────────────────────────────────────────────────────────

    def receive(self, data: bytes) -> list[Received]:
        """Process bytes from the socket and return the completed gRPC messages.

        Afterwards the caller must check two attributes, in this order. `is_foreign` is set if the client
        requested another gRPC service. `ended` is set if the call is over.
        """
        messages: list[Received] = []
        try:
            self._parse_frames(self._kept + data if self._kept else data, messages)
        except ProtocolError as error:  # h2 has queued a GOAWAY with the error code
            self._flush_h2()
            self._record_end(Status(INTERNAL, str(error) or type(error).__name__))
        return messages

    def _parse_frames(self, data: bytes, messages: list[Received]) -> None:
        """Split `data` into frames, handle them, and append complete messages to `messages`. Raises
        ProtocolError."""
        at, end = 0, len(data)
        if self._preface_left:
            at = min(end, self._preface_left)
            self._preface_left -= at
            self._h2.receive_data(data[:at])  # raises if the preface is not HTTP/2
        while at < end and self.ended is None and not self.is_foreign:
            if self._data_left:
                size = min(self._data_left, end - at)
                self._data_left -= size
                self._take_body(data[at : at + size], messages)
                at += size
                continue
            if end - at < _HEAD.size:
                break
            high, low, kind, flags, stream = _HEAD.unpack_from(data, at)
            size = high << 8 | low
            stream &= NUMBER_MAX  # the highest bit is reserved
            if size > (FRAME_BYTES_MAX if self._call else _DEFAULT_FRAME):
                raise self._broken(f"a frame of {size} bytes")
            if kind == _DATA and not flags and stream == self._call and stream:
                at += _HEAD.size
                self._taken += size
                if self._is_message(data, at, size):
                    messages.append(data[at + _PREFIX.size : at + size])
                    at += size
                else:
                    self._data_left = size
                continue
            following = at + _HEAD.size + size
            if following > end:
                break
            if kind == _DATA and stream and stream == self._call:
                self._take_flagged_data(flags, data[at + _HEAD.size : following], messages)
            elif kind == _DATA and stream % 2 and self._call < stream <= self._refused_up_to:
                if size:  # discarded, but it has used the connection's window
                    self._give_credit(0, size)
            elif kind == _WINDOW_UPDATE and size == _CREDIT.size and stream in (0, self._call):
                self._take_credit(stream, _CREDIT.unpack_from(data, at + _HEAD.size)[0] & NUMBER_MAX)
            else:
                self._handle_events(self._h2.receive_data(data[at:following]))
                self._flush_h2()
            at = following
        self._kept = data[at:]
        self.return_credit(WINDOW_BYTES // 2)

    def return_credit(self, bytes_min: int) -> None:
        """Send WINDOW_UPDATE frames for all bytes received since the last update, if there are at least
        `bytes_min`."""
        if self._taken >= bytes_min and self.ended is None:
            self._give_credit(0, self._taken)
            self._give_credit(self._call, self._taken)
            self._taken = 0

    def _is_message(self, data: bytes, at: int, size: int) -> bool:
        """Return whether the DATA frame at `at` is complete and holds exactly one message, which is the usual
        case."""
        if self._body or size < _PREFIX.size or at + size > len(data) or size > self._message_bytes_max:
            return False
        return bool(_PREFIX.unpack_from(data, at) == (0, size - _PREFIX.size))

    def _take_flagged_data(self, flags: int, payload: bytes, messages: list[Received]) -> None:
        """Handle a complete DATA frame of the call that has flags. Raises ProtocolError if the frame is
        shorter than its padding."""
        self._taken += len(payload)
        if flags & _PADDED:
            if not payload or payload[0] >= len(payload):
                raise self._broken("a DATA frame is shorter than its padding")
            payload = payload[1 : len(payload) - payload[0]]
        self._take_body(payload, messages)
        if flags & _END_STREAM and self.ended is None:
            # h2 tracks the stream's state. It gets an empty frame, because its windows are stale.
            empty = _HEAD.pack(0, 0, _DATA, _END_STREAM, self._call)
            self._handle_events(self._h2.receive_data(empty))
            self._flush_h2()

    def _take_body(self, piece: bytes, messages: list[Received]) -> None:
        body = self._body
        body += piece
        while len(body) >= _PREFIX.size:
            compressed, size = _PREFIX.unpack_from(body)
            if compressed:
                self.end(INTERNAL, "a compressed message, which was never asked for")
                return
            if size > self._message_bytes_max:
                self.end(
                    RESOURCE_EXHAUSTED, f"a message of {size} bytes; the limit is {self._message_bytes_max}"
                )
                return
            if size > LARGE_MESSAGE_BYTES:
                large = self._large = LargeMessage() if self._large is None else self._large
                end = _PREFIX.size + size - large.tell()
                large.write(body[_PREFIX.size : end])
                del body[_PREFIX.size : end]
                if large.tell() < size:
                    return
                messages.append(large)
                self._large = None
                del body[: _PREFIX.size]
                continue
            if len(body) < _PREFIX.size + size:
                return
            messages.append(bytes(memoryview(body)[_PREFIX.size : _PREFIX.size + size]))
            del body[: _PREFIX.size + size]

    def _take_credit(self, stream: int, size: int) -> None:
        if stream:
            self._call_window += size
        else:
            self._connection_window += size
        if not size or max(self._call_window, self._connection_window) > NUMBER_MAX:
            raise self._broken(f"a window that grows by {size}")
        self._send_waiting()

    def _handle_events(self, events: Iterable[Event]) -> None:
        for event in events:
            match event:
                case RemoteSettingsChanged():
                    self._take_settings(event)
                case RequestReceived():
                    self._take_request(event)
                case StreamEnded() | StreamReset() | TrailersReceived() if event.stream_id != self._call:
                    pass  # of a refused stream
                case ResponseReceived() | TrailersReceived():
                    self._take_answer(_headers_of(event))
                case StreamEnded() if self._is_caller:
                    self._record_end(Status(UNKNOWN, "no status"))
                case StreamEnded():
                    self.end()
                case StreamReset():
                    self._record_end(Status(UNAVAILABLE, f"the call was reset ({event.error_code})"))
                case ConnectionTerminated():
                    self._record_end(Status(UNAVAILABLE, f"the other side closes ({event.error_code})"))

    def _take_settings(self, event: RemoteSettingsChanged) -> None:
        changed = event.changed_settings
        if (window := changed.get(SettingCodes.INITIAL_WINDOW_SIZE)) is not None:
            self._call_window += window.new_value - (window.original_value or 0)
        if (frame := changed.get(SettingCodes.MAX_FRAME_SIZE)) is not None:
            self._frame_max = frame.new_value
        self._flush_h2()  # the peer applies its old limits until it has received the acknowledgement
        self._send_waiting()

    def _take_request(self, event: RequestReceived) -> None:
        assert event.stream_id is not None
        headers = _headers_of(event)
        is_grpc = headers.get("content-type", "").startswith("application/grpc")
        if (
            self._call
            or headers.get(":path") != self._path
            or headers.get(":method") != "POST"
            or not is_grpc
        ):
            self.is_foreign = not self._call
            if self._call:
                self._h2.reset_stream(event.stream_id, ErrorCodes.REFUSED_STREAM)
                self._refused_up_to = event.stream_id
            return
        self._call = event.stream_id
        self._h2.update_settings(_SERVER_SETTINGS)
        self._give_credit(0, WINDOW_BYTES - _DEFAULT_WINDOW)

    def _take_answer(self, headers: dict[str, str]) -> None:
        code = headers.get("grpc-status", "")
        if code:
            details = unquote(headers.get("grpc-message", ""))
            self._record_end(Status(int(code) if code.isdecimal() and len(code) < 10 else UNKNOWN, details))
        elif headers.get(":status", "200") != "200":
            self._record_end(Status(UNKNOWN, f"HTTP status {headers[':status']}"))

    def _record_end(self, status: Status) -> None:
        if self.ended is None:
            self.ended = status

    def _broken(self, reason: str) -> ProtocolError:
        """Queue an HTTP/2 GOAWAY frame, and return a ProtocolError with `reason` for the caller to raise."""
        self._h2.close_connection(ErrorCodes.PROTOCOL_ERROR)
        return ProtocolError(reason)
