"""Compares the target's copy with the source's keys before a slot move is decided.

Once all keys are copied, the target is scanned for names that the source lacks. Then each copied key must
have the same digest in both shards, which also shows a write that the move has overlooked since the copy.
A value whose digest would block the engine is compared by the checksums of its windows
(value_types/comparison.py). Dirty keys are left out, because they are copied afterwards; RESTORE verifies
their payloads' checksums.

A key from a snapshot is compared while it is followed: the target reads each window after exactly those
effects that the source had executed. The lengths of all followed keys are compared in the last pause.

Expiry explains some differences, and so does an engine that loads a number in another form. So a key that
differs is copied again. If that changes the target's digest in a way that expiry cannot, the move fails.
"""

from collections.abc import Callable, Generator, Iterable, Sequence
from functools import partial
from itertools import batched
from typing import Any, Final

from azimuth.cluster.rdb.encoding import quoted
from azimuth.cluster.shard.routing.slots import keys_in
from azimuth.cluster.slot_moves.context import MoveFailed, Steps
from azimuth.cluster.slot_moves.copier import (
    ABSENT,
    NO_EXPIRY,
    READ_FIELDS_MAX,
    Copier,
    batches_of,
    scan_command,
)
from azimuth.cluster.slot_moves.messages import DIGEST, Command
from azimuth.cluster.slot_moves.reads import WINDOW_ELEMENTS_MAX, is_allowed, summaries, without_errors
from azimuth.cluster.value_types.comparison import Read, Scope, next_step
from azimuth.cluster.value_types.table import compare_value, value_type

DIGEST_BYTES_MAX: Final = 256 << 10
UNMEASURED_KEYS: Final = 128  # if so many of the largest key fit into one digest, no key is measured again
DIFFERENCES_MAX: Final = 1_000  # more are examined before the scan continues
WINDOW_MEAN_BYTES: Final = 1 << 20
WINDOW_ATTEMPTS: Final = 5
_NO_KEY: Final = ([b"0" * 40], 0, b"none")  # as a digest, a length or checksum, and a type

_Continues = Generator[int | None, None, bool]  # steps that return whether a key's next window is needed


class Verifier:
    def __init__(self, copy: Copier) -> None:
        self._copy = copy
        self._engine, self._target, self._writes = copy.engine, copy.target, copy.writes
        self._differences: dict[bytes, Command] = {}  # each key with the read that has shown it
        self._large: dict[bytes, None] = {}  # the keys that are too large for a digest
        self._written_before = self._handled = 0  # the writes before the comparison, and its names so far
        self._expiring: list[bytes] = []  # the followed keys that `seal` has given their expiry times

    def compare_all(self) -> Steps:
        """Compare the keys of both shards. Raises MoveFailed if the copy is wrong."""
        self._written_before = self._target.written
        yield from self._scan_target()
        if self._copy.names.are_complete:
            for keys in self._copy.names.batches():
                yield from self._compare_values(keys)
                yield from self._end_step(len(keys))
        else:
            yield from self._scan_source()
        for key in self._large:
            if self._clean([key]):
                yield from self._compare((yield from self._length_reads([key])))
                yield from self._compare_windows(key, self._compare_clean_window, WINDOW_ELEMENTS_MAX)
            yield from self._end_step(1)
        yield from self._examine_differences()
        yield from self.compare_rebuilt()

    def _scan_target(self) -> Steps:
        pages: list[Any] = []
        yield from self._target.send_piece([scan_command(b"0")], pages.extend)
        while True:
            while not pages:
                yield None
            cursor, keys = pages.pop()
            if cursor != b"0":
                yield from self._target.send_piece([scan_command(cursor)], pages.extend)
            yield from self._find_extra_keys(keys_in(self._copy.slots, keys))
            yield from self._end_step(len(keys))
            if cursor == b"0":
                return

    def _scan_source(self) -> Steps:
        cursor = None
        while cursor != b"0":
            ((cursor, keys),) = (yield from self._engine.read([scan_command(cursor or b"0")])).replies
            yield from self._compare_values(keys_in(self._copy.slots, keys))
            yield from self._end_step(len(keys))

    def _compare_values(self, keys: Sequence[bytes]) -> Steps:
        """Compare the digests of those `keys` that are clean and small, and note the large ones."""
        sizes = dict.fromkeys(self._clean(keys), 0)
        if self._copy.largest_bytes * UNMEASURED_KEYS > DIGEST_BYTES_MAX:
            sizes.update((yield from self._copy.measure(list(sizes))))
            self._large.update((key, None) for key, size in sizes.items() if size > DIGEST_BYTES_MAX)
            sizes = {key: size for key, size in sizes.items() if size <= DIGEST_BYTES_MAX}
        for batch in batches_of(sizes):
            yield from self._compare([(*DIGEST, *batch)])

    def _end_step(self, names: int) -> Steps:
        """End a step that has handled so many `names`. The target gets at most one write for every two of
        them, so that its scan ends however many keys clients add."""
        if len(self._differences) > DIFFERENCES_MAX:
            yield from self._examine_differences()
        self._handled += names
        has_room = self._target.written <= self._written_before + self._handled // 2
        yield from self._copy.end_step(copies_backlog=has_room)

    def compare_rebuilt(self) -> Steps:
        """Compare the keys that have been copied from a snapshot since the last call."""
        while self._copy.rebuilt:
            key, limit = self._copy.rebuilt.popitem()
            yield from self._compare_windows(key, self._compare_followed_window, limit.elements_max)

    def _clean(self, keys: Iterable[bytes]) -> list[bytes]:
        """Return those of `keys` that have not been written since they were copied."""
        dirty, followed, large = self._writes.dirty, self._writes.followed, self._copy.large
        if not (dirty or followed or large):
            return list(keys)
        return [key for key in keys if key not in dirty and key not in followed and key not in large]

    def _compare_windows(
        self, key: bytes, compare: Callable[[bytes, list[Command]], _Continues], count: int
    ) -> Steps:
        """Call `compare` with the reads of each window of `key`, which has at most `count` elements."""
        scope = Scope(WINDOW_MEAN_BYTES, has_field_expiry=False, is_replica=False, window_elements_max=count)
        steps, replies = compare_value(key, scope), None
        while (step := next_step(steps, replies)) is not None:
            reads, replies = list(map(tuple, step.commands)), None
            if isinstance(step, Read):
                replies = without_errors((yield from self._engine.read(reads)).replies)
            elif not all(is_allowed(read) and read[:2] != DIGEST for read in reads):
                return  # a module's value, which has arrived in one payload with a checksum
            elif not (yield from compare(key, reads)):
                return
            yield from self._copy.end_step()

    def _compare_clean_window(self, key: bytes, reads: list[Command]) -> _Continues:
        yield from self._compare(reads)
        yield from self._copy.advance_to_engine()
        return bool(self._clean([key]))

    def _compare_followed_window(self, key: bytes, reads: list[Command]) -> _Continues:
        """Compare a window of a key that clients may be writing. A difference fails the move, unless a write
        between the reads or the expiry of a field can explain it."""
        copy, target, followed = self._copy, self._target, self._writes.followed
        for _ in range(WINDOW_ATTEMPTS):
            if followed.get(key) and reads[0][0] == b"HMGET":
                return (yield from self._compare_expiring_fields(key, reads[0][2:]))
            call = yield from self._engine.read([*reads, (b"EXISTS", key)])
            ours, theirs = summaries(reads, call.replies[:-1]), list[Any]()
            yield from copy.advance(call.begin)
            written = target.written
            yield from copy.advance(call.end)
            if key not in followed or not call.replies[-1]:
                return False
            if target.written == written and not followed[key]:
                yield from target.send_piece(reads, partial(_require_equal, [key] * len(reads), ours))
                return True
            yield from target.send_piece(reads, theirs.extend)
            yield from target.drain()
            if ours == theirs:
                return True
        self._writes.mark_dirty([key])
        return False

    def _compare_expiring_fields(self, key: bytes, fields: Sequence[bytes]) -> _Continues:
        """Compare those `fields` of a followed hash that are not dirty. A field may expire between the two
        reads, so they are compared in small groups, and a group that differs is copied again."""
        call = yield from self._engine.read([(b"HMGET", key, *fields)])
        yield from self._copy.advance(call.end)
        if key not in self._writes.followed:
            return False
        dirty, theirs = self._writes.dirty_fields.get(key, ()), list[Any]()
        clean = [it for it in zip(fields, call.replies[0], strict=True) if it[0] not in dirty]
        groups = [tuple(zip(*group, strict=True)) for group in batched(clean, READ_FIELDS_MAX, strict=False)]
        reads = [(b"HMGET", key, *names) for names, _ in groups]
        ours = summaries(reads, [list(values) for _, values in groups])
        yield from self._target.send_piece(reads, theirs.extend)
        yield from self._target.drain()
        for read, here, there in zip(reads, ours, theirs, strict=True):
            if here != there:
                yield from self._copy.copy_fields(key, read[2:])
        return True

    def _length_reads(self, keys: Sequence[bytes]) -> Generator[int | None, None, list[Command]]:
        call = yield from self._engine.read([(b"TYPE", key) for key in keys])
        names = (value_type(name).length_command or b"TYPE" for name in call.replies)
        return list(zip(names, keys, strict=True))

    def _compare(self, reads: Sequence[Command]) -> Steps:
        ours = summaries(reads, (yield from self._engine.read(reads)).replies)
        yield from self._target.send_piece(reads, partial(self._note_differences, reads, ours))

    def _note_differences(self, reads: Sequence[Command], ours: Sequence[Any], theirs: Sequence[Any]) -> None:
        for read, here, there in zip(reads, ours, theirs, strict=True):
            if here == there:
                continue
            if read[:2] != DIGEST:
                self._differences[read[1]] = read
                continue
            for key, our_digest, their_digest in zip(read[2:], here, there, strict=True):
                if our_digest != their_digest:
                    self._differences[key] = (*DIGEST, key)

    def _find_extra_keys(self, theirs: Sequence[bytes]) -> Steps:
        """Compare the number of keys for one step of the target's scan, and note those that only it has."""
        if keys := self._clean(theirs):
            call = yield from self._engine.read([(b"EXISTS", *keys)])
            if call.replies != [len(keys)]:
                present = yield from self._copy.measure(keys)
                self._differences.update((key, (b"EXISTS", key)) for key in keys if key not in present)

    def _examine_differences(self) -> Steps:
        """Copy the keys that have differed again, between two reads of the target. A client's write may have
        caused a difference, and may have been copied since, so only these two replies count."""
        yield from self._target.drain()
        differences, self._differences = self._differences, {}
        if not differences:
            return
        yield from self._copy.advance_to_engine()
        keys = self._clean(list(differences))
        watched = self._writes.watched = dict.fromkeys(keys, False)
        replies_before: list[Any] = []
        yield from self._target.send_piece([differences[key] for key in keys], replies_before.extend)
        yield from self._copy.copy_again(keys, follows=False)
        yield from self._copy.advance_to_engine()
        expires, replies_after = dict(watched), list[Any]()
        yield from self._target.send_piece([differences[key] for key in keys], replies_after.extend)
        yield from self._target.drain()
        for key, before, after in zip(keys, replies_before, replies_after, strict=True):
            if key in expires and not (expires[key] and (before in _NO_KEY or after in _NO_KEY)):
                _require_equal([key], [before], [after])

    def seal(self, is_held: Callable[[], bool]) -> Steps:
        """Compare the followed keys, give them their expiry times, and make the target hold back flushes.
        `is_held` returns whether the slots' clients still wait; if not, this may end early."""
        followed, target = self._writes.followed, self._target
        if keys := list(followed):
            reads = yield from self._length_reads(keys)
            call = yield from self._engine.read([*reads, *((b"PEXPIRETIME", key) for key in keys)])
            yield from self._copy.advance(call.end)
            if not is_held():
                return
            same = [at for at, key in enumerate(keys) if followed.get(key) is False]
            check = partial(_require_equal, [keys[at] for at in same], [call.replies[at] for at in same])
            yield from target.send_piece([reads[at] for at in same], check)
            for key, expires_ms in zip(keys, call.replies[len(keys) :], strict=True):
                if expires_ms != NO_EXPIRY:
                    self._expiring.append(key)
                    time = b"1" if expires_ms == ABSENT else b"%d" % expires_ms
                    yield from target.write([(b"PEXPIREAT", key, time)], 0)
        yield from target.send_piece(is_last=True)
        yield from target.drain()

    def unseal(self) -> Steps:
        """Undo `seal`. A followed key that has expired at the target meanwhile becomes dirty."""
        keys, self._expiring = self._expiring, []

        def on_replies(counts: Sequence[Any]) -> None:
            self._writes.mark_dirty(key for key, count in zip(keys, counts, strict=True) if not count)

        yield from self._target.write([(b"PERSIST", key) for key in keys], 0)
        yield from self._target.send_piece([(b"EXISTS", key) for key in keys], on_replies)
        yield from self._target.drain()


def _require_equal(keys: Sequence[bytes], expected: Sequence[Any], found: Sequence[Any]) -> None:
    for key, here, there in zip(keys, expected, found, strict=True):
        if here != there:
            raise MoveFailed(
                f"the copy of the key {quoted(key)} differs from the original, so the slots and their data "
                "stay where they are: run `azimuth check`, then try again"
            )
