"""The typed result of a run: its checks, the outcome of its steps, and its figures.

The terminal, JSON and HTML views all render a `RunResult`, and decide nothing themselves.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from azimuth.cluster.scenario.workloads.history import Violation


class Verdict(StrEnum):
    """The result of one check, or of a whole run."""

    HELD = "held"
    BROKEN = "broken"
    NOT_VERIFIED = "not_verified"  # nothing wrong was found, but the run lacks the evidence for its claim

    @property
    def text(self) -> str:
        return self.value.replace("_", " ")


def worst(verdicts: Iterable[Verdict]) -> Verdict:
    """Return BROKEN if any verdict is broken, else NOT_VERIFIED if any is not verified, else HELD."""
    found = set(verdicts)
    return next((each for each in (Verdict.BROKEN, Verdict.NOT_VERIFIED) if each in found), Verdict.HELD)


@dataclass(frozen=True, slots=True)
class Check:
    """One expectation of a run, and whether the run met it."""

    name: str  # the key in `[expect]`, or another constant such as "steps"
    what: str  # the expectation, such as "at most 0 acknowledged writes lost"
    verdict: Verdict
    found: str = ""  # the measurement, or the reason why there is none
    scaled_by: float = 1.0  # the factor by which a slow machine has raised the file's limit
    needs_scaling: bool = False  # the run met the scaled limit, but not the file's

    def __str__(self) -> str:
        return f"{self.what}: {self.found}" if self.found else self.what

    def as_json(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "what": self.what,
            "met": self.verdict is Verdict.HELD,
            "result": self.verdict.value,
            "found": self.found,
            "scaled_by": self.scaled_by,
            "needs_scaling": self.needs_scaling,
        }


class StepStatus(StrEnum):
    DONE = "done"
    NO_EFFECT = "no_effect"  # such as a kill of a dead node
    UNFINISHED = "unfinished"  # an operation, such as an upgrade, was still running at the end
    TOO_LATE = "too_late"  # the operation that it was to interrupt was already over
    NOT_BEGUN = "not_begun"


@dataclass(frozen=True, slots=True)
class StepOutcome:
    """The outcome of one `[[steps]]` table, over all its repetitions."""

    line: int
    action: str
    status: StepStatus
    detail: str = ""  # the nodes that it affected, or the reason why it is not done
    optional: bool = False  # the file allows that it is not done
    late_ms: int = 0  # the most by which it missed a time of the file; 0 if it was on time
    lateness: str = ""  # such as "began 1,200 ms late"

    def __str__(self) -> str:
        text = f"line {self.line}, {self.action}: {self.status.value.replace('_', ' ')}"
        return f"{text} ({self.detail})" if self.detail else text

    def as_json(self) -> dict[str, Any]:
        return {
            "line": self.line,
            "action": self.action,
            "status": self.status.value,
            "detail": self.detail,
            "optional": self.optional,
            "late_ms": self.late_ms,
            "lateness": self.lateness,
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class RunResult:
    """The result of one simulated or live run."""

    scenario: str
    subject: str
    seed: int
    checks: tuple[Check, ...]  # they decide the verdict
    comparison_checks: tuple[Check, ...]  # how a subject other than Azimuth must fail, by `[expect.SUBJECT]`
    steps: tuple[StepOutcome, ...]
    violations: tuple[Violation, ...]  # findings that the file does not allow, and unmet expectations
    acked: int  # operations, including reads
    failed: int
    in_doubt: int
    acked_since_first_fault: int
    checked_ops: int  # the acknowledged operations on which `stale_reads` and `linearizable` rest
    acked_writes: int
    checked_writes: int  # the acknowledged writes whose loss a checker would have found
    lost: int  # of `checked_writes`
    stale_reads: int
    linearizable: bool
    longest_outage_ms: int  # the longest time in which a shard answered none of its waiting clients
    longest_write_gap_ms: float | None
    latency_p99_ms: float | None
    failovers: int
    ops_per_second_during_faults: float | None

    @property
    def verdict(self) -> Verdict:
        return worst(check.verdict for check in self.checks)

    @property
    def held(self) -> bool:
        return self.verdict is Verdict.HELD

    @property
    def as_expected(self) -> bool:
        """Whether the run did what its file expects: Azimuth held, or another subject failed as required."""
        if self.subject == "azimuth":
            return self.held
        return all(check.verdict is Verdict.HELD for check in self.comparison_checks)

    @property
    def unmet(self) -> tuple[Check, ...]:
        """The checks that are broken or not verified."""
        return tuple(check for check in self.checks if check.verdict is not Verdict.HELD)

    def __str__(self) -> str:
        """Return the verdict and the main figures, followed by a line for each unmet check."""
        loss = loss_text(self.lost, self.checked_writes, self.acked_writes)
        lines = [f"{self.verdict.text}: {self.acked:,} operations acknowledged, {loss}"]
        return "\n".join(lines + [f"  {check.verdict.text}: {check}" for check in self.unmet])

    def as_json(self) -> dict[str, Any]:
        """Return the fields that the JSON of every kind of run has."""
        expected = self.checks if self.subject == "azimuth" else self.comparison_checks
        return {
            "result": self.verdict.value,
            "acked": self.acked,
            "failed": self.failed,
            "in_doubt": self.in_doubt,
            "acked_since_first_fault": self.acked_since_first_fault,
            "checked_ops": self.checked_ops,
            "acked_writes": self.acked_writes,
            "checked_writes": self.checked_writes,
            "lost": self.lost,
            "stale_reads": self.stale_reads,
            "linearizable": self.linearizable,
            "longest_outage_ms": self.longest_outage_ms,
            "failovers": self.failovers,
            "expectations": [check.as_json() for check in expected],
            "step_outcomes": [step.as_json() for step in self.steps],
        }


def stale_text(stale_reads: int, checked_ops: int) -> str:
    """Describe the stale reads. Never claims "0 stale reads" if no operation was checked."""
    if not checked_ops and not stale_reads:
        return "no operation checked for consistency"
    return f"{stale_reads:,} stale read{'' if stale_reads == 1 else 's'}"


def loss_text(lost: int, checked_writes: int, acked_writes: int) -> str:
    """Describe the lost writes together with the evidence. Never claims "0 lost" if nothing was checked."""
    if not checked_writes:
        return f"none of {acked_writes:,} writes checked for loss"
    return f"{lost:,} lost of {checked_writes:,} checked writes"
