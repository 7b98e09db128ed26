"""PySyncObj's TCP transport, reimplemented on the simulated network.

`TcpLinks` is the fair model. It behaves like the library's `transport.py` and `tcp_connection.py` on a real
kernel. The node with the greater address connects, and retries `connectionRetryTime` after its last attempt.
A connection preserves order and retransmits lost data. It closes when nothing was read for
`connectionTimeout`, which is checked only on send and receive. Data in flight is then lost, and both sides
are notified.

`RawLinks` passes every message directly to the network, which may drop, duplicate or reorder it, or deliver
it to a restarted receiver. The library does not claim to tolerate that, so findings made this way are
labelled accordingly.

Not modelled: encryption, read-only nodes, membership changes, and refused connections (a dead process does
not answer, so its peers notice only when it is back or after the timeout).
"""

from collections import deque
from collections.abc import Iterable, Sequence
from enum import Enum
from typing import Any, Protocol

from pysyncobj.transport import Transport

from azimuth.cluster.types import NodeId

SYN_AGAIN_US = 1_000_000
RESEND_MIN_US = 200_000  # Linux's minimum retransmission timeout
RESEND_MAX_US = 3_200_000
RESEND_AT_ONCE = 64
CHUNKS_AT_ONCE = 16
SNAPSHOT_SEND_US = 1_000

Wire = tuple[Any, ...]
Connection = tuple[NodeId, int, int]  # the dialing node, its incarnation, and its attempt number


class Host(Protocol):
    """The interface through which PySyncObj's simulated transports use their process's clock and network."""

    id: NodeId
    incarnation: int

    def now_us(self) -> int: ...
    def send(self, to: NodeId, message: object) -> None: ...
    def spend(self, us: int) -> None:
        """Advance the process's clock by `us` microseconds without returning to the event loop, to simulate
        time spent working."""
        ...


class Links(Transport):  # type: ignore[misc]  # the library has no types
    """The base class of the transports that carry PySyncObj's messages over the simulated network."""

    def __init__(self, host: Host, sync_obj: Any, self_node: Any, other_nodes: Iterable[Any]) -> None:
        super().__init__(sync_obj, self_node, other_nodes)
        self._host = host
        self._conf = sync_obj.conf
        self._nodes = {node.id: node for node in sorted(other_nodes, key=lambda node: str(node.id))}
        sync_obj.addOnTickCallback(self.on_library_tick)

    def receive(self, sender: NodeId, wire: Any) -> bool:
        """Handle a packet from the network, and return whether a message was delivered to PySyncObj."""
        raise NotImplementedError

    def on_library_tick(self) -> None: ...
    def on_timer(self) -> None: ...

    def flush(self) -> None:
        """Send the messages that were buffered while PySyncObj's code ran."""

    def _spend(self, message: Any) -> None:
        """Advance the process's simulated clock if `message` belongs to a snapshot transfer.

        PySyncObj sends such messages in a busy loop until a fixed time has passed. Simulated time normally
        stands still while code runs, so without this call the loop would never end.
        """
        if "serialized" in message:
            self._host.spend(SNAPSHOT_SEND_US)


class RawLinks(Links):
    """A datagram transport in which all peers always count as connected."""

    _begun = False

    def on_library_tick(self) -> None:
        if not self._begun:
            self._begun = True
            for node in self._nodes.values():
                self._onNodeConnected(node)

    def send(self, node: Any, message: Any) -> bool:
        self._spend(message)
        self._host.send(node.id, message)
        return True

    def receive(self, sender: NodeId, wire: Any) -> bool:
        self._onMessageReceived(self._nodes[sender], wire)
        return True


class State(Enum):
    CLOSED = 0
    CONNECTING = 1
    OPEN = 2


class _Peer:
    """This node's end of the connection to one peer, open or not."""

    def __init__(self, node: Any, *, begins: bool) -> None:
        self.node = node
        self.id: NodeId = node.id
        self.begins = begins  # whether this side connects
        self.last_attempt_us: int | None = None
        self.attempts = 0
        self.connection: Connection | None = None
        self.state = State.CLOSED
        self.syn_at = 0
        self.reset()

    def reset(self) -> None:
        self.next_to_send = 0
        self.unsent: list[Any] = []  # buffered in this turn; numbered just below `next_to_send`
        self.chunks = 0  # number of dump chunks in `unsent`
        self.unacknowledged: deque[tuple[int, Any]] = deque()
        self.resend_at = 0
        self.resend_us = RESEND_MIN_US
        self.expected = 0  # next number to deliver
        self.early: dict[int, Any] = {}
        self.owes_ack = False
        self.last_read_us = 0


class TcpLinks(Links):
    def __init__(self, host: Host, sync_obj: Any, self_node: Any, other_nodes: Iterable[Any]) -> None:
        super().__init__(host, sync_obj, self_node, other_nodes)
        self._peers = {
            node_id: _Peer(node, begins=str(host.id) > str(node_id)) for node_id, node in self._nodes.items()
        }
        self._timeout_us = int(self._conf.connectionTimeout * 1_000_000)
        self._retry_us = int(self._conf.connectionRetryTime * 1_000_000)

    # -- called by the library -------------------------------------------------------------------------

    def on_library_tick(self) -> None:
        for peer in self._peers.values():
            self._connect_if_necessary(peer)

    def send(self, node: Any, message: Any) -> bool:
        peer = self._peers[node.id]
        self._spend(message)
        if peer.state is not State.OPEN or self._timed_out(peer):
            return False
        number = peer.next_to_send
        peer.next_to_send += 1
        if not peer.unacknowledged:
            peer.resend_at = self._host.now_us() + peer.resend_us
        peer.unacknowledged.append((number, message))
        peer.unsent.append(message)
        peer.chunks += "serialized" in message
        if peer.chunks == CHUNKS_AT_ONCE:
            self._send_unsent(peer)
        return True

    def flush(self) -> None:
        for peer in self._peers.values():
            if peer.unsent:
                self._send_unsent(peer)

    # -- timers ----------------------------------------------------------------------------------------

    def on_timer(self) -> None:
        now = self._host.now_us()
        for peer in self._peers.values():
            if peer.state is State.CONNECTING and now >= peer.syn_at:
                self._send_syn(peer)
            elif peer.state is State.OPEN:
                if peer.unacknowledged and now >= peer.resend_at:
                    peer.resend_us = min(2 * peer.resend_us, RESEND_MAX_US)
                    peer.resend_at = now + peer.resend_us
                    number = peer.unacknowledged[0][0]
                    self._send_data(peer, number, [each for _, each in peer.unacknowledged][:RESEND_AT_ONCE])
                if peer.owes_ack:
                    peer.owes_ack = False
                    self._host.send(peer.id, ("ack", peer.connection, peer.expected))

    # -- connections -----------------------------------------------------------------------------------

    def _connect_if_necessary(self, peer: _Peer) -> None:
        now = self._host.now_us()
        if peer.state is not State.CLOSED or not peer.begins:
            return
        if peer.last_attempt_us is not None and now - peer.last_attempt_us < self._retry_us:
            return
        peer.last_attempt_us = now
        peer.attempts += 1
        peer.reset()
        peer.connection = (self._host.id, self._host.incarnation, peer.attempts)
        peer.state = State.CONNECTING
        peer.last_read_us = now
        self._send_syn(peer)

    def _send_syn(self, peer: _Peer) -> None:
        peer.syn_at = self._host.now_us() + SYN_AGAIN_US
        self._host.send(peer.id, ("syn", peer.connection))

    def _send_unsent(self, peer: _Peer) -> None:
        messages, peer.unsent, peer.chunks = peer.unsent, [], 0
        self._send_data(peer, peer.next_to_send - len(messages), messages)

    def _send_data(self, peer: _Peer, number: int, messages: Sequence[Any]) -> None:
        """Send `messages`, numbered from `number`, as one packet that also carries an acknowledgement."""
        peer.owes_ack = False
        self._host.send(peer.id, ("data", peer.connection, number, peer.expected, messages))

    def _opened(self, peer: _Peer) -> None:
        peer.state = State.OPEN
        peer.last_read_us = self._host.now_us()
        self._onNodeConnected(peer.node)

    def _timed_out(self, peer: _Peer) -> bool:
        if self._host.now_us() - peer.last_read_us <= self._timeout_us:
            return False
        self._host.send(peer.id, ("end", peer.connection))
        self._closed(peer)
        return True

    def _closed(self, peer: _Peer) -> None:
        peer.state = State.CLOSED
        peer.reset()
        self._onNodeDisconnected(peer.node)
        self._connect_if_necessary(peer)

    # -- called by the network -------------------------------------------------------------------------

    def receive(self, sender: NodeId, wire: Wire) -> bool:
        peer, (kind, connection, *rest) = self._peers[sender], wire
        if kind == "syn":
            return self._on_syn(peer, connection)
        if connection != peer.connection or peer.state is State.CLOSED:
            if kind != "end":
                self._host.send(sender, ("end", connection))
            return False
        if kind == "end":
            self._closed(peer)
            return False
        if peer.state is State.CONNECTING:  # any packet on the connection shows that it was accepted
            self._opened(peer)
        if kind == "data":
            number, acknowledged, messages = rest
            if self._timed_out(peer):
                return False
            self._on_ack(peer, acknowledged)
            return self._on_data(peer, number, messages)
        if kind == "ack":
            self._on_ack(peer, rest[0])
        return False

    def _on_syn(self, peer: _Peer, connection: Connection) -> bool:
        if connection != peer.connection:
            if peer.connection is not None and connection < peer.connection:
                return False  # a stale connection attempt
            peer.connection = connection
            peer.reset()
            self._opened(peer)
        self._host.send(peer.id, ("accepted" if peer.state is State.OPEN else "end", connection))
        return False

    def _on_ack(self, peer: _Peer, upto: int) -> None:
        waiting = peer.unacknowledged
        if waiting and waiting[0][0] < upto:
            while waiting and waiting[0][0] < upto:
                waiting.popleft()
            peer.resend_us = RESEND_MIN_US
            peer.resend_at = self._host.now_us() + peer.resend_us

    def _on_data(self, peer: _Peer, first: int, messages: Sequence[Any]) -> bool:
        peer.owes_ack = True
        for number, message in enumerate(messages, first):
            if number >= peer.expected:
                peer.early[number] = message
        delivered = False
        while peer.expected in peer.early and peer.state is State.OPEN:
            message = peer.early.pop(peer.expected)
            peer.expected += 1
            peer.last_read_us = self._host.now_us()
            delivered = True
            self._onMessageReceived(peer.node, message)
        return delivered
