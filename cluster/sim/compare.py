"""One run, several subjects: the same cluster, clients, faults and seed, and one row for each.

Only the clients' history is compared, not what a subject reports about itself: an acknowledged write that is
missing at the end is lost. A violation by Azimuth is a bug and ends the run at once. The other subjects are
expected to have violations, so they run to the end and all are counted.

| in a row | |
|---|---|
| acknowledged, in doubt | operations of the workloads, without the final reads |
| lost | acknowledged writes that are missing: violations `lost_write` |
| stale reads | reads that showed less than was known: violations `stale_read` |
| unavailable | tenths of seconds in which clients asked and got no acknowledgement, over all shards |
| violations | all that the checkers found, by kind, those two among them |

The fault times are the same for all, the instants are not: "the primary" is another node at another subject,
and from the first message on the runs differ. Compare over many seeds (`drills.py`) before you conclude.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from azimuth.cluster.sim.config import SimConfig
from azimuth.cluster.sim.outcome import Outcome
from azimuth.cluster.sim.scenario import Scenario
from azimuth.cluster.sim.sweep import make_subject, run_config


@dataclass(frozen=True, slots=True)
class Row:
    subject: str
    seed: int
    acknowledged: int
    in_doubt: int
    lost: int
    stale_reads: int
    unavailable_s: float
    violations: dict[str, int]  # by kind, kinds in alphabetical order
    trace_hash: str


def compare(what: SimConfig | Scenario, subjects: Sequence[str], *, seed: int = 0) -> list[Outcome]:
    """The outcomes in the order of `subjects` (names in the registry; KeyError). `seed` is a scenario's; a
    configuration has its own."""
    return [run_one(what, subject, seed=seed) for subject in subjects]


def run_one(what: SimConfig | Scenario, subject: str, *, seed: int = 0) -> Outcome:
    if isinstance(what, SimConfig):
        return run_config(what, subject=subject)
    from azimuth.cluster.sim.scenario_run import run_scenario

    return run_scenario(what, seed, subject=make_subject(subject))


def row_of(outcome: Outcome) -> Row:
    kinds = Counter(violation.kind for violation in outcome.violations)
    return Row(
        subject=outcome.subject,
        seed=outcome.seed,
        acknowledged=outcome.acked,
        in_doubt=outcome.in_doubt,
        lost=outcome.lost,
        stale_reads=outcome.stale_reads,
        unavailable_s=outcome.unavailable_ms / 1000,
        violations=dict(sorted(kinds.items())),
        trace_hash=outcome.trace_hash,
    )


def rows(outcomes: Sequence[Outcome]) -> list[Row]:
    return [row_of(outcome) for outcome in outcomes]
