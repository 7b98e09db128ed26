"""The public API for property tests: build or load a scenario, run it in the simulator, and check the result.

    from azimuth.testing import Scenario, simulate

    result = simulate(Scenario.load("az_loss"), seed=7)
    assert result.held, str(result)

`azimuth.testing.strategies` generates scenarios for Hypothesis. docs/use/property-tests.md describes both.
"""

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.scenario.result.verdict import Check, RunResult, StepOutcome, StepStatus, Verdict
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.testing.scenario import Scenario
from azimuth.testing.simulation import assert_held, simulate

__all__ = [
    "Check",
    "ConfigError",
    "RunResult",
    "Scenario",
    "StepOutcome",
    "StepStatus",
    "Verdict",
    "Violation",
    "assert_held",
    "simulate",
]
