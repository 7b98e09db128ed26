"""Outside followers: clients that replicate one shard with PSYNC, as a stock Valkey does.

A follower connects to a random member. It often stops reading for a while, disconnects, or discards its data.
After a disconnect it keeps only whole commands and transactions, and sometimes not the last of them, so it
also resumes inside log entries. checkers/psync.py has the rules that are checked.
"""

import random
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial

from azimuth.cluster.scenario.checkers.psync import check_data, check_snapshot, check_stream
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.client import LOGIN
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.model.engine import NEWER_VERSION, ModelEngine
from azimuth.cluster.sim.model.parser import CommandReader, pack
from azimuth.cluster.sim.subjects import ClientSession
from azimuth.cluster.types import Offset, ShardId

RECONNECT_US = 50_000
MISHAP_US_MAX = 1_500_000  # the longest time between two stalls or disconnects
STALL_US_MAX = 1_000_000
SILENCE_US = 12_000_000  # the follower's timeout, longer than the node's


def start_followers(sim: SimCluster) -> list[SimPsyncClient]:
    """Start the followers of a run. There are none if the nodes take no snapshots."""
    if not all(machine.keeps_snapshots for machine in sim.machines_in_order):
        return []
    followers = [SimPsyncClient(sim, number) for number in range(sim.config.followers)]
    for follower in followers:
        follower.connect()
        follower.schedule_mishap()
    return followers


class SimPsyncClient:
    """A follower's data and its choice of connections. Its data are a snapshot and the stream after it."""

    def __init__(self, sim: SimCluster, number: int) -> None:
        self.sim = sim
        self.rng = random.Random(f"follower {sim.config.seed} {number}")
        self.shard: ShardId = self.rng.choice(sim.shards)
        self.full_syncs = self.partial_syncs = 0
        self.link: PsyncLink | None = None
        self.replication_id = b"?"
        self.stream = bytearray()
        self._file = b""
        self._file_offset = 0
        self._whole = deque([0], maxlen=3)  # the last lengths of `stream` that end between two transactions
        self._is_finished = False

    @property
    def offset(self) -> int:
        return self._file_offset + len(self.stream)

    def connect(self, node: str = "") -> None:
        """Connect to `node`, or to a random member of the shard, and retry until that succeeds."""
        if self._is_finished or self.link is not None:
            return
        nodes = [one for one in self.sim.serving_nodes[self.shard] if node in ("", one)]
        process = self.sim.machines[self.rng.choice(nodes)].process if nodes else None
        if process is None:
            self.sim.world.after(RECONNECT_US, self.connect)
        else:
            self.link = PsyncLink(self, process)

    def disconnect(self) -> None:
        """Close the connection, discard incomplete commands, and schedule the next connection."""
        link, self.link = self.link, None
        if link is not None:
            link.shut()
            self._cut_stream()
            self.sim.world.after(RECONNECT_US, self.connect)

    def _cut_stream(self) -> None:
        start, reader, in_transaction = self._whole[-1], CommandReader(), False
        reader.feed(bytes(self.stream[start:]))
        while (words := reader.next()) is not None:
            in_transaction = {b"multi": True, b"exec": False}.get(words[0].lower(), in_transaction)
            if not in_transaction:
                self._whole.append(start + reader.consumed)
        for _ in range(self.rng.randrange(len(self._whole))):
            self._whole.pop()
        del self.stream[self._whole[-1] :]

    def schedule_mishap(self) -> None:
        """Schedule the next stall, disconnect or loss of the data."""
        self.sim.world.after(self.rng.randrange(MISHAP_US_MAX), self._on_mishap)

    def _on_mishap(self) -> None:
        if not self.sim.accepting:
            return
        choice = self.rng.random()
        if choice < 0.4 and self.link is not None:
            self.link.stall(self.rng.randrange(STALL_US_MAX))
        else:
            self.disconnect()
            if choice > 0.8:
                self.replication_id = b"?"
        self.schedule_mishap()

    def on_snapshot(self, replication_id: bytes, offset: int, file: bytes) -> None:
        self.full_syncs += 1
        self.replication_id, self._file_offset, self._file = replication_id, offset, file
        self.stream.clear()
        self._whole.clear()
        self._whole.append(0)

    # -- the end of the run ----------------------------------------------------------------------------------

    def _primary_engine(self) -> ModelEngine | None:
        primary = self.sim.primary_of(self.shard)
        return None if primary is None or primary.node is None else primary.node.engine

    def has_caught_up(self) -> bool:
        """Return whether the follower has everything that the primary's engine has executed."""
        engine = self._primary_engine()
        return bool(self._file) and engine is not None and engine.role() == [b"master", self.offset, []]

    def finish(self) -> None:
        """Compare the data with the primary's, and disconnect. The follower must have caught up."""
        primary = self._primary_engine()
        assert primary is not None
        digest = _Replay(self._file).digest_after(bytes(self.stream))
        self.report(check_data(self.shard, self.offset, digest, primary.digest()))
        self._is_finished = True
        self.disconnect()

    def report(self, violations: Iterable[Violation]) -> None:
        for violation in violations:
            self.sim.violate(violation)


class PsyncLink:
    """One connection of a PSYNC client, which the node uses as a `ClientTransport`.

    The node's output is checked and applied at the instant it is written. A real follower would receive a
    prefix of it, which `SimPsyncClient.disconnect` imitates.
    """

    def __init__(self, follower: SimPsyncClient, process: SimProcess) -> None:
        self.node = process.id
        self._follower = follower
        self._sim = follower.sim
        self._process = process
        self._session: ClientSession | None = None
        self._unparsed = b""  # of the replies and the snapshot
        self._announced: tuple[bytes, int] | None = None  # the id and offset in +FULLRESYNC
        self._is_streaming = False
        self._committed_at_request = 0
        self._heard_us = self._sim.world.now
        process.at(self._sim.world.now + 100, self._request)
        self._sim.world.after(SILENCE_US // 10, self._watch)

    @property
    def _is_open(self) -> bool:
        return self._follower.link is self

    @property
    def _committed(self) -> bytearray:
        assert self._sim.safety is not None, "only Azimuth has followers"
        return self._sim.safety.shards[self._follower.shard].stream

    def _request(self) -> None:
        if not self._is_open:
            return
        follower = self._follower
        self._session = self._process.connect(self, "follower:1")
        if self._session is None:
            follower.disconnect()
            return
        self._committed_at_request = len(self._committed)
        psync = pack([b"PSYNC", follower.replication_id, b"%d" % (follower.offset + 1)])
        self._session.receive((LOGIN if self._sim.setup.users else b"") + psync)

    def _watch(self) -> None:
        if self._is_open and (not self._process.alive or self._sim.world.now - self._heard_us > SILENCE_US):
            self._follower.disconnect()
        elif self._is_open:
            self._sim.world.after(SILENCE_US // 10, self._watch)

    def stall(self, duration_us: int) -> None:
        """Stop reading for `duration_us`, so that the node sees backpressure."""
        now = self._sim.world.now
        self._process.at(now, partial(self._set_backpressure, True))
        self._process.at(now + duration_us, partial(self._set_backpressure, False))

    def _set_backpressure(self, is_backpressured: bool) -> None:
        if self._session is not None:
            self._session.set_backpressure(is_backpressured)  # type: ignore[attr-defined]  # Azimuth's session

    def shut(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            self._process.at(self._sim.world.now, partial(self._process.disconnect, session))

    # -- called by the node ----------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        if not self._is_open:
            return
        self._heard_us = self._sim.world.now
        self._sim.world.note_bytes(data)
        if not self._is_streaming:
            self._unparsed += data
            while self._is_open and not self._is_streaming and self._maybe_parse_reply():
                pass
            data = self._unparsed
        if self._is_streaming:
            follower = self._follower
            follower.report(check_stream(self.node, self._committed, follower.offset, data))
            follower.stream += data

    def _maybe_parse_reply(self) -> bool:
        """Process the next reply or the snapshot, and return False if it is incomplete."""
        line, separator, rest = self._unparsed.lstrip(b"\n").partition(b"\r\n")
        if not separator or (line[:1] == b"$" and len(rest) < int(line[1:])):
            return False
        if line[:1] == b"$":
            assert self._announced is not None, "a snapshot without +FULLRESYNC"
            file, rest = rest[: int(line[1:])], rest[int(line[1:]) :]
            self._follower.on_snapshot(*self._announced, file)
            self._is_streaming = True
        elif line.startswith(b"+FULLRESYNC"):
            _, replication_id, offset = line.split()
            self._announced = replication_id, int(offset)
            found = check_snapshot(self.node, int(offset), self._committed_at_request, len(self._committed))
            self._follower.report(found)
        elif line.startswith(b"+CONTINUE"):
            self._follower.replication_id = line.partition(b" ")[2] or self._follower.replication_id
            self._follower.partial_syncs += 1
            self._is_streaming = True
        elif line != b"+OK":
            self.close()
        self._unparsed = rest
        return True

    def close(self) -> None:
        if self._is_open:
            self._follower.disconnect()

    abort = close

    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...

    def on_process_ended(self, *, reset: bool) -> None:
        self._session = None
        if reset:
            self.close()


class _Replay:
    """A model engine that loads one snapshot and applies a stream to it, outside the simulation's time."""

    def __init__(self, file: bytes) -> None:
        self._file = file
        self._work: deque[Callable[[], None]] = deque()
        self._engine = ModelEngine(
            events=self, clock=self, defer=self._work.append, files=self, version=NEWER_VERSION
        )

    def digest_after(self, stream: bytes) -> str:
        """Return the digest of the snapshot's data with `stream` applied."""
        engine = self._engine
        for step in (engine.boot, partial(engine.feed_full, Offset(0), "file"), partial(engine.feed, stream)):
            step()
            while self._work:
                self._work.popleft()()
        return engine.digest()

    def now_us(self) -> int:
        return 0

    def read(self, name: str) -> bytes:
        return self._file

    def write(self, name: str, data: bytes) -> None:
        raise OSError("a follower writes no snapshots")

    def on_booted(self, version: str, command_table: object) -> None: ...
    def on_feed_requested(self, offset: Offset | None) -> None: ...
    def on_feed_drained(self) -> None: ...
    def on_feed_lost(self) -> None: ...
    def on_offset(self, offset: Offset) -> None: ...
    def on_promoted(self, offset: Offset) -> None: ...
    def on_effects(self, data: bytes) -> None: ...
    def on_tap_lost(self) -> None: ...
    def on_died(self, reason: str) -> None: ...
