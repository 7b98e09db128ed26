"""The true history of a simulated shard: what was committed, when it was executed, and who owned its slot.

It is built from the entries that `Safety` has seen commit and from the engines' clocks. It does not use the
times in the marks.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord, decode_record
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.shard.snapshot.manifest import decode_load
from azimuth.cluster.shard.stream import HEADER_BYTES, decode_header
from azimuth.cluster.sim.model import data as model_data
from azimuth.cluster.sim.model.parser import cut_whole
from azimuth.cluster.types import ShardId, Slot


class Execution(NamedTuple):
    """The effects of one command or transaction, when an engine wrote them."""

    end: int  # the offset after them
    effects: bytes
    clock_ms: int  # the engine's wall clock
    true_ms: int


class Write(NamedTuple):
    """A committed change of a key, in a slot that the shard owned."""

    slot: Slot
    epoch: int
    execution: Execution
    # Executed before the first or after the last mark of its term, so no mark bounds its time on that side
    precedes_marks: bool
    follows_marks: bool


@dataclass(slots=True)
class ShardHistory:
    """The committed history of one shard."""

    shard: ShardId
    initial_owner: Callable[[Slot], ShardId]
    entries: Sequence[Entry]
    records: list[tuple[int, SlotRecord]] = field(default_factory=lambda: [(0, SlotRecord())])  # by offset
    writes: list[Write] = field(default_factory=list)

    def add_executions(
        self, by_term: Callable[[int], Sequence[Execution]], is_mark: Callable[[bytes], bool]
    ) -> None:
        """Fill `records` and `writes`. `by_term(term)` returns what that term's primary has executed."""
        offset, committed = 0, dict[int, list[tuple[Execution, SlotRecord]]]()
        for entry in self.entries:
            if entry.kind is EntryKind.SLOTS:
                self.records.append((offset, decode_record(entry.payload)))
            elif entry.kind is EntryKind.LOAD:
                offset = decode_load(entry.payload)[1].offset
            elif entry.kind is EntryKind.EFFECTS:
                executed, (start, _, offset) = by_term(entry.term), decode_header(entry.payload)
                first, last = (
                    bisect_right(executed, int(it), key=lambda each: each.end) for it in (start, offset)
                )
                committed.setdefault(entry.term, []).extend(
                    (it, self.records[-1][1]) for it in executed[first:last]
                )
        for executions in committed.values():
            marks = [execution.end for execution, _ in executions if is_mark(execution.effects)]
            for execution, record in executions:
                unmarked = (not marks or execution.end < marks[0], not marks or execution.end > marks[-1])
                for slot in _slots_in(execution.effects):
                    if (epoch := self._epoch_in(record, slot)) is not None:
                        self.writes.append(Write(slot, epoch, execution, *unmarked))

    def epoch_at(self, offset: int, slot: Slot) -> int | None:
        """Return the epoch with which the shard owned `slot` at `offset`, or None if it did not. Several
        records may apply at one offset, and any of them counts."""
        before = [record for since, record in self.records if since < offset][-1:]
        records = before + [record for since, record in self.records if since == offset]
        return max(
            (it for record in records if (it := self._epoch_in(record, slot)) is not None), default=None
        )

    def _epoch_in(self, record: SlotRecord, slot: Slot) -> int | None:
        epoch, owner = record.ownership.since(slot) or (0, self.initial_owner(slot))
        return epoch if owner == self.shard else None

    def data_until(self, offset: int, index: int = 0) -> tuple[bytes, bytes]:
        """Return the file of the last bulk load before `offset` or up to the entry `index`, or b"", and the
        effects from there on."""
        file, effects, start = b"", bytearray(), 0
        for entry in self.entries:
            if start + len(effects) >= offset and entry.index > index:
                break
            if entry.kind is EntryKind.EFFECTS:
                effects += entry.payload[HEADER_BYTES:]
            elif entry.kind is EntryKind.LOAD:
                first, manifest = decode_load(entry.payload)
                file = b"".join(piece.payload for piece in self.entries[first - 1 : entry.index - 1])
                effects, start = bytearray(), manifest.offset
        return file, bytes(effects[: offset - start])


def _slots_in(effects: bytes) -> Iterable[Slot]:
    return sorted({key_slot(key) for key in _first_keys(effects)})


def _first_keys(effects: bytes) -> Iterator[bytes]:
    for argv, _ in cut_whole(effects) or ():
        if argv[0] == b"MSETEX":
            yield argv[2]
        elif (
            len(argv) > 1
            and argv[0].lower() in model_data.HANDLERS
            and not argv[0].upper().startswith((b"FLUSH", b"FUNCTION"))
        ):
            yield argv[1]
