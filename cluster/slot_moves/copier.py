"""Copies the keys of moving slots to the target while clients use them.

Every value is read at a known offset. The log is processed up to that offset before the value is sent, so the
target gets only committed data, and `Writes` knows which later writes it lacks. A large value comes from a
snapshot, because DUMP would block the engine.

The shard is scanned once. Until then, the keys that clients have written meanwhile get at most half of the
time, and none while the shard grows half as fast as it is scanned. So the scan ends however much they write.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final

from azimuth.cluster.rdb.encoding import quoted
from azimuth.cluster.rdb.exact_copy import RESTORE_STAGED, STAGE
from azimuth.cluster.rdb.large_values import BATCH_BYTES, VALUE_BYTES_MAX
from azimuth.cluster.rdb.payload import has_expiring_fields
from azimuth.cluster.shard.routing.slots import keys_in
from azimuth.cluster.slot_moves import requests
from azimuth.cluster.slot_moves.cleanup import Names
from azimuth.cluster.slot_moves.context import KeySnapshot, MoveFailed, SlotsHost, Steps
from azimuth.cluster.slot_moves.effects import logged_at_source
from azimuth.cluster.slot_moves.engine_link import EngineCall, EngineLink, errors_in
from azimuth.cluster.slot_moves.messages import Command
from azimuth.cluster.slot_moves.pace import Pace
from azimuth.cluster.slot_moves.reads import WINDOW_BYTES_MAX, WindowLimit
from azimuth.cluster.slot_moves.requests import Requests, memory_of
from azimuth.cluster.slot_moves.writes import FOLLOWED_MAX, PARSE_BYTES, Writes
from azimuth.cluster.types import Offset, Slot
from azimuth.cluster.value_types.table import value_type

SCAN_KEYS: Final = 2_000
FOLLOWED_BYTES: Final = 16 << 10  # a written key of this size is followed from then on
SNAPSHOT_BYTES: Final = 4 << 20  # the first copy of a larger key comes from a snapshot
# More dirty keys and fields are copied between the steps of a scan, only to limit their memory. That is often
# in vain, because the scan reaches them later or clients write them again. So a large shard allows more.
DIRTY_KEYS_MAX: Final = 50_000  # for every `SHARD_KEYS_UNIT` keys of the shard
SHARD_KEYS_UNIT: Final = 200_000
SHARD_UNITS_MAX: Final = 10
# The work between two rests. The target still executes pieces at the beginning of a rest, so a short rest
# would not help clients that share its processors.
WORK_PERIOD_US: Final = 150_000
REST_STRETCH_MAX: Final = 4  # keeping up with the writes makes a rest at most so many times longer
WRITES_PER_COPY: Final = 2  # clients that write more while one key is copied outrun the copy
LEAD_MAX: Final = 2_000  # older excess writes are forgotten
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


def batches_of(sizes: Sizes, bytes_per_s: int = 0) -> Iterator[Sizes]:
    """Split keys into groups that each fit into a piece, or have only one key. With a rate limit, a group
    also takes at most a second, so that the copy and its progress advance evenly."""
    bytes_max = min(requests.PIECE_BYTES, bytes_per_s or requests.PIECE_BYTES)
    if 0 < len(sizes) <= requests.PIECE_COMMANDS and sum(sizes.values()) <= bytes_max:
        yield sizes
        return
    batch: Sizes = {}
    total = 0
    for key, size in sizes.items():
        if batch and (total + size > bytes_max or len(batch) >= requests.PIECE_COMMANDS):
            yield batch
            batch, total = {}, 0
        batch[key] = size
        total += size
    if batch:
        yield batch


def scan_command(cursor: bytes) -> Command:
    return b"SCAN", cursor, b"COUNT", b"%d" % SCAN_KEYS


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
        self.shard_units = 1  # how many times the shard has `SHARD_KEYS_UNIT` keys, within limits
        self.is_outrun = False  # the scan is copying a batch, and clients have written much faster than that
        self.largest_bytes = 0  # of any key at any of its copies
        self.large: Sizes = {}  # to be read from the next snapshot
        self.rebuilt: dict[bytes, WindowLimit] = {}  # built by commands, and not compared since
        self.names = Names(host.served_term(), slots)  # of every key that the target has received
        self._host, self._progress, self._bytes_per_s = host, progress, bytes_per_s
        self._allowed_us = host.now_us()  # when the rate limit allows the bytes that have been copied
        self._limited_share = 1.0  # of the scanned keys; the rate limit does not apply to new ones
        self._kept_up_us = host.now_us()  # when `_keep_up` has last returned
        self._backlog_credit_us = 0  # negative if it had taken more than its share of the time then
        self._clients_lead = (
            0  # their writes during the scan's batches, beyond `WRITES_PER_COPY` for each key
        )
        self._pace, self._work_us = Pace(engine), 0  # the work since the last rest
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

    def measure(self, keys: Sequence[bytes]) -> Generator[int | None, None, Sizes]:
        """Return the sizes of those of `keys` that exist."""
        if not keys:
            return {}
        call = yield from self.engine.read_each([(b"MEMORY", b"USAGE")], keys)
        _check(call.replies)
        sizes = {key: size for key, size in zip(keys, call.replies, strict=True) if size is not None}
        larger = sizes.items() if max(sizes.values(), default=0) > RESAMPLED_BYTES else ()
        if again := [key for key, size in larger if RESAMPLED_BYTES < size <= 4 * SNAPSHOT_BYTES]:
            reads = [(b"MEMORY", b"USAGE", key, b"SAMPLES", b"%d" % SAMPLES) for key in again]
            replies = (yield from self.engine.read(reads)).replies
            sizes.update((key, size) for key, size in zip(again, replies, strict=True) if type(size) is int)
        return sizes

    def copy_all(self) -> Steps:
        """Copy every key of the slots once."""
        engine, progress = self.engine, self._progress
        call = yield from engine.read([(b"DBSIZE",), (b"CONFIG", b"GET", b"maxmemory-policy")])
        first_count, policy = call.replies
        self.shard_units = min(max(1, first_count // SHARD_KEYS_UNIT), SHARD_UNITS_MAX)
        if b"lfu" in b"".join(policy):
            self._standing = b"FREQ"
        scanned, keys, reads = 0, list[bytes](), [scan_command(b"0"), (b"DBSIZE",)]
        ahead: EngineCall | None = engine.send(reads)  # runs while Python handles the previous page
        while ahead:
            (cursor, page), count = (yield from engine.read(reads, ahead)).replies
            reads = [scan_command(cursor), (b"DBSIZE",)]
            ahead = None if cursor == b"0" else engine.send(reads)
            scanned += len(page)
            keys += keys_in(self.slots, page)
            self._limited_share = min(1.0, (first_count + 1) / (count + 1))
            if not ahead or 2 * len(keys) >= requests.PIECE_COMMANDS:
                yield from self._copy_scanned(keys, max(1.0, count / max(scanned, 1)))
                keys = []
            yield from self.end_step(copies_backlog=count <= first_count + scanned // 2 + DIRTY_KEYS_MAX)
        self._limited_share = 1.0
        progress.total_bytes = progress.copied_bytes + sum(self.large.values())
        yield from self._copy_large()
        self._is_first_copy = False
        progress.copied_bytes, self._bytes_per_s = progress.total_bytes, 0

    def _copy_scanned(self, keys: list[bytes], factor: float) -> Steps:
        """Copy `keys`. The shard has `factor` times as many keys as have been scanned."""
        progress, followed, large = self._progress, self.writes.followed, self.large
        sizes = yield from self.measure(keys)
        progress.keys += len(sizes)
        found = progress.copied_bytes + sum([size for size in sizes.values() if size <= SNAPSHOT_BYTES])
        progress.total_bytes = int(found * factor) + sum(large.values())
        for batch in batches_of(sizes, self._bytes_per_s):
            # A key that is followed has been copied already, and its expiry time must wait.
            unfollowed = (
                {key: size for key, size in batch.items() if key not in followed} if followed else batch
            )
            self.is_outrun, effects = self._clients_lead > 0, self.writes.committed_effects
            yield from self._copy_batch(unfollowed, follows=False)
            lead = self.writes.committed_effects - effects - WRITES_PER_COPY * len(batch)
            self.is_outrun, self._clients_lead = False, max(0, min(self._clients_lead + lead, LEAD_MAX))
            yield from self._count(sum(batch.values()) - sum(map(batch.__getitem__, batch.keys() & large)))

    def end_step(self, *, copies_backlog: bool = True) -> Steps:
        """Keep up with the clients' writes after a step of the copy or the comparison, and leave the clients
        their share of the time. Keeping up counts neither as work nor as rest, and goes on during a rest.
        So many writes make the steps rarer, but cannot stop them."""
        host, rest_us = self._host, 0
        self._work_us += host.now_us() - self._kept_up_us
        if self._work_us >= WORK_PERIOD_US:
            rest_us, self._work_us = self._pace.add_work(self._work_us), 0
        latest_us = host.now_us() + REST_STRETCH_MAX * rest_us
        yield from self._keep_up(copies_backlog=copies_backlog)
        while rest_us > 0 and host.now_us() < latest_us:
            yield rest_us
            rest_us -= host.now_us() - self._kept_up_us
            yield from self._keep_up(copies_backlog=copies_backlog)

    def _keep_up(self, *, copies_backlog: bool) -> Steps:
        """Process the committed log as far as memory allows. Then copy the oldest dirty keys and fields if
        there are too many, for at most as long as has been spent on other work or on waiting."""
        host, writes, end = self._host, self.writes, self._host.offsets()[0]
        while writes.offset < end and writes.can_postpone_more:
            yield from self.advance(Offset(min(end, writes.offset + PARSE_BYTES)))
        began_us = host.now_us()
        until_us = began_us + self._backlog_credit_us + began_us - self._kept_up_us
        dirty_max = DIRTY_KEYS_MAX * self.shard_units
        while copies_backlog and writes.can_postpone_more and writes.dirty_count > dirty_max:
            if host.now_us() > until_us:
                break
            yield from self._copy_oldest()
        self._kept_up_us = host.now_us()
        self._backlog_credit_us = min(0, until_us - self._kept_up_us)
        self._progress.steps += 1

    def _copy_oldest(self) -> Steps:
        """Copy one batch of the dirty keys, or of the dirty fields if there are more of those."""
        writes, count = self.writes, requests.PIECE_COMMANDS
        if 2 * len(writes.dirty) > writes.dirty_count:
            yield from self.copy_again(list(islice(writes.dirty, count)), follows=not writes.is_postponing)
        else:
            key = max(writes.dirty_fields, key=lambda key: len(writes.dirty_fields[key]))
            yield from self.copy_fields(key, list(islice(writes.dirty_fields[key], count)))

    def wait_until(self, is_over: Callable[[], bool]) -> Steps:
        """Wait for a condition, without falling behind the clients' writes."""
        while not is_over():
            yield None
            yield from self._keep_up(copies_backlog=True)

    def _count(self, size: int) -> Steps:
        """Add `size` copied bytes to the progress, and wait for as long as the rate limit demands."""
        progress, began_us = self._progress, self._host.now_us()
        progress.copied_bytes += size
        progress.total_bytes = max(progress.total_bytes, progress.copied_bytes)
        if self._bytes_per_s:
            self._allowed_us += int(size * self._limited_share) * 1_000_000 // self._bytes_per_s
            self._allowed_us = max(self._allowed_us, began_us)
            if self._allowed_us > began_us:  # the progress counts the collected writes as copied
                yield from self.target.flush()
            yield from self.wait_until(lambda: self._host.now_us() >= self._allowed_us)

    def advance_to_engine(self) -> Steps:
        """Process the log up to everything that the engine has executed."""
        yield from self.advance((yield from self.engine.read([])).end)

    def copy_dirty(self, *, follows: bool) -> Steps:
        """Copy the dirty keys and fields. With `follows`, begin to follow the larger ones of those keys."""
        yield from self.copy_again(list(self.writes.dirty), follows=follows)
        for key in list(self.writes.dirty_fields):
            yield from self.copy_fields(key, list(self.writes.dirty_fields.get(key, ())))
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
        self.largest_bytes = max(self.largest_bytes, largest := max(sizes.values(), default=0))
        if largest > SNAPSHOT_BYTES:
            self.large.update((key, size) for key, size in sizes.items() if self._needs_snapshot(key, size))
        if not (keys := [key for key in sizes if key not in self.large]):
            return
        memory_bytes, count = sum(map(sizes.__getitem__, keys)), len(keys)
        self.names.add(keys)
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
        lengths = list(map(len, filter(None, payloads)))
        dumped_bytes, self.largest_bytes = sum(lengths), max([self.largest_bytes, *lengths])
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
            self.writes.mark_fields_copied(key, some)
            call = yield from self.engine.read(
                [(b"HMGET", key, *some), (b"HPEXPIRETIME", key, b"FIELDS", b"%d" % len(some), *some)]
            )
            yield from self.advance(call.end)
            if key not in self.writes.followed:
                return
            _check(call.replies)
            commands: list[Command] = []
            for field, value, expires_ms in zip(some, *call.replies, strict=True):
                is_absent = value is None or expires_ms == ABSENT
                commands.append((b"HDEL", key, field) if is_absent else (b"HSET", key, field, value))
                if not is_absent and expires_ms != NO_EXPIRY:
                    commands.append((b"HPEXPIREAT", key, b"%d" % expires_ms, b"FIELDS", b"1", field))
            yield from self._write(commands)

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
        self.names.add(keys)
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
            yield from self.end_step()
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


def _check(replies: Sequence[object]) -> None:
    if errors := errors_in(replies):
        raise MoveFailed(f"the engine replied {errors[0][:200]}")
