"""The checker for the `small` workload: SET, GET, SETNX and DEL on one key with recurring values.

It searches for a linearization (Wing and Gong 1993, with the memoization of Lowe 2017), building the order
from the front. A state consists of the acknowledged operations placed so far, the number of in-doubt
operations of each kind used, and the current value. The search does not revisit a state, or enter one that
differs only by having used more in-doubt operations. The next operation can be any that began before every
unplaced acknowledged one ended. Two rules prune the search without missing an order:

* A read, or a write whose reply shows that it changed nothing, is placed as soon as it may come next and its
  reply fits. In any valid order it could be moved to that point.
* Among in-doubt operations with the same effect, the earliest is used first. One that would change nothing is
  not used.

Each operation examined costs a step. If the steps run out, the result is undecided and counts as a violation.
The search reports at most one violation per key.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from azimuth.cluster.scenario.checkers.common.findings import Findings, shown
from azimuth.cluster.scenario.workloads.history import (
    ABORTED_READ,
    NEVER_US,
    NOT_LINEARIZABLE,
    Op,
    Result,
    Violation,
)

STEPS_MAX = 4_000_000  # a few seconds

Value = str | None


@dataclass(frozen=True, slots=True)
class State:
    """A state of the search for a linearization: the operations ordered so far, and the key's value after
    them."""

    base: int  # all acknowledged operations below this index are placed
    mask: int  # bit i: operation base + i is placed
    doubts: tuple[int, ...]  # number of placed in-doubt operations of each kind
    value: Value

    def place(self, at: int, value: Value) -> State:
        base, mask = self.base, self.mask | 1 << (at - self.base)
        while mask & 1:
            base, mask = base + 1, mask >> 1
        return State(base, mask, self.doubts, value)

    def use_doubt(self, kind: int, value: Value) -> State:
        doubts = (*self.doubts[:kind], self.doubts[kind] + 1, *self.doubts[kind + 1 :])
        return State(self.base, self.mask, doubts, value)


def apply(op: Op, value: Value) -> tuple[Value, Value | int]:
    """Apply `op` to a register holding `value`, and return the new value and the reply."""
    written = op.argument if isinstance(op.argument, str) else None
    match op.command:
        case "SET":
            return written, None
        case "SETNX":
            return (written, 1) if value is None else (value, 0)
        case "DEL":
            return None, int(value is not None)
        case _:
            return value, value


def check_small(key: str, ops: Sequence[Op], steps_max: int = STEPS_MAX) -> list[Violation]:
    """Check a short history of SET, GET, SETNX and DEL on one key for linearizability, and return the
    violations.

    Impossible replies are reported first. The search for a valid order of the other operations gives up after
    `steps_max` steps, which also counts as a violation.
    """
    findings = Findings(key)
    acked, doubts = _sift(ops, findings)
    search = Search(acked, doubts, steps_max)
    if search.run():
        return findings.violations
    stuck = search.stuck
    numbers = ", ".join(f"#{op.number}" for op in stuck)
    if search.undecided:
        text = f"undecided within {steps_max} steps; {search.deepest} of {len(acked)} operations fit"
    else:
        text = f"{search.deepest} of {len(acked)} operations fit; then each of {numbers} contradicts"
    findings.add(NOT_LINEARIZABLE, text, *stuck)
    return findings.violations


def _sift(ops: Sequence[Op], findings: Findings) -> tuple[list[Op], list[Op]]:
    """Select the operations for the linearizability search, as two lists: acknowledged operations and
    in-doubt writes.

    Invalid commands and impossible replies are reported to `findings`.
    """
    acked: list[Op] = []
    doubts: list[Op] = []
    writes = [op for op in ops if op.command in ("SET", "SETNX")]
    written = {op.argument for op in writes if isinstance(op.argument, str) and op.result is not Result.FAIL}
    failed = {op.argument for op in writes if isinstance(op.argument, str) and op.result is Result.FAIL}
    for op in ops:
        is_write = op.command in ("SET", "SETNX")
        if op.command not in ("SET", "SETNX", "GET", "DEL") or (
            is_write and not isinstance(op.argument, str)
        ):
            findings.invalid_command(op)
        elif op.result is Result.OK and _may_return(op, findings, written, failed):
            acked.append(op)
        elif op.result is not Result.FAIL and op.command != "GET":
            doubts.append(op)
    return acked, doubts


def _may_return(op: Op, findings: Findings, written: set[str], failed: set[str]) -> bool:
    reply = op.reply
    if op.command == "GET" and isinstance(reply, str):
        if reply not in written:
            whose = "whose only writes failed" if reply in failed else "which no client wrote"
            findings.add(ABORTED_READ, f"#{op.number} shows {shown(reply)}, {whose}", op)
        return reply in written
    if op.command in ("GET", "SET"):
        fits = reply is None
    else:
        fits = type(reply) is int and reply in (0, 1)
    if not fits:
        findings.invalid_reply(op)
    return fits


class Search:
    """An iterative depth-first search for a linearization."""

    def __init__(self, acked: Sequence[Op], doubts: Sequence[Op], steps_max: int) -> None:
        self.acked = sorted(acked, key=lambda op: (op.began_us, op.number))
        kinds: dict[tuple[str, object], list[Op]] = {}
        for op in sorted(doubts, key=lambda op: (op.began_us, op.number)):
            kinds.setdefault((op.command, op.argument if op.command != "DEL" else None), []).append(op)
        self.kinds = list(kinds.values())
        self.steps_max = steps_max
        self.steps = 0
        self.deepest = -1  # number of acknowledged operations in the longest prefix found
        self.stuck: list[Op] = []  # the candidates to follow that prefix
        self.undecided = False
        self._entered: dict[tuple[int, int, Value], list[tuple[int, ...]]] = {}

    def run(self) -> bool:
        """Search for a linearization and return whether one was found. Sets `undecided` if the search reached
        its step limit first."""
        start = self.place_free(State(0, 0, (0,) * len(self.kinds), None))
        self.is_known(start)
        path = [self.successors(start)]
        while path:
            if self.steps > self.steps_max:
                self.undecided = True
                return False
            state = next(path[-1], None)
            if state is None:
                path.pop()
            elif state.base == len(self.acked):
                return True
            elif not self.is_known(state):
                path.append(self.successors(state))
        return start.base == len(self.acked)

    def is_known(self, state: State) -> bool:
        """Return whether the linearizability search can skip `state`, because it has visited an equivalent or
        better state.

        A better state differs only in having used up fewer of the writes with an unknown outcome, so it has
        more options left. If `state` cannot be skipped, it is recorded as visited.
        """
        same = self._entered.setdefault((state.base, state.mask, state.value), [])
        for doubts in same:
            if all(one <= other for one, other in zip(doubts, state.doubts, strict=True)):
                return True
        same.append(state.doubts)
        return False

    def candidates(self, state: State) -> tuple[list[int], int]:
        """Find the acknowledged operations that may come next in the partial linearization `state`.

        Returns their indexes and their earliest end time. An operation that began after that time cannot come
        next.
        """
        found: list[int] = []
        limit_us = NEVER_US
        mask = state.mask
        for at in range(state.base, len(self.acked)):
            self.steps += 1
            op = self.acked[at]
            if op.began_us > limit_us:
                break
            if not mask & 1:
                found.append(at)
                limit_us = min(limit_us, op.ended_us)
            mask >>= 1
        return found, limit_us

    def place_free(self, state: State) -> State:
        """Extend the partial linearization `state` with operations that leave the key's value unchanged, such
        as reads.

        An operation is appended if real-time order allows it next and its reply matches the current value.
        Returns the extended state.
        """
        while True:
            free = [
                at
                for at in self.candidates(state)[0]
                if self.acked[at].command != "SET"
                and apply(self.acked[at], state.value) == (state.value, self.acked[at].reply)
            ]
            if not free:
                return state
            for at in free:
                state = state.place(at, state.value)

    def successors(self, state: State) -> Iterator[State]:
        found, limit_us = self.candidates(state)
        placed = state.base + state.mask.bit_count()
        if placed > self.deepest:
            self.deepest = placed
            self.stuck = [self.acked[at] for at in found]
        for at in sorted(found, key=lambda at: self.acked[at].ended_us):
            op = self.acked[at]
            value, reply = apply(op, state.value)
            if reply == op.reply:
                yield self.place_free(state.place(at, value))
        helps: list[tuple[bool, int, Value]] = []
        for kind, ops in enumerate(self.kinds):
            used = state.doubts[kind]
            if used < len(ops) and ops[used].began_us <= limit_us:
                value, _ = apply(ops[used], state.value)
                if value != state.value:
                    fits = any(apply(self.acked[at], value)[1] == self.acked[at].reply for at in found)
                    helps.append((fits, kind, value))
        for _, kind, value in sorted(helps, key=lambda one: (not one[0], one[1])):
            yield self.place_free(state.use_doubt(kind, value))
