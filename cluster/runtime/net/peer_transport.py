"""Messages between nodes: one gRPC stream per pair, ordered, with a session, and never in the sender's way.

**One stream per pair.** The node with the smaller id dials; both directions use that stream. The first
frame each way is a hello: protocol version, cluster, sender, receiver, and the session, which the dialer
draws anew for each stream and the other side echoes. A peer that does not fit is refused with one log line.
After it every frame carries the session and a sequence number; what is of another session or out of
sequence is dropped and ends the stream, so nothing of an older connection is ever believed. A newer stream
of the same peer replaces the older one.

**A node that was away** while a member came does not know it, and so does not dial it. If no other member is
left that could tell, the two would never meet. So the node with the larger id dials too, when there has been
no stream for a few seconds; and a node of this cluster is let in though we don't know it, unless we know that
it has left.

**Sending never blocks and may lose.** Raft tolerates loss. A message for a peer that is not connected,
blocked, or has too much queued is dropped and counted. What gathers in a turn of the loop goes into *one*
frame. A peer that stopped reading stops its link; then its queue fills up to its bounds and no further.

**Reconnecting.** A dead peer is dialed again after 50 ms, then up to 300 ms with jitter: a restarted peer is
back within a few hundred ms of listening. A hello that stays unanswered ends the attempt; a stream over which
nothing comes, not even the answer to a ping, ends within seconds.

**On the wire** it is gRPC (grpc_stream.py), and grpcio on the other side is served as well. The port is
shared with administration: a caller that asks for something else than this stream is passed on
(admin_proxy.py).

**TLS.** With an `identity` both sides show certificates (runtime/security/tls.py). A peer is believed to be
the node of its hello only if its certificate says so.

Left out: compression.
"""

import asyncio
import random
import socket
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node.native_handoff import HandedOffLink
from azimuth.cluster.runtime.net.admin_proxy import AdminPort
from azimuth.cluster.runtime.net.codec import (
    PROTOCOL_VERSION,
    Frame,
    Hello,
    ProtocolError,
    decode_frame,
    decode_message,
    encode_hello,
    frame_pieces,
    message_pieces,
)
from azimuth.cluster.runtime.net.grpc_connection import CallEnded, Wire
from azimuth.cluster.runtime.net.grpc_stream import FAILED_PRECONDITION, MessageStream, StreamState
from azimuth.cluster.runtime.net.listener import Listener, bind, listen
from azimuth.cluster.runtime.security.tls import ADMIN, Identity, Reloaded, identity, names_of
from azimuth.cluster.runtime.security.tls_layer import Tls, TlsLayer
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.types import Log, NodeId

PATH = "/azimuth.raft.Peer/Exchange"
GRPC_BYTES_MAX = 80 << 20
MESSAGE_BYTES_MAX = 76 << 20  # an entry of 64 MB and room to spare
FRAME_BYTES_MAX = 4 << 20  # no further message joins a frame of this size
QUEUE_BYTES_MAX = 16 << 20  # a message larger than a frame enters where a frame would fit
QUEUE_COUNT_MAX = 4096
BACKOFF_MIN_S = 0.05
BACKOFF_MAX_S = 0.3
REFUSED_BACKOFF_S = 2.0  # an operator has to change a configuration first
REQUEST_TIMEOUT_S = 10.0
HELLO_TIMEOUT_S = 3.0
FAREWELL_S = 1.0
AWAY_S = 3.0
STABLE_S = 1.0  # a stream that lived this long was a good one: dial again without back-off

# A caller that connects and says nothing holds a descriptor until its time is over; the log and clients
# need theirs. Nodes dial each other once, and once more before the old connection is known to be dead.
CONNECTIONS_A_PEER = 2
CONNECTIONS_BESIDE = 64  # for administration

OnMessages = Callable[[NodeId, Sequence[PeerMessage]], None]


class _Refused(Exception):
    """The other side is not the expected peer. The text says why."""


class Link:
    """One established stream to one peer, and a bounded queue."""

    def __init__(self, peer: NodeId, session: int, wire: Wire, on_frame_sent: Callable[[int], None]) -> None:
        self.peer = peer
        self.session = session
        self.wire = wire
        self.queued: deque[tuple[int, Sequence[bytes]]] = deque()  # size and pieces of each message
        self.queued_bytes = 0
        self._on_frame_sent = on_frame_sent
        self._sequence_out = 0
        self._sequence_in = 0
        self._is_woken = False
        self._say: Callable[[bytes], None] | None = None  # while it is lent
        self._call_soon = asyncio.get_running_loop().call_soon

    def push(self, *pieces: bytes) -> bool:
        """One message. False if there is no room."""
        if self._say is not None:
            self._say(b"".join(pieces))
            return True
        size = sum(map(len, pieces))
        room = QUEUE_BYTES_MAX - self.queued_bytes
        if len(self.queued) >= QUEUE_COUNT_MAX or room < min(size, FRAME_BYTES_MAX):
            return False
        self.queued.append((size, pieces))
        self.queued_bytes += size
        if not self._is_woken:
            self._is_woken = True
            self._call_soon(self.flush)
        return True

    def clear(self) -> int:
        """Drop what is queued; returns how many messages that were."""
        count = len(self.queued)
        self.queued.clear()
        self.queued_bytes = 0
        return count

    def flush(self) -> None:
        """Send what is queued, as far as the other side takes it."""
        self._is_woken = False
        while self.queued and self.wire.has_room:  # the room may be gone since we were woken
            frame = self.next_frame()
            self.wire.send(*frame)
            self._on_frame_sent(sum(map(len, frame)))

    def next_frame(self) -> list[bytes]:
        """Everything queued, within a frame's size."""
        size, message = self.queued.popleft()
        messages = [message]
        while self.queued and size + self.queued[0][0] <= FRAME_BYTES_MAX:
            more, message = self.queued.popleft()
            size += more
            messages.append(message)
        self.queued_bytes -= size
        self._sequence_out += 1
        return frame_pieces(self.session, self._sequence_out, messages)

    def hand_off(self, reclaim: Callable[[], None], say: Callable[[bytes], None]) -> HandedOffLink | None:
        """As `Link` of cluster/node/native_handoff.py."""
        handed_off = None if self.queued else self.wire.hand_off(reclaim)
        if handed_off is None:
            return None
        self._say = say
        socket_, tls, (call, *windows) = handed_off
        return HandedOffLink(
            socket_, tls, call, self.session, self._sequence_out, self._sequence_in, *windows
        )

    def resume(self, handed_off: HandedOffLink, unread: bytes, unsent: bytes) -> None:
        self._say = None
        self._sequence_out, self._sequence_in = handed_off.said, handed_off.heard
        self.wire.resume(StreamState(handed_off.call, *handed_off[6:]), unread, unsent)

    def accepts(self, frame: Frame) -> bool:
        """Whether the frame is the next one of this session. If not, the stream is not to be trusted."""
        self._sequence_in += 1
        return frame.session == self.session and frame.sequence == self._sequence_in and frame.hello is None


async def _connect(wire: Wire, host: str, port: int, tls: Tls | None) -> None:
    """Raises OSError."""
    loop = asyncio.get_running_loop()
    if tls is None:
        await loop.create_connection(lambda: wire, host, port)
        return
    family, kind, protocol, _, address = (await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM))[0]
    connection = socket.socket(family, kind, protocol)
    try:
        connection.setblocking(False)
        await loop.sock_connect(connection, address)
        await tls.shake_hands(connection)
        await loop.create_connection(lambda: TlsLayer(tls, wire), sock=connection)
    except BaseException:
        connection.close()
        raise


class PeerTransport:
    """All streams of one node, and the port where they arrive.

    `on_messages(peer, messages)` is called on the loop, in the order in which the peer sent. If it raises,
    that is our bug and goes to the loop's exception handler.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        cluster_id: str,
        listen: tuple[str, int],
        peers: Mapping[NodeId, str],
        on_messages: OnMessages,
        log: Log,
        identity: Identity | None = None,
    ) -> None:
        """`identity`: this node's; None: nothing is encrypted, and every peer is trusted."""
        assert node_id not in peers
        self._identity = identity
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._listen = listen
        self._peers = dict(peers)
        self._wanted = frozenset(peers)
        self._on_messages = on_messages
        self._log = log
        self._links: dict[NodeId, Link] = {}
        self._blocked: frozenset[NodeId] = frozenset()
        self._bound: socket.socket | None = None
        self._listener: Listener | None = None
        self._administration: AdminPort | None = None
        self._arrived: set[asyncio.Task[None]] = set()  # connections that others opened
        self._dialers: dict[NodeId, asyncio.Task[None]] = {}
        self.on_part: Callable[[NodeId], None] = lambda peer: None  # it is saying something large
        self.on_linked: Callable[[NodeId], None] = lambda peer: None  # there is a new link to it
        self.on_unlinked: Callable[[NodeId], None] = lambda peer: None
        self._complaints: dict[str, str] = {}  # peer or address -> what was last logged about it
        self._gone: set[NodeId] = set()  # peers that left
        self._dismissed: set[asyncio.Task[None]] = set()  # their dialers
        self._closing = self._started = False
        self.port = listen[1]
        self.counters = {
            "messages_sent": 0,
            "messages_received": 0,
            "messages_dropped": 0,  # not connected, blocked, queue full, too large
            "frames_sent": 0,
            "frames_received": 0,
            "frames_ignored": 0,  # of another session, out of sequence, or from a blocked peer
            "bytes_sent": 0,
            "bytes_received": 0,
            "connects": 0,
            "refusals": 0,
        }

    def bind(self) -> None:
        """Take the address; no caller is answered yet. Raises ConfigError if it cannot be had. `port` is the
        real one afterwards, if 0 was asked for."""
        try:
            self._bound = bind(*self._listen)
            listen(self._bound)
        except ConfigError as error:
            raise ConfigError(f"{error} (for other nodes)") from None
        self.port = self._bound.getsockname()[1]

    async def start(self, administration: AdminPort | None = None) -> None:
        """Answer and dial; binds first if that was not done. `administration` is started and closed here;
        without it only nodes are served. Raises ConfigError."""
        if self._bound is None:
            self.bind()
        assert self._bound is not None
        if administration is not None:
            await administration.start()
            self._administration = administration
        own = self._identity
        context = None if own is None else Reloaded(own, own.peer_port, self._log)
        self._listener = Listener(self._bound, self._make_wire, self._crowded, context, self._log)
        self._started = True
        self._dial_peers()

    async def close(self) -> None:
        """End all streams and stop listening. Nothing is delivered afterwards, no task remains.
        Idempotent."""
        self._closing = True
        if self._listener is not None:
            self._listener.close()
        elif self._bound is not None:
            self._bound.close()
        tasks = [*self._dialers.values(), *self._arrived, *self._dismissed]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._dialers.clear()
        if self._administration is not None:
            await self._administration.close()
        self._links.clear()

    def set_peers(self, peers: Mapping[NodeId, str]) -> None:
        """Sets the peers and their addresses. A removed peer is still sent what is queued for
        it, then cut off, and refused."""
        for peer in sorted(self._peers.keys() - peers.keys()):
            asyncio.get_running_loop().call_later(FAREWELL_S, self._dismiss, peer)
        self._wanted = frozenset(peers)
        self._gone -= self._wanted
        self._peers.update(peers)
        if self._started and not self._closing:
            self._dial_peers()

    def _dismiss(self, peer: NodeId) -> None:
        if peer in self._wanted or peer not in self._peers or self._closing:
            return
        del self._peers[peer]
        self._gone.add(peer)
        dialer, link = self._dialers.pop(peer, None), self._links.get(peer)
        if dialer is not None:
            self._dismissed.add(dialer)
            dialer.add_done_callback(self._dismissed.discard)
            dialer.cancel()
        if link is not None:
            link.wire.close()

    def _dial_peers(self) -> None:
        for peer in sorted(self._peers):
            if peer not in self._dialers:
                self._dialers[peer] = asyncio.create_task(self._dial_forever(peer), name=f"dial {peer}")

    def send(self, to: NodeId, message: PeerMessage) -> None:
        """Queue it, or drop it. Never blocks, never raises."""
        link = self._links.get(to)
        if link is None or to in self._blocked:
            self.counters["messages_dropped"] += 1
            return
        pieces = message_pieces(message)
        if (size := sum(map(len, pieces))) > MESSAGE_BYTES_MAX:
            self._log.error("peer_message_too_large", peer=to, bytes=size)
        elif link.push(*pieces):
            if isinstance(message, Gossip) and message.grace_us:
                link.flush()  # the end of this turn would be too late
            self.counters["messages_sent"] += 1
            return
        self.counters["messages_dropped"] += 1

    def admits(self, context: Any) -> bool:
        """May the caller administer this node? The command line and this cluster's nodes may."""
        own, administration = self._identity, self._administration
        if own is None:
            return True
        assert administration is not None
        return own.is_one_of(administration.caller_names(context), [ADMIN, self._node_id, *self._peers])

    def caller(self, context: Any) -> dict[str, str]:
        """Describes the caller, for logs."""
        return {} if self._administration is None else self._administration.caller(context)

    def set_blocked(self, nodes: set[NodeId]) -> None:
        """Fault injection: from now on drop everything from and to exactly these, what is queued for them
        included."""
        for handed_off in self._links.values():
            if handed_off.wire.reclaim is not None:
                handed_off.wire.reclaim()
        self._blocked = frozenset(nodes)
        for node in sorted(nodes):
            link = self._links.get(node)
            if link is not None:
                self.counters["messages_dropped"] += link.clear()

    def link(self, peer: NodeId) -> Link | None:
        return None if peer in self._blocked else self._links.get(peer)

    def connected(self, peer: NodeId) -> bool:
        return peer in self._links and peer not in self._blocked

    # The dialing side

    async def _dial_forever(self, peer: NodeId) -> None:
        """Keep one stream to `peer`, until cancelled."""
        loop = asyncio.get_running_loop()
        backoff = BACKOFF_MIN_S
        while True:
            if peer < self._node_id:
                await asyncio.sleep(AWAY_S * random.uniform(0.75, 1.25))
                if peer in self._links:
                    continue
            started = loop.time()
            try:
                await self._dial(peer)
                if loop.time() - started > STABLE_S:
                    backoff = BACKOFF_MIN_S
            except _Refused as error:
                self._complain(peer, "peer_refused_us", str(error))
                backoff = REFUSED_BACKOFF_S
            except ConfigError as error:  # our certificate is being replaced, or is gone
                self._complain(peer, "peer_not_called", str(error))
            except (OSError, TimeoutError, CallEnded, ProtocolError) as error:
                self._log.debug("peer_unreachable", peer=peer, error=f"{type(error).__name__} {error}")
            await asyncio.sleep(backoff * random.uniform(0.75, 1.25))
            backoff = min(backoff * 2, BACKOFF_MAX_S)

    async def _dial(self, peer: NodeId) -> None:
        """One stream, from its hello to its end. Raises OSError, TimeoutError, CallEnded, ProtocolError,
        ConfigError, _Refused."""
        session = random.SystemRandom().getrandbits(62)
        address, own = self._peers[peer], self._identity
        host, _, port = address.rpartition(":")
        scheme, context, name = "http", None, None
        if own is not None:
            scheme, context, name = "https", own.peer_caller(), identity(self._cluster_id, peer)
        wire = Wire(MessageStream(PATH, GRPC_BYTES_MAX, authority=name or address, scheme=scheme))
        async with asyncio.timeout(HELLO_TIMEOUT_S):
            await _connect(wire, host.strip("[]"), int(port), None if context is None else Tls(context, name))
        try:
            wire.send(self._hello(peer, session))
            async with asyncio.timeout(HELLO_TIMEOUT_S):
                answer = await wire.first_message()
            self._check_hello(decode_frame(answer), peer, session)
            await self._run(peer, session, wire)
        except CallEnded as error:
            if error.status.code == FAILED_PRECONDITION:
                raise _Refused(error.status.details or "no reason given") from None
            raise
        finally:
            wire.close()

    # The listening side

    def _make_wire(self) -> Wire:
        return Wire(MessageStream(PATH, GRPC_BYTES_MAX), self._on_arrival)

    def _crowded(self, _: str, arriving: int, __: int) -> str:
        is_full = arriving + len(self._arrived) >= CONNECTIONS_A_PEER * len(self._peers) + CONNECTIONS_BESIDE
        return "too many connections" if is_full else ""

    def _on_arrival(self, wire: Wire) -> None:
        if self._closing or self._crowded("", 0, 0):
            wire.abort()
            return
        task = asyncio.create_task(self._receive(wire), name=f"peer port {wire.host}")
        self._arrived.add(task)
        task.add_done_callback(self._on_departure)

    def _on_departure(self, task: asyncio.Task[None]) -> None:
        self._arrived.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._report_bug(error)

    async def _receive(self, wire: Wire) -> None:
        """One incoming connection, from its first request to its end."""
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                is_for_us = await wire.called()
            if is_for_us:
                await self._exchange(wire)
            elif self._administration is not None:
                await self._administration.pass_on(wire.transport, wire.heard, names_of(wire.transport))
            else:
                wire.abort()
        except (TimeoutError, CallEnded) as error:
            self._log.debug("peer_gone", peer=wire.host, error=f"{type(error).__name__} {error}")
        finally:
            wire.close()

    async def _exchange(self, wire: Wire) -> None:
        """The stream of a peer. Raises TimeoutError, CallEnded."""
        try:
            async with asyncio.timeout(HELLO_TIMEOUT_S):
                hello = self._welcome(decode_frame(await wire.first_message()))
            peer = hello.from_node
            if self._identity is not None and not self._identity.is_one_of(names_of(wire.transport), [peer]):
                raise _Refused(f"the certificate is not that of {peer} of this cluster")
        except (ProtocolError, _Refused) as error:
            self.counters["refusals"] += 1
            self._complain(wire.host, "peer_refused", str(error))
            wire.close(FAILED_PRECONDITION, str(error))
            return
        wire.send(self._hello(peer, hello.session))
        await self._run(peer, hello.session, wire)

    def _welcome(self, frame: Frame) -> Hello:
        """The hello of a peer that may dial us. Raises ProtocolError, _Refused."""
        hello = frame.hello
        if hello is None:
            raise ProtocolError("the first frame is no hello")
        self._check_hello(frame, hello.from_node, hello.session)
        if hello.from_node in self._gone or hello.from_node == self._node_id:
            raise _Refused(f"{hello.from_node} is not a node of this cluster any more")
        return hello

    # Both sides

    def _hello(self, peer: NodeId, session: int) -> bytes:
        return encode_hello(Hello(PROTOCOL_VERSION, self._cluster_id, self._node_id, peer, session))

    def _check_hello(self, frame: Frame, peer: NodeId, session: int) -> None:
        """Raises ProtocolError, _Refused."""
        hello = frame.hello
        if hello is None or frame.messages or frame.sequence != 0:
            raise ProtocolError("the first frame is no hello")
        if hello.protocol_version != PROTOCOL_VERSION:
            raise _Refused(
                f"{peer} speaks protocol {hello.protocol_version}, {self._node_id} {PROTOCOL_VERSION}"
            )
        if hello.cluster_id != self._cluster_id:
            raise _Refused(f"{peer} is of cluster {hello.cluster_id}, {self._node_id} of {self._cluster_id}")
        if hello.to_node != self._node_id:
            raise _Refused(f"{peer} wants to talk to {hello.to_node}, this is {self._node_id}")
        if hello.from_node != peer or hello.session != session or frame.session != session:
            raise _Refused(f"{hello.from_node} answered in place of {peer}, or in another session")

    async def _run(self, peer: NodeId, session: int, wire: Wire) -> None:
        """Use an established stream until either side ends it. Only the newest link of a peer counts."""
        link = Link(peer, session, wire, self._on_frame_sent)
        older = self._links.get(peer)
        if older is not None:
            older.wire.close()
        self._links[peer] = link
        wire.on_part = partial(self.on_part, peer)
        self.on_linked(peer)
        self._complaints.pop(peer, None)
        self.counters["connects"] += 1
        self._log.info("peer_connected", peer=peer)
        try:
            wire.listen(lambda data: self._on_data(link, data), link.flush)
            await wire.ended.wait()
        finally:
            if self._links.get(peer) is link:
                del self._links[peer]
                self.on_unlinked(peer)
            self.counters["messages_dropped"] += len(link.queued)
            if not self._closing:
                self._log.info("peer_disconnected", peer=peer, reason=wire.reason)

    def _on_data(self, link: Link, data: bytes) -> None:
        counters = self.counters
        counters["frames_received"] += 1
        counters["bytes_received"] += len(data)
        try:
            frame = decode_frame(data)
        except ProtocolError as error:
            counters["frames_ignored"] += 1
            self._complain(link.peer, "peer_broke_protocol", str(error))
            link.wire.close()
            return
        if link.wire.ended.is_set() or self._closing or not link.accepts(frame):
            counters["frames_ignored"] += 1
            link.wire.close()
            return
        if link.peer in self._blocked:
            counters["frames_ignored"] += 1
            return
        counters["messages_received"] += len(frame.messages)
        try:
            self._on_messages(link.peer, frame.messages)
        except Exception as error:
            self._report_bug(error)

    def count(self, sent: int, received: int) -> None:
        self.counters["bytes_sent"] += sent
        self.counters["bytes_received"] += received

    def deliver(self, peer: NodeId, data: bytes) -> None:
        """A message that came over a link which is lent."""
        try:
            self._on_messages(peer, [decode_message(data)])
        except ProtocolError as error:
            self._complain(peer, "peer_broke_protocol", str(error))

    def _on_frame_sent(self, size: int) -> None:
        self.counters["frames_sent"] += 1
        self.counters["bytes_sent"] += size

    def _report_bug(self, error: BaseException) -> None:
        context = {"message": "handling a peer's messages failed", "exception": error}
        asyncio.get_running_loop().call_exception_handler(context)

    def _complain(self, peer: str, event: str, reason: str) -> None:
        """One log line for each new reason, not one for each attempt."""
        if self._complaints.get(peer) != reason:
            self._complaints[peer] = reason
            self._log.warning(event, peer=peer, reason=reason)
