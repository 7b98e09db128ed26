"""The history of a run: one `Op` for each client operation, in the order in which they began.

The history is the checkers' only input. Simulated and real clients record it in the same format, so a checker
does not depend on its source.

`Result` is what the client may conclude (Jepsen's ok, fail, info):

* OK: the operation was executed once and returned `reply`.
* FAIL: a definite error. The operation was not executed and never will be.
* DOUBT: INDOUBT, a lost connection, a timeout, or the run ended first. The operation may have happened, may
  happen later, or may never happen. Recording DOUBT is always safe.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final

NEVER_US = 1 << 62  # the end time of an operation that never returned
READS: Final = frozenset(
    {
        "GET", "LRANGE", "SMEMBERS", "ZSCORE", "ZRANGE", "XRANGE", "XREVRANGE", "GEOSEARCH", "GEOPOS",
        "AUDIT", "REST",
    }
)  # fmt: skip


class Result(Enum):
    OK = "ok"
    FAIL = "fail"
    DOUBT = "doubt"


@dataclass(slots=True, eq=False)
class Op:
    """An operation of one client on one key (or, for a transaction, on several).

    | workload | command | argument | reply when OK |
    |---|---|---|---|
    | register | SET, GET | value; None | None; value or None |
    | list | RPUSH, LRANGE | value; None | length after it: int; list of all values |
    | counter | INCR, GET | None | the new value: int; int (0 if there is none) |
    | chain | SETGET (`SET k v GET`) | value | the old value or None |
    | set | SADD, SMEMBERS | value; None | 1; list of all members |
    | transaction | TXN | tuple of (command, key, argument), RPUSH and LRANGE only | tuple of their replies |
    | small | SET, GET, SETNX, DEL | value; None; value; None | None; value or None; 1 or 0; 1 or 0 |
    | effects | any | – | checked only through the replicas' digests |
    | session | SET, GET | [value, ttl in ms]; None | None; value or None |
    | leaderboard | ZINCRBY, ZSCORE | player | the score: int, 0 if there is none |
    | leaderboard | ZRANGE | None | list of [player, score], the highest first |
    | stream | XADD | value | its id |
    | stream | XRANGE, XREVRANGE | None; count | list of [id, value]; the newest of them, newest first |
    | geo | GEOADD, GEOPOS | [member, lon, lat]; member | 1; [lon, lat] or None |
    | geo | GEOSEARCH | None | list of all [member, lon, lat] |
    | bank | TRANSFER | "value:from:to:amount" | [balance from, balance to, length of the ledger] |
    | bank | AUDIT | None | [list of all balances, list of all entries of the ledger] |
    | queue | PUSH, TAKE, REST | value; None; None | length: int; a value or None; list of remaining values |
    | script | RPUSH, LRANGE | value; None | its number: int; list of all values |
    | message, broadcast | PUBLISH, LISTEN | value; None | number of receivers: int; list of messages |
    | pipeline | PIPELINE | list of (command, argument) | list of the replies received, even if not OK |

    Values are unique in a history, except those of `small`. A value with filler appears as its label
    (values.py). All values and keys are str, and longitudes and latitudes are float. A tuple may replace any
    list.
    """

    number: int  # position in the history, from 0
    client: int
    workload: str
    command: str
    key: str  # for a transaction, its first key
    argument: object
    began_us: int
    ended_us: int = NEVER_US
    result: Result = Result.DOUBT
    reply: object = None
    final: bool = False  # a read after all faults have ended; a write missing from it is lost
    may_be_given_up: bool | None = None  # the relay of a PUBLISH to a shard with subscribers; None if unknown

    subscribed_us: int | None = None  # when a forwarder confirmed the subscription of a LISTEN
    unsubscribed_us: int | None = None  # when that LISTEN began to unsubscribe, if this was confirmed too


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken guarantee. `kind` is a constant such as those below, and `text` is a one-line description."""

    kind: str
    key: str
    text: str
    ops: tuple[int, ...] = ()  # numbers of the operations that prove it


LOST_WRITE = "lost_write"  # an acknowledged write is missing from a later read
STALE_READ = "stale_read"  # a read returns an older state than was visible before it began
DOUBLE_APPLY = "double_apply"  # one operation took effect twice
ABORTED_READ = "aborted_read"  # a read returns a write that definitely failed or was never sent
ORDER = "order"  # effects contradict the order in which they were acknowledged
CYCLE = "cycle"  # transactions, each of which must precede the other
NOT_LINEARIZABLE = "not_linearizable"  # no order of the operations explains what was seen
EXPIRED = "expired"  # a read returns a value after its expiry
TORN = "torn"  # only part of a transaction is visible
DIVERGED = "diverged"  # replicas differ at one offset
LIVENESS = "liveness"  # the cluster did not serve


def is_read(op: Op) -> bool:
    if op.command == "TXN" and isinstance(op.argument, tuple):
        return all(part[0] in READS for part in op.argument)
    return op.command in READS


def is_write(op: Op) -> bool:
    """Return whether `op` counts as a write in a run's figures.

    Reads, subscriptions and timed-out blocking pops do not count. PUBLISH does not count either, because any
    node accepts it even without a primary.
    """
    if op.command == "LISTEN" or op.workload == "broadcast":
        return False
    return not is_read(op) and (op.command, op.reply) != ("TAKE", None)


def waits_for_others(op: Op) -> bool:
    """Return whether the duration of `op` says nothing about its shard, as for a blocking pop or a
    broadcast."""
    return op.command in ("LISTEN", "TAKE") or op.workload == "broadcast"


def of_workload(history: Sequence[Op], workload: str) -> list[Op]:
    return [op for op in history if op.workload == workload]


def by_key(ops: Sequence[Op]) -> dict[str, list[Op]]:
    """Group operations by key, with the keys in order of first use."""
    found: dict[str, list[Op]] = {}
    for op in ops:
        found.setdefault(op.key, []).append(op)
    return found
