"""Reduces a scenario that fails in the simulator to a smaller scenario that fails in the same way.

The shrinker tries simpler versions of the scenario's document with the same seed, and keeps each one that is
valid and still fails. It ends when no single simplification is left, or after `runs_max` runs. It is
deterministic, and the result is not necessarily the smallest that exists. shrink.py does the same for the
configurations of random seeds.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.scenario.document import Document, document_text, parse_document
from azimuth.cluster.scenario.result.evaluate import EXPECTATION, NOT_VERIFIED
from azimuth.cluster.scenario.result.verdict import Verdict
from azimuth.cluster.scenario.schema import ClusterPart
from azimuth.cluster.scenario.workloads.history import LOST_WRITE
from azimuth.cluster.sim.outcome import Outcome
from azimuth.cluster.sim.shrink import Step, sort_of
from azimuth.cluster.sim.sweep import run_seed

TIME_STEP_MS: Final = 100
DURATION_MS_LEAST: Final = 1_000

Candidates = Iterator[tuple[str, Document]]  # each with a description of its change


@dataclass(slots=True)
class ShrunkScenario:
    """The smallest failing scenario that has been found, and its run."""

    document: Document
    outcome: Outcome
    failure: str  # the kind of violation, or the name of the expectation, that all kept versions have
    steps: list[Step] = field(default_factory=list)
    runs: int = 1
    complete: bool = True  # False: `runs_max` was reached


def failures_of(outcome: Outcome) -> list[str]:
    """Return the ways in which a run is broken, most serious first: a lost write, other violations, and then
    the names of the broken expectations. Returns [] if the run is not broken."""
    result = outcome.result
    if result.verdict is not Verdict.BROKEN:
        return []
    kinds = [sort_of(each) for each in result.violations if each.kind not in (EXPECTATION, NOT_VERIFIED)]
    kinds.sort(key=lambda kind: kind != LOST_WRITE)
    return kinds + [check.name for check in result.checks if check.verdict is Verdict.BROKEN]


def shrink_scenario(
    document: Document,
    file: str,
    seed: int,
    subject: str,
    *,
    runs_max: int,
    on_run: Callable[[ShrunkScenario], None],
) -> ShrunkScenario:
    """Return the smallest version of `document` that is found to fail as the original does.

    `on_run` receives the best result so far after each run. Raises ConfigError if the original is not broken.
    """
    first = run_seed(seed, subject=subject, scenario=parse_document(document, file))
    if not (failures := failures_of(first)):
        raise ConfigError(
            f"{file} does not fail with seed {seed} (its result is '{first.result.verdict.text}'): there is "
            "nothing to shrink"
        )
    best, tried = ShrunkScenario(document, first, failures[0]), {document_text(document)}
    on_run(best)

    def keep_first_failing(candidates: Candidates) -> bool:
        for change, candidate in candidates:
            if (text := document_text(candidate)) in tried:
                continue
            tried.add(text)
            try:
                scenario = parse_document(candidate, file)
            except ConfigError:  # for example, `same` has lost the step that it refers to
                continue
            if best.runs >= runs_max:
                best.complete = False
                return False
            outcome = run_seed(seed, subject=subject, scenario=scenario)
            best.runs += 1
            if fails := best.failure in failures_of(outcome):
                best.document, best.outcome = candidate, outcome
                operations = outcome.acked + outcome.in_doubt + outcome.failed
                best.steps.append(Step(best.runs, change, len(scenario.steps), operations))
            on_run(best)
            if fails:
                return True
        return False

    kept = -1
    while best.complete and len(best.steps) > kept:
        kept = len(best.steps)
        for simplify in _PASSES:
            while keep_first_failing(simplify(best.document)):
                pass
    return best


def _without(table: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    return {key: value for key, value in table.items() if key not in keys}


def _with_table(document: Document, key: str, index: int, table: Mapping[str, Any]) -> Document:
    return {**document, key: [*document[key][:index], table, *document[key][index + 1 :]]}


def _fewer_limits(document: Document) -> Candidates:
    """Yield versions without an expected minimum or maximum, which a smaller run may miss for no other
    reason than its size. Keys that allow a violation, such as `lost`, stay."""
    expect = document.get("expect", {})
    limits = [
        key for key, value in expect.items() if key.endswith(("_min", "_max")) or isinstance(value, dict)
    ]
    for keys in [limits, *([key] for key in limits)] if limits else ():
        yield f"without expect.{', expect.'.join(keys)}", {**document, "expect": _without(expect, *keys)}


def _fewer_tables(document: Document, key: str, noun: str) -> Candidates:
    """Yield versions without a run of the tables `[[key]]`, from all of them down to single ones."""
    tables = document.get(key, [])
    size = len(tables)
    while size:
        for end in range(len(tables), 0, -size):
            rest = [*tables[: max(0, end - size)], *tables[end:]]
            yield f"{len(rest)} of {len(tables)} {noun}", {**document, key: rest}
        size //= 2


def _fewer_steps(document: Document) -> Candidates:
    yield from _fewer_tables(document, "steps", "steps")
    for index, step in enumerate(document.get("steps", ())):
        if "repeat" in step:
            once = _without(step, "repeat", "every_ms")
            yield f"{step['action']} only once", _with_table(document, "steps", index, once)


def _fewer_workloads(document: Document) -> Candidates:
    return _fewer_tables(document, "workloads", "workloads")


def _shorter(document: Document) -> Candidates:
    """Yield versions that end earlier, and versions in which everything happens earlier."""
    duration_ms, steps = document["duration_ms"], document.get("steps", [])
    for cut_ms in _halvings(duration_ms - DURATION_MS_LEAST):
        yield f"{duration_ms - cut_ms} ms", {**document, "duration_ms": duration_ms - cut_ms}
    if steps and "at_ms" in steps[0]:
        for cut_ms in _halvings(steps[0]["at_ms"] - TIME_STEP_MS):
            earlier = [
                {**step, "at_ms": step["at_ms"] - cut_ms} if "at_ms" in step else step for step in steps
            ]
            shorter_ms = max(DURATION_MS_LEAST, duration_ms - cut_ms)
            yield f"{cut_ms} ms earlier", {**document, "steps": earlier, "duration_ms": shorter_ms}


def _halvings(time_ms: int) -> Iterator[int]:
    """Yield `time_ms`, its half, its quarter and so on, each rounded down to a multiple of TIME_STEP_MS."""
    while (time_ms := time_ms // TIME_STEP_MS * TIME_STEP_MS) > 0:
        yield time_ms
        time_ms //= 2


def _fewer_shards(document: Document) -> Candidates:
    cluster = document.get("cluster", {})
    for shards in range(1, cluster.get("shards", ClusterPart().shards)):
        yield f"{shards} of its shards", {**document, "cluster": {**cluster, "shards": shards}}


def _less_load(document: Document) -> Candidates:
    if keys := document.get("preload_keys"):
        yield "without preloaded keys", _without(document, "preload_keys")
        yield f"{keys // 2} preloaded keys", {**document, "preload_keys": keys // 2}
    for index, workload in enumerate(document["workloads"]):
        for key in ("clients", "keys", "ops_per_second"):
            for value in (1, workload[key] // 2):
                smaller = _with_table(document, "workloads", index, {**workload, key: value})
                yield f"{workload['kind']} with {key} = {value}", smaller


# Passes that make later runs faster come first.
_PASSES: Final = (_fewer_limits, _fewer_steps, _shorter, _fewer_workloads, _fewer_shards, _less_load)
