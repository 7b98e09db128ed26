"""Count the acknowledged writes whose loss the checkers would have found: the evidence for "0 lost".

| workload | an acknowledged write is checked if |
|---|---|
| register, session | its key was read at the end, and a read that began after it returned its value |
| queue | it is a push and the queue was read at the end, unless a take in doubt may explain its absence |
| small, effects, message, broadcast | never: their keys are not read at the end |
| all others | each of its keys was read at the end, by a read that began after it |

A write that a checker reported as lost is checked, too. A transaction or pipeline counts as one write.

`register`, `session` and `queue` overwrite or consume their values. All their data can be erased without a
client noticing, so only the other readable workloads, which keep every write, can prove that none was lost.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from azimuth.cluster.scenario.checkers.pipelines import has_acked_append
from azimuth.cluster.scenario.workloads.history import LOST_WRITE, Op, Result, Violation, by_key, is_write

UNREAD_WORKLOADS: Final = frozenset({"small", "effects", "message", "broadcast"})
_OVERWRITTEN: Final = frozenset({"register", "session"})
TRANSIENT_WORKLOADS: Final = _OVERWRITTEN | {"queue"}


@dataclass(frozen=True, slots=True)
class Coverage:
    acked: Sequence[Op]  # all acknowledged writes
    checked: Sequence[Op]
    lost: Sequence[Op]  # a part of `checked`
    unread_keys: Sequence[str]  # keys with acknowledged writes whose final read did not succeed


def keeps_every_write(workload: str) -> bool:
    """Return whether the final reads of `workload` show every write that was not lost."""
    return workload not in UNREAD_WORKLOADS and workload not in TRANSIENT_WORKLOADS


def coverage_of(history: Sequence[Op], violations: Iterable[Violation]) -> Coverage:
    """Return which writes of `history` the checkers covered, and which of them `violations` report as
    lost."""
    lost = {each.ops[0] for each in violations if each.kind == LOST_WRITE and each.ops}
    acked = [op for op in history if not op.final and (_is_acked_write(op) or op.number in lost)]
    final_us: dict[str, int] = {}  # key -> the start of its last final read
    seen_us: dict[object, int] = {}  # value of a register or session -> the start of its last read
    for op in history:
        if op.result is Result.OK and op.final:
            final_us.update(dict.fromkeys(_keys(op, "LRANGE"), op.began_us))
        if op.result is Result.OK and op.workload in _OVERWRITTEN and isinstance(op.reply, str):
            seen_us[op.reply] = max(op.began_us, seen_us.get(op.reply, op.began_us))
    excused = _excused_pushes([op for op in history if op.workload == "queue"])

    def is_checked(op: Op) -> bool:
        if op.workload in _OVERWRITTEN:
            value = op.argument[0] if isinstance(op.argument, list | tuple) else op.argument
            return op.key in final_us and seen_us.get(value, op.ended_us) > op.ended_us
        if op.command == "TAKE" or op.number in excused:
            return False
        return all(final_us.get(key, op.ended_us) > op.ended_us for key in _keys(op, "RPUSH"))

    readable = [op for op in acked if op.workload not in UNREAD_WORKLOADS]
    return Coverage(
        acked,
        checked=[op for op in readable if op.number in lost or is_checked(op)],
        lost=[op for op in readable if op.number in lost],
        unread_keys=sorted({key for op in readable for key in _keys(op, "RPUSH")} - final_us.keys()),
    )


def _is_acked_write(op: Op) -> bool:
    return op.result is Result.OK and is_write(op) and (op.workload != "pipeline" or has_acked_append(op))


def _keys(op: Op, command: str) -> list[str]:
    """Return the key of `op`, or the keys on which the transaction `op` runs `command`."""
    parts: Any = op.argument
    return [key for name, key, _ in parts if name == command] if op.command == "TXN" else [op.key]


def _excused_pushes(queue_ops: Sequence[Op]) -> set[int]:
    """Return the numbers of the acknowledged pushes whose values no client received or read at the end."""
    excused: set[int] = set()
    for ops in by_key(queue_ops).values():
        acked = [op for op in ops if op.result is Result.OK]
        seen = {op.reply for op in acked if op.command == "TAKE" and isinstance(op.reply, str)}
        for op in acked:
            if op.command == "REST" and isinstance(op.reply, list | tuple):
                seen.update(op.reply)
        excused.update(op.number for op in acked if op.command == "PUSH" and op.argument not in seen)
    return excused
