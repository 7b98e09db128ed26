"""One gRPC call with a stream of messages each way, alone on an HTTP/2 connection: bytes in, messages out.

No I/O, and nothing that another implementation of gRPC could tell from its own. `h2` sees to what happens
once a connection: preface, settings, headers, trailers, pings, resets, GOAWAY, and to whatever breaks the
rules there. What happens for every message is done here, at a tenth of the price: cutting frames, DATA, and
windows. h2 is never shown those two, so its own idea of the windows stands still and is not used.

1. A side may send what the other's windows allow (RFC 9113, 5.2). What does not fit waits in `_waiting`;
   `is_blocked` tells that something does, and the sender should stop then.
2. We give credit back in large pieces, since whatever has come has been taken already.
3. A message is refused from its length on, before memory is spent on it.
4. Whatever ends the call ends the connection, and is told once, in `ended`.

Left out: compression (never offered, so no correct peer uses it), a second call on the connection, deadlines
of a call.
"""

import struct
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    ConnectionTerminated,
    DataReceived,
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

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
WINDOW_BYTES: Final = 16 << 20
FRAME_BYTES_MAX: Final = 1 << 20  # that we take; without our saying so it would be 16 KB
NUMBER_MAX: Final = (1 << 31) - 1
_DATA, _WINDOW_UPDATE = 0, 8
_DEFAULT_WINDOW, _DEFAULT_FRAME = 65_535, 16_384
_OUR_SETTINGS: dict[Any, int] = {
    SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
    SettingCodes.MAX_FRAME_SIZE: FRAME_BYTES_MAX,
}
_HEAD = struct.Struct(">HBBBL")  # length in 24 bits as 16 and 8, type, flags, stream
_PREFIX = struct.Struct(">BL")  # of a gRPC message: compressed, length
_CREDIT = struct.Struct(">L")

OK, UNKNOWN, RESOURCE_EXHAUSTED, FAILED_PRECONDITION, INTERNAL, UNAVAILABLE = 0, 2, 8, 9, 13, 14


@dataclass(frozen=True, slots=True)
class Status:
    """How a call ended: gRPC's code, and the other side's words or ours."""

    code: int
    details: str = ""


class StreamState(NamedTuple):
    call: int
    call_window: int  # how much the other side takes …
    connection_window: int
    taken: int  # … and how much of its own it has got no credit for


class MessageStream:
    """Give it what arrives (`receive`), write what it has to say (`take`) after every call of a method."""

    def __init__(self, path: str, message_bytes_max: int, *, authority: str = "", scheme: str = "http"):
        """With an `authority` we call it. Without we wait for a caller of `path`."""
        self._path = path
        self._message_bytes_max = message_bytes_max
        self._is_caller = bool(authority)
        self.ended: Status | None = None
        self.is_foreign = False  # the first request is another one: its server begins at the first byte
        self._out: list[bytes | memoryview] = []
        self._waiting: deque[memoryview] = deque()
        self._kept = b""  # the beginning of a frame
        self._data_left = 0  # bytes of a DATA frame that are still to come
        self._body = bytearray()  # messages, the last one not whole yet
        self._taken = 0  # bytes for which the other side has got no credit back
        self._connection_window = self._call_window = _DEFAULT_WINDOW
        self._frame_max = _DEFAULT_FRAME
        self._has_spoken = self._is_caller  # our headers are out
        self._call = 1 if self._is_caller else 0  # number of its HTTP/2 stream; 0: no call yet
        self._preface_left = 0 if self._is_caller else len(PREFACE)
        self._h2 = H2Connection(H2Configuration(client_side=self._is_caller, header_encoding="utf-8"))
        if self._is_caller:
            self._h2.local_settings = Settings(initial_values=_OUR_SETTINGS)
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
        self._say()
        if self._is_caller:
            self._give_credit(0, WINDOW_BYTES - _DEFAULT_WINDOW)

    # ── what goes out ───────────────────────────────────────────────────────────────────────────────────────

    def take(self) -> bytes:
        """What is to be written now."""
        out, self._out = self._out, []
        return b"".join(out)

    @property
    def is_open(self) -> bool:
        """There is a call; whether it is answered is another matter."""
        return self._call != 0

    @property
    def is_blocked(self) -> bool:
        """The other side has no room for what it was sent."""
        return bool(self._waiting)

    def send(self, *pieces: bytes) -> None:
        """One message. A large one is copied only as far as the windows let it go."""
        size = sum(map(len, pieces)) + _PREFIX.size
        pieces = (_PREFIX.pack(0, size - _PREFIX.size), *pieces)
        if not self._has_spoken:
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
        if size <= FRAME_BYTES_MAX:  # the core in C reads only a message that is one frame
            pieces = (b"".join(pieces),)
        self._waiting.extend(memoryview(piece) for piece in pieces if piece)
        self._pour()

    def _pour(self) -> None:
        """As much of what waits as the windows allow."""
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

    def hand_off(self) -> "StreamState | None":
        """For a borrower that continues with whole messages, one in each frame, until `resume`. None while
        anything is under way."""
        is_calm = not (self._waiting or self._kept or self._body or self._data_left or self._out)
        if not is_calm or self.ended is not None or not self._has_spoken or self._frame_max < FRAME_BYTES_MAX:
            return None
        return StreamState(self._call, self._call_window, self._connection_window, 0)

    def resume(self, standing: "StreamState") -> None:
        self._call_window, self._connection_window = standing.call_window, standing.connection_window
        self._taken += standing.taken

    def ping(self) -> None:
        """A live peer answers."""
        if self.ended is None:
            self._h2.ping(bytes(8))
            self._say()

    def end(self, code: int = OK, details: str = "") -> None:
        """Say no more, and why. Idempotent."""
        if self.ended is not None:
            return
        self.ended = Status(code, details)
        if self._is_caller:
            self._h2.reset_stream(self._call, ErrorCodes.CANCEL)
            self._h2.close_connection()
        elif self._call:
            status = [("grpc-status", str(code)), ("grpc-message", quote(details))]
            if not self._has_spoken:
                status = [(":status", "200"), ("content-type", "application/grpc"), *status]
            self._h2.send_headers(self._call, status, end_stream=True)
            self._h2.reset_stream(self._call, ErrorCodes.NO_ERROR)  # it need not say the rest
        else:
            self._h2.close_connection()
        self._say()

    def _answer(self) -> None:
        self._has_spoken = True
        self._h2.send_headers(self._call, [(":status", "200"), ("content-type", "application/grpc")])
        self._say()

    def _say(self) -> None:
        if said := self._h2.data_to_send():
            self._out.append(said)

    def _give_credit(self, stream: int, size: int) -> None:
        self._out.append(_HEAD.pack(0, _CREDIT.size, _WINDOW_UPDATE, 0, stream) + _CREDIT.pack(size))

    # ── what comes in ───────────────────────────────────────────────────────────────────────────────────────

    def receive(self, data: bytes) -> list[bytes]:
        """The messages that are whole now. Look at `ended` afterwards, and before that at `is_foreign`."""
        messages: list[bytes] = []
        try:
            self._cut(self._kept + data if self._kept else data, messages)
        except ProtocolError as error:  # the other side has been written why
            self._say()
            self._hear_end(Status(INTERNAL, str(error) or type(error).__name__))
        return messages

    def _cut(self, data: bytes, messages: list[bytes]) -> None:
        """Frame by frame. Raises ProtocolError."""
        at, end = 0, len(data)
        if self._preface_left:
            at = min(end, self._preface_left)
            self._preface_left -= at
            self._h2.receive_data(data[:at])  # raises if it is another protocol's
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
            if size > (FRAME_BYTES_MAX if kind == _DATA else _DEFAULT_FRAME):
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
            if kind == _WINDOW_UPDATE and size == _CREDIT.size and stream in (0, self._call):
                self._take_credit(stream, _CREDIT.unpack_from(data, at + _HEAD.size)[0] & NUMBER_MAX)
            else:
                self._follow(self._h2.receive_data(data[at:following]), messages)
                self._say()
            at = following
        self._kept = data[at:]
        self.return_credit(WINDOW_BYTES // 2)

    def return_credit(self, bytes_min: int) -> None:
        """For all that was taken, if that is at least so much."""
        if self._taken >= bytes_min and self.ended is None:
            self._give_credit(0, self._taken)
            self._give_credit(self._call, self._taken)
            self._taken = 0

    def _is_message(self, data: bytes, at: int, size: int) -> bool:
        """Mostly a frame is one, and all of it is there."""
        if self._body or size < _PREFIX.size or at + size > len(data) or size > self._message_bytes_max:
            return False
        return bool(_PREFIX.unpack_from(data, at) == (0, size - _PREFIX.size))

    def _take_body(self, piece: bytes, messages: list[bytes]) -> None:
        body = self._body
        body += piece
        while len(body) >= _PREFIX.size:
            compressed, size = _PREFIX.unpack_from(body)
            if compressed:
                self.end(INTERNAL, "a compressed message, which was never asked for")
                return
            if size > self._message_bytes_max:
                self.end(
                    RESOURCE_EXHAUSTED, f"a message of {size} bytes; {self._message_bytes_max} is the most"
                )
                return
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
        self._pour()

    def _follow(self, events: Iterable[Event], messages: list[bytes]) -> None:
        for event in events:
            match event:
                case RemoteSettingsChanged():
                    self._take_settings(event)
                case RequestReceived():
                    self._take_request(event)
                case DataReceived():  # padded, or the last one
                    self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                    self._take_body(event.data, messages)
                case ResponseReceived() | TrailersReceived():
                    self._take_answer({str(name): str(value) for name, value in event.headers})
                case StreamEnded() if self._is_caller:
                    self._hear_end(Status(UNKNOWN, "no status"))
                case StreamEnded():
                    self.end()
                case StreamReset():
                    self._hear_end(Status(UNAVAILABLE, f"the call was reset ({event.error_code})"))
                case ConnectionTerminated():
                    self._hear_end(Status(UNAVAILABLE, f"the other side closes ({event.error_code})"))

    def _take_settings(self, event: RemoteSettingsChanged) -> None:
        changed = event.changed_settings
        if (window := changed.get(SettingCodes.INITIAL_WINDOW_SIZE)) is not None:
            self._call_window += window.new_value - (window.original_value or 0)
        if (frame := changed.get(SettingCodes.MAX_FRAME_SIZE)) is not None:
            self._frame_max = frame.new_value
        self._pour()

    def _take_request(self, event: RequestReceived) -> None:
        headers = {str(name): str(value) for name, value in event.headers}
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
            return
        assert event.stream_id is not None
        self._call = event.stream_id
        self._h2.update_settings(_OUR_SETTINGS)
        self._give_credit(0, WINDOW_BYTES - _DEFAULT_WINDOW)

    def _take_answer(self, headers: dict[str, str]) -> None:
        code = headers.get("grpc-status", "")
        if code:
            details = unquote(headers.get("grpc-message", ""))
            self._hear_end(Status(int(code) if code.isdecimal() else UNKNOWN, details))
        elif headers.get(":status", "200") != "200":
            self._hear_end(Status(UNKNOWN, f"HTTP status {headers[':status']}"))

    def _hear_end(self, status: Status) -> None:
        if self.ended is None:
            self.ended = status

    def _broken(self, reason: str) -> ProtocolError:
        """As h2 does where it finds something."""
        self._h2.close_connection(ErrorCodes.PROTOCOL_ERROR)
        return ProtocolError(reason)
