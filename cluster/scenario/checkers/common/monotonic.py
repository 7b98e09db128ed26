"""Checks for a state that grows by one with each write, such as a counter or the length of a list.

Every reply reveals a *height*: a write returns the height it produced, and a read the height it observed.
Such a history is linearizable iff heights follow real time, no height is produced twice, and the heights that
no acknowledged write produced can be attributed to writes in doubt.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from azimuth.cluster.scenario.workloads.history import NEVER_US, Op, Result


@dataclass(slots=True, eq=False)
class Rung:
    """One observation of a monotonically increasing number, such as a counter's value or a list's length.

    `op` is the operation that wrote or read the number, and `height` is the number.
    """

    op: Op
    height: int
    climbs: bool  # True for a write from height - 1 to height, False for a read

    @property
    def ended_us(self) -> int:
        return self.op.ended_us if self.op.result is Result.OK else NEVER_US


def falls(rungs: Sequence[Rung]) -> Iterator[tuple[Rung, Rung]]:
    """Yield the monotonicity violations among observations (`rungs`) of a counter or a list length.

    Each violation is a pair (earlier, later) of observations that do not overlap in time. Either the later
    one saw a smaller number, or it is a write that did not increase the number. Each faulty observation is
    yielded once. Cost: O(n log n).
    """
    ended = sorted(rungs, key=lambda rung: rung.ended_us)
    highest: Rung | None = None
    at = 0
    for rung in sorted(rungs, key=lambda rung: rung.op.began_us):
        while at < len(ended) and ended[at].ended_us < rung.op.began_us:
            if highest is None or ended[at].height > highest.height:
                highest = ended[at]
            at += 1
        if highest is not None and rung.height < highest.height + rung.climbs:
            yield highest, rung


def unexplained(rungs: Sequence[Rung], taken: set[int], doubts: Sequence[Op]) -> tuple[int, Rung | None]:
    """Count the increments of a counter or list length that no write can account for.

    Returns the count and an observation that proves the first such increment, or (0, None) if there is none.

    * `rungs`: all observations of the number.
    * `taken`: the numbers that known writes produced.
    * `doubts`: the writes with an unknown outcome. Each can account for one increment, unless it began after
      that increment was observed.
    """
    earliest: dict[int, Rung] = {}  # height -> its earliest-ending observer
    for rung in rungs:
        if rung.ended_us <= earliest.setdefault(rung.height, rung).ended_us:
            earliest[rung.height] = rung
    heights = sorted(earliest)
    proofs: list[Rung] = []  # from the top: the earliest-ending observer of at least this height
    for height in reversed(heights):
        proofs.append(min([earliest[height], *proofs[-1:]], key=lambda rung: rung.ended_us))
    begins = sorted(op.began_us for op in doubts)
    known = sorted(taken)
    used = missing = below = at = 0
    first_proof: Rung | None = None
    for height, proof in zip(heights, reversed(proofs), strict=True):
        free = height - below
        while at < len(known) and known[at] <= height:
            free -= 1
            at += 1
        below = height
        while free > 0 and used < len(begins) and begins[used] <= proof.ended_us:
            used += 1
            free -= 1
        if free > 0:
            missing += free
            first_proof = first_proof or proof
    return missing, first_proof
