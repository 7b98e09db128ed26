"""What clients saw: one `Op` for each operation, in the order in which they began.

The history is all that the checkers get. It is written by the simulator's clients and, in the same shape, by
real ones, so a checker never knows where a history comes from.

`Result` says what the client may conclude (Jepsen's ok, fail, info):

* OK: it was executed, once, and `reply` is what it returned.
* FAIL: a definite error; it was not executed and never will be.
* DOUBT: INDOUBT, a lost connection, a timeout, or the run ended first. It may have happened, may happen
  later, may never. When in doubt, DOUBT is always safe.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

NEVER_US = 1 << 62  # the end time of an operation that never returned


class Result(Enum):
    OK = "ok"
    FAIL = "fail"
    DOUBT = "doubt"


@dataclass(slots=True, eq=False)
class Op:
    """One operation of one client on one key (or, for a transaction, on several).

    | workload | command | argument | reply when OK |
    |---|---|---|---|
    | register | SET, GET | value; None | None; value or None |
    | list | RPUSH, LRANGE | value; None | length after it: int; list of all values |
    | counter | INCR, GET | None | the new value: int; int (0 if there is none) |
    | chain | SETGET (`SET k v GET`) | value | the old value or None |
    | set | SADD, SMEMBERS | value; None | 1; list of all members |
    | transaction | TXN | tuple of (command, key, argument), RPUSH and LRANGE only | tuple of their replies |
    | small | SET, GET, SETNX, DEL | value; None; value; None | None; value or None; 1 or 0; 1 or 0 |
    | effects | any | – | only the replicas' digests judge it |
    | session | SET, GET | [value, ttl in ms]; None | None; value or None |
    | leaderboard | ZINCRBY, ZSCORE | player | the score: int, 0 if there is none |
    | leaderboard | ZRANGE | None | list of [player, score], the highest first |
    | stream | XADD | value | its id |
    | stream | XRANGE, XREVRANGE | None; how many | list of [id, value]; the newest of them, newest first |
    | geo | GEOADD, GEOPOS | [member, lon, lat]; member | 1; [lon, lat] or None |
    | geo | GEOSEARCH | None | list of all [member, lon, lat] |
    | bank | TRANSFER | "value:from:to:amount" | [balance from, balance to, length of the ledger] |
    | bank | AUDIT | None | [list of all balances, list of all entries of the ledger] |
    | queue | PUSH, TAKE, REST | value; None; None | length: int; a value or None; list of what is left |
    | script | RPUSH, LRANGE | value; None | its number: int; list of all values |
    | message, broadcast | PUBLISH, LISTEN | value; None | how many heard it: int; list of what was heard |
    | pipeline | PIPELINE | list of (command, argument) | list of the replies that came, also if not OK |

    Values are unique in a history, except those of `small`. All values and keys are str, longitudes
    and latitudes float; a list may as well be a tuple.
    """

    number: int  # position in the history, from 0
    client: int
    workload: str
    command: str
    key: str  # of a transaction: the first of its keys
    argument: object
    began_us: int
    ended_us: int = NEVER_US
    result: Result = Result.DOUBT
    reply: object = None
    final: bool = False  # read when all faults were over: what it does not show is lost


@dataclass(frozen=True, slots=True)
class Violation:
    """A promise that was broken. `kind` is one of the constants below; `text` is one line with figures."""

    kind: str
    key: str
    text: str
    ops: tuple[int, ...] = ()  # numbers of the operations that prove it


LOST_WRITE = "lost_write"  # acknowledged, and a later read does not show it
STALE_READ = "stale_read"  # it shows an older state than was visible before it began
DOUBLE_APPLY = "double_apply"  # one operation took effect twice
ABORTED_READ = "aborted_read"  # it shows a write that definitely failed, or that was never sent
ORDER = "order"  # effects contradict the order in which they were acknowledged
CYCLE = "cycle"  # transactions, each of which must precede the other
NOT_LINEARIZABLE = "not_linearizable"  # no order of the operations explains what was seen
EXPIRED = "expired"  # it shows a value whose time was over
TORN = "torn"  # one part of a transaction shows without another
DIVERGED = "diverged"  # replicas differ at one offset


def of_workload(history: Sequence[Op], workload: str) -> list[Op]:
    return [op for op in history if op.workload == workload]


def by_key(ops: Sequence[Op]) -> dict[str, list[Op]]:
    """Ops grouped by key, keys in the order of their first use."""
    found: dict[str, list[Op]] = {}
    for op in ops:
        found.setdefault(op.key, []).append(op)
    return found
