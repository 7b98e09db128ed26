"""Runs the scenarios of the public API in the simulator."""

import os
import shlex
from pathlib import Path

from azimuth.cli.testing.run_options import SEED_MAX
from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.scenario.result.verdict import RunResult
from azimuth.cluster.scenario.workloads.jepsen import jepsen_lines
from azimuth.cluster.sim.subjects.registry import SUBJECTS
from azimuth.cluster.sim.sweep import run_seed
from azimuth.testing.scenario import Scenario


def simulate(
    scenario: Scenario,
    *,
    seed: int = 1,
    subject: str = "azimuth",
    history_to: str | os.PathLike[str] | None = None,
) -> RunResult:
    """Run `scenario` in the simulator, and return its result. The same arguments give the same run.

    `subject` is the simulated system: "azimuth", "async" or "pysyncobj". If `history_to` is given, the
    clients' operations are written to that file as JSON lines with Jepsen's field names. Raises ConfigError
    if the subject or the seed is invalid.
    """
    if subject not in SUBJECTS:
        raise ConfigError(f"no subject {shown(subject)}; there are {', '.join(SUBJECTS)}")
    if type(seed) is not int or not 0 <= seed <= SEED_MAX:
        raise ConfigError(f"the seed must be a whole number from 0 to {SEED_MAX}, not {seed!r}")
    outcome = run_seed(seed, subject=subject, scenario=scenario._parsed)
    if history_to is not None:
        with Path(history_to).open("w", encoding="utf-8") as file:
            file.writelines(jepsen_lines(outcome.history, outcome.observations.steps))
    return outcome.result


def assert_held(
    scenario: Scenario,
    *,
    seed: int = 1,
    subject: str = "azimuth",
    save_to: str | os.PathLike[str] | None = None,
) -> RunResult:
    """Run `scenario` as `simulate` does, and return the result if it held.

    Raises AssertionError if the result is broken or not verified. The message has the unmet checks, the
    scenario's file and the command that replays it. If `save_to` is given, the file is also written there.
    Hypothesis runs its smallest failing example last, so that is the one which remains.
    """
    __tracebackhide__ = True
    result = simulate(scenario, seed=seed, subject=subject)
    if result.held:
        return result
    if save_to is not None:
        scenario.save(save_to)
    path = "FILE" if save_to is None else str(Path(save_to).absolute())
    replay = ["azimuth", "sim", "run", "--scenario", path, "--seed", str(seed), "--subject", subject]
    where = "Save this scenario as FILE" if save_to is None else "This scenario was saved"
    raise AssertionError(f"{result}\n\n{where}. To replay it: {shlex.join(replay)}\n\n{scenario.toml}")
