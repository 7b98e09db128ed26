"""Which shard owns which slot since when, and what a shard's log remembers of slots on their way. Pure data.

The description of the cluster (`Topology`) says which shard owned a slot in the beginning, with epoch 0. Each
move gives the slot to another shard with the next epoch. Rules:

1. Only the owner gives a slot away: it commits that in its own log, once. So an epoch of a slot names one
   shard, for ever.
2. Per slot the highest epoch wins, wherever it is met: in a log, in a snapshot's manifest, in gossip. So what
   is learned late, twice or in any order changes nothing (`Ownership.merged`).
3. A `SlotRecord` is all that one shard's log says about slots. It replaces the one before it, and has the
   next version: so an old entry that is read again changes nothing, and a manifest holds one record.

A record also names the slots whose keys may be here although the shard does not own them. While `incoming` is
set they belong to a move that has not been decided, as far as we know: no node may delete them. Those in
`leftovers` are to be deleted.
"""

import zlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

import msgpack

from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.types import SLOT_COUNT, ShardId, Slot, Term

FORMAT_VERSION: Final = 1


class Since(NamedTuple):
    """Which shard owns a slot, and since which of its epochs. The higher one is true."""

    epoch: int
    shard: ShardId


class MoveId(NamedTuple):
    """A move of slots: by the primary of `source` in `term`, its `number`-th."""

    source: ShardId
    term: Term
    number: int


class Run(NamedTuple):
    """Neighbouring slots of one owner, in one epoch."""

    first: Slot
    last: Slot
    since: Since


class Change(NamedTuple):
    """Slots of which one `Ownership` knows more than another."""

    first: Slot
    last: Slot
    since: Since
    before: Since | None  # None: they had not moved yet

    @property
    def slots(self) -> Iterable[Slot]:
        return map(Slot, range(self.first, self.last + 1))


class Ownership:
    """Where the slots are that have moved. Immutable. Slots move in ranges, so there are few runs."""

    __slots__ = ("_data", "_firsts", "runs")

    def __init__(self, runs: Iterable[Run] = ()) -> None:
        """`runs` ascending, and none within another."""
        joined: list[Run] = []
        for run in runs:
            if joined and joined[-1].last + 1 == run.first and joined[-1].since == run.since:
                joined[-1] = joined[-1]._replace(last=run.last)
            else:
                joined.append(run)
        self.runs = tuple(joined)
        self._firsts = [run.first for run in joined]
        self._data: bytes | None = None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Ownership) and self.runs == other.runs

    def __hash__(self) -> int:
        return self.digest

    def since(self, slot: Slot) -> Since | None:
        """None if it has not moved."""
        place = bisect_right(self._firsts, slot) - 1
        return self.runs[place].since if place >= 0 and slot <= self.runs[place].last else None

    def news(self, before: "Ownership") -> list[Change]:
        """What is here and not there, or newer here (rule 2)."""
        if self.runs == before.runs:
            return []
        return [
            Change(first, last, here, there)
            for first, last, here, there in _compared(self.runs, before.runs)
            if here is not None and (there is None or here > there)
        ]

    def merged(self, other: "Ownership") -> "Ownership":
        """Rule 2. The same object if that is nothing new."""
        if not other.news(self):
            return self
        newest = (
            (first, last, max(since for since in (ours, theirs) if since is not None))
            for first, last, ours, theirs in _compared(self.runs, other.runs)
            if ours is not None or theirs is not None
        )
        return Ownership(Run(*run) for run in newest)

    def given(self, slots: Iterable[Slot], to: ShardId) -> "Ownership":
        """Rule 1: these belong to another shard from now on."""
        runs = []
        for slot in sorted(slots):
            since = self.since(slot)
            runs.append(Run(slot, slot, Since(1 if since is None else since.epoch + 1, to)))
        return self.merged(Ownership(runs))

    def encode(self) -> bytes:
        if self._data is None:
            self._data = bytes(msgpack.packb([(first, last, *since) for first, last, since in self.runs]))
        return self._data

    @property
    def digest(self) -> int:
        """A node that has another one does not know the same; 0 if no slot has ever moved."""
        return zlib.crc32(self.encode()) if self.runs else 0


def _compared(a: Sequence[Run], b: Sequence[Run]) -> Iterator[tuple[Slot, Slot, Since | None, Since | None]]:
    """First, last, and what each says of the slots between them."""
    bounds = sorted({bound for run in (*a, *b) for bound in (run.first, run.last + 1)})
    at_a = at_b = 0
    for first, following in pairwise(bounds):
        while at_a < len(a) and a[at_a].last < first:
            at_a += 1
        while at_b < len(b) and b[at_b].last < first:
            at_b += 1
        in_a = a[at_a].since if at_a < len(a) and a[at_a].first <= first else None
        in_b = b[at_b].since if at_b < len(b) and b[at_b].first <= first else None
        yield Slot(first), Slot(following - 1), in_a, in_b


NOTHING_MOVED: Final = Ownership()


def decode_ownership(data: bytes) -> Ownership:
    """ValueError if it is none. The sender is not trusted: slots, epochs and names are as we make them."""
    try:
        runs: list[Run] = []
        following = 0
        for first, last, epoch, shard in msgpack.unpackb(data):
            if not (
                following <= first <= last < SLOT_COUNT and epoch > 0 and isinstance(shard, str) and shard
            ):
                raise ValueError("a slot or an epoch out of range")
            runs.append(Run(Slot(first), Slot(last), Since(int(epoch), ShardId(shard))))
            following = last + 1
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise ValueError(f"not a record of moved slots: {error}") from None
    return Ownership(runs)


@dataclass(frozen=True, slots=True)
class Incoming:
    """A move to this shard whose end we have not heard of."""

    move: MoveId
    slots: frozenset[Slot]


@dataclass(frozen=True, slots=True)
class SlotRecord:
    version: int = 0
    ownership: Ownership = NOTHING_MOVED  # what concerns this shard is complete
    incoming: Incoming | None = None
    leftovers: frozenset[Slot] = frozenset()

    def encode(self) -> bytes:
        incoming = None
        if self.incoming is not None:
            incoming = [list(self.incoming.move), _packed(self.incoming.slots)]
        record = [
            FORMAT_VERSION, self.version, self.ownership.encode(), incoming, _packed(self.leftovers)
        ]  # fmt: skip
        return bytes(msgpack.packb(record))


def decode_record(data: bytes) -> SlotRecord:
    """ValueError if it is no record of this version."""
    try:
        format_version, version, ownership, incoming, leftovers = msgpack.unpackb(data)
        if format_version != FORMAT_VERSION:
            raise ValueError(f"format {format_version}, and this version reads {FORMAT_VERSION}")
        found = None
        if incoming is not None:
            (source, term, number), slots = incoming
            found = Incoming(MoveId(ShardId(source), Term(term), int(number)), _unpacked(slots))
        return SlotRecord(int(version), decode_ownership(ownership), found, _unpacked(leftovers))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise ValueError(f"not a record of slots: {error}") from None


def _packed(slots: Iterable[Slot]) -> list[tuple[int, int]]:
    return [(first, last) for first, last in ranges_of(slots)]


def _unpacked(ranges: Iterable[tuple[int, int]]) -> frozenset[Slot]:
    return frozenset(Slot(slot) for first, last in ranges for slot in range(first, last + 1))
