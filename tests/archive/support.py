"""A shard's log that a test writes by hand, archived by the real writer into a store in memory."""

import hashlib
import random
from dataclasses import replace

from azimuth.cluster.archive.catalog import Catalog
from azimuth.cluster.archive.layout import BaseHeader, ClusterInfo
from azimuth.cluster.archive.marks import MarkKind
from azimuth.cluster.archive.metadata import FixedKey
from azimuth.cluster.archive.plan import plan_restore, restorable_ranges
from azimuth.cluster.archive.replay import ReplayReader
from azimuth.cluster.archive.writer import ArchivePolicy, ShardWriter
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.log_reader import LOG_START
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.shard.stream import encode_effects, extend_crc
from azimuth.cluster.sim.archive.store import MemoryStore
from azimuth.cluster.sim.model.parser import cut_whole, pack
from azimuth.cluster.wal.encryption import FileKeys

CLUSTER = ClusterInfo("c1", "demo", plain=False)
POLICY = ArchivePolicy(small_segment_bytes=0, part_bytes=100, margin_ms=0)
ENGINE = "Valkey 9.1.2"


def mark_bytes(time_ms: int, kind: MarkKind = MarkKind.REGULAR, cluster_id: str = "c1") -> bytes:
    message = b"%d %d %d 0 0 0" % (time_ms // 1000, time_ms % 1000 * 1000, kind)
    return pack([b"SPUBLISH", f"azimuth.time.{cluster_id}".encode(), message])


class ShardLog:
    """One shard's log and its writer. A base snapshot's "file" is the stream before it, so that a restore
    gives the stream up to its cut."""

    def __init__(self, store=None, shard="0001", slots=("0-16383",), policy=POLICY, keys=None, lost_ms=0):
        self.store = MemoryStore() if store is None else store
        self.shard, self.policy, self.keys = shard, policy, keys
        self.position, self.term, self.stream, self.record = LOG_START, 1, b"", SlotRecord()
        self.entries: list[Entry] = []
        self.incomplete = []  # as for `ShardWriter.append`
        self.writer = self.new_writer()
        self.writer.resume()
        self.writer.begin(LOG_START, slots, self.record, lost_ms)
        self.add_base()

    def new_writer(self) -> ShardWriter:
        return ShardWriter(self.store, CLUSTER, self.shard, FixedKey(self.keys), self.policy)

    def add(self, kind: EntryKind, payload: bytes, effects: bytes = b"") -> None:
        at = self.position
        self.entries.append(Entry(at.index + 1, self.term, kind, payload))
        self.position = StreamPoint(
            at.index + 1, self.term, at.offset + len(effects), extend_crc(at.crc, effects)
        )
        self.stream += effects
        self.writer.append(
            self.entries[-1:], self.position, {}, flush=False, may_defer=True, incomplete=self.incomplete
        )

    def effects(self, data: bytes) -> None:
        self.add(
            EntryKind.EFFECTS, encode_effects(self.position.offset, self.position.crc, data, b"\2\11\1"), data
        )

    def write(self, key: str) -> None:
        self.effects(pack([b"SET", key.encode(), b"v"]))

    def mark(self, time_ms: int, kind: MarkKind = MarkKind.REGULAR) -> None:
        self.effects(mark_bytes(time_ms, kind))

    def second(self, second: int) -> None:
        """Write the key `k<second>`, mark that second, and store the segment."""
        self.write(f"k{second}")
        self.mark(second * 1000)
        self.flush()

    def elect(self) -> None:
        self.term += 1
        self.add(EntryKind.NOOP, b"")

    def set_ownership(self, ownership) -> None:
        self.record = replace(self.record, version=self.record.version + 1, ownership=ownership)
        self.add(EntryKind.SLOTS, self.record.encode())

    def flush(self):
        return self.writer.append([], self.position, {}, flush=True)

    def add_base(self) -> None:
        file, size = self.stream, self.policy.part_bytes
        header = BaseHeader(
            self.position.offset, self.position.crc, len(file), hashlib.sha256(file).hexdigest(), ENGINE
        )
        for number, start in enumerate(range(0, len(file), size)):
            self.writer.add_part(header, number, file[start : start + size])
        assert self.writer.finish_base(header) is not None

    def prune(self, cutoff_ms: int, shards=None) -> None:
        while self.writer.prune(cutoff_ms, shards).is_pruning:
            pass


def keys_of(seed: int) -> FileKeys:
    rng = random.Random(seed)
    return FileKeys(rng.randbytes(32), rng.randbytes)


def archived(last_second: int, bases=(), **options) -> ShardLog:
    log = ShardLog(**options)
    for second in range(1, last_second + 1):
        log.second(second)
        if second in bases:
            log.add_base()
    return log


def segments(log: ShardLog) -> list[str]:
    return [name for name in log.store.names("") if name.endswith(".log")]


def restored(store, time_ms: int, keys=None, engine: str = ENGINE) -> list[tuple[str, str, list[str]]]:
    """Return the shard, the slots and the written keys of each replay for `time_ms`."""
    catalog, found = Catalog(store, CLUSTER.cluster_id), []
    for replay in plan_restore(catalog, time_ms).replays:
        reader = ReplayReader(catalog, replay, keys, engine)
        commands = cut_whole(b"".join([*reader.base_file(), *reader.effects()]))
        written = [argv[1].decode() for argv, _ in commands if argv[0] == b"SET"]
        found.append((replay.shard, " ".join(map(str, replay.slots)), written))
    return found


def keys_at(log: ShardLog, time_ms: int) -> list[str]:
    ((_, _, keys),) = restored(log.store, time_ms, log.keys)
    return keys


def ranges(store) -> list[tuple[int, int]]:
    """Return the restorable ranges in seconds."""
    return [(a // 1000, b // 1000) for a, b in restorable_ranges(Catalog(store, CLUSTER.cluster_id))]
