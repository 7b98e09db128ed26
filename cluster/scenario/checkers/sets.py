"""The checker for the `set` workload: `SADD k v` → 1, `SMEMBERS k` → all members.

Values are unique and never removed. Reads of a growing set contain one another, and additions commute, so
three checks suffice:

1. A read contains no member whose SADD failed, was never sent, or began after the read ended.
2. A read contains every member that was acknowledged or read before its *effective start*. A read cannot be
   older than the SADD of any member it contains, so its effective start may be later than its own.
3. Of two overlapping reads, one contains the other.

Cost: O(n log n) and one pass over every read.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from azimuth.cluster.scenario.checkers.common.findings import Findings, elements, is_count, shown, writes_of
from azimuth.cluster.scenario.workloads.history import (
    ABORTED_READ,
    DOUBLE_APPLY,
    LOST_WRITE,
    NOT_LINEARIZABLE,
    ORDER,
    STALE_READ,
    Op,
    Result,
    Violation,
)


@dataclass(slots=True, eq=False)
class Read:
    op: Op
    members: set[str]
    began_us: int  # effective start: the earliest time at which the read can have taken effect
    newest: Op | None = None  # the SADD that sets that bound, if it is not the read's own start
    fresh: bool = True


def check_set(key: str, ops: Sequence[Op]) -> list[Violation]:
    """Return all violations in the `set` operations on one key."""
    findings = Findings(key)
    adds = writes_of(ops, "SADD", findings)
    for op in ops:
        if op.command not in ("SADD", "SMEMBERS"):
            findings.invalid_command(op)
        elif op.command == "SADD" and op.result is Result.OK:
            if is_count(op.reply, 0) and op.reply == 0:
                text = f"#{op.number} found its own member {shown(op.argument)} there already"
                findings.add(DOUBLE_APPLY, text, op)
            elif not is_count(op.reply, 1) or op.reply > 1:
                findings.invalid_reply(op)
    reads = _reads(ops, adds, findings)
    _check_freshness(reads, adds, findings)
    _check_containment([read for read in reads if read.fresh], findings)
    return findings.violations


def _reads(ops: Sequence[Op], adds: dict[str, Op], findings: Findings) -> list[Read]:
    """Parse the replies of the acknowledged SMEMBERS operations, and return one `Read` for each.

    Members that are duplicated or cannot have been added are reported to `findings` and left out.
    """
    reads: list[Read] = []
    reported: set[str] = set()
    for op in ops:
        if op.command != "SMEMBERS" or op.result is not Result.OK:
            continue
        values = list(op.reply) if isinstance(op.reply, set | frozenset) else elements(op.reply)
        if values is None:
            findings.invalid_reply(op)
            continue
        read = Read(op, set(), op.began_us)
        for value in values:
            add = adds.get(value) if isinstance(value, str) else None
            if add is None or add.result is Result.FAIL:
                if shown(value) not in reported:
                    reported.add(shown(value))
                    whose = f"of #{add.number}, which failed" if add else "which no client added"
                    findings.add(ABORTED_READ, f"#{op.number} shows {shown(value)}, {whose}", add, op)
                continue
            assert isinstance(value, str)
            if value in read.members:
                text = f"{shown(value)} of #{add.number} stands twice in #{op.number}"
                findings.add(DOUBLE_APPLY, text, add, op)
            elif add.began_us > op.ended_us:
                early_us = add.began_us - op.ended_us
                text = f"#{op.number} shows {shown(value)} {early_us} µs before #{add.number} began"
                findings.add(ABORTED_READ, text, op, add)
            else:
                read.members.add(value)
                if add.began_us > read.began_us:
                    read.began_us, read.newest = add.began_us, add
        reads.append(read)
    return reads


def _check_freshness(reads: list[Read], adds: dict[str, Op], findings: Findings) -> None:
    """Check that no SMEMBERS reply is stale.

    A reply must contain every member that was acknowledged or read before the SMEMBERS began. The same holds
    for members that were acknowledged or read before the SADD of any returned member began, because the
    SMEMBERS ran after that SADD.
    """
    added = sorted((op for op in adds.values() if op.result is Result.OK), key=lambda op: op.ended_us)
    ended = sorted(reads, key=lambda read: read.op.ended_us)
    visible: dict[str, Op] = {}  # member -> the SADD or read that proves it
    names: set[str] = set()
    lost: set[str] = set()
    next_add = next_read = 0
    for read in sorted(reads, key=lambda read: (read.began_us, read.op.number)):
        while next_add < len(added) and added[next_add].ended_us < read.began_us:
            op = added[next_add]
            assert isinstance(op.argument, str)
            visible[op.argument] = op
            names.add(op.argument)
            next_add += 1
        while next_read < len(ended) and ended[next_read].op.ended_us < read.began_us:
            seen = ended[next_read]
            for member in sorted(seen.members - names):
                visible[member] = seen.op
            names |= seen.members
            next_read += 1
        if not names <= read.members:
            read.fresh = False
            _blame(read, sorted(names - read.members), visible, adds, lost, findings)


def _blame(
    read: Read,
    missing: list[str],
    visible: dict[str, Op],
    adds: dict[str, Op],
    lost: set[str],
    findings: Findings,
) -> None:
    op = read.op
    if op.final:
        acked = [
            member
            for member in missing
            if adds[member].result is Result.OK and adds[member].ended_us < read.began_us
        ]
        for member in acked:
            if member not in lost:
                lost.add(member)
                add = adds[member]
                text = f"{shown(member)} of #{add.number} is acknowledged and not in final read #{op.number}"
                findings.add(LOST_WRITE, text, add, op)
        if acked:
            return
    first = min(missing, key=lambda member: (visible[member].ended_us, member))
    proof = visible[first]
    story = (
        f"#{op.number} lacks {len(missing)} members, one is {shown(first)} of #{adds[first].number}, which"
    )
    if proof.ended_us < op.began_us:
        text = f"{story} #{proof.number} had proved {op.began_us - proof.ended_us} µs before"
        findings.add(STALE_READ, text, proof, op)
    else:
        assert read.newest is not None
        text = f"{story} #{proof.number} had proved before #{read.newest.number} began, whose member it shows"
        findings.add(ORDER, text, proof, read.newest, op)


def _check_containment(reads: list[Read], findings: Findings) -> None:
    """Check that of any two reads of the growing set, one contains all members of the other."""
    smaller: Read | None = None
    for read in sorted(reads, key=lambda read: (len(read.members), read.op.number)):
        if smaller is not None and not smaller.members <= read.members:
            text = f"neither of #{smaller.op.number} and #{read.op.number} contains the other"
            findings.add(NOT_LINEARIZABLE, text, smaller.op, read.op)
        smaller = read
