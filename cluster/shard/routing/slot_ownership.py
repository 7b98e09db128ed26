"""The owner and epoch of each moved slot, and the slot record that a shard keeps in its log. Pure data.

Each slot has a first owner, with epoch 0 (node/first_slots.py). Each move gives the slot to another shard
with the next epoch. Rules:

1. Only the owner gives a slot away, and it commits that once in its own log. So each epoch of a slot names
   exactly one shard.
2. For each slot the highest epoch wins, whether it comes from a log, a snapshot's manifest or gossip. So
   updates may arrive late, twice or in any order (`Ownership.merged`).
3. A `SlotRecord` is the complete slot state of one shard's log. It replaces the previous record and has the
   next version. So replaying an old entry changes nothing, and a manifest needs only one record.

A record also names the slots whose keys may be present although the shard does not own them. The slots in
`incoming` belong to a move whose outcome is not known yet, and no node may delete their keys. The keys of
`leftovers` are to be deleted.

Format 2 adds the first owners, and the shards that are added or removed (node/shard_changes.py). A record
without any of these is written in format 1, which every release reads.
"""

import zlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum, StrEnum
from functools import lru_cache
from itertools import filterfalse, pairwise
from typing import Any, Final, NamedTuple, cast

import msgpack

from azimuth.cluster.az.topology import SHARD_ID_PATTERN, ShardSpec
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.shard.routing.members import decode_nodes
from azimuth.cluster.shard.routing.slots import SlotRange, check_coverage, ranges_of, slots_in
from azimuth.cluster.types import SLOT_COUNT, ShardId, Slot, Term

FORMAT_VERSION: Final = 2
FirstOwners = tuple[tuple[ShardId, SlotRange], ...]


class Since(NamedTuple):
    """The shard that owns a slot, and the slot's epoch, which increases with every move. Of two claims to a
    slot, the one with the higher epoch wins."""

    epoch: int
    shard: ShardId


_ANY: Final = Since(0, ShardId(""))  # for ranges of which only the bounds matter


class MoveId(NamedTuple):
    """The identity of a slot move: the source shard, its primary's term and a sequence number."""

    source: ShardId
    term: Term
    number: int


class Run(NamedTuple):
    """A range of consecutive slots with the same owner and epoch."""

    first: Slot
    last: Slot
    since: Since


class Change(NamedTuple):
    """An ownership change of a range of slots. `since` holds the new owner, and `before` the previous one."""

    first: Slot
    last: Slot
    since: Since
    before: Since | None  # None if the slots had not moved before

    @property
    def slots(self) -> Iterable[Slot]:
        return cast("Iterable[Slot]", range(self.first, self.last + 1))


class Ownership:
    """An immutable map from each slot that has ever moved to its owner. It is stored as ranges of slots.
    There can be thousands, so equal maps share one object where possible, and so do their encodings."""

    __slots__ = ("_data", "_digest", "_firsts", "runs")

    def __init__(self, runs: Iterable[Run] = ()) -> None:
        """Create the map from `runs`, ranges of slots that must be ascending and must not overlap. Adjacent
        ranges with the same owner and epoch are merged."""
        joined: list[Run] = []
        for run in runs:
            if joined and joined[-1].since == run.since and joined[-1].last + 1 == run.first:
                joined[-1] = joined[-1]._replace(last=run.last)
            else:
                joined.append(run)
        self.runs = tuple(joined)
        self._firsts = [run.first for run in joined]
        self._data: bytes | None = None
        self._digest = 0

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, Ownership) and self.runs == other.runs)

    def __hash__(self) -> int:
        return self.digest

    def since(self, slot: Slot) -> Since | None:
        """Return the owner and epoch of `slot`, or None if it has never moved."""
        place = bisect_right(self._firsts, slot) - 1
        return self.runs[place].since if place >= 0 and slot <= self.runs[place].last else None

    def news(self, before: Ownership) -> list[Change]:
        """Return the slot ownership changes from the map `before` to this map.

        A slot counts as changed if it is missing from `before` or has a lower epoch there.
        """
        return [Change(*change) for change in self._newer_than(before)]

    def _newer_than(self, before: Ownership) -> Iterator[tuple[Slot, Slot, Since, Since | None]]:
        if self is before or not (ours := list(filterfalse(set(before.runs).__contains__, self.runs))):
            return
        theirs = list(filterfalse(set(self.runs).__contains__, before.runs))
        for first, last, here, there in _compared(ours, theirs):
            if here is not None and (there is None or here > there):
                yield first, last, here, there

    def merged(self, other: Ownership) -> Ownership:
        """Merge both maps, keeping the highest epoch of each slot. Returns `self` if `other` has nothing
        newer."""
        if not any(other._newer_than(self)):
            return self
        if not any(self._newer_than(other)):
            return other
        newest = (
            (first, last, max(since for since in (ours, theirs) if since is not None))
            for first, last, ours, theirs in _compared(self.runs, other.runs)
            if ours is not None or theirs is not None
        )
        return Ownership(Run(*run) for run in newest)

    def given(self, slots: Iterable[Slot], to: ShardId) -> Ownership:
        """Return a copy of this ownership map in which shard `to` owns `slots`. The epoch of each of those
        slots is incremented."""
        wanted = [Run(first, last, _ANY) for first, last in ranges_of(slots)]
        runs = (
            Run(first, last, Since(1 if since is None else since.epoch + 1, to))
            for first, last, is_wanted, since in _compared(wanted, self.runs)
            if is_wanted
        )
        return self.merged(Ownership(runs))

    def moved_to(self, shard: ShardId) -> frozenset[Slot]:
        """Return the slots that have moved, and now belong to `shard`."""
        return slots_in([(first, last) for first, last, since in self.runs if since.shard == shard])

    def without(self, slots: frozenset[Slot]) -> Ownership:
        """Return a copy of this ownership map that says nothing about `slots`."""
        if not slots:
            return self
        unwanted = [Run(first, last, _ANY) for first, last in ranges_of(slots)]
        pieces = _compared(self.runs, unwanted)
        return Ownership(Run(first, last, since) for first, last, since, drop in pieces if since and not drop)

    def encode(self) -> bytes:
        if self._data is None:
            self._data = bytes(msgpack.packb([(first, last, *since) for first, last, since in self.runs]))
        return self._data

    @property
    def digest(self) -> int:
        """A checksum with which nodes detect that their maps differ; 0 if no slot has ever moved."""
        if self.runs and not self._digest:
            self._digest = zlib.crc32(self.encode())
        return self._digest


def _compared(a: Sequence[Run], b: Sequence[Run]) -> Iterator[tuple[Slot, Slot, Since | None, Since | None]]:
    """Align two lists of slot ownership ranges, so that they can be compared. Yields `(first slot, last slot,
    owner in a, owner in b)` for each range in which neither owner changes."""
    from_a, from_b = _owners_by_bound(a), _owners_by_bound(b)
    in_a = in_b = None
    for first, following in pairwise(sorted(from_a | from_b)):
        in_a, in_b = from_a.get(first, in_a), from_b.get(first, in_b)
        yield Slot(first), Slot(following - 1), in_a, in_b


def _owners_by_bound(runs: Sequence[Run]) -> dict[int, Since | None]:
    """Return each slot at which a range begins or has ended, with the owner from there on."""
    owners: dict[int, Since | None] = {last + 1: None for _, last, _ in runs}
    owners.update({first: since for first, _, since in runs})
    return owners


NOTHING_MOVED: Final = Ownership()


@lru_cache(4)  # a node receives the same map in several log entries, and from many peers
def decode_ownership(data: bytes) -> Ownership:
    """Decode and validate an ownership map from an untrusted sender. Raises ValueError if it is malformed."""
    try:
        runs: list[Run] = []
        owners: dict[tuple[int, str], Since] = {}
        following = 0
        for first, last, epoch, shard in msgpack.unpackb(data):
            if not (
                following <= first <= last < SLOT_COUNT and epoch > 0 and isinstance(shard, str) and shard
            ):
                raise ValueError("a slot or an epoch out of range")
            if (since := owners.get((epoch, shard))) is None:
                since = owners[epoch, shard] = Since(int(epoch), ShardId(shard))
            runs.append(Run(first, last, since))
            following = last + 1
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise ValueError(f"not a record of moved slots: {error}") from None
    return Ownership(runs)


@dataclass(frozen=True, slots=True)
class Incoming:
    """A slot move into this shard whose outcome is not known yet."""

    move: MoveId
    slots: frozenset[Slot]


def with_first_owners(
    shards: Sequence[ShardSpec], owners: FirstOwners
) -> tuple[tuple[ShardSpec, ...], list[SlotRange]]:
    """Return `shards` with the slots that `owners` give them, and the slots of any other shards. The first
    shard lists those too, because a topology needs an owner for every slot."""
    owned: dict[ShardId, list[SlotRange]] = {shard.id: [] for shard in shards}
    orphans: list[SlotRange] = []
    for shard, slots in owners:
        owned.get(shard, orphans).append(slots)
    owned[shards[0].id] += orphans
    return tuple(replace(shard, slots=tuple(owned[shard.id])) for shard in shards), orphans


class Awaited(IntEnum):
    """The shards from which a new log must learn the owners of slots, before its shard serves any."""

    NOTHING = 0
    FIRST_SHARD = 1
    ALL_SHARDS = 2


class ShardStep(StrEnum):
    """A change of the slot record that a command can request (node/shard_changes.py)."""

    RESERVE = "reserve"
    FINISH_ADDING = "finish adding"
    CLOSE = "close"
    ACCEPT_MISSING_SLOTS = "accept missing slots"


class Reservation(NamedTuple):
    """The id and the encoded members of a shard that is being added."""

    shard: ShardId
    members: bytes


@dataclass(frozen=True, slots=True)
class SlotRecord:
    version: int = 0
    ownership: Ownership = NOTHING_MOVED  # complete for the moves that involve this shard
    incoming: Incoming | None = None
    leftovers: frozenset[Slot] = frozenset()
    first_owners: FirstOwners = ()  # empty as long as cluster.toml names them
    awaited: Awaited = Awaited.NOTHING
    closed: frozenset[ShardId] = frozenset()  # the shards that this one never gives a slot
    reservation: Reservation | None = None  # only in the first shard
    reserved_ids: frozenset[ShardId] = frozenset()  # of all its reservations so far

    def in_old_format(self) -> SlotRecord:
        """Return this record without the fields of format 2."""
        return SlotRecord(self.version, self.ownership, self.incoming, self.leftovers)

    @property
    def has_new_format(self) -> bool:
        return self != self.in_old_format()

    def encode(self) -> bytes:
        incoming = None
        if self.incoming is not None:
            incoming = [list(self.incoming.move), _packed(self.incoming.slots)]
        fields = [self.version, self.ownership.encode(), incoming, _packed(self.leftovers)]
        if not self.has_new_format:
            return bytes(msgpack.packb([1, *fields]))
        shards = [sorted(self.closed), self.reservation, sorted(self.reserved_ids)]
        return bytes(msgpack.packb([FORMAT_VERSION, *fields, self.first_owners, self.awaited, *shards]))


def decode_record(data: bytes) -> SlotRecord:
    """Decode a shard's slot ownership and the state of its moves from its Raft log format. Raises ValueError
    if the data is malformed or has another format version."""
    try:
        format_version, version, ownership, incoming, leftovers, *more = msgpack.unpackb(data)
        if format_version != (FORMAT_VERSION if more else 1):
            raise ValueError(f"format {format_version}, and this version reads {FORMAT_VERSION}")
        found = None
        if incoming is not None:
            (source, term, number), slots = incoming
            found = Incoming(MoveId(ShardId(source), Term(term), int(number)), slots_in(slots))
        record = SlotRecord(int(version), decode_ownership(ownership), found, slots_in(leftovers))
        return _with_new_fields(record, more) if more else record
    except (ValueError, TypeError, ConfigError, msgpack.UnpackException) as error:
        raise ValueError(f"not a record of slots: {error}") from None


def _with_new_fields(record: SlotRecord, fields: Sequence[Any]) -> SlotRecord:
    rows, awaited, closed, reservation, reserved_ids = fields
    owners = tuple((checked_shard_id(shard), SlotRange(*slots)) for shard, slots in rows)
    if owners:
        check_coverage([slots for _, slots in owners])
    if reservation is not None:
        shard, members = reservation
        reservation = Reservation(checked_shard_id(shard), decode_nodes(members).encode())
    return replace(
        record,
        first_owners=owners,
        awaited=Awaited(awaited),
        closed=frozenset(map(checked_shard_id, closed)),
        reservation=reservation,
        reserved_ids=frozenset(map(checked_shard_id, reserved_ids)),
    )


def checked_shard_id(text: str) -> ShardId:
    """Return `text`, which an untrusted sender calls a shard id. Raises ValueError if it is none."""
    if not SHARD_ID_PATTERN.fullmatch(text):
        raise ValueError("a shard id is not four digits")
    return ShardId(text)


def _packed(slots: Iterable[Slot]) -> list[tuple[int, int]]:
    return [(first, last) for first, last in ranges_of(slots)]
