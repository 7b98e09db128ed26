"""The checker for the `queue` workload: `RPUSH k v` → the length, `BLPOP k` → a value, or null on timeout.

Values are unique. The remaining values are read at the end (`REST`), when some operations may still be in
flight. Each value goes to one worker:

1. No client takes, or finds at the end, a value that was never pushed, failed, or was pushed only later.
2. No value is taken twice, or is still there after it was taken.
3. Every acknowledged value is taken or remains at the end. Each take in doubt may account for one value.
4. Of two values pushed one after the other, the second is not taken before the first.
5. A take returns null only if no value was in the queue during the whole operation.

The check is sound but not exact, because 4 and 5 only consider pairs. Cost: O(n log n).
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from azimuth.cluster.scenario.checkers.common.findings import Findings, elements, is_count, shown, writes_of
from azimuth.cluster.scenario.excuses import Excuse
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


@dataclass(slots=True, eq=False)
class Item:
    """One queue value's history: the operation that pushed it, and the pop or final read that returned it."""

    push: Op
    take: Op

    @property
    def gone_from_us(self) -> int:
        """The earliest time at which the value may have left the queue."""
        return self.take.began_us


def check_queue(key: str, ops: Sequence[Op], marks: Counter[str] | None = None) -> list[Violation]:
    """Return all violations in the `queue` operations on one key."""
    findings = Findings(key, marks)
    pushes = writes_of(ops, "PUSH", findings)
    items: dict[str, Item] = {}
    for op in ops:
        if op.command not in ("PUSH", "TAKE", "REST"):
            findings.invalid_command(op)
        elif op.result is Result.OK and op.command == "PUSH":
            if not is_count(op.reply, 1):
                findings.invalid_reply(op)
        elif op.result is Result.OK:
            for value in _values(op, findings):
                _note(value, op, pushes, items, findings)
    rests = [op.began_us for op in ops if op.command == "REST" and op.result is Result.OK]
    if rests:
        _check_lost(ops, pushes, items, max(rests), findings)
    _check_order(list(items.values()), findings)
    _check_empty(ops, list(items.values()), findings)
    return findings.violations


def _values(op: Op, findings: Findings) -> Sequence[object]:
    if op.command == "TAKE":
        return () if op.reply is None else (op.reply,)
    found = elements(op.reply)
    if found is None:
        findings.invalid_reply(op)
    return found or ()


def _note(value: object, op: Op, pushes: dict[str, Op], items: dict[str, Item], findings: Findings) -> None:
    """Record in `items` that the operation `op` returned `value` from the queue.

    Reports a violation if the value was never pushed or is popped twice.
    """
    push = pushes.get(value) if isinstance(value, str) else None
    if push is None or push.result is Result.FAIL:
        whose = f"of #{push.number}, which failed" if push else "which no client pushed"
        findings.add(ABORTED_READ, f"#{op.number} got {shown(value)}, {whose}", push, op)
        return
    assert isinstance(value, str)
    if push.began_us > op.ended_us:
        findings.add(ABORTED_READ, f"#{op.number} got {shown(value)} before #{push.number} began", op, push)
    elif value in items and (seen := _seen_before_taken(items[value].take, op)) is not None:
        items[value] = Item(push, seen)
    elif value in items:
        other = items[value].take
        text = f"{shown(value)} of #{push.number} went to #{other.number} and to #{op.number}"
        findings.add(DOUBLE_APPLY, text, push, other, op)
    else:
        items[value] = Item(push, op)


def _seen_before_taken(one: Op, other: Op) -> Op | None:
    """Return the pop among two operations that returned the same queue value, if the duplicate is harmless.

    It is harmless if one operation only read the queue (REST) and the other may have popped the value
    afterwards (TAKE). Otherwise returns None.
    """
    rest, take = (one, other) if one.command == "REST" else (other, one)
    both = (rest.command, take.command) == ("REST", "TAKE")
    return take if both and rest.began_us <= take.ended_us else None


def _check_lost(
    ops: Sequence[Op], pushes: dict[str, Op], items: dict[str, Item], quiesce_us: int, findings: Findings
) -> None:
    """Report acknowledged pushes whose values were neither popped nor found by the final read of the queue.

    `quiesce_us` is the time at which the final read began. Only pushes that ended before then are checked.
    Each pop with an unknown outcome accounts for one missing value.
    """
    ended = [
        (value, op) for value, op in pushes.items() if op.result is Result.OK and op.ended_us < quiesce_us
    ]
    missing = [op for value, op in ended if value not in items]
    doubtful = [op for op in ops if op.command == "TAKE" and op.result is Result.DOUBT]
    Excuse.POP_IN_DOUBT.count(findings.marks, min(len(missing), len(doubtful)))
    for op in missing[len(doubtful) :]:
        text = (
            f"{shown(op.argument)} of #{op.number} is acknowledged, but was neither taken nor left"
            f" in the queue: {len(missing)} are missing, and {len(doubtful)} takes are in doubt"
        )
        findings.add(LOST_WRITE, text, op)


def _check_order(items: list[Item], findings: Findings) -> None:
    """Check that values are taken in the order in which they were pushed."""
    ended = sorted((item for item in items if item.push.result is Result.OK), key=lambda it: it.push.ended_us)
    place, latest = 0, None
    for item in sorted(items, key=lambda it: (it.push.began_us, it.push.number)):
        while place < len(ended) and ended[place].push.ended_us < item.push.began_us:
            before = ended[place]
            if latest is None or before.gone_from_us > latest.gone_from_us:
                latest = before
            place += 1
        if latest is not None and item.take.command == "TAKE" and item.take.ended_us < latest.gone_from_us:
            text = (
                f"#{item.take.number} took {shown(item.push.argument)} of #{item.push.number} while "
                f"{shown(latest.push.argument)} of #{latest.push.number} stood before it"
            )
            findings.add(ORDER, text, latest.push, item.push, item.take)


def _check_empty(ops: Sequence[Op], items: list[Item], findings: Findings) -> None:
    """Check that no BLPOP returned null although a value was in the queue from the start of that BLPOP to its
    end."""
    ended = sorted((item for item in items if item.push.result is Result.OK), key=lambda it: it.push.ended_us)
    place, latest = 0, None
    empty = [op for op in ops if op.command == "TAKE" and op.result is Result.OK and op.reply is None]
    for op in sorted(empty, key=lambda op: (op.began_us, op.number)):
        while place < len(ended) and ended[place].push.ended_us < op.began_us:
            if latest is None or ended[place].gone_from_us > latest.gone_from_us:
                latest = ended[place]
            place += 1
        if latest is not None and latest.gone_from_us > op.ended_us:
            what = f"{shown(latest.push.argument)} of #{latest.push.number}"
            text = f"#{op.number} got nothing, though {what} was there all the time"
            findings.add(STALE_READ, text, latest.push, op)
