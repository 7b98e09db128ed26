"""Compare the expectations of a scenario file with the result of a simulated or live run."""

from collections.abc import Sequence
from dataclasses import dataclass

from azimuth.cluster.sim.scenario.schema import Scenario, Step, Subject
from azimuth.cluster.sim.workloads.history import (
    ABORTED_READ,
    CYCLE,
    DIVERGED,
    DOUBLE_APPLY,
    EXPIRED,
    LOST_WRITE,
    NOT_LINEARIZABLE,
    ORDER,
    STALE_READ,
    TORN,
    Violation,
)

EXPECTATION = "expectation"  # violation kind: an expectation of the file was not met
LIVENESS = "liveness"  # violation kind: the cluster did not serve
# Violation kinds that mean the history is not linearizable. Lost writes and stale reads have their own
# limits.
UNORDERED = frozenset({DOUBLE_APPLY, ABORTED_READ, ORDER, CYCLE, NOT_LINEARIZABLE, EXPIRED, TORN})


@dataclass(frozen=True, slots=True)
class Shown:
    """The measurements of a run that a scenario's expectations refer to."""

    acked: int
    lost: int
    stale_reads: int
    in_doubt: int = 0
    minority_acked: int = 0
    longest_outage_ms: int | None = None  # None: unknown
    missing: Sequence[Step] = ()  # steps that never began


def unmet(scenario: Scenario, subject: Subject, shown: Shown) -> list[Violation]:
    """Compare a run's measurements (`shown`) with the scenario's expectations, and return a violation for
    each miss.

    A scenario step that never began is also a violation. The violations that the history checkers found are
    handled separately, by `allowed`.
    """
    texts = _of_azimuth(scenario, shown) if subject == "azimuth" else _of_other(scenario, subject, shown)
    texts += [f"the step in line {step.line} ({step.action}) never began" for step in shown.missing]
    return [Violation(EXPECTATION, "", text) for text in texts]


def allowed(scenario: Scenario, shown: Shown) -> set[str]:
    """Return the violation kinds that the scenario tolerates in this run of Azimuth."""
    expect = scenario.expect
    kinds: set[str] = set()
    if shown.lost <= expect.lost and expect.lost:
        kinds.add(LOST_WRITE)
    if shown.stale_reads <= expect.stale_reads and expect.stale_reads:
        kinds.add(STALE_READ)
    if not expect.replicas_agree:
        kinds.add(DIVERGED)
    if not expect.linearizable:
        kinds |= UNORDERED
    if not expect.serves:
        kinds.add(LIVENESS)
    return kinds


def _of_azimuth(scenario: Scenario, shown: Shown) -> list[str]:
    expect = scenario.expect
    outage_ms, outage_max = shown.longest_outage_ms, expect.unavailable_ms_max
    minority, minority_max = shown.minority_acked, expect.minority_acked_max
    texts = []
    if shown.acked < expect.acked_min:
        texts.append(f"{shown.acked} operations acknowledged, at least {expect.acked_min} expected")
    if outage_max is not None and outage_ms is not None and outage_ms > outage_max:
        texts.append(f"a shard had no primary for {outage_ms} ms, at most {outage_max} expected")
    if expect.in_doubt_max is not None and shown.in_doubt > expect.in_doubt_max:
        texts.append(f"{shown.in_doubt} operations in doubt, at most {expect.in_doubt_max} expected")
    if minority_max is not None and minority > minority_max:
        texts.append(f"a cut-off minority acknowledged {minority}, at most {minority_max} expected")
    return texts


def _of_other(scenario: Scenario, subject: Subject, shown: Shown) -> list[str]:
    """Check a scenario's expectations for a comparison system, such as PySyncObj.

    The scenario sets a minimum number of lost writes and of stale reads. Returns a message for each minimum
    that the run (`shown`) did not reach.
    """
    expect = scenario.expect.of(subject)
    if expect is None:
        return []
    texts = []
    if shown.lost < expect.lost_min:
        texts.append(f"{subject} lost {shown.lost}, expected {expect.lost_min}")
    if shown.stale_reads < expect.stale_reads_min:
        texts.append(f"{subject} had {shown.stale_reads} stale reads, expected {expect.stale_reads_min}")
    return texts
