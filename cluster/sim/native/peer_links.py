"""A simulated node's connections to its peers, which it can hand off to the C extension.

The simulated network carries message objects, so that it can drop, duplicate and reorder them. While C has a
connection, its messages pass through a socket in memory as gRPC frames. The runtime's counterpart is
cluster/runtime/net/peer_transport.py.
"""

import struct
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from azimuth.cluster.front.native.log import HandedOffLink
from azimuth.cluster.native.inline_core import InlineCore, MemorySocket
from azimuth.cluster.runtime.net.codec import decode_frame, decode_message, encode_frame, encode_message
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.types import NodeId, Subscribers

WINDOW_BYTES = 16 << 20
CREDIT_BYTES = 8 << 10  # far less than in production, so that short runs also get credit
MESSAGE_BYTES_MAX = 1000 << 10  # the C extension cannot split a message over HTTP/2 frames

OnMessage = Callable[[NodeId, PeerMessage], None]


class _Handoff(NamedTuple):
    socket: MemorySocket
    reclaim: Callable[[], None]
    say: Callable[[bytes], None]


class SimLink:
    """The connection to one process of a peer."""

    def __init__(self, process: SimProcess, core: InlineCore, peer: SimProcess, deliver: OnMessage) -> None:
        self.peer = peer
        self._process = process
        self._core = core
        self._deliver = partial(deliver, peer.id)
        self._handoff: _Handoff | None = None
        self._frames_received = 0  # since the handoff
        self._incomplete = b""  # the beginning of a frame that C is sending
        self._owed_bytes = 0  # that C has sent, and for which it has no new credit yet
        self._unread: deque[PeerMessage] = deque()  # that C has left for Python
        process.on_closed_by(peer, self._on_closed)

    def hand_off(self, reclaim: Callable[[], None], say: Callable[[bytes], None]) -> HandedOffLink | None:
        if self._unread:
            return None
        socket = self._core.open_socket(self._on_output, _closed_by_c)
        self._handoff = _Handoff(socket, reclaim, say)
        self._frames_received = self._owed_bytes = 0
        return HandedOffLink(socket.descriptor, None, CALL, 0, 0, 0, WINDOW_BYTES, WINDOW_BYTES)

    def resume(self, handed_off: HandedOffLink, unread: bytes, unsent: bytes) -> None:
        handoff, self._handoff = self._handoff, None
        assert handoff is not None, "the connection is handed off"
        self._unread += messages(unread + handoff.socket.withdraw())
        self._on_output(unsent)
        assert not self._incomplete, "C has queued only a part of a frame"
        if self._unread:
            self._process.call_soon(self._deliver_unread)

    def _deliver_unread(self) -> None:
        while self._unread:
            self._deliver(self._unread.popleft())

    def send(self, message: PeerMessage) -> None:
        """Send a message of the Python node."""
        if self._handoff is None:
            self._transmit(message)
        elif len(encoded := encode_message(message)) <= MESSAGE_BYTES_MAX:
            self._handoff.say(encoded)
        else:
            self._process.call_soon(partial(self._send_large, message))

    def _send_large(self, message: PeerMessage) -> None:
        if self._handoff is not None:
            self._handoff.reclaim()
        self._transmit(message)

    def _transmit(self, message: PeerMessage) -> None:
        self._process.sim.network.send(self._process.id, self.peer.id, message)

    def _on_output(self, data: bytes) -> None:
        messages, self._incomplete = parse(self._incomplete + data)
        for message in messages:
            self._process.point("send")
            self._transmit(message)
        self._owed_bytes += len(data)
        if self._handoff is not None and self._owed_bytes >= CREDIT_BYTES:
            self._handoff.socket.put(window_updates(self._owed_bytes))
            self._owed_bytes = 0

    def receive(self, message: PeerMessage) -> None:
        if self._handoff is not None:
            self._frames_received += 1
            data = frame(self._frames_received, message)
            if len(data) <= MESSAGE_BYTES_MAX + (1 << 10):
                self._handoff.socket.put(data)
                return
            self._handoff.reclaim()  # as when C finds that a message has several frames
        if self._unread:
            self._unread.append(message)
        else:
            self._deliver(message)

    def _on_closed(self) -> None:
        if self._handoff is not None:
            self._handoff.socket.end()


def _closed_by_c() -> None:
    raise AssertionError("C has closed a socket that Python owns")


class SimPeerLinks:
    """The connections to the peers whose links C may get (`LinksOf`). `deliver` passes a message to the
    Python node."""

    def __init__(self, process: SimProcess, core: InlineCore, deliver: OnMessage) -> None:
        self._process = process
        self._core = core
        self._deliver = deliver
        self._links: dict[NodeId, SimLink] = {}
        self.on_linked = Subscribers[[NodeId]]()

    def link(self, peer: NodeId) -> SimLink | None:
        """Return the connection to the peer's current process, or None if the peer is down or is this
        node."""
        machine = self._process.machine.peers.get(peer)
        running = None if machine is None else machine.process
        if running is None or running is self._process:
            self._links.pop(peer, None)
            return None
        link = self._links.get(peer)
        if link is None or link.peer is not running:
            link = self._links[peer] = SimLink(self._process, self._core, running, self._deliver)
        return link

    def send(self, to: NodeId, message: PeerMessage) -> None:
        if (link := self._links.get(to)) is not None:
            link.send(message)
        else:
            self._process.sim.network.send(self._process.id, to, message)

    def receive(self, sender: NodeId, message: PeerMessage) -> None:
        link, running = self._links.get(sender), self._process.machine.peers[sender].process
        if running is not None and (link is None or link.peer is not running):
            self.on_linked.notify(sender)  # a returning peer has connected, as the real transport reports
            link = self.link(sender)
        if link is None:
            self._deliver(sender, message)
        else:
            link.receive(message)

    def count(self, sent: int, received: int) -> None: ...

    def deliver(self, peer: NodeId, message: bytes) -> None:
        self._deliver(peer, decode_message(message))


# -- conversion between message objects and gRPC frames ------------------------------------------------------

HEAD_BYTES = 9  # HTTP/2 frame header; the first three bytes are the length
PREFIX_BYTES = 5  # gRPC message prefix
CALL = 1  # the HTTP/2 stream id
_DATA, _WINDOW_UPDATE = 0, 8
_HEAD = struct.Struct(">HBBBL")  # length in 24 bits as 16 and 8, type, flags, stream


def frame(number: int, message: PeerMessage) -> bytes:
    body = encode_frame(0, number, [encode_message(message)])
    size = PREFIX_BYTES + len(body)
    return _HEAD.pack(size >> 8, size & 0xFF, _DATA, 0, CALL) + b"\0" + len(body).to_bytes(4, "big") + body


def window_updates(size: int) -> bytes:
    """Return the frames that let the receiver send `size` more bytes."""
    return b"".join(_HEAD.pack(0, 4, _WINDOW_UPDATE, 0, call) + size.to_bytes(4, "big") for call in (0, CALL))


def parse(stream: bytes) -> tuple[list[PeerMessage], bytes]:
    """Return the messages of the complete frames in `stream`, and the incomplete frame at its end."""
    found: list[PeerMessage] = []
    at = 0
    while len(stream) - at >= HEAD_BYTES:
        high, low, kind, _, _ = _HEAD.unpack_from(stream, at)
        end = at + HEAD_BYTES + (high << 8 | low)
        if end > len(stream):
            break
        if kind == _DATA:
            found += decode_frame(stream[at + HEAD_BYTES + PREFIX_BYTES : end]).messages
        at = end
    return found, stream[at:]


def messages(stream: bytes) -> list[PeerMessage]:
    """Return the messages in `stream`, which must end with a complete frame."""
    found, rest = parse(stream)
    assert not rest, "the last frame is incomplete"
    return found
