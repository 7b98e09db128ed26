"""Hand the log off to the native path (cluster/native/c/log.c) while a term is stable, and reclaim it.

During a handoff, C turns the engine's effects into entries and writes, sends, acknowledges and commits them
without the interpreter. Four things are handed off together: the Raft state (cluster/raft/native_handoff.py),
the batcher's end of the effect stream, the WAL position, and the links to the shard's other members. The
owner of each gets the `reclaim` callback and calls it before touching its part, so there is always only one
writer. A reclaim only moves that state, so it is safe in the middle of other work: the messages that C has
received for Python wait for the next `refresh`.

The log is handed off whenever nothing unusual is in progress, whether the node is busy or idle. C also sends
and answers heartbeats, so an idle node hardly uses the interpreter. C wakes Python (`on_called`) for work
that cannot wait for the next tick. A leader's heartbeats end if Python stops running, so that the shard
elects a primary that can accept connections.

The shell supplies the WAL, the links and the tap: real ones (cluster/runtime), or simulated ones.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple, Protocol

from azimuth.cluster.front.native.log import (
    EffectStream,
    HandedOffLink,
    LogCore,
    LogReport,
    PeerState,
    RaftState,
    WalState,
)
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.node import Node
from azimuth.cluster.raft import native_handoff
from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.shard.batcher import StreamEnd
from azimuth.cluster.shard.continuity import position_after
from azimuth.cluster.types import Index, NodeId, Offset, Subscribers, Term
from azimuth.cluster.wal.format import ENTRY_KINDS
from azimuth.cluster.wal.writer import Place

RETRY_US = 2_000  # retry delay after a failed handoff
PAUSE_MIN_US, PAUSE_MAX_US = 10_000, 1_000_000  # backoff between a reclaim and the next handoff
LONG_HANDOFF_US = 100_000  # a handoff that lasts this long resets the backoff
# An event loop that has not fetched for this long counts as blocked: longer than an idle node waits between
# two ticks, and some maximum election timeouts more.
BLOCKED_AFTER_US, BLOCKED_AFTER_TIMEOUTS = 1_000_000, 3


class Link(Protocol):
    def hand_off(self, reclaim: Callable[[], None], say: Callable[[bytes], None]) -> HandedOffLink | None:
        """Give this peer connection to the C extension, and return the connection's state. Returns None if
        I/O is in progress on it.

        While the extension owns the socket, the connection sends its messages by calling `say(data)`. If it
        needs the socket back, it calls `reclaim()`.
        """
        ...

    def resume(self, handed_off: HandedOffLink, unread: bytes, unsent: bytes) -> None: ...


class Tap(Protocol):
    @property
    def offset(self) -> Offset: ...

    def hand_off(self) -> int | None:
        """Let the C extension read the engine's replication stream, and return the descriptor of that socket.
        Returns None if the connection cannot be handed over now."""
        ...

    def resume(self, offset: Offset) -> None: ...


class HandoffLog(Protocol):
    """The interface for switching WAL writing from Python to the C extension and back."""

    reclaim: Callable[[], None] | None

    def hand_off(self, reclaim: Callable[[], None]) -> Place | None: ...
    def adopt(self, records: bytes, batches: int, write_us: int) -> Sequence[Entry]: ...
    def resume(self, let_go: Callable[[], int], unfinished: int) -> None:
        """Take WAL writing back from the C extension.

        The callback `let_go()` must wait until the extension has stopped writing, and return the file offset
        up to which the segment is zero-filled. `unfinished` is the maximum size in bytes of an incomplete
        write that the extension left at the end of the log.
        """
        ...


class LinksOf(Protocol):
    on_linked: Subscribers[[NodeId]]  # a new link to the peer is up

    def link(self, peer: NodeId) -> Link | None: ...

    def count(self, sent: int, received: int) -> None:
        """Add the C extension's peer traffic, in bytes, to the node's traffic counters."""
        ...

    def deliver(self, peer: NodeId, message: bytes) -> None:
        """Pass a message from `peer` to the Python node. The C extension received the message, but handles
        only log replication itself."""
        ...


class _Handoff(NamedTuple):
    since_us: int
    place: Place  # in the WAL
    links: dict[NodeId, Link | None]  # in the order of the peer numbers; None for an unreachable peer
    tap: Tap | None


class LogHandoff:
    """The controller that moves Raft log replication between Python and the C extension. The extension
    replicates while the term is stable, and its progress is copied into the Python state. Python takes over
    again when it needs the log."""

    def __init__(
        self,
        node: NodeContext,
        core: LogCore,
        log: HandoffLog,
        links: LinksOf,
        find_tap: Callable[[], Tap | None],
    ) -> None:
        self._node = node
        self._core = core
        self._log = log
        self._links = links
        self._find_tap = find_tap
        self._now_us = node.host.now_us
        self._handoff: _Handoff | None = None
        self._next_us, self._pause_us = 0, PAUSE_MIN_US
        self._messages: deque[tuple[NodeId, bytes]] = deque()  # fetched from C, and not delivered yet
        self._is_refreshing = False

    # -- triggers --------------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        """Whether this node is the leader and the C extension is replicating its Raft log. The extension then
        also reads the engine's replication stream."""
        return self._handoff is not None and self._handoff.tap is not None

    def on_quiescent(self) -> bool:
        """Try to let the C extension take over Raft log replication, and return whether it did.

        The attempt fails if Raft has unfinished work in Python. After a failure, further attempts are skipped
        for a short time.
        """
        if self._handoff is not None or self._now_us() < self._next_us:
            return False
        with ExitStack() as undo:
            self._handoff = self._hand_off(undo)
            if self._handoff is not None:
                undo.pop_all()
        if self._handoff is None:
            self._next_us = self._now_us() + RETRY_US
            return False
        self._node.log.debug("log_lent", leads=self.leads, index=self._node.raft.last_index)
        return True

    def on_linked(self, peer: NodeId) -> None:
        """Take log replication back from the C extension when the shard member `peer` reconnects. The
        extension gets the new connection the next time it takes over."""
        if self._handoff is not None and peer in self._handoff.links:
            self.reclaim()

    def refresh(self, *, is_tick: bool = False) -> None:
        """Fetch the C extension's progress, apply the committed entries, and deliver the messages that the
        extension has received for Python. Does nothing if it is called during one of these steps.

        A tick fetches even if there is no progress, because that shows the extension that Python still runs.
        """
        if self._is_refreshing:
            return
        self._is_refreshing = True
        try:
            if self._handoff is not None and (is_tick or self._core.log_has_progress()):
                self._fetch(self._handoff)
                self._node.drive_now()
            while self._messages:
                self._links.deliver(*self._messages.popleft())
        finally:
            self._is_refreshing = False

    def fetch_progress(self) -> None:
        """Update the node's Raft state with the C extension's progress, if there is any."""
        if self._handoff is not None and self._core.log_has_progress():
            self._fetch(self._handoff)

    def on_boundary(self, offset: Offset) -> None:
        self._core.note_boundary(offset)

    def announce_commit(self) -> None:
        self._core.announce_commit()

    def on_called(self) -> None:
        """Handle a wakeup from the C extension. If the extension has urgent Raft replication progress to
        report, fetch it now instead of at the next tick."""
        if self._handoff is not None and self._core.log_needs_fetch():
            self._fetch(self._handoff)

    # -- handing off and reclaiming --------------------------------------------------------------------------

    def _hand_off(self, undo: ExitStack) -> _Handoff | None:
        """Hand Raft log replication over to the C extension. Returns None if that is not possible now.

        The extension gets the Raft state, the WAL, the peer connections and, on a leader, the engine's
        replication stream. Each completed step adds a rollback callback to `undo`. The caller must run those
        callbacks if the result is None.
        """
        raft, reclaim = self._node.raft, self.reclaim
        links = {node.id: self._links.link(node.id) for node in self._node.shard.nodes}
        present = [peer for peer, link in links.items() if link is not None]
        terms = native_handoff.hand_off(raft, present, reclaim, self._core.log_lease)
        if terms is None:
            return None
        undo.callback(setattr, raft, "reclaim", None)
        end = None if terms.leads else position_after(terms.last_index, raft, self._node.replica.stream)
        place = self._log.hand_off(reclaim)
        if place is None:
            return None
        undo.callback(setattr, self._log, "reclaim", None)
        if not self._core.use_key(place.key, place.seed):
            return None  # the log is encrypted, and C has no cipher
        peers = []
        for number, (peer, progress) in enumerate(terms.peers.items()):
            link, state = links[peer], None
            if link is not None:
                state = link.hand_off(reclaim, partial(self._core.send_to_peer, number))
                if state is None:
                    return None
                undo.callback(link.resume, state, b"", b"")
            peers.append(PeerState(state, progress.match_index, progress.round, progress.sent_at_us))
        tap = self._find_tap() if terms.leads else None
        stream = (
            self._hand_off_stream(tap, undo)
            if end is None
            else EffectStream(proposed=end.offset, crc=end.crc)
        )
        if stream is None:
            return None
        wal = WalState(place.seed, place.position, place.zeroed, place.end, place.descriptor)
        self._core.hand_off_log(_raft_state(terms, raft.clock.timeout_max_us), wal, peers, stream)
        return _Handoff(self._now_us(), place, {peer: links[peer] for peer in terms.peers}, tap)

    def _hand_off_stream(self, tap: Tap | None, undo: ExitStack) -> EffectStream | None:
        """Stop reading the engine's replication stream in Python, and return the part of the stream that is
        not in the log yet. Returns None if that is not possible now."""
        descriptor = None if tap is None else tap.hand_off()
        if tap is None or descriptor is None:
            return None
        undo.callback(tap.resume, tap.offset)
        end = self._node.replica.hand_off_stream(self._core.is_clean)
        if end is None:
            return None
        return EffectStream(descriptor, end.proposed, end.crc, end.major_minor, end.effects, end.boundary)

    def reclaim(self) -> None:
        """Take Raft log replication back from the C extension. Python again owns the Raft state, the WAL, the
        peer connections and the engine's replication stream."""
        handed_off, self._handoff = self._handoff, None
        assert handed_off is not None
        now_us = self._now_us()
        is_good = now_us - handed_off.since_us > LONG_HANDOFF_US
        self._pause_us = PAUSE_MIN_US if is_good else min(2 * self._pause_us, PAUSE_MAX_US)
        self._next_us = now_us + self._pause_us
        report = self._merge_progress(handed_off, is_over=True)
        self._log.resume(self._core.release_disk, len(report.unwritten_records))
        for link, peer in zip(handed_off.links.values(), report.peers, strict=True):
            if link is not None and peer.link is not None:
                link.resume(peer.link, peer.unread, peer.unsent)
        if handed_off.tap is not None:
            stream = report.stream
            assert stream is not None
            handed_off.tap.resume(Offset(stream.proposed + len(stream.effects)))
            proposed, boundary = Offset(stream.proposed), Offset(stream.boundary)
            end = StreamEnd(proposed, stream.crc, stream.major_minor, stream.effects, boundary)
            self._node.replica.resume_stream(end)
        self._node.host.end_quiescence()
        self._node.touch()

    def _fetch(self, handed_off: _Handoff) -> None:
        report = self._merge_progress(handed_off, is_over=False)
        if report.stop_reason:
            self._node.log.debug("log_recalled", reason=report.stop_reason)
            self.reclaim()
        self._node.touch()

    def _merge_progress(self, handed_off: _Handoff, *, is_over: bool) -> LogReport:
        """Fetch the C extension's replication progress, and apply it to the WAL's index and to Raft. Returns
        the fetched report. If `is_over` is true, the extension also stops replicating the log."""
        report = self._core.fetch_log(is_over, self._now_us())
        self._links.count(report.bytes_sent, report.bytes_received)
        peers = {
            node: native_handoff.PeerProgress(Index(peer.match_index), peer.round, peer.sent_at_us)
            for node, peer in zip(handed_off.links, report.peers, strict=True)
        }
        unwritten = [
            Entry(Index(record.entry_index), Term(record.term), ENTRY_KINDS[record.kind], record.payload)
            for record in handed_off.place.decode(report.unwritten_records, report.unwritten_position)
        ]
        progress = native_handoff.HandoffProgress(
            entries=self._log.adopt(report.durable_records, report.batches_written, report.write_us),
            others=unwritten,
            commit_index=Index(report.commit_index),
            round=report.round,
            leader_contact_us=report.leader_contact_us,
            peers=peers,
            is_over=is_over,
            quiet_us=report.quiet_us,
        )
        native_handoff.merge_progress(self._node.raft, progress, self._now_us())
        if report.messages:
            senders = list(handed_off.links)
            self._messages.extend((senders[number], message) for number, message in report.messages)
            self._node.host.call_soon(self._deliver_waiting)
        return report

    def _deliver_waiting(self) -> None:
        if self._messages:
            self.refresh()


def enable_handoff(node: Node, log: HandoffLog, links: LinksOf, find_tap: Callable[[], Tap | None]) -> None:
    """Let `node`, which must have a native path, hand its log off whenever that is possible."""
    native_path = node.clients.native_path
    assert native_path is not None
    handoff = node.handoff_manager = LogHandoff(node, native_path.core, log, links, find_tap)
    native_path.on_woken.add(handoff.on_called)
    links.on_linked.add(handoff.on_linked)


def _raft_state(terms: native_handoff.Handoff, election_timeout_max_us: int) -> RaftState:
    return RaftState(
        leads=terms.leads,
        term=terms.term,
        last_index=terms.last_index,
        commit_index=terms.commit_index,
        round=terms.round,
        leader_contact_us=terms.leader_contact_us,
        heartbeat_us=terms.heartbeat_us,
        lease_us=terms.lease_us,
        entry_interval_us=terms.entry_interval_us,
        unfetched_us_max=BLOCKED_AFTER_US + BLOCKED_AFTER_TIMEOUTS * election_timeout_max_us,
    )
