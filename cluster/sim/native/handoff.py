"""Connect the C extension's log handling to a simulated node, in place of real sockets and a disk thread.

The C extension reads and writes gRPC frames. They are converted from and to the messages of the simulated
network, so all network faults apply. The C extension writes to the simulated disk, which can lose power
mid-write. The checkers see each batch when it is issued and when it is durable.
"""

from collections.abc import Callable
from functools import partial

from azimuth.cluster.front.engine.native_log import HandedOffLink
from azimuth.cluster.front.engine.native_path import NativePath
from azimuth.cluster.node import Node
from azimuth.cluster.node.native_handoff import LogHandoff
from azimuth.cluster.raft.messages import AppendEntries, AppendResponse, Entry
from azimuth.cluster.runtime.net.codec import decode_message
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.sim.kernel.wal import SimWal
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.native.frames import frame, messages
from azimuth.cluster.types import Index, NodeId, Offset, Term
from azimuth.cluster.wal.format import ENTRY_KINDS
from azimuth.cluster.wal.writer import Place, Written

WINDOW_BYTES = 1 << 40
TURN_US = 500  # minimum interval between timer-driven turns


class SimLink:
    """A simulated connection on which the C extension exchanges Raft messages with one peer.

    A new connection is created when the peer restarts.
    """

    def __init__(self, process: SimProcess, peer: NodeId, incarnation: int) -> None:
        self._process = process
        self.peer = peer
        self.incarnation = incarnation
        self.frames_received = 0  # frames received since the handoff

    def hand_off(self, reclaim: Callable[[], None], say: Callable[[bytes], None]) -> HandedOffLink | None:
        self.frames_received = 0
        return HandedOffLink(0, None, 1, 0, 0, 0, WINDOW_BYTES, WINDOW_BYTES)

    def resume(self, handed_off: HandedOffLink, unread: bytes, unsent: bytes) -> None:
        self.send(unsent)
        for message in messages(unread):
            self._process.call_soon(partial(self._deliver, message))

    def _deliver(self, message: PeerMessage) -> None:
        assert self._process.node is not None
        self._process.node.on_message(self.peer, message)

    def send(self, output: bytes) -> None:
        for message in messages(output):
            self._process.send(self.peer, message)


class SimTap:
    def __init__(self, offset_of: Callable[[], Offset]) -> None:
        self._offset_of = offset_of

    @property
    def offset(self) -> Offset:
        return self._offset_of()

    def hand_off(self) -> int | None:
        return 0

    def resume(self, offset: Offset) -> None: ...


class SimLogHandoff(LogHandoff):
    """An adapter that lets the C extension manage a node's Raft log on the simulated network and disk.

    The caller must first offer each peer message to `takes_message`, and the engine's replication stream to
    `takes_effects`. If the method returns False, the C extension did not consume the input, and the caller
    must pass it to the node.
    """

    def __init__(self, node: Node, process: SimProcess, native_path: NativePath) -> None:
        assert process.wal is not None
        self._process = process
        self._native_path = native_path
        self._on_peer_messages = node.on_peer_messages
        self._wal: SimWal = process.wal
        self._sim_links: dict[NodeId, SimLink] = {}
        self._due_us = 0  # time of the next timer-driven turn; 0: none
        self._tap = SimTap(lambda: Offset(0))
        super().__init__(node, native_path.core, process.wal, self, lambda: self._tap)

    # -- LinksOf ---------------------------------------------------------------------------------------

    def link(self, peer: NodeId) -> SimLink | None:
        """Return the connection to the peer's current process, or None if the peer is down or is this
        node."""
        machine = self._process.machine.peers[peer]
        if machine.process is None or peer == self._process.id:
            return None
        link = self._sim_links.get(peer)
        if link is None or link.incarnation != machine.incarnations:
            link = self._sim_links[peer] = SimLink(self._process, peer, machine.incarnations)
        return link

    def count(self, sent: int, received: int) -> None: ...

    def deliver(self, peer: NodeId, message: bytes) -> None:
        self._on_peer_messages(peer, [decode_message(message)])

    # -- input --

    def takes_message(self, sender: NodeId, message: object) -> bool:
        handed_off = self._handoff
        if handed_off is None:
            return False
        if handed_off.links.get(sender) is None:
            self.on_linked(sender)  # a returning peer has connected, as the real transport reports
            return False
        if not isinstance(message, (AppendEntries, AppendResponse)):
            return False
        link = self._sim_links[sender]
        link.frames_received += 1
        self._core.receive_for_log(
            list(handed_off.links).index(sender), frame(link.frames_received, message), self._now_us()
        )
        self._turn()
        return True

    def takes_effects(self, data: bytes) -> bool:
        if not self.leads:
            return False
        self._core.receive_for_log(-1, data, self._now_us())
        self._turn()
        return True

    def on_quiescent(self) -> bool:
        began = super().on_quiescent()
        if began:
            self._process.call_soon(self._turn)
        return began

    def on_boundary(self, offset: Offset) -> None:
        super().on_boundary(offset)
        self._turn()

    # -- the work of production's native thread --

    def _turn(self, *, written: bool = False) -> None:
        handed_off = self._handoff
        if handed_off is None:
            return
        position, batch, output, due_us = self._core.turn_log(written, self._now_us())
        for link, data in zip(handed_off.links.values(), output, strict=True):
            if link is not None:
                assert isinstance(link, SimLink)
                link.send(data)
        self._fetch(handed_off)  # the checkers must see a commit before a reply reveals it
        if self._handoff is not handed_off:
            return
        if batch:
            self._write(handed_off.place, position, batch)
        if not self._due_us or due_us < self._due_us:
            self._due_us = due_us
            self._process.after(max(TURN_US, due_us - self._now_us()), partial(self._turn_again, due_us))
        self._native_path.wake()

    def _turn_again(self, due_us: int) -> None:
        if due_us == self._due_us:
            self._due_us = 0
            self._turn()

    def _write(self, place: Place, position: int, batch: bytes) -> None:
        written = Written(0, None, [], [], len(batch))
        for record in place.decode(batch, position):
            index, kind = Index(record.entry_index), ENTRY_KINDS[record.kind]
            written.entries.append(Entry(index, Term(record.term), kind, record.payload))
            written.spans.append((record.position, record.end))
        self._process.on_native_write(written.entries)
        self._wal.write_native(position, batch, partial(self._on_written, self._handoff, written))

    def _on_written(self, handed_off: object, written: Written) -> None:
        if handed_off is self._handoff:  # otherwise the batch is written again
            self._process.on_native_written(written)
            self._turn(written=True)
