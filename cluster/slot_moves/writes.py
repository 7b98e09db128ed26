"""Finds in the source's committed log what clients write to moving slots, whether they declared it or not.

The target's engine is a primary, which expires keys by its own clock, so an effect could find its key gone.
A written key is therefore *dirty*, and is copied again as a whole. That also covers effects that read another
slot, and many writes to one key cost one copy.

A large key is *followed* instead: the target gets its effects, and gets its expiry time only in the last
pause. If it is a hash with expiring fields, the written fields are copied again. An effect that depends on a
key that is not followed makes its destination dirty.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final

import hiredis

from azimuth.cluster.shard.log_reader import LogPositionGone
from azimuth.cluster.shard.rewrites import REWRITES, has_producer
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.shard.stream import commands_in
from azimuth.cluster.slot_moves.context import MoveFailed, SlotsHost, Steps
from azimuth.cluster.slot_moves.effects import (
    DELETING,
    FLUSHING,
    logged_at_source,
    split_effects,
    written_keys,
)
from azimuth.cluster.slot_moves.messages import Command
from azimuth.cluster.slot_moves.requests import memory_of
from azimuth.cluster.types import Offset, Slot

READ_AHEAD_BYTES: Final = 4 << 20  # the rest stays in the log
PARSE_BYTES: Final = 128 << 10  # of small effects, in one turn of the event loop
SMALL_EFFECT_BYTES: Final = 40
LARGE_EFFECTS_FACTOR: Final = 16  # so many times more bytes of large effects take no longer
POSTPONED_BYTES_MAX: Final = 16 << 20  # the rest stays in the log
SAMPLE_BYTES: Final = 4 << 20  # the share of the moving slots in the log is estimated from about so much
FOLLOWED_MAX: Final = 1_000  # besides the keys from snapshots; each lengthens the last pause a little
_REPLACING: Final = frozenset(b"SET SETEX PSETEX MSETEX GETEX RESTORE SORT".split())
_MOVING_ELEMENTS: Final = frozenset({b"LMOVE", b"RPOPLPUSH"})
_SETTING_EXPIRY: Final = frozenset({b"PEXPIREAT", b"PERSIST"})
_FIELDS_AT_TWO: Final = {
    b"HDEL": 1,
    b"HINCRBY": 2,
    b"HMSET": 2,
    b"HSET": 2,
    b"HSETNX": 2,
}  # with their distance
_FIELDS_AFTER_KEYWORD: Final = {b"HGETDEL": 1, b"HPERSIST": 1, b"HPEXPIREAT": 1, b"HSETEX": 2}


class Writes:
    """The writes to the moving `slots` up to `offset` that the target has yet to receive. It must be
    closed."""

    def __init__(self, host: SlotsHost, slots: frozenset[Slot]) -> None:
        self.dirty: dict[bytes, None] = {}
        self.followed: dict[bytes, bool] = {}  # with whether the key has expiring fields
        self.dirty_fields: dict[bytes, dict[bytes, None]] = {}
        self.forwarded: list[Command] = []
        self.ever_large: set[bytes] = set()  # the keys that have needed a snapshot
        # Their elements move to such a key, so they share its snapshot.
        self.feeding_lists: dict[bytes, None] = {}
        self.watched: dict[bytes, bool] = {}  # with whether the key expires; removed when it becomes dirty
        self.changes = 0  # the effects that expiry and eviction cannot explain
        self.awaits_commit = False
        self._host, self._slots = host, slots
        # The recently parsed bytes, and the number and bytes of their effects on the moving slots
        self._sample_bytes, self._moving_effects, self._moving_bytes = 1, 0, 0
        self._parsed_effects = 0  # on the moving slots
        self._log = host.read_log()
        self.offset = self._log.offset
        self._unparsed = bytearray()
        self._work_bytes = 0  # the parsing since the last break, as bytes of small effects
        self._reader = hiredis.Reader()
        self._postponed: deque[list[bytes]] | None = None
        self._postponed_bytes = 0

    def close(self) -> None:
        self._log.close()

    @property
    def dirty_count(self) -> int:
        """The number of dirty keys and fields."""
        return len(self.dirty) + sum(map(len, self.dirty_fields.values()))

    @property
    def dirty_bytes(self) -> int:
        """An estimate of the size of the dirty keys and fields, from that of the recent effects."""
        return self.dirty_count * self._moving_bytes // max(1, self._moving_effects)

    @property
    def committed_effects(self) -> int:
        """An estimate of all committed effects on the moving slots since the move began."""
        return self._parsed_effects + self.unparsed_effects

    @property
    def unparsed_effects(self) -> int:
        """An estimate of the committed effects on the moving slots that follow `offset`."""
        return (self._host.offsets()[0] - self.offset) * self._moving_effects // self._sample_bytes

    @property
    def unparsed_bytes(self) -> int:
        """An estimate of the size of the `unparsed_effects`."""
        return (self._host.offsets()[0] - self.offset) * self._moving_bytes // self._sample_bytes

    def read_ahead(self) -> None:
        """Read committed effects into memory, so that the log can be compacted."""
        try:
            while len(self._unparsed) < READ_AHEAD_BYTES and not self._log.has_caught_up:
                self._unparsed += self._log.read_effects()
        except LogPositionGone as error:
            raise MoveFailed(f"the copy has fallen behind the log: {error}", is_temporary=True) from None

    def parse_next(self, end: Offset) -> Steps:
        """Process some more of the effects before `end`, after waiting for their commit if necessary."""
        self.read_ahead()
        while not self._unparsed:
            self._host.await_commit(end)
            self.awaits_commit = True
            yield None
            self.awaits_commit = False
            self.read_ahead()
        effects = bytes(self._unparsed[: min(PARSE_BYTES, end - self.offset)])
        del self._unparsed[: len(effects)]
        self.offset = Offset(self.offset + len(effects))
        if self._sample_bytes > SAMPLE_BYTES:
            self._sample_bytes, self._moving_effects, self._moving_bytes = (
                self._sample_bytes // 2, self._moving_effects // 2, self._moving_bytes // 2
            )  # fmt: skip
        self._sample_bytes += len(effects)
        commands = list(commands_in(effects, 0, reader=self._reader))
        simple, others = split_effects(commands, self._slots, self._host.has_first_key_only, self.followed)
        sampled = self._moving_effects
        self._on_simple_effects(simple)
        for effect in others:
            self._on_effect(effect[0].upper(), effect)
        self._parsed_effects += self._moving_effects - sampled
        self._work_bytes += SMALL_EFFECT_BYTES * len(commands) + len(effects) // LARGE_EFFECTS_FACTOR
        if self._work_bytes >= PARSE_BYTES:
            self._work_bytes = 0
            yield 0

    def parse_committed(self) -> Steps:
        """Process all effects that are committed now."""
        end = self._host.offsets()[0]
        while self.offset < end:
            yield from self.parse_next(end)

    def begin_postponing(self) -> None:
        """Postpone the effects on followed keys, because the target has only a part of some of those keys.
        All other effects only make keys dirty, so their order does not matter."""
        self._postponed, self._postponed_bytes = deque(), 0

    @property
    def is_postponing(self) -> bool:
        return self._postponed is not None

    @property
    def can_postpone_more(self) -> bool:
        return not self.is_postponing or self._postponed_bytes < POSTPONED_BYTES_MAX

    def end_postponing(self) -> Steps:
        """Process the postponed effects."""
        postponed, self._postponed, size = self._postponed, None, 0
        while postponed:
            effect = postponed.popleft()
            self._on_effect(effect[0].upper(), effect)
            if (size := size + memory_of(effect)) >= PARSE_BYTES:
                size = 0
                yield 0

    def mark_dirty(self, keys: Iterable[bytes]) -> None:
        self.dirty.update(written := dict.fromkeys(keys))
        for key in written if self.watched or self.followed else ():
            self.watched.pop(key, None)
            if self.followed.pop(key, None):
                self.dirty_fields.pop(key, None)

    def mark_copied(self, keys: Iterable[bytes]) -> None:
        for key in keys if self.dirty else ():
            self.dirty.pop(key, None)

    def mark_fields_copied(self, key: bytes, fields: Iterable[bytes]) -> None:
        dirty = self.dirty_fields.get(key, {})
        for field in fields:
            dirty.pop(field, None)
        if not dirty:
            self.dirty_fields.pop(key, None)

    def _on_simple_effects(self, effects: Sequence[list[bytes]]) -> None:
        """Process effects that each write one moving key that is not followed, in any order."""
        self._moving_effects += len(effects)
        self._moving_bytes += sum(map(len, chain.from_iterable(effects)))
        self.changes += len([it for it in effects if it[0].upper() not in DELETING])
        self.mark_dirty([it[1] for it in effects])

    def _on_effect(self, name: bytes, effect: list[bytes]) -> None:
        if name in FLUSHING:
            raise MoveFailed("a client has flushed the shard meanwhile", is_temporary=True)
        keys = self._host.keys_of(effect)
        written = effect[1:] if keys is None else written_keys(name, keys)
        if not (moving := [key for key in written if key_slot(key) in self._slots]):
            return
        self._moving_effects += 1
        self._moving_bytes += sum(map(len, effect))
        if self._postponed is not None and not self.followed.keys().isdisjoint(moving):
            self._postponed.append(effect)
            self._postponed_bytes += memory_of(effect)
            return
        self.changes += name not in DELETING
        feeds = name in _MOVING_ELEMENTS and (effect[2] in self.ever_large or effect[2] in self.feeding_lists)
        if feeds and effect[1] in moving and len(self.feeding_lists) < FOLLOWED_MAX:
            self.feeding_lists[effect[1]] = None
        if keys is None or name in _REPLACING or self.followed.keys().isdisjoint(moving):
            self.mark_dirty(moving)
        elif name in (b"DEL", b"UNLINK"):
            # The copy of a followed key would not expire.
            self.forwarded.append(logged_at_source(b"UNLINK", *moving))
            self.mark_dirty(moving)
        elif len(keys) == 1:
            self._on_followed_key(name, effect, keys[0])
        else:
            forwarded = self._forward_transfer(name, effect)
            self.mark_dirty(key for key in moving if key not in forwarded)

    def _on_followed_key(self, name: bytes, effect: list[bytes], key: bytes) -> None:
        if name in _SETTING_EXPIRY:
            return
        if name in _FIELDS_AFTER_KEYWORD:
            self.followed[key] = True
            at = next(at for at in range(2, len(effect)) if effect[at].upper() == b"FIELDS")
            fields = effect[at + 2 :: _FIELDS_AFTER_KEYWORD[name]][: int(effect[at + 1])]
            self.dirty_fields.setdefault(key, {}).update(dict.fromkeys(fields))
        elif name == b"XADD" and has_producer(effect):
            self.mark_dirty([key])  # Redis lets no client give an idempotent XADD its entry's id
        elif not self.followed[key]:
            rewrite = REWRITES.get(name.lower())
            words = rewrite(effect) if rewrite else effect
            self.forwarded.append(logged_at_source(*words) if name == b"HDEL" else tuple(words))
        elif name in _FIELDS_AT_TWO:
            self.dirty_fields.setdefault(key, {}).update(dict.fromkeys(effect[2 :: _FIELDS_AT_TWO[name]]))
        else:
            self.mark_dirty([key])

    def _forward_transfer(self, name: bytes, effect: list[bytes]) -> Sequence[bytes]:
        """Forward the parts of an effect with two keys that do not depend on a key that is not followed.
        Returns the keys that need no new copy."""
        source, destination = effect[1:3]
        followed = [key for key in (source, destination) if self.followed.get(key) is False]
        if name == b"COPY":
            return [source]
        if name == b"SMOVE":
            parts = (b"SREM", source, effect[3]), (b"SADD", destination, effect[3])
            self.forwarded += (part for part in parts if part[1] in followed)
            return followed
        if name not in _MOVING_ELEMENTS:
            return ()
        if source not in followed:
            return ()
        pop = b"LPOP" if name == b"LMOVE" and effect[3].upper() == b"LEFT" else b"RPOP"
        self.forwarded.append(tuple(effect) if destination in followed else (pop, source))
        return followed
