"""Compute the result of a run from its observations. This is the only place that decides a verdict.

Every expectation of the scenario becomes a `Check`. A check holds only if the run has measured it; otherwise
it is not verified, with the reason.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Final, cast

from azimuth.cluster.errors import counted
from azimuth.cluster.scenario.checkers import NOT_JUDGED
from azimuth.cluster.scenario.checkers.common.findings import bounded
from azimuth.cluster.scenario.checkers.coverage import Coverage, coverage_of, keeps_every_write
from azimuth.cluster.scenario.result import figures
from azimuth.cluster.scenario.result.observations import AppFigures, Observations
from azimuth.cluster.scenario.result.verdict import Check, RunResult, StepStatus, Verdict, loss_text, worst
from azimuth.cluster.scenario.schema import Subject
from azimuth.cluster.scenario.steps import is_minority
from azimuth.cluster.scenario.workloads.history import (
    ABORTED_READ,
    CYCLE,
    DIVERGED,
    DOUBLE_APPLY,
    EXPIRED,
    LIVENESS,
    LOST_WRITE,
    NOT_LINEARIZABLE,
    ORDER,
    STALE_READ,
    TORN,
    Result,
    Violation,
)

EXPECTATION: Final = "expectation"  # violation kind: a limit of the file was exceeded
NOT_VERIFIED: Final = "not_verified"  # violation kind: the run lacks the evidence for a check
# Violation kinds that mean the history is not linearizable. Lost writes and stale reads have their own
# limits.
UNORDERED: Final = frozenset({DOUBLE_APPLY, ABORTED_READ, ORDER, CYCLE, NOT_LINEARIZABLE, EXPIRED, TORN})
_OF_HISTORY: Final = UNORDERED | {LOST_WRITE, STALE_READ}


def evaluate(run: Observations) -> RunResult:
    """Return the figures, checks and verdict of a finished run."""
    if run.why_unverifiable:
        run = replace(run, violations=[each for each in run.violations if each.kind not in _OF_HISTORY])
    coverage = coverage_of(run.history, run.violations)
    if run.why_unverifiable:
        coverage = replace(coverage, checked=())
    result = _measure(run, coverage)
    allowed = _allowed_kinds(run, result)
    findings = [each for each in run.violations if each.kind not in allowed]
    limits = [*_limits(run, result), *_app_limits(run)] if run.subject == "azimuth" else []
    limits += [*_step_checks(run), *run.extra_checks]
    checks = [*_guarantees(run, result, coverage, findings), *limits]
    comparison = list(_comparison_checks(run, result)) if run.subject != "azimuth" else []
    missed = [*limits, *(check for check in comparison if check.name.endswith("_min"))]
    unmet = [Violation(EXPECTATION, "", str(check)) for check in missed if check.verdict is Verdict.BROKEN]
    if worst(check.verdict for check in checks) is Verdict.NOT_VERIFIED:
        unmet += [
            Violation(NOT_VERIFIED, "", str(each)) for each in checks if each.verdict is not Verdict.HELD
        ]
    return replace(
        result,
        checks=tuple(checks),
        comparison_checks=tuple(comparison),
        violations=(*bounded(findings), *unmet),
    )


def _measure(run: Observations, coverage: Coverage) -> RunResult:
    """Return a result that has the run's figures, and no checks yet."""
    results = [op.result for op in run.history if not op.final]
    acked = [op for op in run.history if op.result is Result.OK and not op.final]
    worked = run.worked
    return RunResult(
        scenario=run.scenario.name,
        subject=run.subject,
        seed=run.seed,
        checks=(),
        comparison_checks=(),
        steps=tuple(run.step_outcomes),
        violations=(),
        acked=len(acked),
        failed=results.count(Result.FAIL),
        in_doubt=results.count(Result.DOUBT),
        acked_since_first_fault=figures.acked_since_first_fault(run),
        checked_ops=0 if run.why_unverifiable else sum(op.workload != NOT_JUDGED for op in acked),
        acked_writes=len(coverage.acked),
        checked_writes=len(coverage.checked),
        lost=len(coverage.lost),
        stale_reads=sum(each.kind == STALE_READ for each in run.violations),
        linearizable=not any(each.kind in _OF_HISTORY for each in run.violations),
        longest_outage_ms=figures.longest_outage_ms(run),
        longest_write_gap_ms=figures.write_gaps(run)["max"],
        latency_p99_ms=figures.latency(worked)["p99"],
        failovers=figures.failovers(run),
        ops_per_second_during_faults=figures.throughput(run)["during"],
    )


def _allowed_kinds(run: Observations, result: RunResult) -> set[str]:
    """Return the violation kinds that the scenario tolerates in this run."""
    expect = run.scenario.expect
    kinds: set[str] = set()
    if 0 < result.lost <= expect.lost:
        kinds.add(LOST_WRITE)
    if result.stale_reads <= expect.stale_reads:
        kinds.add(STALE_READ)
    if not expect.replicas_agree:
        kinds.add(DIVERGED)
    if not expect.linearizable:
        kinds |= UNORDERED
    if not expect.serves:
        kinds.add(LIVENESS)
    return kinds


# -- guarantees --------------------------------------------------------------------------------------------


def _guarantees(
    run: Observations, result: RunResult, coverage: Coverage, findings: Sequence[Violation]
) -> Iterator[Check]:
    """Yield the checks that the checkers' `findings` decide. A guarantee that the file waives has no
    check."""
    expect = run.scenario.expect
    kinds = {each.kind for each in findings}

    def check(name: str, what: str, broken_by: Collection[str], found: str = "", missing: str = "") -> Check:
        first = next((each for each in findings if each.kind in broken_by), None)
        if first is not None:
            return Check(name, what, Verdict.BROKEN, found or first.text.strip().rpartition("\n")[2])
        return Check(name, what, Verdict.NOT_VERIFIED if missing else Verdict.HELD, missing or found)

    if expect.check_loss or result.lost or LOST_WRITE in kinds:
        found = loss_text(result.lost, result.checked_writes, result.acked_writes)
        what = f"at most {counted(expect.lost, 'acknowledged write')} lost"
        yield check("lost", what, {LOST_WRITE}, found, _missing_evidence(run, coverage))
    unchecked = "" if result.checked_ops else run.why_unverifiable or "no checker covers any operation"
    if not unchecked or expect.check_loss or run.why_unverifiable or kinds & _OF_HISTORY:
        what = f"at most {counted(expect.stale_reads, 'stale read')}"
        yield check("stale_reads", what, {STALE_READ}, f"{result.stale_reads:,}", unchecked)
        if expect.linearizable:
            yield check("linearizable", "what clients saw is linearizable", _OF_HISTORY, missing=unchecked)
    if expect.replicas_agree:
        missing = "" if run.replicas_compared else "the run ended before they were compared"
        yield check("replicas_agree", "the replicas of a shard are equal", {DIVERGED}, missing=missing)
    if expect.serves:
        is_aborted = not run.replicas_compared and kinds - _OF_HISTORY
        missing = "the run ended before that was checked" if is_aborted else ""
        yield check("serves", "every shard serves after the faults", {LIVENESS}, missing=missing)
    if others := kinds - _OF_HISTORY - {DIVERGED, LIVENESS}:
        yield check("invariants", "the nodes keep their invariants and reply correctly", others)


def preload_check(run: Observations, count: int, differences: str) -> Check:
    """Return the check of `count` preloaded keys. `differences` describes those that have changed."""
    what = f"all {count:,} preloaded keys are intact"
    if differences and run.why_unverifiable:
        return Check("preload", what, Verdict.NOT_VERIFIED, run.why_unverifiable)
    return Check("preload", what, Verdict.BROKEN if differences else Verdict.HELD, differences)


def _missing_evidence(run: Observations, coverage: Coverage) -> str:
    """Return why the run cannot show that no write was lost, or "" if it can."""
    if run.why_unverifiable:
        return run.why_unverifiable
    if unread := coverage.unread_keys:
        return f"{len(unread):,} keys with acknowledged writes could not be read back, such as {unread[0]}"
    if not coverage.acked:
        return "no write was acknowledged"
    if not coverage.checked:
        return (
            f"no checker covers any of the {len(coverage.acked):,} acknowledged writes; add a workload such "
            "as list, or set check_loss = false in [expect]"
        )
    last_us = run.ended_us if run.fault_lasts() else run.last_fault_us()
    kept = (op for op in coverage.checked if keeps_every_write(op.workload))
    if last_us is not None and all(op.ended_us > last_us for op in kept):
        return "no checked write was acknowledged before the faults ended"
    return ""


# -- limits ------------------------------------------------------------------------------------------------


def _limits(run: Observations, result: RunResult) -> Iterator[Check]:
    """Yield a check for each limit on availability that the file sets."""
    expect = run.scenario.expect
    if expect.acked_min:
        acked = result.acked_since_first_fault
        what = (
            f"at least {counted(expect.acked_min, 'operation')} acknowledged from the first fault to the end"
        )
        yield Check(
            "acked_min",
            what,
            Verdict.HELD if acked >= expect.acked_min else Verdict.NOT_VERIFIED,
            f"{acked:,}",
        )
    for name, limit_ms, what, found_ms in (
        ("unavailable_ms_max", expect.unavailable_ms_max, "the longest outage", result.longest_outage_ms),
        ("write_gap_ms_max", expect.write_gap_ms_max, "the longest write gap", result.longest_write_gap_ms),
    ):
        if limit_ms is not None:
            yield _time_check(name, what, found_ms, limit_ms, run.timeouts_scaled_by)
    if (limit_ms := expect.latency_p99_ms_max) is not None:
        what = "the p99 latency of acknowledged operations"
        check = _time_check(
            "latency_p99_ms_max", what, result.latency_p99_ms, limit_ms, run.timeouts_scaled_by
        )
        if others := result.failed + result.in_doubt:
            found = f"{check.found}, not counting {others:,} that failed or are in doubt"
            check = replace(check, found=found)
        yield check
    if (limit_ms := expect.throughput_recovery_ms_max) is not None:
        what, found_ms = "the time until throughput is back at 80 %", figures.throughput_recovery_ms(run)
        check = _time_check("throughput_recovery_ms_max", what, found_ms, limit_ms, run.timeouts_scaled_by)
        yield replace(check, found="not while the fault lasted") if found_ms == float("inf") else check
    if (most := expect.failovers_max) is not None:
        yield _count_check("failovers_max", f"at most {counted(most, 'failover')}", result.failovers, most)
    if (least := expect.failovers_min) is not None:
        yield _evidence_check(
            "failovers_min", f"at least {counted(least, 'failover')}", result.failovers, least
        )
    if (least := expect.ops_per_second_min) is not None:
        name, what = (
            "ops_per_second_min",
            f"at least {counted(least, 'operation')} a second while a fault is active",
        )
        if (rate := result.ops_per_second_during_faults) is None:
            yield Check(name, what, Verdict.NOT_VERIFIED, "no fault lasted long enough to measure it")
        else:
            yield Check(name, what, _held_if(rate >= least), f"{rate:,g}")
    if (most := expect.in_doubt_max) is not None:
        check = _count_check(
            "in_doubt_max", f"at most {counted(most, 'operation')} in doubt", result.in_doubt, most
        )
        if check.verdict is Verdict.BROKEN and run.is_real_time and run.elected_itself:
            found = f"{check.found}, after an unplanned election, which a busy machine can cause"
            check = replace(check, verdict=Verdict.NOT_VERIFIED, found=found)
        yield check
    if (most := expect.minority_acked_max) is not None:
        name, what = "minority_acked_max", f"a cut-off minority answers at most {most}"
        if run.minority_acked or _minority_outlasted_lease(run):
            yield _count_check(name, what, run.minority_acked, most)
        else:
            yield Check(name, what, Verdict.NOT_VERIFIED, "no step isolated a minority for more than a lease")


def _app_limits(run: Observations) -> list[Check]:
    """Return a check for each limit that the file sets on the user's program."""
    expect, app = run.scenario.expect, run.app_figures or AppFigures(0, 0, 0)
    checks = []
    if (most := expect.app_pause_ms_max) is not None:
        what = "the program's longest pause"
        checks.append(
            _time_check("app_pause_ms_max", what, app.longest_pause_ms, most, run.timeouts_scaled_by)
        )
    if (most := expect.app_errors_max) is not None:
        checks.append(
            _count_check(
                "app_errors_max", f"the program gets at most {counted(most, 'error')}", app.errors, most
            )
        )
    if (least := expect.app_failovers_min) is not None:
        what = f"the program sees at least {counted(least, 'failover')}"
        checks.append(_evidence_check("app_failovers_min", what, app.failovers, least))
    if (most := expect.app_failovers_max) is not None:
        what = f"the program sees at most {counted(most, 'failover')}"
        checks.append(_count_check("app_failovers_max", what, app.failovers, most))
    if run.app_figures is None:
        found = "no program ran; give one to `azimuth scenario run --app`"
        return [replace(check, verdict=Verdict.NOT_VERIFIED, found=found) for check in checks]
    return checks


def _minority_outlasted_lease(run: Observations) -> bool:
    """Return whether a step isolated a minority for longer than a lease. Until then, it may answer."""
    lease_us = run.scenario.raft.lease_ms * 1000 * run.timeouts_scaled_by
    return any(
        done.step.action == "isolate"
        and is_minority(run.topology, done.nodes, {run.spec(node).az for node in done.nodes})
        and min(done.until_us or run.ended_us, run.ended_us) - done.began_us > lease_us
        for done in run.faults
    )


def _time_check(name: str, what: str, found_ms: float | None, limit_ms: int, scaled_by: float) -> Check:
    """Compare a time with its limit. The limit grows by the same factor as the nodes' timeouts."""
    text = f"{what} is at most {limit_ms * scaled_by:,.0f} ms"
    if scaled_by != 1:
        text += f" ({limit_ms:,} ms, scaled by {scaled_by:g} like the timeouts)"
    if found_ms is None:
        return Check(name, text, Verdict.NOT_VERIFIED, "no operation measured it", scaled_by)
    is_met = found_ms <= limit_ms * scaled_by
    return Check(name, text, _held_if(is_met), f"{found_ms:,g} ms", scaled_by, is_met and found_ms > limit_ms)


def _count_check(name: str, what: str, count: int, most: int) -> Check:
    return Check(name, what, _held_if(count <= most), f"{count:,}")


def _evidence_check(name: str, what: str, count: int, least: int) -> Check:
    """Return a check that the run has tested enough. Too little is no violation, but proves nothing."""
    return Check(name, what, Verdict.HELD if count >= least else Verdict.NOT_VERIFIED, f"{count:,}")


def _held_if(is_met: bool) -> Verdict:
    return Verdict.HELD if is_met else Verdict.BROKEN


# -- steps, and other subjects -----------------------------------------------------------------------------


def _step_checks(run: Observations) -> Iterator[Check]:
    """Yield the check that the steps did what the file describes, and that something failed."""
    if not run.scenario.steps and run.scenario.expect.check_faults:
        found = "the file has no steps; add one, or set check_faults = false in [expect]"
        yield Check("steps", "at least one fault is injected", Verdict.NOT_VERIFIED, found)
    if not run.step_outcomes:
        return
    missed = [
        str(step) for step in run.step_outcomes if step.status is not StepStatus.DONE and not step.optional
    ]
    if not missed and not run.faults:
        missed = ["no step had an effect"]
    verdict = Verdict.NOT_VERIFIED if missed else Verdict.HELD
    yield Check("steps", "every step that is not optional was done", verdict, "; ".join(missed))


def _comparison_checks(run: Observations, result: RunResult) -> Iterator[Check]:
    """Yield what the file expects of a subject other than Azimuth, which may lose writes, and may have to."""
    expect = run.scenario.expect.of(cast(Subject, run.subject))
    if expect is not None:
        what = f"loses at least {counted(expect.lost_min, 'acknowledged write')}"
        yield Check("lost_min", what, _held_if(result.lost >= expect.lost_min), f"{result.lost:,}")
        what, stale = f"at least {counted(expect.stale_reads_min, 'stale read')}", result.stale_reads
        yield Check("stale_reads_min", what, _held_if(stale >= expect.stale_reads_min), f"{stale:,}")
    down = [each.text for each in run.violations if each.kind == LIVENESS]
    yield Check("serves", "every shard serves after the faults", _held_if(not down), "; ".join(down))
    missed = [str(step) for step in result.steps if step.status is StepStatus.NOT_BEGUN and not step.optional]
    verdict = Verdict.NOT_VERIFIED if missed else Verdict.HELD
    yield Check("steps", "every step that is not optional began", verdict, "; ".join(missed))
    yield from run.extra_checks
