"""Messages between nodes: one ordered gRPC stream per pair of nodes, with non-blocking sends.

**One stream per pair.** The node with the smaller id dials, and both directions use that stream. The first
frame each way is a hello: protocol version, cluster, sender, receiver, session and version. The dialer
picks a random session for each stream, and the other side echoes it. A peer whose hello does not match is
refused with one log line. Every later frame carries the session and a sequence number. A frame from another
session or out of sequence is dropped and ends the stream, so data from an older connection is never accepted.
A newer stream from the same peer replaces the older stream.

**Unknown members.** A node that was down while a member joined does not know that member and does not dial
it. If no other member is left to inform the node, the two would never connect. So the node with the larger id
also dials after a few seconds without a stream. An unknown node of this cluster is accepted, unless it is
known to have left.

**Sending never blocks and may drop.** Raft tolerates loss. A message for a peer that is disconnected, blocked
or has a full queue is dropped and counted. All messages from one turn of the loop go into *one* frame. If a
peer stops reading, its queue fills up to its limits and no further.

**Reconnecting.** A dead peer is redialed after 50 ms, backing off to 300 ms with jitter, so a restarted peer
is connected within a few hundred ms. An unanswered hello ends the attempt. A stream that receives nothing,
not even the answer to a ping, ends within seconds. Name lookups have no timeout (resolver.py).

**Wire format.** The protocol is gRPC (grpc_stream.py) and works with grpcio on the other side. The port is
shared with administration: calls to other services are proxied (admin_proxy.py).

**TLS.** With an `identity`, both sides present certificates (system/security/tls.py). A peer's certificate
must name the node that its hello claims to be.

Not implemented: compression.
"""

import asyncio
import random
import socket
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.clients.client_errors import ClientErrors
from azimuth.cluster.front.native.log import HandedOffLink
from azimuth.cluster.node.host import Handshake
from azimuth.cluster.raft.config import LeaseTiming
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
from azimuth.cluster.runtime.net.grpc_stream import FAILED_PRECONDITION, MessageStream, Received, StreamState
from azimuth.cluster.runtime.net.listener import Listener, bind, listen
from azimuth.cluster.runtime.net.resolver import Resolver
from azimuth.cluster.runtime.net.tls_layer import Tls, TlsLayer
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.system.security.tls import ADMIN, Identity, Reloaded, identity, names_of
from azimuth.cluster.types import Log, NodeId, Subscribers
from azimuth.cluster.version import OLDEST_VERSION, too_old

HOLDS_SHARED_STATE = False

PATH = "/azimuth.raft.Peer/Exchange"
GRPC_BYTES_MAX = 80 << 20
MESSAGE_BYTES_MAX = 76 << 20  # an entry of 72 MB (ENTRY_BYTES_MAX) plus a margin
FRAME_BYTES_MAX = 4 << 20  # messages are batched into a frame up to this size
NATIVE_MESSAGE_BYTES_MAX = 1000 << 10  # the C extension cannot split a message over HTTP/2 frames
QUEUE_BYTES_MAX = 16 << 20  # a message larger than a frame is accepted if a frame would fit
QUEUE_COUNT_MAX = 4096
BACKOFF_MIN_S = 0.05
BACKOFF_MAX_S = 0.3
REFUSED_BACKOFF_S = 2.0  # an operator has to change a configuration first
REQUEST_TIMEOUT_S = 10.0
HELLO_TIMEOUT_S = 3.0
FAREWELL_S = 1.0
AWAY_S = 3.0
STABLE_S = 1.0  # a stream that lasted this long resets the backoff

# A silent caller holds a descriptor until it times out, and the WAL and clients need descriptors too. Each
# peer needs one connection, and a second until the old connection is known to be dead.
CONNECTIONS_A_PEER = 2
CONNECTIONS_BESIDE = 64  # for administration
WARNINGS_BESIDE = 1024  # addresses of refused callers that are remembered

OnMessages = Callable[[NodeId, Sequence[PeerMessage]], None]


class HandshakeOwner(Protocol):
    """The node, which supplies the version and the token of its hellos, and receives those of its peers."""

    @property
    def handshake(self) -> Handshake: ...

    def on_handshake(self, peer: NodeId, handshake: Handshake) -> None: ...


class _Refused(Exception):
    """The error for a handshake with an unexpected peer. The message gives the reason."""


class Link:
    """An established gRPC stream to one peer, with a bounded queue of outgoing messages."""

    def __init__(
        self,
        peer: NodeId,
        session: int,
        wire: Wire,
        on_frame_sent: Callable[[int], None],
        queue_bytes_max: int = QUEUE_BYTES_MAX,
    ) -> None:
        self._queue_bytes_max = queue_bytes_max
        self.peer = peer
        self.session = session
        self.wire = wire
        self.queued: deque[tuple[int, Sequence[bytes]]] = deque()  # size and pieces of each message
        self.queued_bytes = 0
        self._on_frame_sent = on_frame_sent
        self._sequence_out = 0
        self._sequence_in = 0
        self._is_woken = False
        self._send_native: Callable[[bytes], None] | None = (
            None  # sends through the C extension during a handoff
        )
        self._call_soon = asyncio.get_running_loop().call_soon

    def push(self, *pieces: bytes, is_urgent: bool = False) -> bool:
        """Queue one message for sending. Returns False if the queue is full. During a handoff, an urgent
        message passes those that wait for the connection to come back."""
        size = sum(map(len, pieces))
        if (
            self._send_native is not None
            and size <= NATIVE_MESSAGE_BYTES_MAX
            and (is_urgent or not self.queued)
        ):
            self._send_native(b"".join(pieces))
            return True
        free_bytes = self._queue_bytes_max - self.queued_bytes
        if len(self.queued) >= QUEUE_COUNT_MAX or free_bytes < min(size, FRAME_BYTES_MAX):
            return False
        self.queued.append((size, pieces))
        self.queued_bytes += size
        if not self._is_woken:
            self._is_woken = True
            self._call_soon(self._reclaim_and_flush)
        return True

    def _reclaim_and_flush(self) -> None:
        """Send the queued messages. If the C extension has the connection, take it back first."""
        self._is_woken = False
        if self.queued and self.wire.reclaim is not None:
            self.wire.reclaim()
        self.flush()

    def clear(self) -> int:
        """Drop all queued messages and return their number."""
        count = len(self.queued)
        self.queued.clear()
        self.queued_bytes = 0
        return count

    def flush(self) -> None:
        """Send queued messages until the queue is empty or the connection applies backpressure."""
        while self.queued and self._send_native is None and self.wire.has_room:
            frame = self.next_frame()
            self.wire.send(*frame)
            self._on_frame_sent(sum(map(len, frame)))

    def next_frame(self) -> list[bytes]:
        """Dequeue messages totalling up to FRAME_BYTES_MAX, but at least one, and return them encoded as one
        frame."""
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
        """Transfer this peer connection to the C extension until `resume` is called.

        Returns the socket and its protocol state, or None if messages are queued or in flight.

        While the extension has the connection, Python sends its own messages through the callback
        `say(data)`. Python calls `reclaim()` when it needs the connection back, such as for a large message.
        """
        handed_off = None if self.queued else self.wire.hand_off(reclaim)
        if handed_off is None:
            return None
        self._send_native = say
        socket_, tls, (call, *windows) = handed_off
        return HandedOffLink(
            socket_, tls, call, self.session, self._sequence_out, self._sequence_in, *windows
        )

    def resume(self, handed_off: HandedOffLink, unread: bytes, unsent: bytes) -> None:
        self._send_native = None
        self._sequence_out, self._sequence_in = handed_off.frames_sent, handed_off.frames_received
        windows = handed_off.call_window, handed_off.connection_window
        self.wire.resume(StreamState(handed_off.call, *windows, handed_off.taken), unread, unsent)

    def accepts(self, frame: Frame) -> bool:
        """Return whether `frame` has this connection's session id and the next sequence number. Also advances
        the expected sequence number. If the result is False, the caller must close the stream."""
        self._sequence_in += 1
        return frame.session == self.session and frame.sequence == self._sequence_in and frame.hello is None


async def _attach(wire: Wire, connection: socket.socket, tls: Tls | None) -> None:
    """Make `wire` use the connected socket, after a TLS handshake if `tls` is given. Raises OSError, and then
    closes the socket."""
    try:
        async with asyncio.timeout(HELLO_TIMEOUT_S):
            if tls is not None:
                await tls.handshake(connection)
            protocol = wire if tls is None else TlsLayer(tls, wire)
            await asyncio.get_running_loop().create_connection(lambda: protocol, sock=connection)
    except BaseException:
        connection.close()
        raise


def _host_and_port(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


class PeerTransport:
    """The network transport between one node and all other nodes: a listener, and one gRPC stream per peer.

    `on_messages(peer, messages)` receives incoming messages on the event loop, in the order sent. Its
    exceptions are bugs and go to the loop's exception handler.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        cluster_id: str,
        listen: tuple[str, int],
        peers: Mapping[NodeId, str],
        on_messages: OnMessages,
        founder_id: Callable[[], int],
        check_founder: Callable[[NodeId, int], str],
        log: Log,
        identity: Identity | None = None,
        errors: ClientErrors | None = None,
        queue_bytes_max: int = QUEUE_BYTES_MAX,
    ) -> None:
        """Create the transport between this node and its peers. `identity` holds the node's TLS certificates.
        If it is None, nothing is encrypted and every peer is trusted.

        `founder_id` returns this node's founder id. `check_founder(peer, id)` returns why a peer with that
        founder id is refused, or "" (storage/shard_history.py). `errors` contains the bugs that affect only
        one connection; without it they are fatal. `queue_bytes_max` may lower the limit of each peer's queue.
        """
        assert node_id not in peers
        self._queue_bytes_max = min(queue_bytes_max, QUEUE_BYTES_MAX)
        self._identity = identity
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._listen = listen
        self._peers = dict(peers)
        self._wanted = frozenset(peers)
        self._on_messages = on_messages
        self._log = log
        self._errors = errors or ClientErrors(log, contains=False)
        self.resolver = Resolver(log)  # of the nodes' hosts; the node's other connections share it
        self._links: dict[NodeId, Link] = {}
        self._blocked: frozenset[NodeId] = frozenset()
        self._bound: socket.socket | None = None
        self._listener: Listener | None = None
        self._administration: AdminPort | None = None
        self._arrived: set[asyncio.Task[None]] = set()  # tasks of incoming connections
        self._dialers: dict[NodeId, asyncio.Task[None]] = {}
        self.on_part = Subscribers[[NodeId]]()  # part of a large message has arrived
        self._founder_id = founder_id
        self._check_founder = check_founder
        self.announced = ("", 0)  # this node's announce_host and announce_port, sent in every hello
        self.platform = ""  # of this node's engine, sent in every hello; "" if it has none
        self.handshake_owner: HandshakeOwner | None = None  # the node is created after the port is bound
        self.on_announced = Subscribers[[NodeId, str, int]]()
        self.on_linked = Subscribers[[NodeId]]()  # a new link to the peer is up
        self.on_unlinked = Subscribers[[NodeId]]()
        self._last_warnings: dict[str, str] = {}  # the last reason logged, by peer or address
        self._gone: set[NodeId] = set()  # peers that left
        self._dismissed: set[asyncio.Task[None]] = set()  # the cancelled dialers of those peers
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

    def bind(self, address: str = "") -> None:
        """Bind the port for node-to-node traffic, without accepting connections yet. Also stores the bound
        port number in `self.port`. `address` is the IP address of the host to listen on, if the caller has
        looked it up. Raises ConfigError if the address is unavailable."""
        host, port = self._listen
        try:
            self._bound = bind(address or host, port)
            listen(self._bound)
        except ConfigError as error:
            raise ConfigError(f"{error} (for other nodes)") from None
        self.port = self._bound.getsockname()[1]

    async def start(self, administration: AdminPort | None = None) -> None:
        """Start accepting connections from peers, and start connecting to them. Binds the port first if
        necessary. Raises ConfigError.

        `administration` is an optional admin gRPC server that shares the port. This transport starts and
        closes that server.
        """
        await self.listen(administration)
        self._started = True
        self._dial_peers()

    async def listen(self, administration: AdminPort | None) -> None:
        """Accept administrative calls, and pass them to `administration`, which replaces any earlier server.
        Peers are refused until `start`. Binds the port first if necessary. Raises ConfigError."""
        if self._bound is None:
            self.bind()
        assert self._bound is not None
        earlier, self._administration = self._administration, None
        if earlier is not None:
            await earlier.close()
        if administration is not None:
            await administration.start()
            self._administration = administration
        if self._listener is None:
            own = self._identity
            context = None if own is None else Reloaded(own, own.peer_port, self._log)
            self._listener = Listener(self._bound, self._make_wire, self._crowded, context, self._log)

    async def close(self) -> None:
        """Close all streams and stop listening. Afterwards no message is delivered and no task remains.
        Idempotent."""
        self._closing = True
        self.resolver.keep_only(())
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
        """Set the peers and their addresses. A removed peer still gets its queued messages, and is then
        disconnected and refused."""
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
        self.resolver.keep_only({_host_and_port(address)[0] for address in self._peers.values()})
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
        """Queue `message` for peer `to`, or drop it if that is not possible. Never blocks or raises."""
        link = self._links.get(to)
        if link is None or to in self._blocked:
            self.counters["messages_dropped"] += 1
            return
        pieces, asks_for_grace = message_pieces(message), isinstance(message, Gossip) and message.grace_us > 0
        if (size := sum(map(len, pieces))) > MESSAGE_BYTES_MAX:
            self._log.error("peer_message_too_large", peer=to, bytes=size)
        elif link.push(*pieces, is_urgent=asks_for_grace):
            if asks_for_grace:
                link.flush()  # the end of this turn would be too late
            self.counters["messages_sent"] += 1
            return
        self.counters["messages_dropped"] += 1

    def admits(self, context: Any) -> bool:
        """Return whether the caller of a gRPC request may administer this node. With TLS, the caller needs
        the certificate of this cluster's administrator or of one of its nodes. Without TLS, every caller
        may."""
        own, administration = self._identity, self._administration
        if own is None:
            return True
        assert administration is not None
        return own.is_one_of(administration.caller_names(context), [ADMIN, self._node_id, *self._peers])

    def caller(self, context: Any) -> dict[str, str]:
        """Return the caller's address and certificate names, for logs."""
        return {} if self._administration is None else self._administration.caller(context)

    def set_blocked(self, nodes: set[NodeId]) -> None:
        """Drop all messages to and from `nodes`, including queued messages, for fault injection. Nodes that
        were blocked before and are not in `nodes` are unblocked."""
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
        """Keep a stream to `peer` open, redialing with backoff, until cancelled."""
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
                self._warn_once(peer, "peer_refused_us", str(error))
                backoff = REFUSED_BACKOFF_S
            except ConfigError as error:  # this node's certificate is missing or being replaced
                self._warn_once(peer, "peer_not_called", str(error))
            except (OSError, TimeoutError, CallEnded, ProtocolError) as error:
                if peer not in self._links and peer not in self._last_warnings:  # once for each outage
                    self._warn_once(peer, "peer_unreachable", str(error) or "no answer")
            except Exception as error:
                try:
                    self._errors.record(error, 0, peer)
                except Exception:
                    self._report_bug(error)  # nothing awaits this task
            await asyncio.sleep(backoff * random.uniform(0.75, 1.25))
            backoff = min(backoff * 2, BACKOFF_MAX_S)

    async def open_socket(self, peer: NodeId, host: str, port: int) -> socket.socket:
        """Open a TCP connection to `peer`. Fault injection replaces this method to insert its proxy."""
        return await self.resolver.connect(host, port)

    async def _dial(self, peer: NodeId) -> None:
        """Connect to `peer`, exchange handshake messages, and run the stream until it ends. Raises OSError,
        TimeoutError, CallEnded, ProtocolError, ConfigError or _Refused."""
        session = random.SystemRandom().getrandbits(62)
        address, own = self._peers[peer], self._identity
        scheme, context, name = "http", None, None
        if own is not None:
            scheme, context, name = "https", own.peer_caller(), identity(self._cluster_id, peer)
        wire = Wire(
            MessageStream(PATH, GRPC_BYTES_MAX, authority=name or address, scheme=scheme), self._errors
        )
        tls = None if context is None else Tls(context, name)
        await _attach(wire, await self.open_socket(peer, *_host_and_port(address)), tls)
        try:
            wire.send(self._hello(peer, session))
            async with asyncio.timeout(HELLO_TIMEOUT_S):
                answer = await wire.first_message()
            await self._run(self._check_hello(decode_frame(answer), peer, session), wire)
        except CallEnded as error:
            if error.status.code == FAILED_PRECONDITION:
                raise _Refused(error.status.details or "no reason given") from None
            raise
        finally:
            wire.close()

    # The listening side

    def _make_wire(self) -> Wire:
        return Wire(MessageStream(PATH, GRPC_BYTES_MAX), self._errors, self._on_arrival)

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
        """Serve an incoming connection until it ends. A peer's message stream is handled here. Any other gRPC
        request is proxied to the admin server."""
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                is_for_us = await wire.called()
            if is_for_us and self._started:
                await self._exchange(wire)
            elif not is_for_us and self._administration is not None:
                await self._administration.pass_on(wire.transport, wire.received, names_of(wire.transport))
            else:
                wire.abort()
        except (TimeoutError, CallEnded) as error:
            self._log.debug("peer_gone", peer=wire.host, error=f"{type(error).__name__} {error}")
        except Exception as error:
            wire.on_internal_error(error)
        finally:
            wire.close()

    async def _exchange(self, wire: Wire) -> None:
        """Validate and answer the handshake of a peer that has connected, then run its message stream until
        it ends. Raises TimeoutError or CallEnded."""
        try:
            async with asyncio.timeout(HELLO_TIMEOUT_S):
                hello = self._accept_hello(decode_frame(await wire.first_message()))
            peer = hello.from_node
            if self._identity is not None and not self._identity.is_one_of(names_of(wire.transport), [peer]):
                raise _Refused(f"the certificate is not that of {peer} of this cluster")
        except (ProtocolError, _Refused) as error:
            self.counters["refusals"] += 1
            self._warn_once(wire.host, "peer_refused", str(error))
            wire.close(FAILED_PRECONDITION, str(error))
            return
        wire.send(self._hello(peer, hello.session))
        await self._run(hello, wire)

    def _accept_hello(self, frame: Frame) -> Hello:
        """Return the handshake message in `frame` if its sender may connect to this node. Raises
        ProtocolError or _Refused otherwise."""
        hello = frame.hello
        if hello is None:
            raise ProtocolError("the first frame is not a hello")
        self._check_hello(frame, hello.from_node, hello.session)
        if hello.from_node in self._gone or hello.from_node == self._node_id:
            raise _Refused(f"{hello.from_node} is not a node of this cluster any more")
        return hello

    # Both sides

    def _hello(self, peer: NodeId, session: int) -> bytes:
        own = Handshake() if self.handshake_owner is None else self.handshake_owner.handshake
        lease_ms, heartbeat_ms = own.timing
        hello = Hello(
            PROTOCOL_VERSION,
            self._cluster_id,
            self._node_id,
            peer,
            session,
            self._founder_id(),
            *self.announced,
            node_token=own.node_token,
            version=own.version,
            lease_ms=lease_ms,
            heartbeat_ms=heartbeat_ms,
            disk_states=own.disk_states,
            platform=self.platform,
        )
        return encode_hello(hello)

    def _check_hello(self, frame: Frame, peer: NodeId, session: int) -> Hello:
        """Validate a peer's handshake message, and return it.

        Raises ProtocolError if `frame` is not a handshake. Raises _Refused if the protocol version, cluster
        id, node ids or session id are wrong. Also raises _Refused if the peer is too old, if the two
        nodes' Raft logs come from separate bootstraps of the shard, or if their engines would compute
        different floats from the same log.
        """
        hello = frame.hello
        if hello is None or frame.messages or frame.sequence != 0:
            raise ProtocolError("the first frame is not a hello")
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
        if hello.version < OLDEST_VERSION:
            raise _Refused(too_old(peer))
        if len({self.platform, hello.platform} - {""}) > 1 and shard_of(peer) == shard_of(self._node_id):
            raise _Refused(
                f"{peer} runs on {hello.platform} and {self._node_id} on {self.platform}, so they could "
                "compute different floats: run all nodes of a shard on one platform"
            )
        if reason := self._check_founder(peer, hello.founder_id):
            raise _Refused(reason)
        return hello

    async def _run(self, hello: Hello, wire: Wire) -> None:
        """Receive messages from the peer that has sent `hello`, until the stream ends. Any older connection
        to that peer is closed first."""
        peer = hello.from_node
        if self.handshake_owner is not None:
            timing = LeaseTiming(hello.lease_ms, hello.heartbeat_ms)
            handshake = Handshake(hello.version, hello.node_token, timing, hello.disk_states)
            self.handshake_owner.on_handshake(peer, handshake)
        self.on_announced.notify(peer, hello.announce_host, hello.announce_port)
        link = Link(peer, hello.session, wire, self._on_frame_sent, self._queue_bytes_max)
        older = self._links.get(peer)
        if older is not None:
            older.wire.close()
        self._links[peer] = link
        wire.on_part.add(partial(self.on_part.notify, peer))
        self.on_linked.notify(peer)
        self._last_warnings.pop(peer, None)
        self.counters["connects"] += 1
        self._log.info("peer_connected", peer=peer)
        try:
            wire.listen(lambda data: self._on_data(link, data), link.flush)
            await wire.ended.wait()
        finally:
            if self._links.get(peer) is link:
                del self._links[peer]
                self.on_unlinked.notify(peer)
            self.counters["messages_dropped"] += link.clear()
            if not self._closing:
                self._log.info("peer_disconnected", peer=peer, reason=wire.reason)

    def _on_data(self, link: Link, data: Received) -> None:
        counters = self.counters
        counters["frames_received"] += 1
        counters["bytes_received"] += len(data)
        try:
            frame = decode_frame(data)
        except ProtocolError as error:
            counters["frames_ignored"] += 1
            self._warn_once(link.peer, "peer_broke_protocol", str(error))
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
        """Decode a message that the C extension received from `peer`, and pass it to the `on_messages`
        callback."""
        try:
            self._on_messages(peer, [decode_message(data)])
        except ProtocolError as error:
            self._warn_once(peer, "peer_broke_protocol", str(error))

    def _on_frame_sent(self, size: int) -> None:
        self.counters["frames_sent"] += 1
        self.counters["bytes_sent"] += size

    def _report_bug(self, error: BaseException) -> None:
        context = {"message": "handling a peer's messages failed", "exception": error}
        asyncio.get_running_loop().call_exception_handler(context)

    def _warn_once(self, peer: str, event: str, reason: str) -> None:
        """Log a warning about `peer`, unless `reason` is the same as the last time."""
        if self._last_warnings.get(peer) != reason:
            self._last_warnings[peer] = reason
            if len(self._last_warnings) > len(self._peers) + WARNINGS_BESIDE:
                del self._last_warnings[next(iter(self._last_warnings))]
            self._log.warning(event, peer=peer, reason=reason)
