"""Lends the log to the core in C (cluster/native/c/log.c) while a term is stable, and takes it back.

There the engine's effects become entries, are written, sent, acknowledged and counted without the
interpreter. What that needs goes out of the node's hands together: Raft's term
(cluster/raft/native_handoff.py), the end of the stream that the cutter holds, the place in the journal, and
the links to the shard's other members. Each owner knows `reclaim`, and calls it before it does anything else
with what it lent: so there is one writer at any time.

It is lent whenever nothing special is under way, busy or idle: the core sends and answers heartbeats as well,
so an idle node hardly needs the interpreter. It calls (`on_called`) when something cannot wait for the next
tick.

Where bytes come from and go to is the shell's: sockets of a thread (cluster/runtime), or a simulation.
"""

import struct
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple, Protocol

from azimuth.cluster.front.engine.native_path import Core
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.raft import native_handoff
from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.shard.batcher import StreamEnd
from azimuth.cluster.types import Index, NodeId, Offset, Term
from azimuth.cluster.wal.format import ENTRY_KINDS
from azimuth.cluster.wal.writer import Place

AGAIN_US = 2_000  # after it could not be lent
PAUSE_MIN_US, PAUSE_MAX_US = 10_000, 1_000_000  # until it is lent again
GOOD_US = 100_000  # a loan that lasted so long was worth it
NO_STREAM = StreamEnd(Offset(0), 0, bytes(3), b"", Offset(0))  # of a follower
_PASSED = struct.Struct("<II")


class HandedOffLink(NamedTuple):
    """What a borrower needs to go on with a stream of messages between nodes."""

    socket: int  # its owner closes it
    tls: object  # None: it is not encrypted
    call: int  # of HTTP/2
    session: int
    said: int  # frames
    heard: int
    call_window: int  # how much the other side takes …
    connection_window: int
    taken: int = 0  # … and how much of its own it has got no credit for


class Link(Protocol):
    def hand_off(self, reclaim: Callable[[], None], say: Callable[[bytes], None]) -> HandedOffLink | None:
        """None while anything is under way. What is to be sent until `resume` goes to `say`."""
        ...

    def resume(self, handed_off: HandedOffLink, unread: bytes, unsent: bytes) -> None: ...


class Tap(Protocol):
    @property
    def offset(self) -> Offset: ...

    def hand_off(self) -> int | None:
        """A socket on which the effects go on to come."""
        ...

    def resume(self, offset: Offset) -> None: ...


class HandoffLog(Protocol):
    """The node's log on the disk: `Wal`."""

    reclaim: Callable[[], None] | None

    def hand_off(self, reclaim: Callable[[], None]) -> Place | None: ...
    def adopt(self, records: bytes, batches: int, write_us: int) -> Sequence[Entry]: ...
    def resume(self, let_go: Callable[[], int], unfinished: int) -> None:
        """`let_go` waits until no borrower writes, and says up to where there are zeros. `unfinished`: bytes
        behind what was adopted."""
        ...


class LinksOf(Protocol):
    def link(self, peer: NodeId) -> Link | None: ...

    def count(self, sent: int, received: int) -> None:
        """So many bytes more went over links that are lent."""
        ...

    def deliver(self, peer: NodeId, message: bytes) -> None:
        """It came over a link that is lent, and has nothing to do with the log."""
        ...


class _Told(NamedTuple):
    """By `fetch_log` of native/log_binding.py."""

    stops: str | None  # why
    committed: int
    round: int
    leader_contact_us: int
    quiet_us: int
    position: int
    records: bytes
    others: bytes
    effects: bytes
    tapped: int
    boundary: int
    crc: int
    passed: bytes  # messages for us: which peer, size, message
    bytes_sent: int
    bytes_received: int
    batches: int  # written to the disk
    write_us: int
    peers: list[tuple[int, int, int, int, int, int, int, int, bytes, bytes]]


class _Handoff(NamedTuple):
    since_us: int
    place: Place  # in the journal
    links: dict[NodeId, tuple[Link, HandedOffLink] | None]  # None: it is away
    tap: Tap | None
    major_minor: bytes


class LogHandoff:
    """What one node has lent to the core, when it lends, and how it takes it back."""

    def __init__(
        self,
        node: NodeContext,
        core: Core,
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

    # -- when ------------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        """The core has the effects of our engine."""
        return self._handoff is not None and self._handoff.tap is not None

    def on_quiescent(self) -> bool:
        """Maybe nothing is under way, or an entry is due and nothing else. True: the core goes on."""
        if self._handoff is not None or self._now_us() < self._next_us:
            return False
        with ExitStack() as undo:
            self._handoff = self._hand_off(undo)
            if self._handoff is not None:
                undo.pop_all()
        if self._handoff is None:
            self._next_us = self._now_us() + AGAIN_US
            return False
        self._node.log.debug("log_lent", leads=self.leads, index=self._node.raft.last_index)
        return True

    def on_linked(self, peer: NodeId) -> None:
        """It came back, or has a new connection."""
        if self._handoff is not None and peer in self._handoff.links:
            self.reclaim()

    def refresh(self) -> None:
        """The node knows all that the core knows now."""
        if self._handoff is not None:
            self._fetch(self._handoff)

    def on_boundary(self, offset: Offset) -> None:
        self._core.note_boundary(offset)

    def on_called(self) -> None:
        """The core may have something that cannot wait."""
        if self._handoff is not None and self._core.log_calls():
            self._fetch(self._handoff)

    # -- giving and taking -----------------------------------------------------------------------------

    def _hand_off(self, undo: ExitStack) -> _Handoff | None:
        """All of it, or None: then `undo` gives back what was collected."""
        raft, reclaim = self._node.raft, self.reclaim
        links = {node.id: self._links.link(node.id) for node in self._node.shard.nodes}
        present = [peer for peer, link in links.items() if link is not None]
        terms = native_handoff.hand_off(raft, present, reclaim, self._core.log_lease)
        if terms is None:
            return None
        undo.callback(setattr, raft, "reclaim", None)
        place = self._log.hand_off(reclaim)
        if place is None:
            return None
        undo.callback(setattr, self._log, "reclaim", None)
        if not self._core.use_key(place.key, place.seed):
            return None  # it is encrypted, and the core has found no cipher
        handed_off: dict[NodeId, tuple[Link, HandedOffLink] | None] = {}
        for number, peer in enumerate(terms.peers):
            link = links[peer]
            if link is None:
                handed_off[peer] = None
                continue
            one = link.hand_off(reclaim, partial(self._core.say_to_peer, number))
            if one is None:
                return None
            undo.callback(link.resume, one, b"", b"")
            handed_off[peer] = link, one
        tap, effects, stream = None, -1, NO_STREAM
        if terms.leads:
            tap = self._find_tap()
            found = None if tap is None else tap.hand_off()
            if tap is None or found is None:
                return None
            effects = found
            undo.callback(tap.resume, tap.offset)
            end = self._node.replica.hand_off_stream(self._core.is_clean)
            if end is None:
                return None
            stream = end
        peers = [_for_core(handed_off[peer], standing) for peer, standing in terms.peers.items()]
        self._core.hand_off_log(*terms[:-1], *place[:-1], peers, effects, *stream)
        return _Handoff(self._now_us(), place, handed_off, tap, stream.major_minor)

    def reclaim(self) -> None:
        """From now on all of it is the node's."""
        handed_off, self._handoff = self._handoff, None
        assert handed_off is not None
        now_us = self._now_us()
        is_good = now_us - handed_off.since_us > GOOD_US
        self._pause_us = PAUSE_MIN_US if is_good else min(2 * self._pause_us, PAUSE_MAX_US)
        self._next_us = now_us + self._pause_us
        told = self._merge_progress(handed_off, is_over=True)
        self._log.resume(self._core.let_disk_go, len(told.others))
        for link, one in zip(handed_off.links.values(), told.peers, strict=True):
            if link is not None:
                owner, before = link
                said, heard, call_window, connection_window, taken, unread, unsent = one[3:]
                numbers = said, heard, call_window, connection_window, taken
                owner.resume(HandedOffLink(*before[:4], *numbers), unread, unsent)
        if handed_off.tap is not None:
            handed_off.tap.resume(Offset(told.tapped))
            proposed = Offset(told.tapped - len(told.effects))
            end = StreamEnd(proposed, told.crc, handed_off.major_minor, told.effects, Offset(told.boundary))
            self._node.replica.resume_stream(end)
        self._node.end_quiescence()
        self._pass_on(told.passed, list(handed_off.links))
        self._node.touch()

    def _fetch(self, handed_off: _Handoff) -> None:
        told = self._merge_progress(handed_off, is_over=False)
        if told.stops:
            self._node.log.debug("log_recalled", reason=told.stops)
            self.reclaim()
        self._pass_on(told.passed, list(handed_off.links))
        self._node.touch()

    def _merge_progress(self, handed_off: _Handoff, *, is_over: bool) -> _Told:
        """Bring Raft, and the log's readers, up to date."""
        told = _Told(*self._core.fetch_log(is_over, self._now_us()))
        self._links.count(told.bytes_sent, told.bytes_received)
        peers = {
            peer: native_handoff.PeerProgress(Index(one[0]), one[1], one[2])
            for peer, one in zip(handed_off.links, told.peers, strict=True)
        }
        others = [
            Entry(Index(record.entry_index), Term(record.term), ENTRY_KINDS[record.kind], record.payload)
            for record in handed_off.place.decode(told.others, told.position + len(told.records))
        ]
        committed = Index(told.committed)
        entries = self._log.adopt(told.records, told.batches, told.write_us)
        news = native_handoff.HandoffProgress(
            entries, others, committed, told.round, told.leader_contact_us, peers, is_over, told.quiet_us
        )
        native_handoff.merge_progress(self._node.raft, news, self._now_us())
        return told

    def _pass_on(self, passed: bytes, peers: list[NodeId]) -> None:
        at = 0
        while at < len(passed):
            peer, size = _PASSED.unpack_from(passed, at)
            at += _PASSED.size + size
            self._links.deliver(peers[peer], passed[at - size : at])


def _for_core(
    handed_off: tuple[Link, HandedOffLink] | None, standing: native_handoff.PeerProgress
) -> tuple[object, ...]:
    """As `hand_off_log` of native/log_binding.py reads it."""
    return (*((-1, None, 0, 0, 0, 0, 0, 0) if handed_off is None else handed_off[1][:-1]), *standing)
