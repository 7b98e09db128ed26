"""The checkers decide whether a correct system could have produced the history that clients saw.

They are pure functions of a history (cluster/scenario/workloads/history.py). Each workload is designed so
that its replies reveal the order of operations, which makes checking a sort and a sweep instead of a search:

| workload | module | needs | cost |
|---|---|---|---|
| register | `register` | unique values | O(n log n) |
| list | `lists` | unique values; RPUSH returns the length | O(n log n) and one pass over all reads |
| counter | `counter` | INCR returns the value | O(n log n) |
| chain | `chain` | unique values; SET … GET returns the old one | O(n log n) for each final read |
| set | `sets` | unique members, never removed | O(n log n) and one pass over all reads |
| transaction | `transactions` | as list, on several keys | O(n log n) and one pass over all reads |
| small | `common.linearizability` | a short history | exponential at worst; bounded, undecided fails |
| session | `sessions` | as register; wall clocks that agree | O(n log n), see the module |
| leaderboard | `leaderboard` | ZINCRBY returns the score | O(n log n) for each player |
| stream | `streams` | unique values; XADD returns the id | O(n log n) and one pass over all reads |
| geo | `geo` | unique members, never moved | O(n log n) and one pass over all reads |
| bank | `bank` | a ledger that is written with the accounts | O(n log n) and one pass over all audits |
| queue | `queues` | unique values | O(n log n) |
| script | `lists` | a script that numbers what it appends | as list |
| message, broadcast | `pubsub` | unique values | O(n log n) for each subscriber |
| pipeline | `pipelines` | unique values; the reply to every command | O(n) |
| effects | `digests` | idle replicas | one comparison for each node |

`common.monotonic` and `common.findings` are shared. `dependencies` and `common.graphs` find cycles for
`transactions`.

All checkers are sound: they accept every history that some valid order explains. All except `transactions`,
`sessions`, `leaderboard`, `geo`, `queues`, `pubsub`, `bank` and `pipelines` are also exact: they reject every
other history. The inexact modules document what they miss.

Only acknowledged reads count. An acknowledged write happened between its start and its end. A write in doubt
happened once at any time after its start, or never, regardless of its `reply` and `ended_us`. A failed write
never happened. Equal times count as concurrent, so a coarse clock can hide violations but not invent them.

Each violation is reported once, where it is most evident, and its consequences are omitted where possible. So
the number of lost writes is the number of acknowledged writes that are gone, and the number of stale reads is
the number of reads that were stale. In a register only the newest acknowledged value can be lost, once for
each final read that lacks it, because older values would have been overwritten anyway. Of the other kinds, at
most 100 violations are kept per key.

Not checked: the order of one client's operations beyond their times (a client that does not wait counts as
two), and whether a history is long or contended enough to prove anything. `coverage` counts the evidence
against lost writes.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

from azimuth.cluster.scenario.checkers.bank import check_bank
from azimuth.cluster.scenario.checkers.chain import check_chain
from azimuth.cluster.scenario.checkers.common.findings import malformed
from azimuth.cluster.scenario.checkers.common.linearizability import check_small
from azimuth.cluster.scenario.checkers.counter import check_counter
from azimuth.cluster.scenario.checkers.digests import check_digests
from azimuth.cluster.scenario.checkers.geo import check_geo
from azimuth.cluster.scenario.checkers.leaderboard import check_leaderboard
from azimuth.cluster.scenario.checkers.lists import check_list
from azimuth.cluster.scenario.checkers.pipelines import check_pipelines
from azimuth.cluster.scenario.checkers.pubsub import check_broadcast, check_message
from azimuth.cluster.scenario.checkers.queues import check_queue
from azimuth.cluster.scenario.checkers.register import check_register
from azimuth.cluster.scenario.checkers.sessions import ClockSkew, check_session, no_skew
from azimuth.cluster.scenario.checkers.sets import check_set
from azimuth.cluster.scenario.checkers.streams import check_stream
from azimuth.cluster.scenario.checkers.transactions import check_transactions
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.history import (
    NOT_LINEARIZABLE,
    Op,
    Result,
    Violation,
    by_key,
    of_workload,
)

__all__ = ["check_digests", "check_history"]

CHECKERS: dict[str, Callable[[str, Sequence[Op]], list[Violation]]] = {
    "register": check_register,
    "list": check_list,
    "counter": check_counter,
    "chain": check_chain,
    "set": check_set,
    "small": check_small,
    "session": check_session,
    "leaderboard": check_leaderboard,
    "stream": check_stream,
    "geo": check_geo,
    "bank": check_bank,
    "queue": check_queue,
    "script": check_list,
    "message": check_message,
    "broadcast": check_broadcast,
    "pipeline": check_pipelines,
}
WHOLE_HISTORY = "transaction"
NOT_JUDGED = "effects"  # its replies are not checked; `check_digests` checks the resulting data


def check_history(
    history: Sequence[Op], skew_us: ClockSkew = no_skew, marks: Counter[str] | None = None
) -> list[Violation]:
    """Return all violations in a history of any mix of workloads, in a deterministic order. The excuses that
    the history needs are counted in `marks`."""
    marks = Counter() if marks is None else marks
    Excuse.EFFECTS_REPLY.count(marks, sum(op.result is Result.OK for op in of_workload(history, NOT_JUDGED)))
    violations = list(malformed(history))
    for op in history:
        if op.workload not in CHECKERS and op.workload not in (WHOLE_HISTORY, NOT_JUDGED):
            text = f"#{op.number}: there is no checker for workload {op.workload}"
            violations.append(Violation(NOT_LINEARIZABLE, op.key, text, (op.number,)))
    checkers = CHECKERS | {
        "session": partial(check_session, skew_us=skew_us, marks=marks),
        "queue": partial(check_queue, marks=marks),
        "message": partial(check_message, marks=marks),
        "broadcast": partial(check_broadcast, marks=marks),
    }
    for workload, check in checkers.items():
        for key, ops in by_key(of_workload(history, workload)).items():
            violations += check(key, ops)
    violations += check_transactions(of_workload(history, WHOLE_HISTORY))
    return sorted(violations, key=lambda one: (one.key, one.ops, one.kind, one.text))
