"""The checker for the `session` workload: `SET k v PX ttl` and `GET k`, with unique values that expire.

A write's expiry is fixed on the wall clock of the primary that executes it, and a later primary compares it
with its own clock. So a value expires `ttl` after it took effect, plus or minus `CLOCKS_APART_US`, the clock
skew within a shard. The caller guarantees that bound. A write took effect no earlier than its start, and no
later than its acknowledgement or the end of the first read that returned it. The checks are:

1. Reads that return values behave like a register (register.py): none is failed, unknown, stale or lost.
2. No read returns a value if it begins more than `ttl` plus the skew after the value was in effect.
3. An empty read must be explainable. If value v was in effect before the read began and could not expire
   before the read ended, another write must have followed v (and its latest completed read) and have expired
   by the end of the read.
4. No empty read lies between two times at which the same value was present.

If wall clocks were stepped, checks 2 and 3 also allow for the `ClockSkew` between a write and a read. Checks
1 and 4 stay strict: an expired value must not come back when a clock steps back.

Check 1 is exact, and no correct history is rejected. Checks 3 and 4 consider each empty read separately, so
they miss a cycle of three or more in which each read alone is explainable. Cost: O(n log n) for each TTL in
use, plus a walk back from each empty read to the newest value that it should return.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from azimuth.cluster.scenario.checkers.common.findings import BEFORE_ALL_US, Findings, is_count, shown
from azimuth.cluster.scenario.checkers.register import check_register
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.history import (
    ABORTED_READ,
    EXPIRED,
    LOST_WRITE,
    NEVER_US,
    STALE_READ,
    Op,
    Result,
    Violation,
)

CLOCKS_APART_US = 50_000  # also covers the rounding of a TTL to milliseconds

# How many microseconds the primaries' wall clocks were stepped apart between a write and a later read.
ClockSkew = Callable[[Op, Op], int]


def no_skew(write: Op, read: Op) -> int:
    """Return 0, the clock skew of a run in which no wall clock is stepped."""
    return 0


@dataclass(slots=True, eq=False)
class Span:
    """One value that the `session` workload wrote with a TTL, with its reads and the time by which it took
    effect."""

    write: Op
    value: str
    ttl_us: int
    by_us: int  # the value was in effect by then; NEVER_US: possibly never
    reads: list[Op] = field(default_factory=list)

    @property
    def expires_us(self) -> int:
        """The earliest time at which the value may expire."""
        return self.write.began_us + self.ttl_us - CLOCKS_APART_US

    @property
    def acked(self) -> bool:
        return self.write.result is Result.OK


def check_session(
    key: str, ops: Sequence[Op], skew_us: ClockSkew = no_skew, marks: Counter[str] | None = None
) -> list[Violation]:
    """Return all violations on one key of the `session` workload, which uses GET and SET with a TTL."""
    findings = Findings(key, marks)
    spans: dict[str, Span] = {}
    register_ops: list[Op] = []  # translated for the register checker
    empty: list[Op] = []  # reads that returned null
    for op in ops:
        if op.command == "SET":
            span = _span(op, findings)
            if span is not None:
                register_ops.append(replace(op, argument=span.value))
                spans.setdefault(span.value, span)
        elif op.command == "GET" and op.result is Result.OK and op.reply is None:
            empty.append(op)
        else:
            register_ops.append(op)
    findings.violations += check_register(key, register_ops)
    blamed = {number for violation in findings.violations for number in _blamed(violation)}
    for op in register_ops:
        if op.command == "GET" and op.result is Result.OK and op.number not in blamed:
            seen = spans.get(op.reply) if isinstance(op.reply, str) else None
            if seen is not None:
                seen.reads.append(op)
                seen.by_us = min(seen.by_us, op.ended_us)
    _check_late(list(spans.values()), skew_us, findings)
    possible = [span for span in spans.values() if span.write.result is not Result.FAIL]
    _Empty(possible, skew_us).check(empty, findings)
    return findings.violations


def _span(op: Op, findings: Findings) -> Span | None:
    match op.argument:
        case [str(value), ttl_ms] if is_count(ttl_ms, 1):
            return Span(op, value, ttl_ms * 1000, op.ended_us if op.result is Result.OK else NEVER_US)
    findings.invalid_command(op)
    return None


def _blamed(violation: Violation) -> tuple[int, ...]:
    """Return the operation numbers of the faulty reads in `violation`, so that later checks can skip them."""
    if violation.kind == ABORTED_READ:
        return violation.ops
    return violation.ops[-1:] if violation.kind in (STALE_READ, LOST_WRITE) else ()


def _check_late(spans: Sequence[Span], skew_us: ClockSkew, findings: Findings) -> None:
    """Check that no read returns a value after its TTL and the allowed clock skew have passed."""
    for span in spans:
        for op in span.reads:
            late_us = op.began_us - (span.by_us + span.ttl_us)
            if late_us <= 0:
                continue
            is_in_skew = late_us <= CLOCKS_APART_US or late_us <= CLOCKS_APART_US + skew_us(span.write, op)
            if not Excuse.EXPIRY_CLOCK_SKEW.use_if(is_in_skew, findings.marks):
                text = (
                    f"#{op.number} shows {shown(span.value)} of #{span.write.number} {late_us} µs after its "
                    f"{span.ttl_us // 1000} ms were over"
                )
                findings.add(EXPIRED, text, span.write, op)


@dataclass(frozen=True, slots=True)
class _Proof:
    """An operation which proves that a key held a certain value at some instant between `at_us` and
    `by_us`."""

    at_us: int
    by_us: int
    span: Span
    op: Op


class _Empty:
    """A checker for GETs that returned null on a key with a TTL.

    Such a reply is valid only if the key may have expired or may not have been written yet.
    """

    def __init__(self, spans: Sequence[Span], skew_us: ClockSkew) -> None:
        self.spans = spans
        self.skew_us = skew_us
        proofs = [_Proof(span.write.began_us, span.by_us, span, span.write) for span in spans]
        proofs += [
            _Proof(max(op.began_us, span.write.began_us), op.ended_us, span, op)
            for span in spans
            for op in span.reads
        ]
        self.proofs = sorted(proofs, key=lambda proof: (proof.at_us, proof.by_us, proof.op.number))
        self.begins = [proof.at_us for proof in self.proofs]
        self.ttl_max_us = max((span.ttl_us for span in spans), default=0)
        self.lost: set[int] = set()
        self.ends: dict[int, tuple[list[int], list[int]]] = {}
        for ttl_us in sorted({span.ttl_us for span in spans}):
            same = sorted(
                (span for span in spans if span.ttl_us == ttl_us), key=lambda span: span.write.began_us
            )
            latest = BEFORE_ALL_US
            ends = [latest := max(latest, span.by_us) for span in same]
            self.ends[ttl_us] = [span.write.began_us for span in same], ends
        self.since = sorted((span for span in spans if span.by_us < NEVER_US), key=lambda span: span.by_us)
        self.in_effect = [span.by_us for span in self.since]
        self.furthest: list[tuple[int, Span, Op]] = []  # of since[: i + 1]: the read that began last
        for span in self.since:
            last = max(span.reads, key=lambda op: op.began_us, default=span.write)
            best = (last.began_us, span, last)
            self.furthest.append(max([*self.furthest[-1:], best], key=lambda each: each[0]))

    def check(self, reads: Sequence[Op], findings: Findings) -> None:
        for op in sorted(reads, key=lambda op: (op.began_us, op.number)):
            proof = self.proof_against(op)
            if proof is not None and not self.is_explained_by_clock(op):
                self.blame(op, proof, findings)
                continue
            without_skew = replace(op, ended_us=op.ended_us - CLOCKS_APART_US)
            is_early = proof is not None or self.proof_against(without_skew) is not None
            Excuse.EXPIRY_CLOCK_SKEW.count(findings.marks, is_early)
            before = bisect_left(self.in_effect, op.began_us)
            if before and self.furthest[before - 1][0] > op.ended_us:
                _, span, last = self.furthest[before - 1]
                text = (
                    f"#{op.number} shows nothing after {shown(span.value)} of #{span.write.number} was there "
                    f"and before #{last.number} shows it"
                )
                findings.add(STALE_READ, text, span.write, last, op)

    def proof_against(self, op: Op) -> _Proof | None:
        """Return the evidence that the key cannot have expired before the GET `op` ended, or None."""
        newest = self.newest(op, acked=False)
        return None if newest is None or self.may_have_expired(op, newest.at_us) else newest

    def newest(self, op: Op, *, acked: bool) -> _Proof | None:
        """Find the latest evidence that the key existed throughout the GET `op`, which returned null.

        Evidence is an earlier write or read of a value whose TTL outlasts `op`. If `acked` is true, the write
        of that value must have been acknowledged. Returns None if there is no evidence.
        """
        for at in range(bisect_left(self.begins, op.began_us) - 1, -1, -1):
            proof = self.proofs[at]
            if proof.at_us + self.ttl_max_us - CLOCKS_APART_US <= op.ended_us:
                return None  # no older proof can qualify either
            if (
                proof.by_us < op.began_us
                and proof.span.expires_us > op.ended_us
                and (proof.span.acked or not acked)
            ):
                return proof
        return None

    def may_have_expired(self, op: Op, after_us: int) -> bool:
        """Return whether an expiry can explain why the GET `op` returned null.

        That requires a SET that may have taken effect after `after_us`, with a TTL that may have run out
        before `op` ended.
        """
        for ttl_us, (begins, ends) in self.ends.items():
            latest_us = op.ended_us - ttl_us + CLOCKS_APART_US
            count = bisect_right(begins, latest_us)
            if after_us <= latest_us and count and ends[count - 1] >= after_us:
                return True
        return False

    def is_explained_by_clock(self, op: Op) -> bool:
        """Return whether a stepped clock may have expired the key's latest value before the GET `op`
        ended."""
        latest_us = max(span.write.began_us for span in self.spans if span.by_us < op.began_us)
        for span in self.spans:
            if span.by_us >= latest_us and span.write.began_us <= op.ended_us:  # not certainly overwritten
                skew_us = self.skew_us(span.write, op)
                if skew_us and span.expires_us - skew_us <= op.ended_us:
                    return True
        return False

    def blame(self, op: Op, newest: _Proof, findings: Findings) -> None:
        acked = self.newest(op, acked=True) if op.final else None
        proof = acked if acked is not None and not self.may_have_expired(op, acked.at_us) else newest
        write = proof.span.write
        left_ms = (proof.span.expires_us - op.ended_us) // 1000
        text = f"shows nothing, and {shown(proof.span.value)} of #{write.number} had {left_ms} ms left"
        if proof is not acked:
            findings.add(STALE_READ, f"#{op.number} {text}", write, proof.op, op)
        elif write.number not in self.lost:
            self.lost.add(write.number)
            findings.add(LOST_WRITE, f"final #{op.number} {text}", write, op)
