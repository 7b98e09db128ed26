"""Helpers for the checkers: collecting violations, and reading a history that may be malformed.

A checker never raises because of what a client recorded. An impossible reply is reported like any other
finding, and its operation is then treated as in doubt. Only the first hundred findings of each kind are kept
per key, except of the kinds that a run's result counts.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import TypeGuard

from azimuth.cluster.scenario.workloads.history import (
    ABORTED_READ,
    LOST_WRITE,
    NOT_LINEARIZABLE,
    STALE_READ,
    Op,
    Result,
    Violation,
)

KIND_MAX = 100  # findings kept per key and kind
COUNTED = frozenset({LOST_WRITE, STALE_READ})  # all findings of these kinds are kept
BEFORE_ALL_US = -(1 << 62)  # the time of every key's initial state


class Findings:
    """The violations of one key, in the order in which they were found."""

    def __init__(self, key: str, marks: Counter[str] | None = None) -> None:
        """Start without violations. The checker counts the excuses that it uses in `marks`."""
        self.key = key
        self.marks: Counter[str] = Counter() if marks is None else marks
        self.violations: list[Violation] = []
        self.named: set[str] = set()  # values that are lost or out of place
        self._counts: dict[str, int] = {}

    def add(self, kind: str, text: str, *ops: Op | None) -> None:
        """Record a violation, with the operations `ops` as evidence.

        Pass `ops` in the order in which `text` mentions them. A None in `ops` stands for the key's initial
        state and is skipped.
        """
        count = self._counts.get(kind, 0)
        self._counts[kind] = count + 1
        if count < KIND_MAX or kind in COUNTED:
            numbers = tuple(dict.fromkeys(op.number for op in ops if op is not None))
            self.violations.append(Violation(kind, self.key, text, numbers))

    def name(self, value: str, kind: str, text: str, *ops: Op | None) -> None:
        """Record a violation that concerns the written value `value`, and exclude that value from later
        checks.

        Only the first violation of each value is recorded.
        """
        if value not in self.named:
            self.named.add(value)
            self.add(kind, text, *ops)

    def invalid_reply(self, op: Op) -> None:
        self.add(ABORTED_READ, f"#{op.number} {op.command} returned {shown(op.reply)}, which cannot be", op)

    def invalid_command(self, op: Op) -> None:
        text = f"#{op.number} {op.command} {shown(op.argument)} has no meaning in workload {op.workload}"
        self.add(NOT_LINEARIZABLE, text, op)

    def same_value(self, op: Op, other: Op) -> None:
        text = f"#{other.number} and #{op.number} both write {shown(op.argument)}: it cannot be judged"
        self.add(NOT_LINEARIZABLE, text, other, op)


def bounded(violations: Iterable[Violation], unlimited: Collection[str] = ()) -> list[Violation]:
    """Keep at most `KIND_MAX` of `violations` for each kind and key, and all of the kinds in `unlimited`."""
    kept: list[Violation] = []
    counts: dict[tuple[str, str], int] = {}
    for violation in violations:
        about = (violation.kind, violation.key)
        counts[about] = counts.get(about, 0) + 1
        if counts[about] <= KIND_MAX or violation.kind in unlimited:
            kept.append(violation)
    return kept


def shown(value: object) -> str:
    """Format a value as short text that is the same in every run."""
    if value is None:
        return "nothing"
    if isinstance(value, str | bytes | int | float):
        text = repr(value)
        return text if len(text) <= 40 else f"{text[:40]}…"
    if isinstance(value, list | tuple | set | frozenset):
        return f"a {type(value).__name__} of {len(value)}"
    return f"a {type(value).__name__}"


def writes_of(ops: Sequence[Op], command: str, findings: Findings) -> dict[str, Op]:
    """Return a map from each written value to the `command` operation that wrote it, including failed writes.

    The map keeps the order of `ops`. A value that is not a string, or is written twice, is reported to
    `findings`.
    """
    writes: dict[str, Op] = {}
    for op in ops:
        if op.command == command:
            value = op.argument
            if not isinstance(value, str):
                findings.invalid_command(op)
            elif value in writes:
                findings.same_value(op, writes[value])
            else:
                writes[value] = op
    return writes


def elements(reply: object) -> Sequence[object] | None:
    """Return `reply` if it is a list or tuple, otherwise None."""
    return reply if isinstance(reply, list | tuple) else None


def is_count(reply: object, least: int) -> TypeGuard[int]:
    """Return whether `reply` is an int, not a bool, and at least `least`."""
    return type(reply) is int and reply >= least


def malformed(history: Sequence[Op]) -> Iterator[Violation]:
    """Yield a violation for each operation that ends before it begins or reuses an operation number.

    These are bugs in the code that recorded the history, not in the system under test.
    """
    numbers: set[int] = set()
    for op in history:
        if op.result is Result.OK and op.ended_us < op.began_us:
            text = f"#{op.number} ended at {op.ended_us} µs, before it began at {op.began_us} µs"
            yield Violation(NOT_LINEARIZABLE, op.key, text, (op.number,))
        if op.number in numbers:
            text = f"two operations have number {op.number}"
            yield Violation(NOT_LINEARIZABLE, op.key, text, (op.number,))
        numbers.add(op.number)
