"""Workloads message and broadcast.

`PUBLISH channel v` → how many heard it, `LISTEN` → what one subscriber heard in a while.

Pub/sub promises little, in Redis and here: a message reaches a subscriber once or not at all. So only

1. no subscriber receives a message that was never published, failed, or was published only later;
2. no subscriber hears a message twice;
3. of two messages one after the other no subscriber hears the second first. Of a broadcast that is not
   promised: what was said at different nodes takes different ways.

A publication in doubt may be heard. Cost: O(n log n) for each subscriber.
"""

from collections.abc import Sequence

from azimuth.cluster.sim.checkers.common.findings import Findings, elements, is_count, shown, writes_of
from azimuth.cluster.sim.workloads.history import ABORTED_READ, DOUBLE_APPLY, ORDER, Op, Result, Violation


def check_message(key: str, ops: Sequence[Op]) -> list[Violation]:
    """All violations on one sharded channel."""
    return _check(key, ops, ordered=True)


def check_broadcast(key: str, ops: Sequence[Op]) -> list[Violation]:
    """All violations on one channel of the whole cluster."""
    return _check(key, ops, ordered=False)


def _check(key: str, ops: Sequence[Op], *, ordered: bool) -> list[Violation]:
    findings = Findings(key)
    published = writes_of(ops, "PUBLISH", findings)
    for op in ops:
        if op.command not in ("PUBLISH", "LISTEN"):
            findings.odd_command(op)
        elif op.result is Result.OK and op.command == "PUBLISH":
            if not is_count(op.reply, 0):
                findings.odd_reply(op)
        elif op.result is Result.OK:
            _check_heard(op, published, findings, ordered)
    return findings.violations


def _check_heard(op: Op, published: dict[str, Op], findings: Findings, ordered: bool) -> None:
    heard = elements(op.reply)
    if heard is None:
        findings.odd_reply(op)
        return
    known: dict[str, Op] = {}
    latest: Op | None = None  # of those heard so far, the one that began last
    for value in heard:
        source = published.get(value) if isinstance(value, str) else None
        if source is None or source.result is Result.FAIL or source.began_us > op.ended_us:
            why = "which no client had published"
            if source is not None and source.result is Result.FAIL:
                why = f"of #{source.number}, which failed"
            findings.add(ABORTED_READ, f"#{op.number} heard {shown(value)}, {why}", source, op)
            continue
        assert isinstance(value, str)
        if value in known:
            text = f"#{op.number} heard {shown(value)} of #{source.number} twice"
            findings.add(DOUBLE_APPLY, text, source, op)
            continue
        known[value] = source
        if not ordered:
            continue
        if latest is not None and source.result is Result.OK and source.ended_us < latest.began_us:
            text = (
                f"#{op.number} heard {shown(latest.argument)} of #{latest.number} before {shown(value)} of "
                f"#{source.number}, which had ended before"
            )
            findings.add(ORDER, text, source, latest, op)
        if latest is None or source.began_us > latest.began_us:
            latest = source
