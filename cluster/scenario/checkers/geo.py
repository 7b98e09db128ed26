"""The checker for the `geo` workload: `GEOADD k lon lat member` → 1, `GEOSEARCH` of all, `GEOPOS k member`.

1. The members form a set that only grows (sets.py), and a search is a read of that set.
2. Every member is returned at the position where it was added, within one cell of a 52-bit geohash.
3. GEOPOS returns no member that was not yet added, and every member that was acknowledged or returned before.
   A later search includes every member that GEOPOS has returned.

Checks 1 and 2 are exact. Check 3 ignores that a search which includes another member may have taken effect
later than it began.
"""

from collections.abc import Sequence
from dataclasses import replace

from azimuth.cluster.scenario.checkers.common.findings import Findings, elements, shown, writes_of
from azimuth.cluster.scenario.checkers.sets import check_set
from azimuth.cluster.scenario.workloads.history import (
    ABORTED_READ,
    LOST_WRITE,
    STALE_READ,
    Op,
    Result,
    Violation,
)

CELL_DEGREES = (6e-6, 3e-6)  # 360 / 2^26 and 170.1 / 2^26, plus a margin for formatting

Place = tuple[float, float]


def check_geo(key: str, ops: Sequence[Op]) -> list[Violation]:
    """Return all violations in the `geo` operations on one key."""
    findings = Findings(key)
    put: dict[str, Place] = {}
    set_ops: list[Op] = []  # translated for the set checker
    asked: list[Op] = []
    for op in ops:
        match op.command, op.argument:
            case "GEOADD", [str(member), float() as lon, float() as lat]:
                put.setdefault(member, (lon, lat))
                set_ops.append(replace(op, command="SADD", argument=member))
            case "GEOSEARCH", None:
                found = _members(op, findings)
                result = op.result if found is not None else Result.DOUBT
                set_ops.append(replace(op, command="SMEMBERS", result=result, reply=list(found or ())))
            case "GEOPOS", str():
                asked.append(op)
            case _:
                findings.invalid_command(op)
    findings.violations += check_set(key, set_ops)
    for op in ops:
        if op.command == "GEOSEARCH" and op.result is Result.OK:
            for member, place in (_members(op, None) or {}).items():
                _check_place(op, member, place, put, findings)
    adds = {
        value: op
        for value, op in writes_of(set_ops, "SADD", Findings(key)).items()
        if op.result is not Result.FAIL
    }
    _check_positions(asked, set_ops, put, adds, findings)
    return findings.violations


def _members(op: Op, findings: Findings | None) -> dict[str, Place] | None:
    """Return the position of each member in a GEOSEARCH reply, or None if the reply is malformed."""
    found: dict[str, Place] = {}
    rows = elements(op.reply)
    for row in rows if rows is not None else [None]:
        match row:
            case [str(member), float() as lon, float() as lat] if member not in found:
                found[member] = (lon, lat)
            case _:
                if findings is not None and op.result is Result.OK:
                    findings.invalid_reply(op)
                return None
    return found


def _check_place(op: Op, member: str, place: Place, put: dict[str, Place], findings: Findings) -> None:
    """Check that `member` was returned within one geohash cell of where it was added."""
    wanted = put.get(member, place)
    if any(abs(one - other) > cell for one, other, cell in zip(place, wanted, CELL_DEGREES, strict=True)):
        text = f"#{op.number} shows {shown(member)} at {place[0]:f} {place[1]:f}, "
        findings.add(ABORTED_READ, f"{text}it was put at {wanted[0]:f} {wanted[1]:f}", op)


def _check_positions(
    asked: Sequence[Op], set_ops: Sequence[Op], put: dict[str, Place], adds: dict[str, Op], findings: Findings
) -> None:
    """Check that the GEOPOS operations in `asked` returned correct and up-to-date positions.

    GEOPOS must return null for a member that no client has started to add. It must return the member's
    position once the GEOADD was acknowledged or another read has returned the member.
    """
    proofs: dict[str, Op] = {}  # member -> the first operation that proved it exists
    searches = [op for op in set_ops if op.command == "SMEMBERS" and op.result is Result.OK]
    positions: list[Op] = []
    for op in asked:
        member = op.argument
        assert isinstance(member, str)
        if op.result is not Result.OK or op.reply is None:
            continue
        add = adds.get(member)
        match op.reply:
            case [float() as lon, float() as lat] if add is not None and add.began_us <= op.ended_us:
                _check_place(op, member, (lon, lat), put, findings)
                positions.append(op)
            case [float(), float()]:
                text = f"#{op.number} shows {shown(member)}, which no client had added"
                findings.add(ABORTED_READ, text, op, add)
            case _:
                findings.invalid_reply(op)
    shows: list[tuple[int, int, Op, tuple[str, ...]]] = [
        (op.ended_us, op.number, op, (str(op.argument),)) for op in positions
    ]
    shows += [(op.ended_us, op.number, op, tuple(map(str, elements(op.reply) or ()))) for op in searches]
    shows += [
        (op.ended_us, op.number, op, (member,)) for member, op in adds.items() if op.result is Result.OK
    ]
    for _, _, op, members in sorted(shows, key=lambda show: show[:2]):
        for member in members:
            proofs.setdefault(member, op)
    lost: set[str] = set()
    for op in asked:
        proof = proofs.get(str(op.argument))
        if op.result is Result.OK and op.reply is None and proof is not None and proof.ended_us < op.began_us:
            member, add = str(op.argument), adds.get(str(op.argument))
            text = f"#{op.number} shows no place of {shown(member)}, which #{proof.number} had proved"
            if op.final and add is not None and add.result is Result.OK and add.ended_us < op.began_us:
                if member not in lost:
                    lost.add(member)
                    findings.add(LOST_WRITE, text, add, op)
            else:
                findings.add(STALE_READ, text, proof, op)
    _check_searches(searches, positions, adds, findings)


def _check_searches(
    searches: Sequence[Op], positions: Sequence[Op], adds: dict[str, Op], findings: Findings
) -> None:
    """Check that each GEOSEARCH includes every member for which an earlier GEOPOS returned a position.

    Members whose GEOADD was acknowledged before the search are skipped, because `check_set` covers them.
    """
    proofs = sorted(positions, key=lambda op: op.ended_us)
    proved: dict[str, Op] = {}
    at = 0
    for op in sorted(searches, key=lambda op: op.began_us):
        while at < len(proofs) and proofs[at].ended_us < op.began_us:
            proved.setdefault(str(proofs[at].argument), proofs[at])
            at += 1
        there = set(elements(op.reply) or ())
        for member, proof in proved.items():
            add = adds[member]
            if member not in there and not (add.result is Result.OK and add.ended_us < op.began_us):
                text = f"#{op.number} lacks {shown(member)}, which #{proof.number} had shown"
                findings.add(STALE_READ, text, proof, op)
                break
