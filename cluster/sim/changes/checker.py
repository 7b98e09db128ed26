"""Compares the changes between two tokens with the committed logs.

1. **Once and in order**: the changes of each slot are the writes of its owners, in the order of their epochs
   and offsets. Only a change that is marked as a possible repetition may be added.
2. **Same data**: applying the changes to the data at the first token gives the data at the second one, also
   without the keys that have expired. This does not cover a slot while it moves, at either token.
3. **A stream equals the feed** (stream.py).
4. **No gap**: a lost log or object gives an error, or changes that keep rules 1 and 2. While the logs
   are complete, an error is a violation.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import Any, NamedTuple

from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.tokens import Token
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.shard.routing.slot_ownership import Since, SlotRecord, decode_record
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.shard.stream import HEADER_BYTES, decode_header
from azimuth.cluster.sim.archive.history import ShardHistory
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.model import data as model_data
from azimuth.cluster.sim.model.parser import cut_whole, pack
from azimuth.cluster.sim.model.replay import Replayer
from azimuth.cluster.types import ShardId, Slot

_Data = dict[tuple[int, bytes], object]  # by database and key


class _Write(NamedTuple):
    shard: ShardId
    offset: int
    database: int
    key: bytes  # the first one


def _keys_of(words: Sequence[bytes]) -> Sequence[bytes]:
    """Return the first key of each change that an effect must give."""
    match words[0].upper():
        case b"DEL" | b"UNLINK":
            return words[1:]
        case b"MSET" | b"MSETNX":
            return words[1::2]
        case b"MSETEX":
            return words[2 : 2 + 2 * int(words[1]) : 2]
        case b"COPY":
            return words[2:3]
        case b"RESTORE":
            return words[1:2]
        case name:
            is_write = name.lower() in model_data.HANDLERS and not name.startswith((b"FLUSH", b"FUNCTION"))
            return words[1:2] if is_write else ()


class FeedChecker:
    """The checker of one run's feeds, which follows the committed logs. `check` yields each violation."""

    def __init__(self, sim: SimCluster) -> None:
        assert sim.safety is not None
        self._sim, self._safety, self._logs = sim, sim.safety, sim.safety.shards
        self._writes: defaultdict[Slot, list[tuple[int, _Write]]] = defaultdict(list)  # with their epochs
        self._read: dict[ShardId, tuple[int, SlotRecord, int]] = {}  # entries, and the state after them

    def _slot(self, key: bytes) -> Slot:
        return Slot(0) if self._sim.setup.plain else key_slot(key)

    def _read_logs(self) -> None:
        for shard, seen in self._logs.items():
            count, record, database = self._read.get(shard, (0, SlotRecord(), 0))
            for entry in seen.log[count:]:
                if entry.kind is EntryKind.SLOTS:
                    record = decode_record(entry.payload)
                if entry.kind is not EntryKind.EFFECTS:
                    continue
                offset = int(decode_header(entry.payload)[0])
                for words, size in cut_whole(entry.payload[HEADER_BYTES:]) or ():
                    database = int(words[1]) if words[0] == b"SELECT" else database
                    for key in _keys_of(words):
                        self._add(_Write(shard, offset, database, key), record)
                    offset += size
            self._read[shard] = len(seen.log), record, database

    def _add(self, write: _Write, record: SlotRecord) -> None:
        slot = self._slot(write.key)
        epoch, owner = record.ownership.since(slot) or (0, self._sim.owners.first_owner(slot))
        if owner == write.shard:
            self._writes[slot].append((epoch, write))

    def check(self, start: Token, changes: Sequence[Change], end: Token, keys: KeyFilter) -> Iterator[str]:
        self._read_logs()
        shown = defaultdict[Slot, list[_Write]](list)
        for change in changes:
            if change.keys and not change.may_repeat:
                write = _Write(change.shard, int(change.place.split(".")[0]), change.database, change.keys[0])
                shown[self._slot(write.key)].append(write)
        for slot in sorted(self._writes.keys() | shown.keys()):
            first, last = _reached(start, slot), _reached(end, slot)
            writes = sorted(self._writes.get(slot, ()), key=lambda it: it[0])
            wanted = [
                it for epoch, it in writes if first <= (epoch, it.offset) < last and keys.matches(it.key)
            ]
            for expected, found in zip_longest(wanted, shown[slot]):
                if expected != found:
                    yield f"slot {slot} has the change {found} instead of {expected}"
                    return
        yield from self._check_data(start, changes, end, keys)

    def _check_data(
        self, start: Token, changes: Sequence[Change], end: Token, keys: KeyFilter
    ) -> Iterator[str]:
        def first_owner(key: bytes) -> ShardId | None:
            slot = self._slot(key)
            return _owner(start, slot) if keys.matches(key) and _owner(end, slot) else None

        copies, finals = self._data_at(start), self._data_at(end)
        for change in changes:
            for shard, copy in copies.items():
                if not change.keys or first_owner(change.keys[0]) == shard:
                    copy.add(pack([b"SELECT", b"%d" % change.database]) + self._effects(change, copy))
        replayed = {
            name: value
            for shard, copy in copies.items()
            for name, value in _data(copy).items()
            if first_owner(name[1]) == shard
        }
        final = {
            name: value
            for shard, copy in finals.items()
            for name, value in _data(copy).items()
            if first_owner(name[1]) and _owner(end, self._slot(name[1])) == shard
        }
        for name in sorted(replayed.keys() | final.keys()):
            if replayed.get(name) != final.get(name):
                yield f"the changes give {name} as {replayed.get(name)}, but it is {final.get(name)}"
                return

    def _effects(self, change: Change, copy: Replayer) -> bytes:
        if change.keys or self._sim.setup.plain:
            return pack([change.name, *change.arguments])
        flushed = (key for _, key in _data(copy) if any(a <= key_slot(key) <= b for a, b in change.slots))
        return b"".join(pack([b"DEL", key]) for key in flushed)

    def _data_at(self, token: Token) -> dict[ShardId, Replayer]:
        copies = {}
        for shard, part in token.shards.items():
            history = ShardHistory(shard, self._sim.owners.first_owner, self._logs[shard].log)
            file, effects = history.data_until(part.position.offset, part.position.point.index)
            copies[shard] = Replayer(file)
            copies[shard].add(effects)
        return copies

    def may_be_gone(self, token: Token) -> bool:
        """Return whether a member's log begins after `token`, or a bulk load has replaced the data since."""
        for shard, seen in self._logs.items():
            part = token.shards.get(shard)
            index = 0 if part is None else (part.expiries_from or part.position).point.index
            if shard in self._sim.removed:
                return True
            if max((self._safety.compacted_index(shard), *seen.loads)) > index:
                return True
        return False


def _since(token: Token, slot: Slot) -> Since:
    since = token.owners.since(slot)
    assert since is not None, "a token has an owner for each slot"
    return since


def _reached(token: Token, slot: Slot) -> tuple[int, int]:
    """Return the epoch of `slot` at `token`, and the offset in the log of that epoch's owner."""
    epoch, shard = _since(token, slot)
    return epoch, token.shards[shard].position.offset if shard in token.shards else 0


def _owner(token: Token, slot: Slot) -> ShardId | None:
    """Return the shard that has the data of `slot` at `token`, or None if the slot is moving."""
    since = _since(token, slot)
    is_arriving = any(a <= slot <= b for it in token.shards.values() for a, b in it.position.arriving)
    part = token.shards.get(since.shard)
    return since.shard if part and part.position.owned.since(slot) == since and not is_arriving else None


def _data(copy: Replayer) -> _Data:
    rows: list[list[Any]] = copy.rows()
    data: _Data = {}
    database = 0
    for row in rows:
        if len(row) == 1:
            database = row[0]
        elif len(row) > 2:
            data[database, row[0]] = row[1:]
    return data
