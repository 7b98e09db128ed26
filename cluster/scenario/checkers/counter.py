"""The checker for the `counter` workload: `INCR k` → the new value, `GET k` → the value, starting at 0.

Every reply is a height (common/monotonic.py). If two acknowledged increments return the same number, one was
applied to a state that lacked the other, so one is lost. A counter cannot distinguish an increment applied
twice from a failed one applied once: both appear as a value that no operation explains.
"""

from collections.abc import Sequence

from azimuth.cluster.scenario.checkers.common.findings import Findings, is_count
from azimuth.cluster.scenario.checkers.common.monotonic import Rung, falls, unexplained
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


def check_counter(key: str, ops: Sequence[Op]) -> list[Violation]:
    """Return all violations in the `counter` operations on one key, in O(n log n)."""
    findings = Findings(key)
    increments: list[Rung] = []
    reads: list[Rung] = []
    doubts: list[Op] = []
    for op in ops:
        if op.command not in ("INCR", "GET"):
            findings.invalid_command(op)
            continue
        climbs = op.command == "INCR"
        if op.result is Result.OK and is_count(op.reply, int(climbs)):
            (increments if climbs else reads).append(Rung(op, op.reply, climbs))
            continue
        if op.result is Result.OK:
            findings.invalid_reply(op)
        if climbs and op.result is not Result.FAIL:
            doubts.append(op)
    lost: set[int] = set()
    named = _given_twice(increments, lost, findings)
    explained = _lost(increments, reads, lost, findings)
    for high, low in falls(increments + reads):
        if low.climbs and low.op.number not in named:
            text = (
                f"#{low.op.number} returned {low.height} after #{high.op.number} had returned {high.height}"
            )
            findings.add(ORDER, text, high.op, low.op)
        elif not low.climbs and low.op.number not in explained:
            text = f"#{low.op.number} shows {low.height}, but #{high.op.number} had returned {high.height}"
            findings.add(STALE_READ, text, high.op, low.op)
    _account(increments, reads, doubts, findings)
    return findings.violations


def _given_twice(increments: list[Rung], lost: set[int], findings: Findings) -> set[int]:
    """Report each increment whose value a later one returned again as lost, and add its number to `lost`.

    Returns the operation numbers of the later increments.
    """
    owners: dict[int, Op] = {}
    named: set[int] = set()
    for rung in increments:
        owner, owners[rung.height] = owners.get(rung.height), rung.op
        if owner is not None:
            lost.add(owner.number)
            named.add(rung.op.number)
            text = f"#{owner.number} and #{rung.op.number} both returned {rung.height}"
            findings.add(LOST_WRITE, text, owner, rung.op)
    return named


def _lost(increments: list[Rung], reads: list[Rung], lost: set[int], findings: Findings) -> set[int]:
    """Report acknowledged increments that are missing from a final read of the counter, unless they are
    already in `lost`.

    Returns the operation numbers of the final reads that missed an increment.
    """
    highest_first = sorted(increments, key=lambda rung: -rung.height)
    explained: set[int] = set()
    for final in [read for read in reads if read.op.final]:
        for rung in highest_first:
            if rung.height <= final.height:
                break
            op = rung.op
            if op.ended_us < final.op.began_us:
                explained.add(final.op.number)
                if op.number not in lost:
                    lost.add(op.number)
                    text = (
                        f"#{op.number} returned {rung.height}, final #{final.op.number} shows {final.height}"
                    )
                    findings.add(LOST_WRITE, text, op, final.op)
    return explained


def _account(increments: list[Rung], reads: list[Rung], doubts: list[Op], findings: Findings) -> None:
    taken = {rung.height for rung in increments}
    missing, rung = unexplained(increments + reads, taken, doubts)
    if rung is None:
        return
    made = [one.op for one in increments] + doubts
    # If no increment could have been applied twice, the extra one had failed or was never sent.
    kind = DOUBLE_APPLY if any(op.began_us <= rung.ended_us for op in made) else ABORTED_READ
    text = (
        f"#{rung.op.number} returned {rung.height}; with {len(increments)} acknowledged and {len(doubts)} in "
        f"doubt, {missing} increments cannot be accounted for"
    )
    findings.add(kind, text, rung.op)
