"""Parse lists of seeds, run them, and summarize each result.

The caller distributes seeds to worker processes, which call `run_summarized`, and collects the `Summary`
objects. The caller also owns the progress bar and all real clocks (`cli/sim/pool.py`).

An exception in the simulator itself makes the seed fail with `SIMULATOR_ERROR`, so that it neither aborts a
large sweep nor goes unnoticed.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.scenario.schema import Scenario
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.kernel.trace import Sink
from azimuth.cluster.sim.machine.process import Subject
from azimuth.cluster.sim.outcome import Outcome
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.sim.subjects.registry import SUBJECTS

SIMULATOR_ERROR: Final = "simulator_error"
LISTED_SEEDS_MAX: Final = 1_000_000  # a list is kept in memory; a single range is not
_PART: Final = re.compile(r"(\d{1,18})(?:\.\.(\d{1,18}))?", re.ASCII)


@dataclass(frozen=True, slots=True)
class Summary:
    """A small, picklable summary of one simulation run. When many seeds are run, only these summaries are
    kept."""

    seed: int
    subject: str
    violations: tuple[Violation, ...]
    trace_hash: str
    unseed: int
    virtual_us: int
    acked: int
    lost: int
    ops: int  # operations that clients began before the final reads
    marks: Mapping[str, int] = field(default_factory=dict)  # the count of each mark that the run has reached

    @property
    def ok(self) -> bool:
        return not self.violations


# -- seeds -------------------------------------------------------------------------------------------------


def parse_seeds(text: str) -> Sequence[int]:
    """Parse seeds such as `7`, `1,5,9`, `0..10000` (0 to 9999), or a comma-separated mix of these.

    Raises ConfigError if the text is invalid.
    """
    parts = [_parse_part(part.strip(), text) for part in text.split(",")]
    if len(parts) == 1:
        return parts[0]
    if sum(map(len, parts)) > LISTED_SEEDS_MAX:
        raise ConfigError(f"seeds {shown(text)}: more than {LISTED_SEEDS_MAX:,}; give them as one range a..b")
    return tuple(dict.fromkeys(seed for part in parts for seed in part))


def _parse_part(part: str, text: str) -> range:
    match = _PART.fullmatch(part)
    if match is None:
        raise ConfigError(f"seeds {shown(text)}: give a number, a..b (from a to b - 1), or several, as 1,5,9")
    first = int(match[1])
    end = int(match[2]) if match[2] is not None else first + 1
    if end <= first:
        raise ConfigError(f"seeds {shown(text)}: {part} holds no seed; a..b goes from a to b - 1")
    return range(first, end)


# -- runs --------------------------------------------------------------------------------------------------


def make_subject(name: str) -> Subject:
    """Create the system under test that is registered as `name`."""
    return SUBJECTS[name]()


def run_seed(
    seed: int, *, subject: str = "azimuth", scenario: Scenario | None = None, sink: Sink | None = None
) -> Outcome:
    """Run the configuration that `seed` generates, or `scenario` with that seed."""
    if scenario is None:
        return run_config(swarm.draw_config(seed), subject=subject, sink=sink)
    from azimuth.cluster.sim.scenario_run import run_scenario

    return run_scenario(scenario, seed, subject=make_subject(subject), sink=sink)


def run_config(config: SimConfig, *, subject: str = "azimuth", sink: Sink | None = None) -> Outcome:
    return Simulation(config, subject=make_subject(subject), sink=sink).run()


def run_summarized(seed: int, subject: str = "azimuth", scenario: Scenario | None = None) -> Summary:
    """Run a seed and return its summary. An exception in the simulator becomes a violation."""
    try:
        return summarize(run_seed(seed, subject=subject, scenario=scenario))
    except Exception as error:
        return crashed(seed, subject, error)


def summarize(outcome: Outcome) -> Summary:
    return Summary(
        seed=outcome.seed,
        subject=outcome.subject,
        violations=tuple(outcome.violations),
        trace_hash=outcome.trace_hash,
        unseed=outcome.unseed,
        virtual_us=outcome.virtual_us,
        acked=outcome.acked,
        lost=outcome.lost,
        ops=outcome.acked + outcome.in_doubt + outcome.failed,
        marks={name: count for name, count in outcome.marks.items() if count},
    )


def crashed(seed: int, subject: str, error: Exception) -> Summary:
    """Return the summary of a run in which the simulator itself raised `error`."""
    text = " ".join(f"{type(error).__name__}: {error}".split())
    violation = Violation(SIMULATOR_ERROR, "", text)
    return Summary(seed, subject, (violation,), trace_hash="", unseed=0, virtual_us=0, acked=0, lost=0, ops=0)
