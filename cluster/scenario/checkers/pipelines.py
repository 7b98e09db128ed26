"""The checker for the `pipeline` workload: only what a client intended may be executed.

The commands and replies of a pipeline (cluster/scenario/workloads/pipelines.py) decide for each value whether
it must, may or must not be in the final list. The connection state that counts is the one that the client
requested, regardless of the reply:

1. A command with a definite error is not executed. Neither is a transaction whose EXEC got one, or null.
2. Nothing in the data of an oversized command is executed, and the command itself is refused.
3. A transaction is executed whole or not at all. It is not executed if one of its commands was refused, if
   its WATCH was refused, or if the client itself changed the watched key.
4. A write goes to the database of the last SELECT, and is not executed after AUTH as a read-only user.
5. An acknowledged value is at the position that its reply names. No value appears twice.
6. A user is denied nothing that the user may do.
7. A read shows the acknowledged values that precede it in its pipeline, and no value that follows it.

Without a final read of the key only the replies are checked.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, repeat
from typing import Any

from azimuth.cluster.scenario.checkers.common.findings import Findings, is_count
from azimuth.cluster.scenario.workloads.base import DEFINITE
from azimuth.cluster.scenario.workloads.history import (
    ABORTED_READ,
    DOUBLE_APPLY,
    LOST_WRITE,
    ORDER,
    TORN,
    Op,
    Result,
    Violation,
)
from azimuth.cluster.scenario.workloads.pipelines import IN_DOUBT, OVERSIZED, is_error
from azimuth.cluster.scenario.workloads.users import READER

WRONG_REPLY = "wrong_reply"
WRONG_DATABASE = "wrong_database"
_UNANSWERED = IN_DOUBT  # a missing reply counts as in doubt
_ALWAYS_POSSIBLE = {f"-{code}" for code in (*DEFINITE, "INDOUBT", "MOVED", "OOM")}
_LOGIN_ERRORS = ("-WRONGPASS", "-NOAUTH")  # from a restarted node that has not yet loaded the users


@dataclass(slots=True)
class _Unit:
    """A group of values that a pipeline appends to a list atomically, with one command or one transaction."""

    op: Op
    database: int
    forbidden: str  # why they must not be appended; "" if they may
    values: list[str] = field(default_factory=list)
    positions: Sequence[object] = ()  # the replies, if it was acknowledged

    def forbid(self, reason: str) -> None:
        self.forbidden = self.forbidden or reason

    def note_reply(self, name: str, reply: object) -> None:
        if reply is None or (is_error(reply) and reply != IN_DOUBT):
            self.forbid(f"{name} was answered {reply or 'null'}")


def check_pipelines(key: str, ops: Sequence[Op]) -> list[Violation]:
    """Return the violations among the pipelines on one key."""
    findings = Findings(key)
    final: dict[int, tuple[Op, Sequence[str]]] = {}  # by database
    for op in ops:
        _check_errors(op, findings)
        _check_reads(op, findings)
        for name, _, reply, database in _steps(op):
            if name == "LRANGE" and op.final and op.result is Result.OK and isinstance(reply, list):
                final[database] = op, reply
    places: dict[str, list[tuple[int, int]]] = {}  # value -> (database, position from 1)
    for database, (_, values) in final.items():
        for position, value in enumerate(values, 1):
            places.setdefault(value, []).append((database, position))
    for op in ops:
        for unit in _units(op):
            read = final[unit.database][0] if unit.database in final else None
            _check_unit(unit, [places.pop(value, []) for value in unit.values], read, findings)
    for value, ((database, _), *_) in places.items():
        findings.add(
            ABORTED_READ, f"{value[:40]!r} is in the list, and no client sent it", final[database][0]
        )
    return findings.violations


def _steps(op: Op) -> Iterator[tuple[str, str, object, int]]:
    """Yield (command name, argument, reply, selected database) for each command of the pipeline `op`."""
    steps: Any = op.argument
    database = 0
    replies = op.reply if isinstance(op.reply, list) else []
    for (name, argument), reply in zip(steps, chain(replies, repeat(_UNANSWERED)), strict=False):
        database = int(argument) if name == "SELECT" else database
        yield name, argument, reply, database


def _check_errors(op: Op, findings: Findings) -> None:
    """Check the error replies of the pipeline `op`.

    Reports unexpected errors, and commands that exceeded the size limit but were not rejected.
    """
    is_reader = has_failed = False
    for name, argument, reply, _ in _steps(op):
        is_reader = argument == READER if name == "AUTH" else is_reader
        if not is_error(reply):
            if name == OVERSIZED:
                findings.add(WRONG_REPLY, f"#{op.number}: an oversized command was answered {reply}", op)
            continue
        explained = (
            reply in _ALWAYS_POSSIBLE
            or reply in _LOGIN_ERRORS
            or (reply == "-NOPERM" and is_reader)
            or (reply == "-ERR" and name == OVERSIZED)
        )
        if not explained and not has_failed:
            findings.add(WRONG_REPLY, f"#{op.number}: {name} was answered {reply}", op)
        has_failed = True


def _check_reads(op: Op, findings: Findings) -> None:
    """Check that each read of the pipeline `op` has run after the writes before it, and before the others."""
    steps = list(_steps(op))
    for place, (name, _, shown, database) in enumerate(steps):
        if name != "LRANGE" or not isinstance(shown, list):
            continue
        for other, (command, value, reply, written_to) in enumerate(steps):
            if command != "RPUSH" or written_to != database:
                continue
            if other > place and value in shown:
                findings.add(ORDER, f"#{op.number}: a read shows {value}, which was sent after it", op)
            elif other < place and is_count(reply, 1) and value not in shown:
                findings.add(ORDER, f"#{op.number}: a read lacks {value}, which was sent before it", op)


def _units(op: Op) -> Iterator[_Unit]:
    """Yield the groups of values that the pipeline `op` tries to append atomically: one per transaction or
    standalone RPUSH.

    If a group must not be executed, its `forbidden` field gives the reason.
    """
    denied = watch_broken = ""
    is_watching = False
    transaction: _Unit | None = None
    for name, argument, reply, database in _steps(op):
        if name == "AUTH":
            denied = "its user may not write" if argument == READER else ""
        elif name == "WATCH":
            is_watching = True
            watch_broken = f"WATCH was answered {reply}" if is_error(reply) and reply != IN_DOUBT else ""
        elif name == "MULTI":
            transaction = _Unit(op, database, denied)
            transaction.note_reply(name, reply)
        elif name == "EXEC" and transaction is not None:
            transaction.note_reply(name, reply)
            # A primary that loses both replies may have executed the transaction under its WATCH.
            if (watch_broken, reply) != ("WATCH was answered -TRYAGAIN", IN_DOUBT):
                transaction.forbid(watch_broken)
            transaction.positions = reply if isinstance(reply, list) else ()
            yield transaction
            transaction, is_watching, watch_broken = None, False, ""
        elif name in ("RPUSH", OVERSIZED):
            unit = transaction or _Unit(op, database, denied)
            unit.values.append(argument)
            if name == OVERSIZED:
                unit.forbid("it is data inside, or in a transaction with, an oversized command")
            unit.note_reply("RPUSH", reply)
            if transaction is None:
                unit.positions = (reply,) if is_count(reply, 1) else ()
                if is_watching and unit.positions:
                    watch_broken = watch_broken or "the client had changed the watched key"
                yield unit
            elif is_count(reply, 1):
                unit.forbid("it ran outside of its transaction")
                unit.positions = (reply,)


def has_acked_append(op: Op) -> bool:
    """Return whether at least one append of the pipeline `op` was acknowledged."""
    return any(unit.positions for unit in _units(op))


def _may_follow(unit: _Unit, read: Op) -> bool:
    """Return whether the acknowledged list append `unit` may have been executed after the operation `read`.

    In that case, the appended values can be missing from the read without being lost.
    """
    length = max(len(reply) for _, _, reply, _ in _steps(read) if isinstance(reply, list))
    first = unit.positions[0]
    return unit.op.ended_us >= read.began_us and is_count(first, length + 1)


def _check_unit(unit: _Unit, found: list[list[tuple[int, int]]], read: Op | None, findings: Findings) -> None:
    """Check that the final contents of a list agree with the replies to one atomic write (`unit`).

    `found` lists, for each written value, the (database, position) pairs at which the final reads found it.
    `read` is the final read of the database that the write was meant for, or None.
    """
    op, values = unit.op, " ".join(unit.values)
    if unit.forbidden:
        if any(found) or unit.positions:
            findings.add(ABORTED_READ, f"#{op.number} appended {values} although {unit.forbidden}", op, read)
        return
    everywhere = [place for places in found for place in places]
    positions = [position for _, position in everywhere]
    if any(len(places) > 1 for places in found):
        findings.add(DOUBLE_APPLY, f"#{op.number} appended {values} more than once", op, read)
    elif any(database != unit.database for database, _ in everywhere):
        findings.add(WRONG_DATABASE, f"#{op.number} appended {values} outside database {unit.database}", op)
    elif positions and positions != list(range(positions[0], positions[0] + len(found))):
        findings.add(TORN, f"#{op.number} appended {values} together; found at {positions}", op, read)
    elif read is not None and unit.positions and positions != list(unit.positions):
        if not positions and _may_follow(unit, read):
            return
        text = f"#{op.number} appended {values} at {list(unit.positions)}; found at {positions or 'none'}"
        findings.add(LOST_WRITE, text, op, read)
