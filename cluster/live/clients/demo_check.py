"""Checks the demo's result: a pure function of the clients' operations and the data read at the end.

The client classifies every operation, and each class has a guarantee:

* `OK`: acknowledged. Its effect must be there at the end, exactly once.
* `REFUSED`: a definite error (CLUSTERDOWN, too many redirects, connection refused …). Its effect must never
  be seen.
* `IN_DOUBT`: INDOUBT, a lost connection, a timeout. It may be there, at most once.

Values and members are unique, so the final data shows which writes took effect, and the check is linear:

| kind     | operation             | what must hold at the end                                              |
|----------|-----------------------|------------------------------------------------------------------------|
| string   | SET key value, once   | acked: present with that value; refused: absent                        |
| register | SET key value, again  | the last acked value, or one in doubt; reads in between likewise       |
| list     | RPUSH key member → n  | acked at place n and nowhere else; in doubt at most once; nothing else |
| hash     | HSET key field value  | acked fields with their value; nothing refused or unknown              |
| zset     | ZADD key score member | acked members with their score; likewise                               |
| geo      | GEOADD key … member   | acked members at their place, as the geohash that is its score         |
| counter  | INCR key → n          | acked ≤ final ≤ acked + in doubt; acked replies distinct and ≤ final   |

Assumptions: a register is written and read by one client that waits for each answer, and all final reads
follow the end of all writes. An in-doubt write may take effect late, so it stays allowed until the end.
Left out: order between clients (the simulator's checkers cover that).
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import pairwise
from typing import Literal

Kind = Literal["string", "register", "list", "hash", "zset", "geo", "counter"]

GEO_STEPS = 26  # bits per coordinate
GEO_LATITUDE_MAX = 85.05112878  # the limit of the Web Mercator projection
EXAMPLES_MAX = 20  # number of findings kept as text; the counts are always complete


class Outcome(IntEnum):
    OK = 0
    REFUSED = 1
    IN_DOUBT = 2


@dataclass(frozen=True, slots=True)
class Op:
    """One client operation in the durability demo, with the outcome that the client saw.

    The operation is either a write or a GET of a repeatedly overwritten key (a register).
    """

    kind: Kind
    key: str
    member: str  # the unique value (string, register, list), field or member; "" for a counter
    value: str  # a hash field's value or a member's score (see geo_score); otherwise ""
    outcome: Outcome
    reply: int = 0  # the integer reply of RPUSH or INCR; otherwise 0
    read: bool = False  # a GET of a register, which returned `member` ("" for nil)


# The final values by (kind, key): a str for a string or register (None if absent), an int for a counter (0 if
# absent), the elements of a list, {field: value} for a hash, and {member: score} for zset and geo.
Final = Mapping[tuple[Kind, str], "str | int | list[str] | dict[str, str] | None"]


@dataclass(slots=True)
class Verdict:
    """The result of the durability demo's check for lost writes, duplicated writes and values that should not
    exist.

    All problems are counted, but only the first EXAMPLES_MAX are described.
    """

    acked: int = 0  # acknowledged writes
    in_doubt: int = 0  # writes with an unknown outcome
    refused: int = 0  # writes that certainly did not happen
    lost: int = 0  # acknowledged writes whose effect is missing
    duplicated: int = 0  # effects applied more than once
    ghosts: int = 0  # values from a refused write, or from no write at all
    reads_checked: int = 0  # one final read per key, plus the register reads during the run
    findings: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        return self.lost == 0 and self.duplicated == 0 and self.ghosts == 0

    def add_lost(self, text: str, count: int = 1) -> None:
        self.lost += count
        self._note(f"lost: {text}")

    def add_duplicated(self, text: str, count: int = 1) -> None:
        self.duplicated += count
        self._note(f"applied twice: {text}")

    def add_ghost(self, text: str) -> None:
        self.ghosts += 1
        self._note(f"not explained by any write: {text}")

    def _note(self, text: str) -> None:
        if len(self.findings) < EXAMPLES_MAX:
            self.findings.append(text)


def check(ops: Iterable[Op], final: Final) -> Verdict:
    """Check the durability demo's data for lost writes, duplicated writes and values that should not exist.

    `ops` are the clients' operations. Each client's operations on a key must be in execution order. `final`
    is the data read at the end of the run. Raises KeyError if a written key is missing from `final`, because
    the check would be incomplete.
    """
    verdict = Verdict()
    by_key: dict[tuple[Kind, str], list[Op]] = {}
    for op in ops:
        by_key.setdefault((op.kind, op.key), []).append(op)
        if op.read:
            verdict.reads_checked += 1
        elif op.outcome is Outcome.OK:
            verdict.acked += 1
        elif op.outcome is Outcome.IN_DOUBT:
            verdict.in_doubt += 1
        else:
            verdict.refused += 1
    for place in sorted(by_key):
        verdict.reads_checked += 1
        check_key(verdict, place, by_key[place], final[place])
    return verdict


def check_key(
    verdict: Verdict,
    place: tuple[Kind, str],
    ops: list[Op],
    found: str | int | list[str] | dict[str, str] | None,
) -> None:
    kind, key = place
    if kind in ("string", "register"):
        assert found is None or isinstance(found, str)
        check_register(verdict, key, ops, found)
    elif kind == "list":
        assert isinstance(found, list)
        check_list(verdict, key, ops, found)
    elif kind == "counter":
        assert isinstance(found, int)
        check_counter(verdict, key, ops, found)
    else:
        assert isinstance(found, dict)
        check_members(verdict, key, ops, found)


def check_register(verdict: Verdict, key: str, ops: list[Op], found: str | None) -> None:
    """Check that reads of a repeatedly overwritten key returned valid values, and add violations to
    `verdict`.

    `ops` are the SETs and GETs of the key's only client. A GET must return the last acknowledged value. It
    may also return the value of an earlier SET with an unknown outcome, because that SET may have been
    applied late. `found` is the key's value at the end of the run, and is checked like a GET.
    """
    doubtful: set[str] = set()
    current = ""  # the last acked value; "" = none yet
    for op in [*ops, Op("register", key, found or "", "", Outcome.OK, read=True)]:
        if op.read:
            if op.outcome is Outcome.OK and op.member != current and op.member not in doubtful:
                judge_wrong_value(verdict, key, ops, current, op.member)
                # Continue from the value that was read, so that each loss is reported once.
                current = op.member
        elif op.outcome is Outcome.OK:
            current = op.member
        elif op.outcome is Outcome.IN_DOUBT:
            doubtful.add(op.member)


def judge_wrong_value(verdict: Verdict, key: str, ops: list[Op], wanted: str, found: str) -> None:
    written = any(not op.read and op.member == found and op.outcome is Outcome.OK for op in ops)
    if wanted:
        verdict.add_lost(f"{key} should be {wanted!r}, is {found!r}")
    if found and not written:
        verdict.add_ghost(f"{key} is {found!r}")


def check_list(verdict: Verdict, key: str, ops: list[Op], found: list[str]) -> None:
    outcomes = {op.member: op for op in ops}
    for member, times in sorted(Counter(found).items()):
        known = outcomes.get(member)
        if known is None or known.outcome is Outcome.REFUSED:
            verdict.add_ghost(f"{member!r} in list {key}")
        if times > 1:
            verdict.add_duplicated(f"{member!r} is {times} times in list {key}", times - 1)
    for op in ops:
        if op.outcome is not Outcome.OK:
            continue
        at_place = 0 < op.reply <= len(found) and found[op.reply - 1] == op.member
        if not at_place:
            where = "elsewhere" if op.member in found else "not there"
            verdict.add_lost(f"{op.member!r} acked at place {op.reply} of list {key} is {where}")


def check_members(verdict: Verdict, key: str, ops: list[Op], found: dict[str, str]) -> None:
    allowed = {op.member: op.value for op in ops if op.outcome is not Outcome.REFUSED}
    for member in sorted(found):
        if allowed.get(member) != found[member]:
            verdict.add_ghost(f"{member!r} = {found[member]!r} in {key}")
    for op in ops:
        if op.outcome is Outcome.OK and found.get(op.member) != op.value:
            verdict.add_lost(f"{op.member!r} = {op.value!r} of {key}")


def check_counter(verdict: Verdict, key: str, ops: list[Op], found: int) -> None:
    acked = [op.reply for op in ops if op.outcome is Outcome.OK]
    in_doubt = sum(1 for op in ops if op.outcome is Outcome.IN_DOUBT)
    if found < len(acked):
        verdict.add_lost(f"counter {key} is {found} after {len(acked)} acked increments", len(acked) - found)
    if found > len(acked) + in_doubt:
        extra = found - len(acked) - in_doubt
        verdict.add_duplicated(
            f"counter {key} is {found} after {len(acked)} acked and {in_doubt} in doubt", extra
        )
    for reply, times in sorted(Counter(acked).items()):
        if times > 1:
            verdict.add_lost(f"counter {key} answered {reply} to {times} increments", times - 1)
    if acked and max(acked) > found:
        verdict.add_lost(f"counter {key} answered {max(acked)} and is {found}")


def geo_score(longitude: float, latitude: float) -> int:
    """Return the sorted-set score that Valkey's GEOADD stores for a position (a 52-bit geohash)."""
    x = int((longitude + 180.0) / 360.0 * (1 << GEO_STEPS))
    y = int((latitude + GEO_LATITUDE_MAX) / (2 * GEO_LATITUDE_MAX) * (1 << GEO_STEPS))
    return sum((y >> bit & 1) << 2 * bit | (x >> bit & 1) << (2 * bit + 1) for bit in range(GEO_STEPS))


def longest_gaps_ms(ack_times_us: Mapping[str, Iterable[int]], start_us: int, end_us: int) -> dict[str, int]:
    """Return each shard's longest write outage between `start_us` and `end_us`, in ms.

    An outage is an interval in which the shard acknowledged no write.
    """
    gaps: dict[str, int] = {}
    for shard in sorted(ack_times_us):
        times = [start_us, *sorted(t for t in ack_times_us[shard] if start_us <= t <= end_us), end_us]
        gaps[shard] = max(later - earlier for earlier, later in pairwise(times)) // 1000
    return gaps
