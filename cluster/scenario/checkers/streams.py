"""The checker for the `stream` workload: `XADD k * f v` → id, `XRANGE k - +`, `XREVRANGE k + - COUNT n`.

Values are unique. A stream only grows at its end and its ids increase, so every client sees the same entries
in the same order:

1. A read is sorted by id and contains only values that a client added, each under the id that its XADD
   returned.
2. A read has no gaps: it contains every known id up to its newest (for XREVRANGE, from its oldest).
3. Ids follow real time: a new entry has a higher id than everything acknowledged or read before
   (common/monotonic.py), and a read contains all of those.

An acknowledged entry that a final read lacks is lost. The check is exact, because unknown entries (in doubt
and never read) leave no gap. Cost: O(n log n) and one pass over every read.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from azimuth.cluster.scenario.checkers.common.findings import Findings, elements, is_count, shown, writes_of
from azimuth.cluster.scenario.checkers.common.monotonic import Rung, falls
from azimuth.cluster.scenario.workloads.history import (
    ABORTED_READ,
    DOUBLE_APPLY,
    LOST_WRITE,
    ORDER,
    STALE_READ,
    Op,
    Result,
    Violation,
)

Id = tuple[int, int]


@dataclass(slots=True, eq=False)
class Read:
    op: Op
    entries: dict[Id, str]  # in the order of ids

    @property
    def whole(self) -> bool:
        """Whether the reply covers the whole stream, including its first entry."""
        count = self.op.argument
        return self.op.command == "XRANGE" or (isinstance(count, int) and len(self.entries) < count)


def parse_id(text: object) -> Id | None:
    ms, dash, sequence = text.partition("-") if isinstance(text, str) else ("", "", "")
    return (int(ms), int(sequence)) if dash and ms.isdecimal() and sequence.isdecimal() else None


def check_stream(key: str, ops: Sequence[Op]) -> list[Violation]:
    """Return all violations in the `stream` operations on one key."""
    return StreamCheck(key, ops).run()


class StreamCheck:
    def __init__(self, key: str, ops: Sequence[Op]) -> None:
        self.findings = Findings(key)
        self.ops = ops
        self.adds = writes_of(ops, "XADD", self.findings)
        self.reads: list[Read] = []
        self.ids: dict[str, Id] = {}  # value -> its id
        self.acked: set[str] = set()
        self.faulty: set[int] = set()  # reads that were already reported

    def run(self) -> list[Violation]:
        self.collect()
        self.check_final()
        self.check_owners()
        self.check_holes()
        self.check_time()
        return self.findings.violations

    # Order and contents of each read.

    def collect(self) -> None:
        for op in self.ops:
            known = op.command in ("XADD", "XRANGE") or (
                op.command == "XREVRANGE" and is_count(op.argument, 1)
            )
            if not known:
                self.findings.invalid_command(op)
            elif op.command == "XADD" and op.result is Result.OK and isinstance(op.argument, str):
                place = parse_id(op.reply)
                if place is None:
                    self.findings.invalid_reply(op)
                elif self.adds[op.argument] is op:
                    self.ids[op.argument] = place
                    self.acked.add(op.argument)
        for op in self.ops:
            if op.command in ("XRANGE", "XREVRANGE") and op.result is Result.OK:
                self.add_read(op)

    def add_read(self, op: Op) -> None:
        rows = elements(op.reply)
        entries: list[tuple[Id, str]] = []
        for row in rows if rows is not None else [None]:
            match row:
                case [name, str(value)] if (place := parse_id(name)) is not None:
                    entries.append((place, value))
                case _:
                    self.findings.invalid_reply(op)
                    return
        if op.command == "XREVRANGE":
            entries.reverse()
            if isinstance(op.argument, int) and len(entries) > op.argument:
                self.findings.invalid_reply(op)
        places = [place for place, _ in entries]
        if any(one >= other for one, other in pairwise(places)):
            self.findings.add(ORDER, f"#{op.number} shows ids that do not rise", op)
            return
        kept = {place: value for place, value in entries if self.may_show(op, place, value)}
        if len(kept) == len(entries):
            self.reads.append(Read(op, kept))

    def may_show(self, op: Op, place: Id, value: str) -> bool:
        add = self.adds.get(value)
        if add is None or add.result is Result.FAIL:
            whose = f"of #{add.number}, which failed" if add else "which no client added"
            self.findings.name(value, ABORTED_READ, f"#{op.number} shows {shown(value)}, {whose}", add, op)
            return False
        if op.ended_us < add.began_us:
            early_us = add.began_us - op.ended_us
            text = f"#{op.number} shows {shown(value)} {early_us} µs before #{add.number} began"
            self.findings.name(value, ABORTED_READ, text, op, add)
            return False
        if self.ids.setdefault(value, place) != place:
            here, there = text_of(place), text_of(self.ids[value])
            kind = ORDER if value in self.acked else DOUBLE_APPLY
            text = f"{shown(value)} of #{add.number} stands at {here} in #{op.number} and at {there}"
            self.findings.name(value, kind, text, add, op)
            return False
        return True

    def check_owners(self) -> None:
        """Check that no two values have the same id."""
        owners: dict[Id, str] = {}
        for value, place in self.ids.items():
            owner = owners.setdefault(place, value)
            if owner != value and owner not in self.findings.named:
                one, other = self.adds[owner], self.adds[value]
                text = f"#{one.number} and #{other.number} both have id {text_of(place)}"
                self.findings.name(value, ORDER, text, one, other)

    # Lost entries and gaps.

    def check_final(self) -> None:
        finals = [read for read in self.reads if read.op.final and read.whole]
        for read in finals:
            for value in sorted(self.acked, key=lambda value: self.adds[value].number):
                add, place = self.adds[value], self.ids[value]
                if add.ended_us < read.op.began_us and read.entries.get(place) != value:
                    self.faulty.add(read.op.number)
                    text = (
                        f"{shown(value)} of #{add.number} is acknowledged as {text_of(place)} and not in "
                        f"final #{read.op.number}"
                    )
                    self.findings.name(value, LOST_WRITE, text, add, read.op)

    def check_holes(self) -> None:
        self.values = {place: value for value, place in self.ids.items() if value not in self.findings.named}
        self.places = sorted(self.values)
        for read in self.reads:
            shown_ids = list(read.entries)
            if not shown_ids:
                continue
            low = 0 if read.whole else bisect_left(self.places, shown_ids[0])
            high = bisect_right(self.places, shown_ids[-1])
            missing = [
                place
                for place in self.places[low:high]
                if place not in read.entries and self.adds[self.values[place]].began_us <= read.op.ended_us
            ]  # `check_time` reports a lower id that was added later
            if missing and read.op.number not in self.faulty:
                self.faulty.add(read.op.number)
                value = self.values[missing[0]]
                add = self.adds[value]
                text = (
                    f"#{read.op.number} shows {text_of(shown_ids[-1])} and lacks {len(missing)} before it, "
                    f"one is {shown(value)} of #{add.number}"
                )
                self.findings.add(ORDER, text, add, read.op)

    # Real-time order.

    def check_time(self) -> None:
        rungs = [
            Rung(self.adds[value], at, climbs=True)
            for at, value in enumerate((self.values[place] for place in self.places), 1)
        ]
        for read in self.reads:
            if read.op.number not in self.faulty:
                newest = max(read.entries, default=(-1, -1))
                rungs.append(Rung(read.op, bisect_right(self.places, newest), climbs=False))
        for high, low in falls(rungs):
            if low.climbs:
                text = f"#{low.op.number} has a lower id than #{high.op.number}, which had ended before"
                self.findings.add(ORDER, text, high.op, low.op)
            else:
                missing = high.height - low.height
                text = f"#{low.op.number} lacks {missing} entries, as #{high.op.number} had proved"
                self.findings.add(STALE_READ, text, high.op, low.op)


def text_of(place: Id) -> str:
    return f"{place[0]}-{place[1]}"
