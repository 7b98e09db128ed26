"""Reduce a failing run to the fewest faults and operations that still cause the same violation.

A run is fully determined by its `SimConfig`. The shrinker changes the configuration, runs it, and keeps the
change if the run still fails in the same way. `sort_of` defines "the same way": the kind of violation and,
for an exception in a node, the function that raised it.

These passes repeat until a whole round changes nothing or `runs_max` runs are used:

1. **faults**: delta debugging (Zeller and Hildebrandt, 2002). Faults are drawn before the run, so removing
   one does not move the others. Then the operators' commands are removed one at a time.
2. **operations**: bisection for the smallest `ops_max`.
3. **duration**: bisection, to within 5 %.
4. **workloads**: remove each in turn, then try one client, one outstanding operation and half the rate.
5. **shards**: as few as possible.
6. **background faults**: a reliable network and clocks without drift.
7. **variations**: no reference clients, and as few lowered limits as possible.

Every intermediate result is a failing run, and no single fault can be removed from the last one. That run is
not necessarily minimal: a later pass may enable an earlier one, and bisection assumes that a run that fails
with few operations also fails with more. Shrinking is deterministic.

The duration and target of a fault are not shrunk, because fewer events help a reader more than rounder
numbers.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Final

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig
from azimuth.cluster.sim.kernel.environment import BUG, INVARIANT
from azimuth.cluster.sim.machine.process import Subject
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.sim.sweep import Summary, crashed, summarize

RUNS_MAX: Final = 400
DURATION_STEP_US: Final = 10_000
OPS_PER_SECOND_MIN: Final = 0.5
Fails = Callable[[Summary], bool]
_RAISED_IN: Final = re.compile(r"(\w+): .*\((\w+), line \d+\)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Step:
    """One successful step in minimizing a failing simulation run: a simplification that kept the run
    failing."""

    run: int  # number of the run that tested the change
    text: str
    faults: int  # number of faults remaining
    ops: int


OnStep = Callable[[Step, SimConfig], None]


@dataclass(slots=True)
class Shrunk:
    config: SimConfig
    summary: Summary  # of the run with `config`
    steps: list[Step] = field(default_factory=list)
    runs: int = 0
    complete: bool = True  # False: `runs_max` was reached


def sort_of(violation: Violation) -> str:
    """Return a key that is equal for violations that appear to come from the same bug."""
    if violation.kind in (BUG, INVARIANT):
        raised = _RAISED_IN.search(violation.text.partition(": ")[2])  # skip the node's name
        if raised is not None:
            return f"{violation.kind} {raised[1]} in {raised[2]}"
    return violation.kind


def same_failure(first: Summary) -> Fails:
    """Return a predicate that tests whether another run fails in the same way as the run `first`.

    The other run must have a violation of the same kind as the earliest violation in `first`.
    """
    wanted = sort_of(first.violations[0])
    return lambda summary: any(sort_of(violation) == wanted for violation in summary.violations)


def shrink(
    config: SimConfig,
    subject: Callable[[], Subject],
    fails: Fails | None = None,
    *,
    runs_max: int = RUNS_MAX,
    on_run: Callable[[int], None] = lambda runs: None,
    on_step: OnStep = lambda step, config: None,
) -> Shrunk:
    """Simplify a failing run's configuration as far as possible, and return the smallest run that still
    fails.

    `subject()` creates a fresh system under test for each run. `fails(summary)` decides whether a run still
    fails; by default, the first violation of the original run must recur. `on_run` is called with the number
    of runs so far, and `on_step` with each successful simplification. Raises ConfigError if `config` does not
    fail.
    """
    first = _run(config, subject)
    on_run(1)
    if fails is None and first.ok:
        raise ConfigError(f"seed {config.seed} does not fail: there is nothing to shrink")
    judge = fails or same_failure(first)
    if not judge(first):
        raise ConfigError(f"seed {config.seed} does not fail in this way: there is nothing to shrink")
    shrinker = _Shrinker(Shrunk(config, first, runs=1), subject, judge, runs_max, on_run, on_step)
    try:
        while shrinker.round():
            pass
    except _RunsExhausted:
        shrinker.best.complete = False
    return shrinker.best


def _run(config: SimConfig, subject: Callable[[], Subject]) -> Summary:
    made = subject()
    try:
        return summarize(Simulation(config, subject=made).run())
    except Exception as error:
        return crashed(config.seed, made.name, error)


def _halved(work: WorkloadConfig) -> WorkloadConfig:
    return replace(work, ops_per_second=max(OPS_PER_SECOND_MIN, work.ops_per_second / 2))


class _RunsExhausted(Exception):
    """The limit `runs_max` was reached."""


class _Shrinker:
    def __init__(
        self,
        best: Shrunk,
        subject: Callable[[], Subject],
        fails: Fails,
        runs_max: int,
        on_run: Callable[[int], None],
        on_step: OnStep,
    ) -> None:
        self.best = best
        self._subject = subject
        self._fails = fails
        self._runs_max = runs_max
        self._on_run = on_run
        self._on_step = on_step
        self._tried = {best.config}

    @property
    def _config(self) -> SimConfig:
        return self.best.config

    def round(self) -> bool:
        """Try each kind of simplification once, such as removing faults or workloads, and return whether any
        succeeded."""
        before = len(self.best.steps)
        self._drop_faults()
        self._drop_commands()
        self._lower_ops()
        self._shorten()
        self._drop_workloads()
        self._drop_shards()
        self._drop_background_faults()
        self._drop_variations()
        return len(self.best.steps) > before

    def _keeps_failing(self, config: SimConfig, text: str) -> bool:
        """Run `config` and return whether it still fails. If so, keep it as the best result."""
        if config in self._tried:
            return False
        if self.best.runs >= self._runs_max:
            raise _RunsExhausted
        self._tried.add(config)
        summary = _run(config, self._subject)
        self.best.runs += 1
        self._on_run(self.best.runs)
        if not self._fails(summary):
            return False
        self.best.config, self.best.summary = config, summary
        step = Step(self.best.runs, text, len(config.faults), summary.ops)
        self.best.steps.append(step)
        self._on_step(step, config)
        return True

    # -- passes ----------------------------------------------------------------------------------------

    def _drop_faults(self) -> None:
        if self._keeps_failing(replace(self._config, faults=()), "without any fault"):
            return
        parts = 2
        while len(self._config.faults) > 1:
            if self._drop_a_part(parts):
                parts = max(parts - 1, 2)
            elif parts >= len(self._config.faults):
                return
            else:
                parts = min(parts * 2, len(self._config.faults))

    def _drop_a_part(self, parts: int) -> bool:
        faults = self._config.faults
        for part in range(parts):
            begin, end = part * len(faults) // parts, (part + 1) * len(faults) // parts
            rest = faults[:begin] + faults[end:]
            if self._keeps_failing(replace(self._config, faults=rest), f"{len(rest)} faults are left"):
                return True
        return False

    def _drop_commands(self) -> None:
        for command in reversed(self._config.commands):
            rest = tuple(other for other in self._config.commands if other is not command)
            if rest:
                self._keeps_failing(replace(self._config, commands=rest), f"{len(rest)} commands are left")

    def _lower_ops(self) -> None:
        most, least = self.best.summary.ops, -1
        if self._config.ops_max is not None:
            most = min(most, self._config.ops_max)
        while most - least > 1:
            # Try zero operations first, which makes the search unnecessary.
            ops_max = 0 if least < 0 else (most + least) // 2
            if self._keeps_failing(replace(self._config, ops_max=ops_max), f"at most {ops_max} operations"):
                most = ops_max
            else:
                least = ops_max

    def _shorten(self) -> None:
        most, least = self._config.duration_us // DURATION_STEP_US, 0
        while most - least > max(1, most // 20):
            middle = (most + least) // 2
            config = replace(self._config, duration_us=middle * DURATION_STEP_US)
            if self._keeps_failing(config, f"{middle * DURATION_STEP_US // 1000} ms"):
                most = middle
            else:
                least = middle

    def _drop_workloads(self) -> None:
        for kind in [work.kind for work in self._config.workloads]:
            rest = tuple(work for work in self._config.workloads if work.kind != kind)
            self._keeps_failing(replace(self._config, workloads=rest), f"without {kind}")
        for place, work in enumerate(self._config.workloads):
            self._keeps_failing_with(place, replace(work, clients=1, depth=1), f"{work.kind} with one client")
            while self._keeps_failing_with(
                place, halved := _halved(self._config.workloads[place]), f"{halved.kind} half as often"
            ):
                pass

    def _keeps_failing_with(self, place: int, work: WorkloadConfig, text: str) -> bool:
        works = self._config.workloads
        changed = (*works[:place], work, *works[place + 1 :])
        return self._keeps_failing(replace(self._config, workloads=changed), text)

    def _drop_shards(self) -> None:
        for shards in range(1, self._config.shards):
            if self._keeps_failing(replace(self._config, shards=shards), f"{shards} of its shards"):
                return

    def _drop_background_faults(self) -> None:
        for name, text in (
            ("drop_percent", "no message dropped"),
            ("duplicate_percent", "no message doubled"),
            ("reorder_percent", "no message reordered"),
            ("drift_percent", "clocks run evenly"),
        ):
            self._keeps_failing(replace(self._config, **{name: 0.0}), text)  # type: ignore[arg-type]  # all floats

    def _drop_variations(self) -> None:
        if self._config.reference_load is not None:
            self._keeps_failing(replace(self._config, reference_load=None), "no reference clients")
        if self._config.limits:
            self._keeps_failing(replace(self._config, limits=()), "no limit lowered")
        for limit in self._config.limits:
            others = tuple(other for other in self._config.limits if other != limit)
            self._keeps_failing(replace(self._config, limits=others), f"{limit.name} not lowered")
