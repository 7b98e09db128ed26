"""Helpers of the snapshot tests: a strict simulated disk that can lose power at any instant, logs and
snapshots."""

import errno
import hashlib
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import google_crc32c

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.snapshot import store
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot, StreamPoint
from azimuth.cluster.shard.stream import HEADER_BYTES, CommittedStream, encode_effects
from azimuth.cluster.sim.kernel.disk import SimDisk, SimFile
from azimuth.cluster.sim.kernel.scheduler import World
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import Index, Offset, Term
from azimuth.cluster.wal.format import Directory, File

CLUSTER, SHARD = "c1", "0001"


class Disk(SimDisk):
    """A simulated disk that rejects missing names like a real one. If `fail_syncs_at` is n > 0, the n-th sync
    from now fails."""

    fail_syncs_at = 0

    def failed(self) -> bool:
        if self.fail_syncs_at:
            self.fail_syncs_at -= 1
            self.fail_syncs += not self.fail_syncs_at
        return super().failed()

    def open(self, name: str) -> SimFile:
        self._must_be_there(name)
        return super().open(name)

    def rename(self, old: str, new: str) -> None:
        self._must_be_there(old)
        super().rename(old, new)

    def unlink(self, name: str) -> None:
        self._must_be_there(name)
        super().unlink(name)

    def _must_be_there(self, name: str) -> None:
        if name not in self.names:
            raise FileNotFoundError(errno.ENOENT, "No such file", name)

    def put(self, name: str, data: bytes) -> None:
        """Create or replace a file without syncing it."""
        if name in self.names:
            self.unlink(name)
        self.create(name, len(data)).write(0, data)

    def content(self, name: str) -> bytes:
        return bytes(self.names[name].current)

    def instants(self) -> list[int]:
        """Return the times at which something changes or becomes durable on the disk, and the instants just
        before."""
        changes = self._changes
        files = {id(file): file for file in [*self.names.values(), *(c.file for c in changes)] if file}
        spans = [(change.when, change.durable_at) for change in changes]
        spans += [(write.when, write.durable_at) for file in files.values() for write in file.pending]
        times = {self._world.now}
        for when, durable_at in spans:
            times |= {when - 1, when, durable_at - 1, durable_at}
        return sorted(time for time in times if self._world.now <= time <= self.cursor + 1)


class Files:
    """A node's `SnapshotFiles` and its model engines' files, on one simulated disk."""

    def __init__(self, world: World, disk: Disk) -> None:
        self.world = world
        self.disk = disk
        self.calls = 0

    def run[T](self, work: Callable[[Directory], T], on_done: Callable[[T | Exception], None]) -> None:
        self.calls += 1
        self.disk.begin()
        result: T | Exception
        try:
            result = work(self.disk)
        except (OSError, SnapshotInvalid) as error:
            result = error
        self.world.at(self.disk.cursor, lambda: on_done(result))

    def read(self, name: str) -> bytes:
        file = self.disk.open(name)
        return file.read(0, file.size())

    def write(self, name: str, data: bytes) -> None:
        self.disk.begin()
        self.disk.put(name, data)


def new_disk(seed: int = 1) -> tuple[World, Disk]:
    world = World(seed)
    return world, Disk(world, random.Random(seed))


def settle(world: World, disk: Disk) -> None:
    """Run the world until the disk has completed all its operations."""
    world.run_until(disk.cursor + 1)


class Failing:
    """A `Directory` whose n-th modifying operation fails with ENOSPC or, for a sync, EIO."""

    def __init__(self, disk: Disk, fail_at: int) -> None:
        self._disk = disk
        self._left = fail_at
        self.failed = False

    def count(self, *, sync: bool = False) -> None:
        self._left -= 1
        if self._left == 0:
            self.failed = True
            if sync:
                self._disk.fail_syncs = 1  # the disk raises the error and loses the unsynced data
            else:
                raise OSError(errno.ENOSPC, "No space left on device")

    def list(self) -> Sequence[str]:
        return self._disk.list()

    def create(self, name: str, size: int) -> File:
        self.count()
        return _FailingFile(self, self._disk.create(name, size))

    def open(self, name: str) -> File:
        return _FailingFile(self, self._disk.open(name))

    def rename(self, old: str, new: str) -> None:
        self.count()
        self._disk.rename(old, new)

    def unlink(self, name: str) -> None:
        self.count()
        self._disk.unlink(name)

    def sync_dir(self) -> None:
        self.count(sync=True)
        self._disk.sync_dir()


class _FailingFile:
    def __init__(self, directory: Failing, file: SimFile) -> None:
        self._directory = directory
        self._file = file

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def write(self, position: int, data: bytes) -> None:
        self._directory.count()
        self._file.write(position, data)

    def sync(self) -> None:
        self._directory.count(sync=True)
        self._file.sync()


def cut_everywhere(
    prepare: Callable[[Disk], object],
    work: Callable[[Disk], object],
    seeds: Sequence[int] = (1, 2, 3),
) -> Iterator[Disk]:
    """Yield the disk as a restart finds it after a kill or power cut at each instant of `work`."""
    for seed in seeds:
        instants = _worked(seed, prepare, work)[1].instants()
        assert len(instants) > 3
        for instant in instants:
            for cut in (True, False):
                world, disk = _worked(seed, prepare, work)
                world.now = instant
                disk.on_power_cut() if cut else disk.on_kill()
                yield disk


def _worked(
    seed: int, prepare: Callable[[Disk], object], work: Callable[[Disk], object]
) -> tuple[World, Disk]:
    world, disk = new_disk(seed)
    prepare(disk)
    settle(world, disk)
    disk.begin()
    work(disk)
    return world, disk


# -- snapshots and logs ------------------------------------------------------------------------------------


def data_of(index: int, size: int = 3000) -> bytes:
    return random.Random(index).randbytes(size)


def snapshot_of(index: int, data: bytes | None = None, **changed: Any) -> Snapshot:
    content = data_of(index) if data is None else data
    fields: dict[str, Any] = {
        "cluster_id": CLUSTER,
        "shard": SHARD,
        "slots": ("0-16383",),
        "index": index,
        "term": 1,
        "offset": 10 * index,
        "stream_crc32c": index,
        "digest": "ab" * 20,
        "engine_version": "9.1",
        "size": len(content),
        "sha256": hashlib.sha256(content).hexdigest(),
        "crc32c": google_crc32c.value(content),
    }
    return Snapshot(**{**fields, **changed})


def make(directory: Directory, snapshot: Snapshot, data: bytes | None = None) -> None:
    """Write and publish a snapshot as a snapshot job does."""
    content = data_of(snapshot.index) if data is None else data
    temporary = store.temporary_name(snapshot.index)
    directory.create(temporary, len(content)).write(0, content)
    assert store.checksum_and_sync(directory, temporary) == (snapshot.size, snapshot.sha256, snapshot.crc32c)
    store.publish(directory, temporary, snapshot)


def files_of(*snapshots: Snapshot) -> list[str]:
    return sorted(one.name + suffix for one in snapshots for suffix in (".json", DATA_SUFFIX))


def effects_log(count: int, *, term: int = 1, keys: int = 50) -> list[Entry]:
    """Return a log that starts with a no-op and has one SET per entry, with an occasional further no-op."""
    entries = [Entry(Index(1), Term(term), EntryKind.NOOP, b"")]
    stream = CommittedStream()
    for number in range(1, count):
        index = Index(len(entries) + 1)
        if number % 10 == 0:
            entries.append(Entry(index, Term(term), EntryKind.NOOP, b""))
            continue
        command = pack([b"SET", b"key%d" % (number % keys), b"value%d" % number])
        payload = encode_effects(stream.offset, stream.crc, command)
        stream.extend(index, payload)
        entries.append(Entry(index, Term(term), EntryKind.EFFECTS, payload))
    return entries


def stream_of(entries: Sequence[Entry]) -> CommittedStream:
    stream = CommittedStream()
    for entry in entries:
        advance(stream, entry)
    return stream


def advance(stream: CommittedStream, entry: Entry) -> None:
    if entry.kind is EntryKind.EFFECTS:
        stream.extend(entry.index, entry.payload)
    else:
        stream.skip(entry.index)


def point_of(entries: Sequence[Entry], index: int) -> StreamPoint:
    stream = stream_of(entries[:index])
    return StreamPoint(Index(index), entries[index - 1].term, Offset(stream.offset), stream.crc)


def effects_of(entries: Sequence[Entry]) -> bytes:
    return b"".join(entry.payload[HEADER_BYTES:] for entry in entries if entry.kind is EntryKind.EFFECTS)
