"""The checkers for the `message` and `broadcast` workloads.

`PUBLISH channel v` → the number of receivers, `LISTEN` → the messages that one subscriber received.

There are three checks for every subscriber:

1. No subscriber receives a message that was never published, failed, or was published only later.
2. No subscriber receives a message twice.
3. Messages published one after the other are received in that order, and without a gap. A broadcast may
   be missing if its relay to a shard was given up.

For a subscriber behind a forwarder there are two more checks. They concern acknowledged messages that were
published after its subscription was confirmed:

4. It receives each of them that was acknowledged before it unsubscribed, or before a message that it has
   received was published. They arrive in order.
5. A message whose relay was given up disconnects the subscriber only later. But if the subscriber is still
   connected at the end of the run, it has received those too.

A message whose publication is in doubt may be received. Cost: O(n log n) for each subscriber.
"""

from collections import Counter
from collections.abc import Sequence

from azimuth.cluster.scenario.checkers.common.findings import Findings, elements, is_count, shown, writes_of
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.history import (
    ABORTED_READ,
    DOUBLE_APPLY,
    LOST_WRITE,
    ORDER,
    Op,
    Result,
    Violation,
)


def check_message(key: str, ops: Sequence[Op], marks: Counter[str] | None = None) -> list[Violation]:
    """Return all violations on one sharded channel."""
    return _check(ops, Findings(key, marks), is_relayed=False)


def check_broadcast(key: str, ops: Sequence[Op], marks: Counter[str] | None = None) -> list[Violation]:
    """Return all violations on one cluster-wide channel."""
    return _check(ops, Findings(key, marks), is_relayed=True)


def _check(ops: Sequence[Op], findings: Findings, *, is_relayed: bool) -> list[Violation]:
    published = writes_of(ops, "PUBLISH", findings)
    for op in ops:
        if op.command not in ("PUBLISH", "LISTEN"):
            findings.invalid_command(op)
        elif op.result is Result.OK and op.command == "PUBLISH":
            if not is_count(op.reply, 0):
                findings.invalid_reply(op)
        elif op.result is Result.OK:
            _check_received(op, published, findings, is_relayed)
    return findings.violations


def _check_received(op: Op, published: dict[str, Op], findings: Findings, is_relayed: bool) -> None:
    received = elements(op.reply)
    if received is None:
        findings.invalid_reply(op)
        return
    known: dict[str, Op] = {}
    latest: Op | None = None  # the latest-starting publication received so far
    for value in received:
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
        if latest is not None and source.result is Result.OK and source.ended_us < latest.began_us:
            text = (
                f"#{op.number} heard {shown(latest.argument)} of #{latest.number} before {shown(value)} of "
                f"#{source.number}, which had ended before"
            )
            findings.add(ORDER, text, source, latest, op)
        if latest is None or source.began_us > latest.began_us:
            latest = source
    missed = [
        source for value, source in published.items() if source.result is Result.OK and value not in known
    ]
    latest_us = 0 if latest is None else latest.began_us
    if op.subscribed_us is None:
        first_us = min((source.ended_us for source in known.values()), default=latest_us)
        for source in missed:
            is_in_gap = first_us < source.began_us and source.ended_us < latest_us
            may_be_given_up = is_relayed and source.may_be_given_up is not False
            if is_in_gap and not Excuse.MESSAGE_GIVEN_UP.use_if(may_be_given_up, findings.marks):
                _report_missed(op, source, findings)
        return
    due_until_us = max(op.unsubscribed_us or 0, latest_us)
    for source in missed:
        if op.subscribed_us < source.began_us and source.ended_us < due_until_us:
            _report_missed(op, source, findings)


def _report_missed(op: Op, source: Op, findings: Findings) -> None:
    """Report that the subscriber `op` has missed the message of `source`, unless its relay may have been
    given up."""
    is_at_end = op.final and op.unsubscribed_us is not None
    if source.may_be_given_up and not is_at_end:
        Excuse.MESSAGE_GIVEN_UP.count(findings.marks)
    else:
        text = f"#{op.number} stayed connected, but missed {shown(source.argument)} of #{source.number}"
        findings.add(LOST_WRITE, text, source, op)
