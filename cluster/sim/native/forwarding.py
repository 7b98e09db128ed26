"""The connections to a leader's client port whose I/O the data thread does: a forwarder's multiplexed one,
and a router's socket for each client. The runtime's counterpart is `SocketDialer`."""

import struct
from collections.abc import Callable
from functools import partial

from azimuth.cluster.front.native.io import DIAL_US_MAX, Dialed
from azimuth.cluster.front.protocol.resp import OK
from azimuth.cluster.native.inline_core import InlineCore, MemorySocket
from azimuth.cluster.sim.machine.front_links import FrontLink
from azimuth.cluster.sim.machine.process import LinkObserver, SimProcess
from azimuth.cluster.types import NodeId

_FRAME_HEAD = struct.Struct("<QHBB")  # stream id, size in 24 bits as 16 and 8, kind (multiplex.h)
_KINDS = range(1, 10)
_OPEN, _DATA, _CREDIT, _CLOSE, _KEEP, _REPEAT, _CONFIRM, _POSITION, _LEASE = _KINDS
_WITH_PAYLOAD = (_DATA, _KEEP, _POSITION, _LEASE)


class SimDial:
    """An attempt to open a connection to a node for the data thread.

    The attempt opens a simulated TCP connection (`FrontLink`). If there is a `request`, it sends that request
    and waits for a reply of one line. It then attaches the connection to a socket in memory, and calls
    `on_done` with that socket and the reply. If the connection fails first, or no reply arrives in time, it
    calls `on_done` with None.
    """

    def __init__(
        self,
        process: SimProcess,
        core: InlineCore,
        to: NodeId,
        request: bytes,
        on_done: Callable[[Dialed | None], None],
    ) -> None:
        self._core = core
        self._on_done: Callable[[Dialed | None], None] | None = on_done
        self._process, self._to = process, to
        self._reply = b""
        self._socket: MemorySocket | None = None
        self._link = FrontLink(process, to, self._receive, self._on_closed)
        if request:
            self._link.observer = LinkObserver()
            self._link.write(request)
            process.call_later(DIAL_US_MAX, self._give_up)
        else:
            process.call_soon(self._establish)

    def _receive(self, data: bytes) -> None:
        if self._socket is not None:
            self._socket.put(data)
            return
        self._reply += data
        if self._reply == OK:  # no frames follow a refusal
            self._link.observer = StreamObservers(
                self._observe_stream, self._link.when_delivered, self._on_repeat
            )
        if self._reply.endswith(b"\r\n"):
            self._establish()

    def _observe_stream(self) -> LinkObserver:
        self._process.sim.trace.marks["stream_opened"] += 1
        return self._process.watcher.observe_link(self._process, self._to)

    def _on_repeat(self) -> None:
        self._process.sim.trace.marks["messages_shared"] += 1

    def _establish(self) -> None:
        on_done, self._on_done = self._on_done, None
        if on_done is not None:
            self._socket = self._core.open_socket(self._link.write, self._link.close)
            on_done(Dialed(self._socket.descriptor, None, self._reply))

    def _on_closed(self) -> None:
        if self._socket is not None:
            self._socket.reset()
        self._give_up()

    def _give_up(self) -> None:
        on_done, self._on_done = self._on_done, None
        if on_done is not None:
            self._link.close()
            on_done(None)


class _Frames:
    """A parser for one direction of a multiplexed connection."""

    def __init__(self, on_repeat: Callable[[], None] = lambda: None) -> None:
        self._on_repeat = on_repeat
        self._incomplete = self._kept = b""

    def parse(self, data: bytes) -> list[tuple[int, int, bytes]]:
        """Return the kind, the stream and the payload of each frame that `data` completes. KEEP and REPEAT
        frames are returned as DATA."""
        data, at, found = self._incomplete + data, 0, []
        while len(data) - at >= _FRAME_HEAD.size:
            stream, low, high, kind = _FRAME_HEAD.unpack_from(data, at)
            assert kind in _KINDS, f"the observer of a multiplexed connection does not know frame kind {kind}"
            end = at + _FRAME_HEAD.size + (high << 16 | low if kind in _WITH_PAYLOAD else 0)
            if end > len(data):
                break
            payload = data[at + _FRAME_HEAD.size : end]
            if kind == _KEEP:
                self._kept = payload
            elif kind == _REPEAT:
                self._on_repeat()
            is_shared = kind in (_KEEP, _REPEAT)
            found.append((_DATA, stream, self._kept) if is_shared else (kind, stream, payload))
            at = end
        self._incomplete = data[at:]
        return found


class StreamObservers(LinkObserver):
    """The observer of a multiplexed connection, which shows each stream to an observer of its own."""

    def __init__(
        self,
        observe_stream: Callable[[], LinkObserver],
        when_delivered: Callable[[Callable[[], None]], None],
        on_repeat: Callable[[], None],
    ) -> None:
        self._observe_stream = observe_stream
        self._when_delivered = when_delivered
        self._requests, self._replies, self._arrived = _Frames(), _Frames(on_repeat), _Frames()
        self._at_follower: dict[int, LinkObserver] = {}  # the streams that are open at each end
        self._at_leader: dict[int, LinkObserver] = {}

    def on_request(self, data: bytes) -> None:
        for kind, stream, payload in self._requests.parse(data):
            if kind == _OPEN:
                self._at_follower[stream] = self._at_leader[stream] = self._observe_stream()
            elif kind == _DATA and stream in self._at_follower:
                self._at_follower[stream].on_request(payload)
            elif kind == _CLOSE:
                self._end_at_follower(stream)
                self._when_delivered(partial(self._end_at_leader, stream))

    def on_reply(self, data: bytes) -> None:
        for kind, stream, payload in self._replies.parse(data):
            if kind == _DATA and stream in self._at_leader:
                self._at_leader[stream].on_reply(payload)
            elif kind == _CLOSE:
                self._end_at_leader(stream)

    def on_reply_reached_c(self, data: bytes) -> None:
        for kind, stream, payload in self._arrived.parse(data):
            if kind == _DATA and stream in self._at_follower:
                self._at_follower[stream].on_reply_reached_c(payload)
            elif kind == _CLOSE:
                self._end_at_follower(stream)

    def _end_at_follower(self, stream: int) -> None:
        if (observer := self._at_follower.pop(stream, None)) is not None:
            observer.on_closed()

    def _end_at_leader(self, stream: int) -> None:
        if (observer := self._at_leader.pop(stream, None)) is not None:
            observer.on_closed_at_leader()

    def on_closed(self) -> None:
        for stream in list(self._at_follower):
            self._end_at_follower(stream)

    def on_closed_at_leader(self) -> None:
        for stream in list(self._at_leader):
            self._end_at_leader(stream)
