"""A simulated disk. After a power cut, each unsynced sector is either lost or kept.

`SimDisk` is a `Directory` for the real WAL writer (`cluster/wal/writer.py`). Calls return at once but take
virtual time: `cursor` is the time at which the current call ends. So the disk's contents are known at every
instant in the middle of a batch, and a power cut or SIGKILL finds exactly that state.

* **SIGKILL at T**: data written before T is in the page cache and survives. Later writes never happen.
* **Power cut at T**: synced data survives. Any combination of unsynced sectors survives, so records can tear
  and later records can exist without earlier ones. A sector has 512 bytes, or 64 like a cache line of
  persistent memory, in which case even the smallest batch can tear. A prefix of the unsynced directory
  changes survives, as on journaling file systems, or any subset with `names_in_any_order`. In that mode the
  sync of a directory (data_files.py) covers only its own entries, and none in its parent or subdirectories.
* **A sync that fails once** (`fail_syncs`) raises EIO. As on Linux, the pages then count as clean although
  they never reached the disk, so the next sync falsely succeeds.
* `full`: no file can be created (the WAL reserves a segment's blocks when it creates it). `capacity_bytes`:
  only files that fit can be created. `stall_until`: syncs block until that time. `rot`: a bit flips in synced
  data. `misdirect_next`: the next write lands at a wrong position.

`before_call` lets a fault stop a process between any two calls (sim/faults/disk_calls.py). The disk outlives
a node's processes.
"""

import errno
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from azimuth.cluster.node.data_directory.files import SNAPSHOTS_NAME
from azimuth.cluster.sim.kernel.scheduler import World

SECTOR_BYTES = 512
PLENTY_BYTES = 1 << 40
_NEVER = 1 << 62


@dataclass(slots=True)
class _Write:
    when: int  # when it reached the page cache
    position: int
    data: bytes
    durable_at: int = _NEVER

    def without(self, low: int, high: int) -> list[_Write]:
        """Return the parts of this write that remain after [low, high) is overwritten."""
        end = self.position + len(self.data)
        if high <= self.position or low >= end:
            return [self]
        parts = []
        if self.position < low:
            parts.append(_Write(self.when, self.position, self.data[: low - self.position]))
        if high < end:
            parts.append(_Write(self.when, high, self.data[high - self.position :]))
        return parts


class SimFile:
    """A simulated file. `current` is the content that a process reads, and `durable` is the content that is
    certain to survive a power cut."""

    __slots__ = ("_disk", "current", "damaged_ranges", "durable", "lost", "name", "named_us", "pending")

    def __init__(self, disk: SimDisk, content: bytes) -> None:
        self._disk = disk
        self.durable = bytearray(content)
        self.current = bytearray(content)
        self.name = ""  # the name that it was last given
        self.named_us = 0  # when the file was created or last renamed
        self.pending: list[_Write] = []
        self.lost: list[_Write] = []  # in the page cache, counted as clean, not on the disk
        self.damaged_ranges: list[tuple[int, int]] = []  # the start and end of each fault's bytes

    def size(self) -> int:
        return len(self.current)

    def data_end(self) -> int:
        """Return the length of the file without its trailing zero bytes.

        A byte counts as zero only if it is zero both in the page cache and on the disk.
        """
        return max(len(self.current.rstrip(b"\0")), len(self.durable.rstrip(b"\0")))

    def read(self, position: int, size: int) -> bytes:
        return bytes(self.current[position : position + size])

    def write(self, position: int, data: bytes) -> None:
        self._disk.begin_call("write", self.name)
        self._put(position, data)

    def _put(self, position: int, data: bytes) -> _Write:
        disk = self._disk
        if disk.misdirect_next:
            disk.misdirect_next = False
            disk.damages += 1
            intended, position = position, disk.rng.randrange(0, max(1, len(self.current) - len(data)))
            self.damaged_ranges += [(start, start + len(data)) for start in (intended, position)]
        if position + len(data) > len(self.current):  # a batch larger than a segment makes its file grow
            growth = bytes(position + len(data) - len(self.current))
            self.current += growth
            self.durable += growth
        self.current[position : position + len(data)] = data
        if self.lost:
            self.lost = [part for old in self.lost for part in old.without(position, position + len(data))]
        write = _Write(disk.cursor, position, data)
        self.pending.append(write)
        disk.spend(1 + len(data) // 2048)
        return write

    def write_durable(self, position: int, data: bytes) -> None:
        self._disk.begin_call("write_durable", self.name)
        self._settle()
        write = self._put(position, data)
        if self._disk.failed():
            self.pending.remove(write)
            self.lost.append(write)
            raise OSError(errno.EIO, "Input/output error")
        self._disk.spend_sync()
        write.durable_at = self._disk.cursor

    def sync(self) -> None:
        self._disk.begin_call("sync", self.name)
        self._settle()
        if self._disk.failed():
            self.lost += [write for write in self.pending if write.durable_at == _NEVER]
            self.pending = [write for write in self.pending if write.durable_at != _NEVER]
            raise OSError(errno.EIO, "Input/output error")
        self._disk.spend_sync()
        for write in self.pending:
            write.durable_at = min(write.durable_at, self._disk.cursor)

    def close(self) -> None: ...

    def is_synced(self, start: int, end: int) -> bool:
        """Return whether a power cut now would keep the bytes from `start` to `end`."""
        kept, now = self.durable[start:end], self._disk.now()
        for write in self.pending:
            low, high = max(start, write.position), min(end, write.position + len(write.data))
            if low < high and write.durable_at <= now:
                kept[low - start : high - start] = write.data[low - write.position : high - write.position]
        return kept == self.current[start:end]

    def write_back(self, before: int, now: int) -> None:
        """Make the writes up to the time `before` durable, as the kernel's background writeback does."""
        for write in self.pending:
            if write.when <= before:
                write.durable_at = min(write.durable_at, now)
        self._settle()

    def _settle(self) -> None:
        """Copy each pending write whose sync has completed into the file's durable content.

        Stops at the first write that is not synced yet, because writes must be applied in order.
        """
        now, count = self._disk.now(), 0
        for write in self.pending:
            if write.durable_at > now:
                break
            self.durable[write.position : write.position + len(write.data)] = write.data
            count += 1
        del self.pending[:count]

    def on_kill(self, now: int) -> None:
        """Undo the writes and syncs of this file that a process killed at the time `now` would not have
        performed.

        The simulator applies each disk call immediately, but stamps it with the future time at which it would
        happen. Calls stamped later than `now` are the ones to undo.
        """
        self._settle()
        self.pending = [write for write in self.pending if write.when <= now]
        for write in self.pending:
            if write.durable_at > now:
                write.durable_at = _NEVER  # that sync was abandoned; the page is still dirty
        self.current = bytearray(self.durable)
        for write in sorted([*self.lost, *self.pending], key=lambda write: write.when):
            self.current[write.position : write.position + len(write.data)] = write.data

    def on_power_cut(self, now: int) -> None:
        self.on_kill(now)
        rng = self._disk.rng
        # The share of dirty pages that the kernel had already written back: often none, sometimes all.
        odds = rng.choice((0.0, 0.0, 0.5, 0.5, 1.0))
        for write in self.pending:
            if write.durable_at <= now:
                self._keep(write, 1.0)
            else:
                self._keep(write, odds)
        self.pending.clear()
        self.lost.clear()  # counted as clean, but never written back
        self.current = bytearray(self.durable)

    def _keep(self, write: _Write, odds: float) -> None:
        end = write.position + len(write.data)
        size = self._disk.sector_bytes
        for start in range(write.position - write.position % size, end, size):
            if odds >= 1.0 or self._disk.rng.random() < odds:
                low, high = max(start, write.position), min(start + size, end)
                self.durable[low:high] = write.data[low - write.position : high - write.position]

    def rot(self, position: int, bit: int) -> None:
        """Flip a bit both on the medium and in the page cache."""
        self._settle()
        self.damaged_ranges.append((position, position + 1))
        for content in (self.durable, self.current):
            content[position] ^= 1 << bit


@dataclass(slots=True)
class _NameChange:
    when: int
    kind: str  # create, rename, unlink
    name: str
    to: str
    file: SimFile | None
    durable_at: int = _NEVER


class SimDisk:
    """A node's simulated disk. Implements `Directory`."""

    def __init__(
        self,
        world: World,
        rng: random.Random,
        *,
        sync_min_us: int = 60,
        sync_max_us: int = 400,
        sector_bytes: int = SECTOR_BYTES,
        names_in_any_order: bool = False,
    ) -> None:
        self._world = world
        self.rng = rng
        self.sector_bytes = sector_bytes
        self._names_in_any_order = names_in_any_order
        self.sync_min_us = sync_min_us
        self.sync_max_us = sync_max_us
        self.cursor = 0
        self.is_instant = False
        self.names: dict[str, SimFile] = {}
        self._durable_names: dict[str, SimFile] = {}
        self._changes: list[_NameChange] = []
        self._deleted_us = self._deleted_bytes = 0  # the time of the last deletions, and their size
        self.full = False
        self.capacity_bytes = PLENTY_BYTES
        self.before_call: Callable[[str, str], None] | None = None  # receives the call and its directory
        self.files_refused = 0  # because they did not fit
        self.fail_syncs = 0
        self.stall_until = 0
        self.slow_us = 0  # extra time of each sync
        self.misdirect_next = False
        self.misread_next = False  # corrupt the next snapshot chunk that is read
        self.damages = 0  # times synced data was corrupted since the disk was last known to be intact
        self.flips = 0  # how many of those were single bit flips outside the snapshot directory
        self.snapshot_flips = 0  # and inside it

    @property
    def damaged(self) -> bool:
        return self.damages > 0

    @property
    def has_one_flip_in_log(self) -> bool:
        """Return whether a single flipped bit is the only damage that may have reached the log."""
        return self.flips == self.damages - self.snapshot_flips == 1

    def now(self) -> int:
        return self._world.now

    def begin(self) -> None:
        """Start timing a sequence of simulated disk calls.

        The sequence starts now, or when the disk finishes its earlier work. After making the calls, the
        caller can read their completion time from `cursor`.
        """
        self.cursor = max(self.cursor, self._world.now)

    @contextmanager
    def instantly(self) -> Iterator[None]:
        """Complete the disk calls in the `with` block at the present time, ahead of any work in progress.

        Use it for calls that block a real event loop. The simulated process cannot wait in the middle of a
        callback, and must not act on a change that a crash could still undo.
        """
        cursor, self.cursor, self.is_instant = self.cursor, self.now(), True
        try:
            yield
        finally:
            self.cursor, self.is_instant = cursor, False

    def begin_call(self, call: str, path: str) -> None:
        """Announce a call that changes or syncs `path` to `before_call`. The call then begins a microsecond
        later, so that a kill at `cursor` finds the previous call complete and this one not begun."""
        if self.before_call is not None:
            self.before_call(call, _directory_of(path))
            self.spend(1)

    def spend(self, duration_us: int) -> None:
        if not self.is_instant:
            self.cursor += duration_us

    def failed(self) -> bool:
        if self.fail_syncs:
            self.fail_syncs -= 1
            return True
        return False

    def spend_sync(self) -> None:
        if self.is_instant:
            return
        spread = self.sync_max_us - self.sync_min_us
        self.cursor += self.slow_us + self.sync_min_us + int(spread * self.rng.random() ** 3)
        if self.cursor < self.stall_until:
            self.cursor = self.stall_until

    def free(self) -> None:
        """End a stall and any slowness. Blocked operations then complete within `sync_max_us`."""
        self.stall_until = self.slow_us = 0
        now = self.now()
        if self.cursor > now + self.sync_max_us:
            self.cursor = now + self.sync_max_us
            for file in self._files():
                for write in file.pending:
                    write.when = min(write.when, self.cursor)
                    if write.durable_at != _NEVER:
                        write.durable_at = min(write.durable_at, self.cursor)
            for change in self._changes:
                change.when = min(change.when, self.cursor)
                if change.durable_at != _NEVER:
                    change.durable_at = min(change.durable_at, self.cursor)

    # -- Directory -------------------------------------------------------------------------------------

    def list(self) -> Sequence[str]:
        return sorted(self.names)

    def create(self, name: str, size: int) -> SimFile:
        if size > self.free_bytes:
            self.files_refused += 1
            raise OSError(errno.ENOSPC, "No space left on device")
        file = SimFile(self, bytes(size))
        self.add(name, file)
        return file

    def add(self, name: str, file: SimFile) -> None:
        """Add `file` to the directory as `name`. Raises OSError if the disk is full."""
        if self.full:
            raise OSError(errno.ENOSPC, "No space left on device")
        assert name not in self.names
        self._change("create", name, "", file)

    def open(self, name: str) -> SimFile:
        return self.names[name]

    def rename(self, old: str, new: str) -> None:
        self._change("rename", old, new, None)

    def unlink(self, name: str) -> None:
        if (file := self.names.get(name)) is not None:
            self._deleted_us, self._deleted_bytes = self.now(), self.just_deleted_bytes + file.size()
        self._change("unlink", name, "", None)

    def sync_dir(self, prefix: str = "") -> None:
        """Make the changes in the directory `prefix` durable, or all changes on a journaling disk."""
        self.begin_call("sync_dir", f"{prefix}.")
        self._settle()
        if self.failed():
            raise OSError(errno.EIO, "Input/output error")
        self.spend_sync()
        for change in self._changes:
            is_covered = not self._names_in_any_order or _directory_of(change.name) == prefix
            if is_covered and change.when <= self.cursor:
                change.durable_at = min(change.durable_at, self.cursor)

    def _change(self, kind: str, name: str, to: str, file: SimFile | None) -> None:
        self.begin_call(kind, name)
        self._settle()
        change = _NameChange(self.cursor, kind, name, to, file)
        _apply(self.names, change)
        if (named := self.names.get(to or name)) is not None:
            named.name, named.named_us = to or name, self.cursor
        self._changes.append(change)
        self.spend(20)

    def _settle(self) -> None:
        now = self.now()
        while self._changes and self._changes[0].durable_at <= now:
            _apply(self._durable_names, self._changes.pop(0))

    # -- writeback and faults --

    def write_back(self, data_before: int, names_before: int) -> None:
        """Simulate the kernel's background writeback, which makes old changes durable without a sync.

        Covers file data written up to the time `data_before`, and directory changes made up to the time
        `names_before`.
        """
        now = self.now()
        for change in self._changes:
            if change.when <= names_before:
                change.durable_at = min(change.durable_at, now)
        for file in self._files():
            file.write_back(data_before, now)
        self._settle()

    def on_kill(self) -> None:
        now = self.now()
        self._settle()
        self._changes = [change for change in self._changes if change.when <= now]
        for change in self._changes:
            if change.durable_at > now:
                change.durable_at = _NEVER
        self.names = dict(self._durable_names)
        for change in self._changes:
            _apply(self.names, change)
        for file in self._files():
            file.on_kill(now)
        self.cursor = now

    def on_power_cut(self) -> None:
        self.on_kill()
        now = self.now()
        for change in self._surviving_changes(now):
            _apply(self._durable_names, change)
        self._changes.clear()
        self.names = dict(self._durable_names)
        for file in self._files():
            file.on_power_cut(now)

    def _surviving_changes(self, now: int) -> Sequence[_NameChange]:
        if self._names_in_any_order:
            return [one for one in self._changes if one.durable_at <= now or self.rng.random() < 0.5]
        kept = self.rng.randint(0, len(self._changes))
        while kept < len(self._changes) and self._changes[kept].durable_at <= now:
            kept += 1
        return self._changes[:kept]

    def unsynced_names(self) -> int:
        """Return the number of directory changes that a power cut could undo now."""
        return sum(change.when <= self.now() < change.durable_at for change in self._changes)

    def is_name_synced(self, path: str) -> bool:
        """Return whether a power cut now would keep the name `path` and the name of its directory."""
        names, now = (path, _directory_of(path)), self.now()
        return not any(
            one.when <= now < one.durable_at and (one.to or one.name) in names and one.kind != "unlink"
            for one in self._changes
        )

    def is_writing(self, suffix: str, below: int) -> bool:
        """Return whether a sync is in progress on a file whose name ends in `suffix`.

        Only a file whose latest write starts at an offset less than `below` counts.
        """
        now = self.now()
        return any(
            write.when <= now < write.durable_at < _NEVER and write.position < below
            for name, file in self.names.items()
            if name.endswith(suffix)
            for write in file.pending[-1:]
        )

    def _files(self) -> Sequence[SimFile]:
        return [self.names[name] for name in sorted(self.names)]

    def lose(self) -> None:
        """Delete all files. They must not be open."""
        self.names.clear()
        self._durable_names.clear()
        self._changes.clear()

    def unmount(self) -> Callable[[], None]:
        """Hide all files, which must not be open. Returns a function that puts them back in place of any
        newer files."""
        hidden = self.names, self._durable_names, self._changes, self.damages, self.flips, self.snapshot_flips
        self.names, self._durable_names, self._changes = {}, {}, []

        def mount() -> None:
            self.names, self._durable_names, self._changes, self.damages, self.flips, self.snapshot_flips = (
                hidden
            )

        return mount

    def rot(self) -> str:
        """Flip a random bit in a random file. Returns the location, or "" if no file has data."""
        files = [(name, self.names[name]) for name in sorted(self.names) if self.names[name].data_end() > 0]
        if not files:
            return ""
        return self.rot_file(self.rng.choice(files)[0])

    def rot_file(self, name: str) -> str:
        """Flip a random bit in the file `name`, which must have data, and return the location."""
        file = self.names[name]
        position = self.rng.randrange(file.data_end())
        self.damages += 1
        if name.startswith(f"{SNAPSHOTS_NAME}/"):
            self.snapshot_flips += 1
        else:
            self.flips += 1
        file.rot(position, self.rng.randrange(8))
        return f"{name} at {position}"

    @property
    def bytes_used(self) -> int:
        return sum(file.size() for file in self.names.values())

    @property
    def free_bytes(self) -> int:
        return 0 if self.full else max(0, self.capacity_bytes - self.bytes_used)

    @property
    def just_deleted_bytes(self) -> int:
        """The size of the files that were deleted at the present instant."""
        return self._deleted_bytes if self._deleted_us == self.now() else 0


def _directory_of(name: str) -> str:
    """Return the directory that holds a file or subdirectory, with its final slash, or "" for the top."""
    return name[: name.rstrip("/").rfind("/") + 1]


def _apply(names: dict[str, SimFile], change: _NameChange) -> None:
    match change.kind:
        case "create":
            assert change.file is not None
            names[change.name] = change.file
        case "rename" | "unlink" if change.name.endswith("/"):  # a subdirectory, with its files
            moved = {name: names.pop(name) for name in list(names) if name.startswith(change.name)}
            if change.kind == "rename" and moved:
                for name in [name for name in names if name.startswith(change.to)]:
                    del names[name]
                names.update({change.to + name[len(change.name) :]: file for name, file in moved.items()})
        case "rename":
            if change.name in names:
                names[change.to] = names.pop(change.name)
        case _:
            names.pop(change.name, None)
