"""The checkers decide whether a correct system could have produced the history that clients saw.

They are pure functions over a history (cluster/sim/workloads/history.py); none of them knows how it came
about. Each workload is designed so that the reply is the witness, which makes checking a sort and a sweep,
not a search:

| workload | module | needs | cost |
|---|---|---|---|
| register | `zones` | unique values | O(n log n) |
| list | `lists` | unique values; RPUSH returns the length | O(n log n) and once over all reads |
| counter | `counter` | INCR returns the value | O(n log n) |
| chain | `chain` | unique values; SET … GET returns the old one | O(n log n) for each final read |
| set | `sets` | unique members, never removed | O(n log n) and once over all reads |
| transaction | `transactions` | as list, on several keys | O(n log n) and once over all reads |
| small | `linearizability` | a short history | exponential at worst; bounded, undecided is red |
| session | `sessions` | as register; wall clocks that agree | O(n log n), see there |
| leaderboard | `boards` | ZINCRBY returns the score | O(n log n) for each player |
| stream | `streams` | unique values; XADD returns the id | O(n log n) and once over all reads |
| geo | `places` | unique members, never moved | O(n log n) and once over all reads |
| bank | `bank` | a ledger that is written with the accounts | O(n log n) and once over all audits |
| queue | `queues` | unique values | O(n log n) |
| script | `lists` | a script that numbers what it appends | as list |
| message, broadcast | `messages` | unique values | O(n log n) for each subscriber |
| pipeline | `pipelines` | unique values; the reply to every command | O(n) |
| effects | `digests` | replicas that stand still | one comparison for each node |

`ladder` (states that climb by one) and `findings` are what they share; `dependencies` and `graphs` (cycles)
serve `transactions`.

All are sound: what an order explains is accepted. All but `transactions`, `sessions`, `boards`, `places`,
`queues`, `messages`, `bank` and `pipelines` are exact, too: what no order explains is refused. (Their modules
say what they leave out.)

Only acknowledged reads count. An acknowledged write happened between its begin and its end;
one in doubt happened once at any time after its begin, or never, whatever its `reply` and `ended_us` say; a
failed one never. Times that are equal are concurrent, so a clock that is too coarse hides violations and
invents none.

A violation is told once, where it is most plainly visible, and what follows from it is left out as far as
that can be known: the number of lost writes is the number of acknowledged writes that are gone, and the
number of stale reads is the number of reads that were stale. Of a register only the newest acknowledged
value can be lost, once for each final read that lacks it: the older ones would have been overwritten anyway.
At most 100 violations of a kind are kept for each key.

Left out: the order that one client's own operations have beyond their times (a client that does not wait is
two clients), and whether a history is long or contended enough to prove anything; the caller must judge that.
"""

from collections.abc import Callable, Sequence

from azimuth.cluster.sim.checkers.bank import check_bank
from azimuth.cluster.sim.checkers.chain import check_chain
from azimuth.cluster.sim.checkers.common.findings import malformed
from azimuth.cluster.sim.checkers.common.linearizability import check_small
from azimuth.cluster.sim.checkers.counter import check_counter
from azimuth.cluster.sim.checkers.digests import check_digests
from azimuth.cluster.sim.checkers.geo import check_geo
from azimuth.cluster.sim.checkers.leaderboard import check_leaderboard
from azimuth.cluster.sim.checkers.lists import check_list
from azimuth.cluster.sim.checkers.pipelines import check_pipelines
from azimuth.cluster.sim.checkers.pubsub import check_broadcast, check_message
from azimuth.cluster.sim.checkers.queues import check_queue
from azimuth.cluster.sim.checkers.register import check_register
from azimuth.cluster.sim.checkers.sessions import check_session
from azimuth.cluster.sim.checkers.sets import check_set
from azimuth.cluster.sim.checkers.streams import check_stream
from azimuth.cluster.sim.checkers.transactions import check_transactions
from azimuth.cluster.sim.workloads.history import NOT_LINEARIZABLE, Op, Violation, by_key, of_workload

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
NOT_JUDGED = "effects"  # by its replies; `check_digests` judges what it leaves behind


def check_history(history: Sequence[Op]) -> list[Violation]:
    """Every broken promise in a history of any mix of workloads, in an order that depends on nothing else."""
    violations = list(malformed(history))
    for op in history:
        if op.workload not in CHECKERS and op.workload not in (WHOLE_HISTORY, NOT_JUDGED):
            text = f"#{op.number}: there is no checker for workload {op.workload}"
            violations.append(Violation(NOT_LINEARIZABLE, op.key, text, (op.number,)))
    for workload, check in CHECKERS.items():
        for key, ops in by_key(of_workload(history, workload)).items():
            violations += check(key, ops)
    violations += check_transactions(of_workload(history, WHOLE_HISTORY))
    return sorted(violations, key=lambda one: (one.key, one.ops, one.kind, one.text))
