"""Turns one shard's effects into changes, and hides its slot moves.

1. An effect becomes a change only if it writes a key in a slot that is *shown*: the shard owns it at that
   offset, with the epoch that the feed has reached (merger.py). That hides the copies of a move, the deletion
   of the old keys, and keys that a script has written into the wrong shard.
2. That alone would lose an expiry which the target logs before it owns the slot, and the source only after
   it has given the slot away. So the deletions of arriving keys and fields are remembered until they are
   written again, and the merger shows the rest when the slot has arrived.
"""

import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import hiredis

from azimuth.cluster.archive.layout import SlotChange
from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.logs import LogRun, TimePoint
from azimuth.cluster.changes.tokens import Position, ShardToken
from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.shard.rewrites import REWRITES
from azimuth.cluster.shard.routing.slot_ownership import Ownership, SlotRecord
from azimuth.cluster.shard.routing.slots import SlotRange, key_slot, ranges_of, slots_in
from azimuth.cluster.shard.stream import commands_in
from azimuth.cluster.slot_moves.effects import FLUSHING, WITHOUT_KEYS, is_logged_at_source, written_keys
from azimuth.cluster.types import SLOT_COUNT, Offset, ShardId

PARSE_BYTES: Final = 256 << 10  # for one batch, unless a transaction is larger
DELETING_KEYS: Final = frozenset({b"DEL", b"UNLINK"})
_SELECT: Final = b"*2\r\n$6\r\nSELECT\r\n"
# A command is logged as its client has spelled it.
_ABOUT_DATABASES: Final = re.compile(rb"\*[123]\r\n\$[678]\r\n(?:SELECT|(?i:flush|swapdb))")
# Clients' scripts are logged as their effects, so an EVAL always comes from a slot move.
_NEVER_SHOWN: Final = WITHOUT_KEYS | {b"EVAL", b"SCRIPT"}
_FOR_EACH_KEY: Final = {b"DEL": 1, b"UNLINK": 1, b"MSET": 2}  # with the number of arguments for a key
_WORDS_WITHOUT_OPTION: Final = 4  # no command of this length has an option that a rewrite changes
_NAMES_MAX: Final = 4096


def own_slots(
    shard: ShardId, before: Ownership, record: SlotRecord
) -> tuple[Ownership, tuple[SlotRange, ...]]:
    """Return the slots that `shard` owns according to `record`, if it owned those of `before` earlier, and
    the slots that are arriving."""
    owned = Ownership(run for run in before.merged(record.ownership).runs if run.since.shard == shard)
    if record.incoming is None:
        return owned, ()
    return owned, tuple(ranges_of(record.incoming.slots - owned.moved_to(shard)))


def database_after(effects: bytes, start: int, end: int, database: int) -> int:
    """Return the database that is selected after the commands in `effects[start:end]`."""
    if effects.find(_SELECT, start, end) >= 0:
        for words in commands_in(effects, start, end):
            database = int(words[1]) if words[0] == b"SELECT" else database
    return database


class Decoder:
    """The decoder of one shard. It holds one run at a time, and stops at each slot record."""

    def __init__(self, shard: ShardId, token: ShardToken, table: CommandTable, key_filter: KeyFilter) -> None:
        self.shard = shard
        self.position = token.expiries_from or token.position
        self.expired: dict[bytes, set[bytes] | None] = {}  # arriving keys, with their fields if not all
        self.shown_expiry = token.shown_expiry
        self.run: LogRun | None = None
        self._table, self._filter = table, key_filter
        # While this is set, the decoder only finds the expired keys that an earlier reader had remembered.
        self._resumed = token if token.expiries_from else None
        self._expiries_from: Position | None = None
        self._records = deque[SlotChange]()
        self._times = deque[TimePoint]()
        self._shown = frozenset[int]()
        self._arriving = slots_in(self.position.arriving)
        # By spelling: the name and the rewrite of each command that writes just its first argument.
        self._simple: dict[bytes, tuple[bytes, Callable[[list[bytes]], list[bytes]] | None]] = {}

    def token(self) -> ShardToken:
        return self._resumed or ShardToken(self.position, self._expiries_from, self.shown_expiry)

    def show_slots(self, owners: Ownership) -> None:
        """Show the changes of those of the shard's slots whose epoch is not behind that in `owners`."""
        owned = self.position.owned
        outdated = [(it.first, it.last) for it in owners.news(owned) if it.before is not None]
        self._shown = slots_in([(run.first, run.last) for run in owned.runs]) - slots_in(outdated)

    def add(self, run: LogRun) -> None:
        """Continue with `run`, which starts at the point of `position`."""
        assert self.run is None and run.start.offset <= self.position.offset
        self.run = run
        self._records = deque(it for it in run.records if it.record.version > self.position.slots_version)
        self._times = deque(it for it in run.times if it.offset >= self.position.offset)
        self._settle()

    @property
    def record(self) -> SlotRecord | None:
        """The slot record that comes next, before any effect."""
        is_due = self._records and self._records[0].offset <= self.position.offset
        return self._records[0].record if is_due else None

    def pass_record(self, owned: Ownership, arriving: tuple[SlotRange, ...]) -> None:
        """Move behind `record`, which gives the shard these slots."""
        version = self._records.popleft().record.version
        if arriving != self.position.arriving:
            self._arriving, self.shown_expiry = slots_in(arriving), None
            self.expired = {key: it for key, it in self.expired.items() if key_slot(key) in self._arriving}
        self.position = self.position._replace(slots_version=version, owned=owned, arriving=arriving)
        self._settle()

    def _settle(self) -> None:
        """Apply what lies at the current offset, and drop the run once all of it has been read."""
        run, position, resumed = self.run, self.position, self._resumed
        assert run is not None
        while self._times and self._times[0].offset <= position.offset:
            position = position._replace(time_ms=self._times.popleft().time_ms)
        if position.offset >= run.end.offset and not self._records:
            position, self.run = position._replace(point=run.end), None
        if not self.expired:
            self._expiries_from = None
        if resumed is not None:
            end = resumed.position
            if position.offset >= end.offset and position.slots_version >= end.slots_version:
                self._resumed = None
        self.position = position

    def decode(self, end: int | None) -> list[Change]:
        """Return the next changes, up to the next slot record and to the offset `end`."""
        changes: list[Change] = []
        parsed = 0
        while (run := self.run) is not None and self.record is None and parsed < PARSE_BYTES:
            before, base = self.position, run.start.offset
            stops: list[int] = [run.end.offset, *(it[0].offset for it in (self._records, self._times) if it)]
            stops += [it for it in (end, self._resumed and self._resumed.position.offset) if it is not None]
            if (stop := min(stops)) <= before.offset:
                break
            if self._can_skip(run.effects, before.offset - base, stop - base):
                self.position = before._replace(offset=Offset(stop))
            else:
                found = self._parse(commands_in(run.effects, before.offset - base, stop - base))
                changes += found if self._resumed is None else ()
                parsed += self.position.offset - before.offset
                assert before.offset < self.position.offset <= stop, "effects are whole commands"
                self._expiries_from = self._expiries_from or before
            self._settle()
        return changes

    def _can_skip(self, effects: bytes, start: int, end: int) -> bool:
        """Return whether `effects[start:end]` certainly concern no key of the filter."""
        needles = self._filter.needles
        if needles is None or self._arriving or any(effects.find(it, start, end) >= 0 for it in needles):
            return False
        return _ABOUT_DATABASES.search(effects, start, end) is None

    def _parse(self, effects: Iterable[list[bytes]]) -> list[Change]:
        """Return the changes of the first of `effects`, and move behind those."""
        shard, shown, simple, matches = self.shard, self._shown, self._simple, self._filter.matches
        offset, database, time_ms = int(self.position.offset), self.position.database, self.position.time_ms
        shows_all, arriving = len(shown) == SLOT_COUNT, self._arriving
        pack: Callable[[Any], bytes] = hiredis.pack_command
        changes: list[Change] = []
        last_offset, in_transaction, done = offset + PARSE_BYTES, False, 0
        for words in effects:
            if not arriving and (known := simple.get(words[0])):
                if matches(key := words[1]) and (shows_all or key_slot(key) in shown):
                    name, rewrite = known
                    arguments = (rewrite(words) if rewrite and len(words) > _WORDS_WITHOUT_OPTION else words)[
                        1:
                    ]
                    fields = (
                        shard,
                        str(offset),
                        time_ms,
                        database,
                        name,
                        arguments,
                        (key,),
                        not in_transaction,
                        (),
                        False,
                    )
                    changes.append(tuple.__new__(Change, fields))  # several times faster than the constructor
            elif (name := words[0].upper()) == b"SELECT":
                database = int(words[1])
            elif name in (b"MULTI", b"EXEC"):
                in_transaction, done = name == b"MULTI", len(changes) if name == b"MULTI" else done
                if not in_transaction and len(changes) > done:
                    changes[-1] = changes[-1]._replace(is_last=True)
            elif name not in _NEVER_SHOWN:
                count = len(changes)
                changes += self._changes_of(
                    Change(shard, str(offset), time_ms, database, name, (), (), False), words
                )
                if not in_transaction and len(changes) > count:
                    changes[-1] = changes[-1]._replace(is_last=True)
            offset += len(pack(tuple(words)))
            if offset >= last_offset and not in_transaction:
                break
        self.position = self.position._replace(offset=Offset(offset), database=database)
        return changes

    def _changes_of(self, blank: Change, words: list[bytes]) -> Iterator[Change]:
        """Yield the changes of an effect that may write several keys, or none. `blank` has the rest."""
        if blank.name in FLUSHING:
            if self._shown:
                yield blank._replace(arguments=words[1:], slots=tuple(ranges_of(self._shown)))
            return
        if self._arriving:
            self._remember_expiries(blank.name, words)
        if rewrite := REWRITES.get(blank.name.lower()):
            words = rewrite(words)
        name = words[0].upper()
        for number, (arguments, keys) in enumerate(self._parts(name, words)):
            if any(self._filter.matches(key) and key_slot(key) in self._shown for key in keys):
                place = f"{blank.place}.{number}" if number else blank.place
                yield blank._replace(place=place, name=name, arguments=arguments, keys=keys)

    def _parts(self, name: bytes, words: list[bytes]) -> Iterator[tuple[list[bytes], Sequence[bytes]]]:
        """Yield the arguments and written keys of each part of an effect. A command that treats its keys
        independently has one part for each, so that a filter can choose among them."""
        if step := _FOR_EACH_KEY.get(name):
            yield from ((words[at : at + step], (words[at],)) for at in range(1, len(words), step))
        elif name == b"MSETEX":
            end = 2 + 2 * int(words[1])
            yield from (([b"1", *words[at : at + 2], *words[end:]], (words[at],)) for at in range(2, end, 2))
        else:
            yield words[1:], self._written_keys(name, words)

    def _written_keys(self, name: bytes, words: list[bytes]) -> Sequence[bytes]:
        try:
            spec = self._table.lookup(words)
        except Err:  # for example, its module is no longer loaded
            return () if name.startswith(b"FT.") else tuple(words[1:2])
        if spec.key_at == 1 and name != b"DELEX" and len(self._simple) < _NAMES_MAX:
            self._simple[words[0]] = name, REWRITES.get(name.lower())
        keys = spec.keys(words)
        return tuple(dict.fromkeys(keys[1:] if name == b"COPY" else written_keys(name, keys)))

    def _remember_expiries(self, name: bytes, words: list[bytes]) -> None:
        """Update `expired` with an effect. A deletion that the source has logged too is not an expiry."""
        is_expiry = not is_logged_at_source(words)
        for _, keys in self._parts(name, words):
            for key in (key for key in keys if key_slot(key) in self._arriving):
                fields = self.expired.pop(key, None)
                if name in DELETING_KEYS:
                    self.expired.update({key: None} if is_expiry else {})
                    continue
                if name == b"HDEL" and is_expiry:
                    fields = fields or set()
                    fields.update(words[2:])
                elif fields and name in (b"HSET", b"HMSET", b"HSETNX", b"HINCRBY"):
                    fields.difference_update(words[2::2])
                if fields and name != b"RESTORE":
                    self.expired[key] = fields
