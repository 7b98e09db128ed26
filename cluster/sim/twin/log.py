"""The steady path of the log: log.c, and what joins it to the front. log.h says what each field is for."""

from dataclasses import dataclass
from typing import Any

from azimuth.cluster.raft.journal_format import KIND_ENTRY, RECORD_HEADER_BYTES, encode_record
from azimuth.cluster.raft.messages import AppendEntries, AppendResponse, Entry, EntryKind
from azimuth.cluster.raft.sealing import SEAL_BYTES, with_room
from azimuth.cluster.shard.peer import PeerMessage
from azimuth.cluster.shard.stream import HEADER_BYTES, encode_effects, extend_crc
from azimuth.cluster.sim.frames import frame, messages
from azimuth.cluster.sim.twin.front import TwinFront
from azimuth.cluster.types import Index, Offset

ROUNDS_KEPT, INFLIGHT_MAX_ENTRIES, BOUNDARIES_MAX = 1024, 8, 16
GATHER_BYTES, ENTRY_BYTES_MAX = 32 << 10, 1000 << 10
RECORD_BYTES_MAX = RECORD_HEADER_BYTES + HEADER_BYTES + SEAL_BYTES + 8
HOLD_US, ENGINE_HOLD_US, SLOW_DISK_US, STRAY_US = 1_000, 2_000, 200_000, 10_000
NEWS_US, BUSY_US, FEED_US, SILENT_HEARTBEATS = 10_000, 80_000, 20_000, 3
LAST_US = (1 << 63) - 1


@dataclass
class Peer:
    is_there: bool
    match: int
    round: int
    sent_us: int
    frames_said: int = 0
    unread: bytes = b""
    out: bytes = b""

    def say(self, message: PeerMessage) -> None:
        if self.is_there:
            self.frames_said += 1
            self.out += frame(self.frames_said, message)

    def take_out(self) -> bytes:
        out, self.out = self.out, b""
        return out


class Records:
    """What Python has not fetched."""

    def __init__(self, seed: int, position: int, segment_end: int, *, has_room: bool) -> None:
        self._seed, self._has_room = seed, has_room
        self.position = self._end = position
        self._segment_end = segment_end
        self.durable = self.writing = b""
        self._writing_count = 0
        self._entries: list[tuple[int, int, int, bytes]] = []  # not durable: kind, index, term, payload

    def fits(self, size: int) -> bool:
        return self._end + size <= self._segment_end

    def add(self, entry: Entry) -> None:
        payload = with_room(entry.payload) if self._has_room else entry.payload
        self._entries.append((KIND_ENTRY + entry.kind, entry.index, entry.term, payload))
        self._end += RECORD_HEADER_BYTES + len(payload) + (-len(payload) & 7)

    def unwritten(self) -> bytes:
        """As one batch."""
        begin, batch = self.position + len(self.durable), b""
        for entry in self._entries:
            batch += b"".join(encode_record(self._seed, begin + len(batch), begin, *entry))
        return batch

    def write(self) -> bytes:
        """Nothing while a batch is being written."""
        if self.writing:
            return b""
        self.writing, self._writing_count = self.unwritten(), len(self._entries)
        return self.writing

    def written(self) -> int:
        """Returns the last index that is durable now."""
        _, last, _, _ = self._entries[self._writing_count - 1]
        del self._entries[: self._writing_count]
        self.durable, self.writing = self.durable + self.writing, b""
        return last

    def fetch(self) -> tuple[int, bytes]:
        found = self.position, self.durable
        self.position, self.durable = self.position + len(self.durable), b""
        return found


class Log:
    """What leader and follower have in common. `terms`: as `lend_log` of cluster/native reads them."""

    def __init__(self, terms: tuple[Any, ...], *, has_room: bool) -> None:
        _, self.term, self.last, self.committed, self.round, self.heard_us, self.heartbeat_us = terms[:7]
        seed, position, self.zeroed, segment_end = terms[8:12]
        self.records = Records(seed, position, segment_end, has_room=has_room)
        self.peers = [Peer(peer[0] >= 0, *peer[-3:]) for peer in terms[13]]
        self.stable: int = self.last
        self.stops: str | None = None
        self.fetched, self.fetched_us = self.committed, 0
        self._disk_idle_us = self._quiet_us = self._turned_us = 0

    @property
    def quiet_us(self) -> int:
        return self._quiet_us if self.heard_us < self._turned_us else 0

    def record(self, entry: Entry) -> None:
        self.records.add(entry)
        self.last = entry.index

    def turn(self, now_us: int) -> None:
        if not self.records.writing:
            self._disk_idle_us = now_us
        if now_us > self._disk_idle_us + SLOW_DISK_US:
            self.stops = "a slow disk"


class Follower(Log):
    def hear(self, peer: Peer, append: PeerMessage, now_us: int) -> bool:
        if not isinstance(append, AppendEntries) or append[:3] != (self.term, self.last, self.term):
            return False
        for index, entry in enumerate(append.entries, self.last + 1):
            if (entry.index, entry.term, entry.kind) != (index, self.term, EntryKind.EFFECTS):
                return False
        if not self.records.fits(sum(RECORD_BYTES_MAX + len(entry.payload) for entry in append.entries)):
            return False
        for entry in append.entries:
            self.record(entry)
        self.heard_us, self.round = now_us, append.round
        self.committed = max(self.committed, min(append.commit_index, self.last))
        if not append.entries:
            self.on_durable()
        return True

    def on_durable(self) -> None:
        self.peers[0].say(AppendResponse(self.term, True, Index(self.stable), self.term, self.round))

    def turn(self, now_us: int) -> None:
        super().turn(now_us)
        step_us = min(now_us - max(self.heard_us, self._turned_us), self.heartbeat_us * 5 // 4)
        self._quiet_us, self._turned_us = self.quiet_us + step_us, now_us
        if now_us > self.heard_us + SILENT_HEARTBEATS * self.heartbeat_us:
            self.stops = "the leader is silent"

    def calls(self) -> bool:
        return bool(min(self.committed, self.stable) > self.fetched)

    def due_us(self) -> int:
        silent_us: int = self.heard_us + SILENT_HEARTBEATS * self.heartbeat_us
        step_us: int = self._turned_us + self.heartbeat_us * 5 // 4
        return self.fetched_us + FEED_US if self.calls() else min(step_us, silent_us)


class Leader(Log):
    def __init__(self, terms: tuple[Any, ...], *, has_room: bool) -> None:
        super().__init__(terms, has_room=has_room)
        self._lease_us: int = terms[7]
        self.proposed, self.crc, self._series, self.effects, boundary = terms[15:]
        self.committed_offset: int = self.proposed
        self.boundaries: list[int] = []
        self.wanted: int | None = None
        self.is_stuck = False
        self.last_write = self.executed = self._awaited = 0
        self._inflight: list[tuple[int, int]] = []  # index and offset
        self._sent_us: dict[int, int] = {}  # by round
        self._told = self._counted = self.committed
        self._said_us = self._busy_until_us = self._holds_until_us = self._stray_since_us = 0
        self._usual_bytes = 0
        self.on_durable()
        self.add_boundary(boundary)

    @property
    def tapped(self) -> int:
        return int(self.proposed) + len(self.effects)

    def hear(self, peer: Peer, answer: PeerMessage, now_us: int) -> bool:
        if not isinstance(answer, AppendResponse) or answer.term != self.term or not answer.success:
            return False
        is_ours = answer.match_index <= self.last and answer.match_term == self.term
        if answer.match_index > peer.match and not is_ours:
            return False
        peer.match = max(peer.match, answer.match_index)
        if peer.round < answer.round <= self.round:
            peer.round, peer.sent_us = answer.round, self._sent_us.get(answer.round, peer.sent_us)
        self.on_durable()
        return True

    def on_durable(self) -> None:
        """Here or on a follower."""
        majority = len(self.peers) // 2  # a place among all members, in ascending order
        self.lease_until_us = sorted([LAST_US, *(it.sent_us for it in self.peers)])[majority] + self._lease_us
        index = min(self.stable, sorted([self.stable, *(it.match for it in self.peers)])[majority])
        if index > self.committed:
            self.committed = index
            self._usual_bytes = max(self.tapped - self.committed_offset, self._usual_bytes * 7 // 8)
            while self._inflight and self._inflight[0][0] <= index:
                _, self.committed_offset = self._inflight.pop(0)

    def add_boundary(self, offset: int) -> None:
        if offset > max(self.boundaries, default=self.proposed):
            self.boundaries[BOUNDARIES_MAX - 1 :] = [offset]

    def _holds(self, gathered: int, now_us: int) -> bool:
        if not self._holds_until_us:
            self._holds_until_us, self._awaited = now_us + HOLD_US, 0
        if not self._awaited:
            if gathered * 4 < self._usual_bytes * 3 and now_us < self._holds_until_us:
                return True
            self._holds_until_us, self._awaited = now_us + ENGINE_HOLD_US, self.last_write
        return self.executed < self._awaited and now_us < self._holds_until_us

    def _cut(self, now_us: int) -> None:
        while not self.stops and not self.is_stuck and len(self._inflight) < INFLIGHT_MAX_ENTRIES:
            whole = [offset - self.proposed for offset in self.boundaries if offset <= self.tapped]
            fitting = [size for size in whole if size <= ENTRY_BYTES_MAX]
            self.is_stuck = not fitting and len(self.effects) > 2 * ENTRY_BYTES_MAX
            is_large = bool(whole) and whole[-1] >= GATHER_BYTES
            waits = not whole or (bool(self._inflight) and not is_large)
            if not waits and not is_large and self._holds(whole[-1], now_us):
                return
            self._holds_until_us = 0
            if waits:
                return
            if not fitting or not self.records.fits(RECORD_BYTES_MAX + fitting[-1]):
                self.is_stuck = True
                return
            del self.boundaries[: len(fitting)]
            self._propose(fitting[-1], now_us)

    def _propose(self, size: int, now_us: int) -> None:
        effects, self.effects = self.effects[:size], self.effects[size:]
        payload = encode_effects(Offset(self.proposed), self.crc, effects, self._series)
        entry = Entry(Index(self.last + 1), self.term, EntryKind.EFFECTS, payload)
        self.tell_followers(now_us, entry)
        self.record(entry)
        self.proposed, self.crc = self.proposed + size, extend_crc(self.crc, effects)
        self._inflight.append((entry.index, self.proposed))

    def tell_followers(self, now_us: int, *entries: Entry) -> None:
        for peer in self.peers:
            self.round += 1
            self._sent_us[self.round] = now_us
            self._sent_us.pop(self.round - ROUNDS_KEPT, None)
            peer.say(AppendEntries(self.term, self.last, self.term, entries, self.committed, self.round))
        self._said_us, self._told = now_us, self.committed

    def _is_rare(self, now_us: int) -> bool:
        if self._counted == self.committed:
            return False
        until_us = max(self._busy_until_us, now_us) + NEWS_US
        self._counted, self._busy_until_us = self.committed, min(until_us, now_us + BUSY_US)
        return until_us <= now_us + BUSY_US

    def _silent_until_us(self) -> int:
        has_news = self._told < self.committed and not self._inflight
        return self._said_us + (NEWS_US if has_news else int(self.heartbeat_us))

    def turn(self, now_us: int) -> None:
        super().turn(now_us)
        self._cut(now_us)
        has_news = self._is_rare(now_us) and self._told < self.committed
        if not self.stops and (has_news or now_us >= self._silent_until_us()):
            self.tell_followers(now_us)
        if now_us > self.lease_until_us:
            self.stops = "no majority answers"

    def needs_boundary(self, now_us: int) -> bool:
        is_stray = bool(self.effects) and not self.boundaries
        is_due = is_stray and 0 < self._stray_since_us <= now_us - STRAY_US
        if is_due or not (is_stray and self._stray_since_us):
            self._stray_since_us = now_us if is_stray else 0
        return is_due

    def calls(self) -> bool:
        return self.is_stuck or (self.wanted is not None and self.committed_offset >= self.wanted)

    def due_us(self) -> int:
        stray_us = self._stray_since_us + STRAY_US if self._stray_since_us else LAST_US
        return self._holds_until_us or min(stray_us, self._silent_until_us())


class TwinCore(TwinFront):
    """`Core` of cluster/front/express.py."""

    _log: Leader | Follower  # the last one that was lent

    def use_key(self, key: bytes, seed: int) -> bool:
        self._has_room = bool(key)
        return True

    def lend_log(self, *terms: Any) -> None:
        self._log = (Leader if terms[0] else Follower)(terms, has_room=self._has_room)

    def hear_for_log(self, peer: int, data: bytes, now_us: int) -> None:
        """A peer's `data` is one message."""
        log = self._log
        if peer >= 0:
            if log.stops or not log.hear(log.peers[peer], next(messages(data)), now_us):
                log.stops = log.stops or "another message"
                log.peers[peer].unread += data
        elif isinstance(log, Leader):
            log.effects += data
            self.effects(data)

    def note_boundary(self, boundary: int) -> None:
        if isinstance(self._log, Leader):
            self._log.add_boundary(boundary)
            self._log.wanted = boundary

    def turn_log(self, written: bool, now_us: int) -> tuple[int, bytes, list[bytes], int]:
        log, records = self._log, self._log.records
        if written:
            log.stable = records.written()
            log.on_durable()
        if not log.stops and isinstance(log, Leader):
            self._lead(log, now_us)
        elif not log.stops:
            log.turn(now_us)
        batch = b"" if log.stops else records.write()
        said = [peer.take_out() for peer in log.peers]
        return records.position + len(records.durable), batch, said, log.due_us()

    def _lead(self, log: Leader, now_us: int) -> None:
        log.add_boundary(self._boundary)
        log.last_write = self._last_write
        if self._boundary <= self._uncommitted.tapped:
            log.executed = self._stamped
        log.turn(now_us)
        if log.needs_boundary(now_us) and self._serves:
            self.ask_role()
        self.advance(log.committed_offset, log.lease_until_us, self._proven)

    def fetch_log(self, is_over: bool, now_us: int) -> tuple[Any, ...]:
        log, stops = self._log, self._log.stops
        stream = b"", 0, 0, 0
        if isinstance(log, Leader):
            if is_over and not log.stops:
                log.tell_followers(now_us)
            if log.wanted is not None and log.committed_offset >= log.wanted:
                log.wanted = None
            stops = "a large entry" if log.is_stuck else stops
            stream = log.effects if is_over else b"", log.tapped, max(log.boundaries, default=0), log.crc
        others = log.records.unwritten() if is_over else b""
        log.fetched, log.fetched_us = min(log.committed, log.stable), now_us
        peers = [
            (it.match, it.round, it.sent_us, 0, 0, 0, 0, 0, *((it.unread, it.out) if is_over else (b"", b"")))
            for it in log.peers
        ]
        standing = stops, log.committed, log.round, log.heard_us, log.quiet_us
        return *standing, *log.records.fetch(), others, *stream, b"", 0, 0, 0, 0, peers

    def log_calls(self) -> bool:
        return bool(self._log.stops) or self._log.calls()

    def log_lease(self) -> int:
        return self._log.lease_until_us if isinstance(self._log, Leader) else 0

    def say_to_peer(self, peer: int, message: bytes) -> None:
        raise AssertionError("simulated nodes send past the link")

    def let_disk_go(self) -> int:
        return int(self._log.zeroed)
