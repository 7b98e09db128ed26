"""The checker for a router with `--read-from zone-session`, whose reads may miss recent writes of others.

The guarantee has two parts. Each is checked by the usual checkers, on a copy of the history in which only the
times that the part does not constrain are relaxed:

1. **The session.** A read sees everything that the router has acknowledged or shown before, and everything
   that a node has acknowledged or shown to another client at least the bound before. In this copy, the
   operations of those other clients end later by the bound.
2. **All else is linearizable.** In this copy, only the router's reads begin earlier by the bound.

A router that has restarted begins with a new confirmation, so the first part also holds across its processes.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from azimuth.cluster.scenario.checkers import check_history
from azimuth.cluster.scenario.checkers.sessions import ClockSkew, no_skew
from azimuth.cluster.scenario.workloads.history import READS, Op, Result, Violation


def check_zone_session(
    history: Sequence[Op],
    is_routed: Callable[[Op], bool],
    bound_us: int,
    skew_us: ClockSkew = no_skew,
    marks: Counter[str] | None = None,
) -> list[Violation]:
    """Return all violations in a history, like `check_history`. `is_routed` returns whether the router has
    answered an operation, and `bound_us` is for how long its reads may miss the operations of others."""

    def end_later(op: Op) -> Op:
        is_direct = op.result is Result.OK and not is_routed(op) and not op.final
        return replace(op, ended_us=op.ended_us + bound_us) if is_direct else op

    def begin_earlier(op: Op) -> Op:
        return replace(op, began_us=op.began_us - bound_us) if op.command in READS and is_routed(op) else op

    found = check_history(list(map(end_later, history)), skew_us, marks)
    return found or check_history(list(map(begin_earlier, history)), skew_us)
