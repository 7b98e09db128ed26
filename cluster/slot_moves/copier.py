"""Copies the keys of moving slots to the target while clients use them.

Every value is read at a known offset. The log is processed up to that offset before the value is sent, so the
target gets only committed data, and `Writes` knows which later writes it lacks. A large value comes from a
snapshot, because DUMP would block the engine.
"""

from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final

from azimuth.cluster.rdb.encoding import quoted
from azimuth.cluster.rdb.exact_copy import RESTORE_STAGED, STAGE
from azimuth.cluster.rdb.large_values import BATCH_BYTES, VALUE_BYTES_MAX
from azimuth.cluster.rdb.payload import has_expiring_fields
from azimuth.cluster.shard.routing.slots import keys_in
from azimuth.cluster.slot_moves import requests
from azimuth.cluster.slot_moves.context import KeySnapshot, MoveFailed, SlotsHost, Steps
from azimuth.cluster.slot_moves.effects import logged_at_source
from azimuth.cluster.slot_moves.engine_link import EngineLink, errors_in
from azimuth.cluster.slot_moves.messages import Command
from azimuth.cluster.slot_moves.reads import WINDOW_BYTES_MAX, WindowLimit
from azimuth.cluster.slot_moves.requests import Requests, memory_of
from azimuth.cluster.slot_moves.writes import FOLLOWED_MAX, Writes
from azimuth.cluster.types import Offset, Slot
from azimuth.cluster.value_types.table import value_type

SCAN_KEYS: Final = 1_000
FOLLOWED_BYTES: Final = 16 << 10  # a written key of this size is followed from then on
SNAPSHOT_BYTES: Final = 4 << 20  # the first copy of a larger key comes from a snapshot
DIRTY_KEYS_MAX: Final = 50_000  # more are copied before a scan continues
THROTTLE_LEVEL_MAX: Final = 4
RESAMPLED_BYTES: Final = 4 << 10  # a larger key is measured again, since its first elements may be untypical
SAMPLES: Final = 1_000
READ_FIELDS_MAX: Final = 100  # in one read
ABSENT, NO_EXPIRY = -2, -1  # replies to PEXPIRETIME

Sizes = dict[bytes, int]  # keys with their bytes of the engine's memory


@dataclass(slots=True)
class Progress:
    """How far a move is. The sizes are bytes of the engine's memory."""

    keys: int = 0
    copied_bytes: int = 0
    total_bytes: int = 0  # an estimate until all keys have been found
    steps: int = 0  # grows whenever the move advances


def batches_of(sizes: Sizes) -> Iterator[Sizes]:
    """Split keys into groups that each fit into a piece, or have only one key."""
    batch: Sizes = {}
    total = 0
    for key, size in sizes.items():
        if batch and (total + size > requests.PIECE_BYTES or len(batch) >= requests.PIECE_COMMANDS):
            yield batch
            batch, total = {}, 0
        batch[key] = size
        total += size
    if batch:
        yield batch


class Copier:
    """The copy of one move. It must be closed."""

    def __init__(
        self,
        host: SlotsHost,
        engine: EngineLink,
        target: Requests,
        slots: frozenset[Slot],
        progress: Progress,
        bytes_per_s: int,
    ) -> None:
        """`bytes_per_s` limits the first copy of the keys, unless it is 0."""
        self.engine, self.target, self.slots = engine, target, slots
        self.writes = Writes(host, slots)
        self.large: Sizes = {}  # to be read from the next snapshot
        self.rebuilt: dict[bytes, WindowLimit] = {}  # built by commands, and not compared since
        self.largest_bytes = 0  # of the keys that were read with DUMP
        self._host, self._progress, self._bytes_per_s = host, progress, bytes_per_s
        self._allowed_us = host.now_us()  # when the rate limit allows the bytes that have been copied
        self._scan_level = 0
        self._backlog_ended_us, self._backlog_us = host.now_us(), 1  # the last call of `copy_backlog`
        self._standing = b"IDLETIME"
        self._snapshot: KeySnapshot | None = None
        self._snapshot_failure = ""
        self._stages_dumps = False  # no later snapshot would be readable, so DUMP must do for any size
        self._is_first_copy = True
        self._followed_feeders = 0  # how many of `Writes.feeding_lists` the last snapshot has read
        self._whole: set[bytes] = set()  # large values of modules, whose payloads may fit into one piece

    def close(self) -> None:
        self.writes.close()
        if self._snapshot is not None:
            self._snapshot.close()

    def advance(self, offset: Offset) -> Steps:
        """Process the log up to `offset`, and pass on the effects for followed keys."""
        writes = self.writes
        while True:
            forwarded, writes.forwarded = writes.forwarded, []
            yield from self._write(forwarded)
            if writes.offset >= offset:
                return
            yield from writes.parse_next(offset)

    def _write(self, commands: Iterable[Command]) -> Steps:
        for command in commands:
            yield from self.target.write([command], memory_of(command))

    def scan(self, cursor: bytes) -> Generator[int | None, None, tuple[bytes, list[bytes], int]]:
        """Return the next cursor, the moving keys and the number of all keys of one step of a scan. The
        cursor is empty at the end."""
        call = yield from self.engine.read([(b"SCAN", cursor, b"COUNT", b"%d" % SCAN_KEYS)])
        yield from self.advance(min(call.begin, self._host.offsets()[0]))
        self._progress.steps += 1
        cursor, keys = call.replies[0]
        return b"" if cursor == b"0" else cursor, keys_in(self.slots, keys), len(keys)

    def measure(self, keys: Sequence[bytes]) -> Generator[int | None, None, Sizes]:
        """Return the sizes of those of `keys` that exist."""
        if not keys:
            return {}
        call = yield from self.engine.read_each([(b"MEMORY", b"USAGE")], keys)
        _check(call.replies)
        sizes = {key: size for key, size in zip(keys, call.replies, strict=True) if size is not None}
        if again := [key for key, size in sizes.items() if RESAMPLED_BYTES < size <= 4 * SNAPSHOT_BYTES]:
            reads = [(b"MEMORY", b"USAGE", key, b"SAMPLES", b"%d" % SAMPLES) for key in again]
            replies = (yield from self.engine.read(reads)).replies
            sizes.update((key, size) for key, size in zip(again, replies, strict=True) if type(size) is int)
        return sizes

    def copy_all(self) -> Steps:
        """Copy every key of the slots once."""
        call = yield from self.engine.read([(b"DBSIZE",), (b"CONFIG", b"GET", b"maxmemory-policy")])
        all_keys, policy = call.replies
        if b"lfu" in b"".join(policy):
            self._standing = b"FREQ"
        cursor, scanned, progress = b"0", 0, self._progress
        while cursor:
            cursor, keys, count = yield from self.scan(cursor)
            sizes = yield from self.measure([key for key in keys if key not in self.writes.followed])
            scanned += count
            progress.keys += len(sizes)
            found = progress.copied_bytes + sum(size for size in sizes.values() if size <= SNAPSHOT_BYTES)
            progress.total_bytes = found * max(all_keys, scanned) // max(scanned, 1) + sum(
                self.large.values()
            )
            for batch in batches_of(sizes):
                yield from self._copy_batch(batch, follows=False)
                yield from self._count(sum(size for key, size in batch.items() if key not in self.large))
            if len(self.writes.dirty) > DIRTY_KEYS_MAX:
                yield from self.copy_backlog()
        progress.total_bytes = progress.copied_bytes + sum(self.large.values())
        yield from self._copy_large()
        self._is_first_copy = False
        progress.copied_bytes, self._bytes_per_s = progress.total_bytes, 0

    def copy_backlog(self) -> Steps:
        """Copy the dirty keys between two steps of a scan. If that takes more than a third of the time, raise
        the throttle level, because the scan might otherwise never end."""
        began_us, level = self._host.now_us(), self.scan_throttle_level
        yield from self.copy_again(list(self.writes.dirty), follows=True)
        scan_us, self._backlog_ended_us = began_us - self._backlog_ended_us, self._host.now_us()
        self._backlog_us = max(1, self._backlog_ended_us - began_us)
        self._scan_level = min(level + (2 * self._backlog_us > scan_us), THROTTLE_LEVEL_MAX)

    @property
    def scan_throttle_level(self) -> int:
        """The throttle level that the scans need. It falls while there is no new backlog of dirty keys."""
        since_us = self._host.now_us() - self._backlog_ended_us
        return max(0, self._scan_level - since_us // (8 * self._backlog_us))

    def _count(self, size: int) -> Steps:
        """Add `size` copied bytes to the progress, and wait for as long as the rate limit demands."""
        progress, began_us = self._progress, self._host.now_us()
        progress.copied_bytes += size
        progress.total_bytes = max(progress.total_bytes, progress.copied_bytes)
        if self._bytes_per_s:
            self._allowed_us += size * 1_000_000 // self._bytes_per_s
            self._allowed_us = max(self._allowed_us, began_us)
            while self._host.now_us() < self._allowed_us:
                progress.steps += 1
                yield None

    def advance_to_engine(self) -> Steps:
        """Process the log up to everything that the engine has executed."""
        yield from self.advance((yield from self.engine.read([])).end)

    def copy_dirty(self, *, follows: bool) -> Steps:
        """Copy the dirty keys and fields. With `follows`, begin to follow the larger ones of those keys."""
        yield from self.copy_again(list(self.writes.dirty), follows=follows)
        for key in list(self.writes.dirty_fields):
            yield from self.copy_fields(key, list(self.writes.dirty_fields.pop(key, ())))
        yield from self._copy_large()

    def copy_again(self, keys: Sequence[bytes], *, follows: bool) -> Steps:
        """Replace the target's copies of `keys`, and delete those that the source lacks."""
        for at in range(0, len(keys), requests.PIECE_COMMANDS):
            some = keys[at : at + requests.PIECE_COMMANDS]
            self.writes.mark_copied(some)
            sizes = yield from self.measure(some)
            if absent := [key for key in some if key not in sizes]:
                yield from self._write([logged_at_source(b"UNLINK", key) for key in absent])
            # The engine reads a short pipeline at once, so no write comes between its offsets.
            larger = {key: sizes.pop(key) for key in some if follows and sizes.get(key, 0) >= FOLLOWED_BYTES}
            for batch in batches_of(sizes):
                yield from self._copy_batch(batch, follows=False)
            for batch in batches_of(larger):
                yield from self._copy_batch(batch, follows=True)

    def _needs_snapshot(self, key: bytes, size: int) -> bool:
        """Return whether a key of `size` bytes is left to the next snapshot. After the first copy DUMP is
        preferred, because clients can replace a key faster than a shard takes snapshots. But a list that
        receives elements from other lists gets a snapshot together with them, so that all can be followed."""
        writes = self.writes
        has_new_feeder = key in writes.ever_large and len(writes.feeding_lists) > self._followed_feeders
        bytes_max = SNAPSHOT_BYTES if self._is_first_copy or has_new_feeder else VALUE_BYTES_MAX
        return size > bytes_max and not self._snapshot_failure and key not in self._whole

    def _copy_batch(self, sizes: Sizes, *, follows: bool) -> Steps:
        writes, standing = self.writes, self._standing
        if max(sizes.values()) > SNAPSHOT_BYTES:
            self.large.update((key, size) for key, size in sizes.items() if self._needs_snapshot(key, size))
        if not (keys := [key for key in sizes if key not in self.large]):
            return
        memory_bytes, count = sum(map(sizes.__getitem__, keys)), len(keys)
        self.largest_bytes = max(self.largest_bytes, *map(sizes.__getitem__, keys))
        self._host.expect_work(memory_bytes)
        call = yield from self.engine.read_each([(b"OBJECT", standing), (b"DUMP",), (b"PEXPIRETIME",)], keys)
        uses, payloads, times = (call.replies[at : at + count] for at in range(0, 3 * count, count))
        _check(call.replies[count:])
        yield from self.advance(call.begin)
        writes.mark_copied(keys)
        yield from self.advance(call.end)
        commands: list[Command] = []
        for key, use, payload, expires_ms in zip(keys, uses, payloads, times, strict=True):
            if payload is None or expires_ms == ABSENT:
                commands.append(logged_at_source(b"UNLINK", key))
                continue
            if len(payload) > SNAPSHOT_BYTES and self._maybe_defer(key, len(payload)):
                continue
            if has_fields := has_expiring_fields(payload):
                if len(payload) <= VALUE_BYTES_MAX:
                    commands.append((b"UNLINK", key))  # RESTORE fails if all fields have expired
                writes.watched.pop(key, None)
            elif key in writes.watched:
                writes.watched[key] = expires_ms != NO_EXPIRY
            is_followed = follows and key not in writes.dirty and len(writes.followed) < FOLLOWED_MAX
            if is_followed:
                writes.followed[key] = has_fields
            time = b"0" if is_followed or expires_ms == NO_EXPIRY else b"%d" % expires_ms
            options = (standing, b"%d" % use) if type(use) is int else ()
            if len(payload) > VALUE_BYTES_MAX:
                yield from self._stage(key, payload, options, sizes[key])
                commands += [(b"PEXPIREAT", key, time)] if time != b"0" else []
                continue
            commands.append((b"RESTORE", key, time, payload, b"REPLACE", b"ABSTTL", *options))
        dumped_bytes = sum(map(len, filter(None, payloads)))
        if dumped_bytes > max(2 * memory_bytes, requests.PIECE_BYTES):  # the sizes come from samples
            yield from self._write(commands)
        else:
            yield from self.target.write(commands, memory_bytes)

    def _stage(self, key: bytes, payload: bytes, options: Sequence[bytes], memory_bytes: int) -> Steps:
        """Replace the target's copy of `key` with a DUMP payload that is too large for one command."""
        parts = ((STAGE, key, payload[at : at + BATCH_BYTES]) for at in range(0, len(payload), BATCH_BYTES))
        yield from self._write(chain([(b"UNLINK", key)], parts))
        yield from self._restore_staged((RESTORE_STAGED, key, *options), max(memory_bytes, len(payload)))

    def _maybe_defer(self, key: bytes, size: int) -> bool:
        """Leave a key whose DUMP payload has `size` bytes to the next snapshot, if that is possible. Raises
        MoveFailed if the key can be copied in neither way."""
        if size > VALUE_BYTES_MAX:
            self._whole.discard(key)
        if self._needs_snapshot(key, size):
            self.large[key] = size
        elif size > VALUE_BYTES_MAX and not self._stages_dumps:
            raise self._too_large(key, size)
        return key in self.large

    def _too_large(self, key: bytes, size: int) -> MoveFailed:
        why = self._snapshot_failure
        return MoveFailed(
            f"the key {quoted(key)} is too large for one piece ({size >> 20} MB), and {why}",
            is_temporary=True,
        )

    def copy_fields(self, key: bytes, fields: Sequence[bytes]) -> Steps:
        """Replace `fields` of a followed hash at the target, with their expiry times."""
        for at in range(0, len(fields), READ_FIELDS_MAX):
            some = fields[at : at + READ_FIELDS_MAX]
            call = yield from self.engine.read(
                [(b"HMGET", key, *some), (b"HPEXPIRETIME", key, b"FIELDS", b"%d" % len(some), *some)]
            )
            yield from self.advance(call.end)
            if key not in self.writes.followed:
                return
            _check(call.replies)
            for field, value, expires_ms in zip(some, *call.replies, strict=True):
                is_absent = value is None or expires_ms == ABSENT
                yield from self._write([(b"HDEL", key, field) if is_absent else (b"HSET", key, field, value)])
                if not is_absent and expires_ms != NO_EXPIRY:
                    yield from self._write([(b"HPEXPIREAT", key, b"%d" % expires_ms, b"FIELDS", b"1", field)])

    def _copy_large(self) -> Steps:
        """Copy the keys in `large`, and follow them. Without a snapshot they are read with DUMP."""
        if not (sizes := self.large):
            return
        self.large = {}
        self.writes.ever_large.update(sizes)
        self._followed_feeders = len(self.writes.feeding_lists)
        call = yield from self.engine.read([(b"TYPE", key) for key in sizes])
        types = dict(zip(sizes, map(value_type, call.replies), strict=True))
        of_modules = {key: size for key, size in sizes.items() if not types[key].add_command}
        self._whole.update(key for key in of_modules if types[key].name != b"none")
        huge = {key: size for key, size in of_modules.items() if size > VALUE_BYTES_MAX // 2}
        whole = [key for key in of_modules if key not in huge]
        if split := [key for key in sizes if types[key].add_command or key in huge]:
            yield from self._copy_from_snapshot([*split, *self.writes.feeding_lists], huge)
            for key in split:
                if sizes[key] > WINDOW_BYTES_MAX and key in self.rebuilt and self.rebuilt[key].is_one_payload:
                    del self.rebuilt[key]  # one window could hold all of it, and the payload has a checksum
            for key in split if self._snapshot_failure else ():
                if sizes[key] > 4 * VALUE_BYTES_MAX and not self._stages_dumps:  # not even worth a DUMP
                    raise self._too_large(key, sizes[key])
                whole.append(key)
        yield from self.copy_again([key for key in whole if key not in self.writes.followed], follows=True)

    def _copy_from_snapshot(self, names: Sequence[bytes], of_modules: Sizes) -> Steps:
        """Copy and follow the keys `names`. A value among `of_modules` takes all its memory at once, so the
        target checks for that much before the first part, and again before it restores the parts."""
        unchecked, staged_bytes = dict(of_modules), 0
        writes, progress, standing = self.writes, self._progress, self._standing
        uses = (yield from self.engine.read([(b"OBJECT", standing, key) for key in names])).replies
        options = ((standing, b"%d" % use) if type(use) is int else () for use in uses)
        keys = dict(zip(names, options, strict=True))
        snapshot = self._snapshot = self._host.read_snapshot(keys)
        while (offset := snapshot.poll()) is None and not snapshot.failure:
            progress.steps += 1  # the snapshot has its own timeouts
            yield None
        if offset is None:
            self._snapshot_failure = snapshot.failure
            return
        yield from self.advance(offset)
        assert writes.offset == offset, "the snapshot has everything that was committed at its request"
        writes.mark_dirty(keys)
        writes.mark_copied(keys)
        writes.followed.update(dict.fromkeys(keys, False))
        yield from self._write((b"UNLINK", key) for key in keys)
        self.rebuilt.update((key, WindowLimit()) for key in keys)
        writes.begin_postponing()
        while (commands := (yield from snapshot.read())) is not None:
            progress.steps += 1
            for command in commands:
                name = command[0]
                if name == b"HPEXPIREAT" or (name == b"RESTORE" and has_expiring_fields(command[3])):
                    writes.followed[command[1]] = True
                size = memory_of(command)
                if command[1] in keys:
                    self.rebuilt[command[1]].add(command, size)
                if name == RESTORE_STAGED:
                    memory_bytes = max(staged_bytes, of_modules.get(command[1], 0))
                    yield from self._restore_staged(tuple(command), memory_bytes)
                else:
                    needed = 0 if name == b"UNLINK" else unchecked.pop(command[1], 0)
                    yield from self.target.write([tuple(command)], max(size, needed))
                staged_bytes = staged_bytes + size if name == STAGE else 0
                yield from self._count(size)
            yield from self._parse_committed()
        snapshot.close()
        if snapshot.failure:
            self._snapshot_failure, self._stages_dumps = snapshot.failure, True
            writes.mark_dirty(keys)
            self.rebuilt = {key: limit for key, limit in self.rebuilt.items() if key not in keys}
        yield from writes.end_postponing()
        yield from self.advance(writes.offset)

    def _restore_staged(self, command: Command, memory_bytes: int) -> Steps:
        """Send RESTORE_STAGED as the only write in flight. The target's engine reads such a short pipeline at
        once, so it runs and logs the script with no other command in between."""
        self._whole.discard(command[1])
        yield from self.target.drain()
        yield from self.target.write([command], memory_bytes)
        yield from self.target.drain()

    def _parse_committed(self) -> Steps:
        """Process the log while a snapshot is read, as far as memory allows. Otherwise writes to other slots
        would throttle the moving ones, and would end the move once the log is compacted."""
        writes, end = self.writes, self._host.offsets()[0]
        while writes.offset < end and writes.can_postpone_more and len(writes.dirty) < 4 * DIRTY_KEYS_MAX:
            yield from writes.parse_next(end)


def _check(replies: Sequence[object]) -> None:
    if errors := errors_in(replies):
        raise MoveFailed(f"the engine replied {errors[0][:200]}")
