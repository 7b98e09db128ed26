"""A new cluster begins with its data: before its first start, every node gets a snapshot of its shard.

No key passes through a log, so this is faster than any writes. All members get the same snapshot, at
index 1, so it is committed by construction, and they start from it as after any restart.

1. A data file that has just the slots of a new shard is taken as it is.
2. Of any other, an engine dumps every key. A dump is a record of an RDB file but for key and expiry, so the
   records are put together to a file for each shard, without a look into any value.
3. An engine loads each shard's file. Its digest must be that of the source; for files that were put together,
   the digests of all of them together must be those of all their sources.
4. Keys that have expired come along, or digests would differ. The primaries delete them.
"""

import hashlib
import os
import struct
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, CancelledError, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, ExitStack, closing
from functools import partial
from typing import Final, NamedTuple

import google_crc32c

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.control.launcher import Launcher
from azimuth.cluster.control.snapshots.data_files import DataFile, writer
from azimuth.cluster.control.snapshots.repository import open_new
from azimuth.cluster.control.snapshots.room import Room
from azimuth.cluster.control.snapshots.scratch import Scratch, loaded
from azimuth.cluster.control.snapshots.sets import Report, check_digest
from azimuth.cluster.control.snapshots.target import RestoreFailed, shards_of_slots
from azimuth.cluster.raft.sealed_files import SealedDirectory
from azimuth.cluster.runtime.files import RealDirectory, make_directories
from azimuth.cluster.runtime.node_keys import open_keys
from azimuth.cluster.runtime.opening import SNAPSHOTS_NAME
from azimuth.cluster.runtime.process_setup import leave_no_core
from azimuth.cluster.runtime.rdb_version import CHECKSUM_BYTES, COMMON_HEAD, NEW_HEADS
from azimuth.cluster.runtime.valkey_binary import check_engine, find_engine
from azimuth.cluster.runtime.valkey_snapshot import RDB_END
from azimuth.cluster.shard.shard_map import ShardMap
from azimuth.cluster.shard.slots import key_slots
from azimuth.cluster.shard.snapshot import Snapshot
from azimuth.cluster.shard.snapshot_store import publish, temporary_name
from azimuth.cluster.types import NodeId, ShardId

ENGINES: Final = "Valkey 9."  # they show expired keys, and rdb_version.py knows their files
AT_ONCE: Final = 8  # engines; together they hold no more than the new cluster will
REPORT_S: Final = 0.1
RECORDS_NAME: Final = "records.tmp"
DUMP_TRAILER_BYTES: Final = 10  # version and checksum
# Of an RDB file. A length of 32 bits follows 0x80.
_SELECT: Final = partial(struct.Struct(">BBI").pack, 0xFE, 0x80)
_FUNCTION: Final = partial(struct.Struct(">BBI").pack, 0xF5, 0x80)
_RESIZE: Final = struct.Struct(">BBIB").pack
_EXPIRES: Final = partial(struct.Struct("<Bq").pack, 0xFC)
_TYPE_AND_LENGTH: Final = struct.Struct(">BBI").pack
# What an engine's digest has for the number of database 0, before it adds each key with XOR.
_DATABASE_0: Final = int(hashlib.sha1(hashlib.sha1(bytes(4)).digest()).hexdigest(), 16)


class Source(NamedTuple):
    """A data file."""

    label: str  # its name in messages
    size: int
    open: Callable[[Report], AbstractContextManager[DataFile]]
    manifest: Snapshot | None = None


def can_seed(launcher: Launcher) -> bool:
    config = launcher.config
    return config.durability != "async" and check_engine(find_engine(config.engine_path)).startswith(ENGINES)


class Seeding:
    """Of a cluster that is described and has never run. After an error it is of no use."""

    def __init__(self, launcher: Launcher, inspect: Callable[[Scratch, str, dict[str, bytes]], None]) -> None:
        """`inspect` is shown each source, with its label, and adds its libraries to `functions`."""
        self.functions: dict[str, bytes] = {}
        self.counts: dict[tuple[int, ShardId], tuple[int, int]] = {}  # as `Scratch.key_counts`, by shard
        self.expired = 0
        self.size = 0
        self._launcher = launcher
        self._inspect = inspect
        self._binary = find_engine(launcher.config.engine_path)
        self._engine_version = check_engine(self._binary)
        self._shard_of = shards_of_slots(ShardMap(launcher.topology))
        self._files = {node: self._file_of(node) for node in launcher.node_ids()}
        self._stopped = threading.Event()
        self._lock = threading.Lock()  # for all that threads change
        self._append: dict[ShardId, Callable[[bytes], None]] = {}
        self._appended: Counter[tuple[int, ShardId]] = Counter()
        self._head = COMMON_HEAD
        self._difference = 0  # of the digests of what was taken apart, and of what was put together

    def _file_of(self, node: NodeId) -> DataFile:
        data = self._launcher.node_directory(node)
        make_directories(data / SNAPSHOTS_NAME)
        keys = open_keys(data, self._launcher.config.encryption, needed=False)
        if keys is not None:
            leave_no_core()
        return DataFile(data / SNAPSHOTS_NAME / temporary_name(1), None if keys is None else keys.files)

    def run(self, sources: Sequence[Source], report: Report) -> None:
        """Raises AzimuthError, OSError."""
        Room(self._launcher).check(sum(source.size for source in sources))
        left = {tuple(map(str, shard.slots)): shard for shard in self._launcher.topology.shards}
        jobs: list[Callable[[Report], None]] = []
        for source in sources:
            same = left.pop(source.manifest.slots, None) if source.manifest else None
            jobs.append(partial(self._split, source) if same is None else partial(self._take, source, same))
        with ExitStack() as files:
            for shard in left.values():
                records = self._records(shard)
                self._append[shard.id] = writer(files.enter_context(open_new(records.path)), records.keys)
            self._side_by_side("reading the data", jobs, report)
        self._side_by_side("verifying", [partial(self._join, shard) for shard in left.values()], report)
        if self._difference:
            for source in sources:  # only now it is worth the time to find out which one it is
                if source.manifest is not None:
                    with source.open(report) as file, loaded(self._binary, file, source.label) as scratch:
                        check_digest(source.label, source.manifest, scratch.digest())
            raise RestoreFailed(
                "the new shards have another digest than their source: start an empty cluster, and fill that"
            )

    def _side_by_side(self, what: str, jobs: Sequence[Callable[[Report], None]], report: Report) -> None:
        """After an error or Ctrl-C, a job ends when it next says how far it is."""
        percent = [0] * len(jobs)

        def note(number: int, _: str, done: int, total: int) -> None:
            if self._stopped.is_set():
                raise CancelledError
            percent[number] = max(percent[number], 100 * done // (total or 1))

        threads = ThreadPoolExecutor(AT_ONCE)
        try:
            running = {threads.submit(job, partial(note, number)) for number, job in enumerate(jobs)}
            while running:
                report(what, sum(percent), 100 * len(jobs))
                ended, running = wait(running, REPORT_S, FIRST_EXCEPTION)
                for job in ended:
                    job.result()
        except BaseException:
            self._stopped.set()
            raise
        finally:
            threads.shutdown(cancel_futures=True)

    def _take(self, source: Source, shard: ShardSpec, report: Report) -> None:
        """Rule 1."""
        assert source.manifest is not None
        with source.open(_part(report, 0, 10)) as file:
            digest = self._seed(shard, file.pieces(), source.label, report)
        check_digest(source.label, source.manifest, digest)

    def _split(self, source: Source, report: Report) -> None:
        """Rule 2."""
        room, report_dumped = Room(self._launcher), _part(report, 30, 100)
        with (
            source.open(_part(report, 0, 5)) as file,
            loaded(self._binary, file, source.label, _part(report, 5, 30)) as scratch,
        ):
            digest = source.manifest.digest if source.manifest else scratch.digest()
            with self._lock:
                self._inspect(scratch, source.label, self.functions)
                self._difference ^= _of_keys(digest)
                if scratch.has_expiring_fields():
                    self._head = NEW_HEADS[-1]
            done, total = 0, sum(scratch.keys_of_databases().values())
            for database, keys, expiries, dumps in scratch.everything():
                records: defaultdict[ShardId, list[bytes]] = defaultdict(list)
                for slot, record in zip(key_slots(keys), map(_record, keys, expiries, dumps), strict=True):
                    records[self._shard_of[slot]].append(record)
                room.check(0)
                with self._lock:
                    for shard, some in records.items():
                        self._append[shard](_SELECT(database) + b"".join(some))
                        self._appended[database, shard] += len(some)
                done += len(keys)
                report_dumped("", done, total)

    def _records(self, shard: ShardSpec) -> DataFile:
        beside = self._files[shard.nodes[0].id]
        return DataFile(beside.path.with_name(RECORDS_NAME), beside.keys)

    def _join(self, shard: ShardSpec, report: Report) -> None:
        def pieces() -> Iterator[bytes]:
            yield self._head
            yield from (_FUNCTION(len(code)) + code for code in self.functions.values())
            yield _SELECT(0) + _RESIZE(0xFB, 0x80, self._appended[0, shard.id], 0)
            yield from records.pieces()
            yield RDB_END + bytes(CHECKSUM_BYTES)  # none: the manifest has two
            records.path.unlink()

        records = self._records(shard)
        digest = self._seed(shard, pieces(), f"the data for shard {shard.id}", report)
        with self._lock:
            self._difference ^= _of_keys(digest)

    def _seed(self, shard: ShardSpec, pieces: Iterable[bytes], label: str, report: Report) -> str:
        """Every member gets this file as its snapshot. Returns the digest of an engine that has loaded it."""
        files = [self._files[node.id] for node in shard.nodes]
        size, sha256, crc = _write(pieces, files, Room(self._launcher))
        with loaded(self._binary, files[0], label, _part(report, 10, 50)) as scratch:
            counts, expired = scratch.key_counts(), scratch.expired_count()
            with self._lock:
                self._inspect(scratch, label, self.functions)
                self.counts |= {(database, shard.id): count for database, count in counts.items()}
                self.expired += expired
                self.size += size
            digest = scratch.digest()
        # As if the file had been the beginning of the shard's stream of effects.
        manifest = Snapshot(
            cluster_id=self._launcher.topology.cluster_id, shard=shard.id, slots=tuple(map(str, shard.slots)),
            index=1, term=1, offset=size, stream_crc32c=crc, digest=digest,
            engine_version=self._engine_version, size=size, sha256=sha256, crc32c=crc,
            created_ms=int(time.time() * 1000),
        )  # fmt: skip
        for file in files:
            with closing(RealDirectory(file.path.parent)) as plain:
                publish(SealedDirectory(plain, file.keys) if file.keys else plain, file.path.name, manifest)
        report(label, 1, 1)
        return digest


def _write(pieces: Iterable[bytes], files: Sequence[DataFile], room: Room) -> tuple[int, str, int]:
    """To each of them, durably. Returns size, SHA-256 and CRC-32C."""
    size, sha256, crc = 0, hashlib.sha256(), 0
    with ExitStack() as opened:
        descriptors = {opened.enter_context(open_new(file.path)): file.keys for file in files}
        writers = [writer(descriptor, keys) for descriptor, keys in descriptors.items()]
        for piece in pieces:
            room.check(len(piece))
            size, crc = size + len(piece), google_crc32c.extend(crc, piece)
            sha256.update(piece)
            for write in writers:
                write(piece)
        for descriptor in descriptors:
            os.fsync(descriptor)
    return size, sha256.hexdigest(), crc


def _record(key: bytes, expire_ms: int, dump: bytes) -> bytes:
    record = _TYPE_AND_LENGTH(dump[0], 0x80, len(key)) + key + dump[1:-DUMP_TRAILER_BYTES]
    return record if expire_ms < 0 else _EXPIRES(expire_ms) + record


def _of_keys(digest: str) -> int:
    """What adds up by XOR over shards. Data in other databases than 0 are one shard before and after."""
    number = int(digest, 16)
    return number ^ _DATABASE_0 if number else 0


def _part(report: Report, first: int, last: int) -> Report:
    """For a step that is so many percent of a job."""
    return lambda what, done, total: report(what, first + (last - first) * done // (total or 1), 100)
