"""Formats a result as text, for the HTML page (`page`) and the terminal (`summary`).

Both show the same verdict and the same table, so these are defined here, without HTML or colour. A result is
the JSON of one live run, or of several runs keyed by subject.

Numbers are shown with thousands separators and rounded for readability. A missing or null value is shown as a
dash, never as zero.
"""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from azimuth.cluster.scenario.result.verdict import Verdict, loss_text, stale_text, worst

Result = Mapping[str, Any]

NOTHING: Final = "–"
MARKS: Final = {Verdict.HELD: "✓", Verdict.BROKEN: "✕", Verdict.NOT_VERIFIED: "?"}
STYLES: Final = {Verdict.HELD: "bold green", Verdict.BROKEN: "bold red", Verdict.NOT_VERIFIED: "bold yellow"}
SUBJECTS: Final = ("azimuth", "async")
NAMES: Final = {"azimuth": "Azimuth", "async": "Async replication"}
NAMES_IN_SENTENCES: Final = {**NAMES, "async": "asynchronous replication"}
# For each figure that claims a guarantee: the field that counts its evidence, and its value without findings.
EVIDENCE: Final[Mapping[str, tuple[str, object]]] = {
    "lost": ("checked_writes", 0),
    "stale_reads": ("checked_ops", 0),
    "linearizable": ("checked_ops", True),
}


@dataclass(frozen=True, slots=True)
class Measure:
    """The definition of one row in a report's table of metrics: its label, its unit, and where its value is
    in a run's JSON."""

    label: str
    path: tuple[str, ...]  # the value's path in a run's JSON
    unit: str = ""
    bad_above_zero: bool = False  # a nonzero value violates Azimuth's guarantees
    opens_group: bool = False  # the row has extra space above it
    parts: tuple[str, ...] = ()  # the keys below `path` whose values share the row

    @property
    def paths(self) -> list[tuple[str, ...]]:
        return [(*self.path, part) for part in self.parts] or [self.path]


# Only a comparison has these rows, because the headline of a single run states the same.
GUARANTEES: Final = (
    Measure("Acknowledged writes lost", ("lost",), bad_above_zero=True),
    Measure("Writes checked for loss", ("checked_writes",)),
    Measure("Stale reads", ("stale_reads",), bad_above_zero=True),
    Measure("Linearizable", ("linearizable",)),
    Measure("Operations acknowledged", ("acked",)),
)
AVAILABILITY: Final = (
    Measure("Write gap, longest", ("write_gap_ms", "max"), "ms", opens_group=True),
    Measure("Write gap, p50", ("write_gap_ms", "p50"), "ms"),
    Measure("Planned failover, longest", ("planned_failover_ms", "max"), "ms"),
    Measure("Longest outage", ("longest_outage_ms",), "ms"),
    Measure("Failovers", ("failovers",)),
    Measure("Throughput before/during/after", ("throughput",), "ops/s", parts=("before", "during", "after")),
    Measure("Recovery time", ("recovery_ms",), "ms"),
    Measure("Operations in doubt", ("in_doubt",)),
)
GAPS_MIN: Final = {"p50": 5, "p99": 100}  # with fewer gaps, the percentile says nothing new


@dataclass(frozen=True, slots=True)
class Headline:
    """The verdict of a result as its views show it."""

    verdict: Verdict
    word: str  # the verdict in one or two words
    text: str  # one sentence with the figures
    reason: str = ""  # the first check that failed, or that held only because its limit was scaled

    @property
    def title(self) -> str:
        """The first line of every view: the verdict and its reason."""
        is_missed = self.verdict is Verdict.BROKEN
        return f"{self.word}{'. Not met' if is_missed else ''}: {self.reason}" if self.reason else self.word

    @property
    def held(self) -> bool:
        return self.verdict is Verdict.HELD


def is_comparison(result: Result) -> bool:
    return "scenario" not in result and any(isinstance(result.get(name), Mapping) for name in SUBJECTS)


def runs_of(result: Result) -> list[tuple[str, Result]]:
    """Return (system name, run) for each run in `result`, with Azimuth first. A result holds either one run,
    or one run for each compared system."""
    if not is_comparison(result):
        return [(str(result.get("subject") or "azimuth"), result)]
    known = [name for name in SUBJECTS if isinstance(result.get(name), Mapping)]
    others = sorted(name for name in result if name not in SUBJECTS and isinstance(result[name], Mapping))
    return [(name, result[name]) for name in (*known, *others)]


def name_of(subject: str) -> str:
    return NAMES.get(subject, subject)


def value_at(run: Result, path: Sequence[str]) -> Any:
    """Return the value at `path` in a run's JSON, or None if there is none.

    A figure without evidence has no value. For example, a run that checked no write has no number of lost
    writes.
    """
    evidence, if_nothing_found = EVIDENCE.get(path[0], ("", None))
    if run.get(evidence) == 0 and run.get(path[0]) == if_nothing_found:
        return None
    value: Any = run
    for key in path:
        if not isinstance(value, Mapping):
            return None
        value = value.get(key)
    return value


def has_figure(run: Result, path: Sequence[str]) -> bool:
    """Return whether the run has a value at `path`. A percentile of only a few gaps does not count."""
    gaps = value_at(run, (path[0], "each"))
    is_too_few = gaps is not None and len(gaps) < GAPS_MIN.get(path[-1], 0)
    return value_at(run, path) is not None and not is_too_few


def measures_of(runs: Sequence[Result]) -> list[Measure]:
    """Return the rows of the table of figures, for one run or for several compared ones."""
    rows = AVAILABILITY if len(runs) == 1 else (*GUARANTEES, *AVAILABILITY)
    return [row for row in rows if any(has_figure(run, path) for run in runs for path in row.paths)]


def number_text(value: object) -> str:
    if value is None:
        return NOTHING
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    if isinstance(value, float):
        decimals = 0 if abs(value) >= 100 or value.is_integer() else 1 if abs(value) >= 10 else 2
        return f"{value:,.{decimals}f}"
    return str(value)


def with_unit(value: object, unit: str) -> str:
    text = number_text(value)
    return f"{text} {unit}" if unit and text != NOTHING else text


def seconds_text(at_ms: object) -> str:
    """Format a time in ms as seconds with three decimals, or as a dash if it is not a number."""
    return f"{at_ms / 1000:.3f} s" if isinstance(at_ms, int | float) else NOTHING


def counted(number: object, one: str, many: str) -> str:
    return f"{number_text(number)} {one if number == 1 else many}"


def timeouts_text(result: Result) -> str:
    """Return the line that describes the nodes' timeouts and their scaling, or "" if the result has none."""
    return str((runs_of(result)[0][1].get("timeouts") or {}).get("text") or "")


def was_scaled(result: Result) -> bool:
    """Return whether the run's timeouts were scaled for a slow machine."""
    return bool((runs_of(result)[0][1].get("timeouts") or {}).get("scaled_by", 1) != 1)


def deviations(result: Result) -> list[str]:
    """Return a sentence for each way in which a run differed from its file: scaled timeouts, scaled limits
    and late steps."""
    found = [f"Timeouts were scaled: {timeouts_text(result)}."] if was_scaled(result) else []
    for subject, run in runs_of(result):
        found += run_deviations(run, f" ({name_of(subject)})" if is_comparison(result) else "")
    return found


def run_deviations(run: Result, label: str = "") -> list[str]:
    """Return a sentence for each scaled limit and each late step of one run, which `label` names."""
    limits = [each for each in run.get("expectations") or () if each.get("scaled_by", 1) != 1]
    steps = [step for step in run.get("step_outcomes") or () if step.get("lateness")]
    return [f"Scaled limit{label}: {expectation_text(each)}." for each in limits] + [
        f"Late step{label}: line {step['line']}, {step['action']}: {step['lateness']}." for step in steps
    ]


def reason_of(result: Result) -> str:
    """Return the check that decides the verdict, or "" if all checks held as the file states them.

    A broken check comes before one that is not verified.
    """
    missed = [
        (each, f"{name_of(subject)}: {text}" if is_comparison(result) else text)
        for subject, run in runs_of(result)
        for each, text in unmet(run)
    ]
    if missed:
        _, text = min(missed, key=lambda pair: pair[0] is not Verdict.BROKEN)
        more = f" (and {counted(len(missed) - 1, 'more check', 'more checks')})" if missed[1:] else ""
        return f"{text}{more}"
    checks = [each for _, run in runs_of(result) for each in run.get("expectations") or ()]
    scaled = [str(each["name"]) for each in checks if each.get("needs_scaling")]
    return f"only with the scaled {' and '.join(scaled)}" if scaled else ""


def verdict_of(fields: Result, flag: str) -> Verdict:
    """Return the verdict of a run or an expectation. Reports of earlier releases have only the boolean
    `flag`."""
    if "result" in fields:
        return Verdict(fields["result"])
    return Verdict.HELD if fields.get(flag) is True else Verdict.BROKEN


def expectation_text(expectation: Result) -> str:
    """Return an expectation, followed by what the run found."""
    return ": ".join(str(expectation[key]) for key in ("what", "found") if expectation.get(key))


def unmet(run: Result) -> list[tuple[Verdict, str]]:
    """Return the verdict and the text of each expectation that is broken or not verified."""
    expectations = run.get("expectations") or ()
    return [(verdict_of(each, "met"), expectation_text(each)) for each in expectations if not each.get("met")]


def findings_of(run: Result) -> list[Result]:
    """Return a run's violations, without those that only repeat an unmet expectation."""
    return [
        each
        for each in run.get("violations") or ()
        if each.get("kind") not in ("expectation", "not_verified")
    ]


def verdict(result: Result) -> Headline:
    """Return the headline of one run, or of a comparison. A comparison holds if Azimuth held and the other
    subjects failed as the file expects."""
    runs = runs_of(result)
    if is_comparison(result):
        found = worst(_compared_verdict(subject, run) for subject, run in runs)
        word = {Verdict.HELD: "As promised", Verdict.BROKEN: "Not as promised"}.get(found, "Not verified")
        return Headline(found, word, _comparison_sentence(runs), reason_of(result))
    subject, run = runs[0]
    found, text = verdict_of(run, "ok"), _run_sentence(run)
    text = text if subject == "azimuth" else f"{name_of(subject)}: {text}"
    return Headline(found, found.text.capitalize(), text, reason_of(result))


def _compared_verdict(subject: str, run: Result) -> Verdict:
    if subject == "azimuth":
        return verdict_of(run, "ok")
    return (
        Verdict.HELD
        if run.get("ok") is True
        else worst([Verdict.NOT_VERIFIED, *(each for each, _ in unmet(run))])
    )


def _loss_text(run: Result) -> str:
    if "checked_writes" not in run:
        return f"{number_text(run.get('lost'))} lost"
    return loss_text(run["lost"], run["checked_writes"], run["acked_writes"])


def _comparison_sentence(runs: Sequence[tuple[str, Result]]) -> str:
    text = "; ".join(
        f"{NAMES_IN_SENTENCES.get(subject, subject)}: {_loss_text(run)}" for subject, run in runs
    )
    return f"{text}."


def _run_sentence(run: Result) -> str:
    facts = [counted(run.get("acked"), "operation acknowledged", "operations acknowledged"), _loss_text(run)]
    if run.get("checked_ops") == 0:
        facts.append(stale_text(run["stale_reads"], 0))
    else:
        facts.append(counted(run.get("stale_reads"), "stale read", "stale reads"))
    linearizable = value_at(run, ("linearizable",))
    if linearizable is not None:
        facts.append("linearizable" if linearizable else "not linearizable")
    return ", ".join(facts) + "."


def step_text(step: Result) -> str:
    """Return the outcome of a step in words, such as "no effect (its nodes were already down), optional"."""
    text = str(step.get("status", "")).replace("_", " ")
    text += f" ({step['detail']})" if step.get("detail") else ""
    return f"{text}, optional" if step.get("optional") and step.get("status") != "done" else text


def repeat_commands(result: Result) -> Iterator[tuple[str, str]]:
    """Yield the shell commands that a report suggests, as (description, command).

    The commands repeat the test run or show the steps of its scenario. A run with generated faults has no
    scenario file, and so only the first kind.
    """
    seen = set()
    _, first = runs_of(result)[0]
    for subject, run in runs_of(result):
        command = str(run.get("command") or "")
        if command and command not in seen:
            seen.add(command)
            label = "Run it again" if len(seen) == 1 else f"Run it again, {name_of(subject)} alone"
            yield label, command
    scenario = first.get("file")
    if scenario:
        yield "See what it does, step by step", f"azimuth scenario show {shlex.quote(str(scenario))}"
        seed = first.get("seed")
        if seed is not None:
            again = f"azimuth scenario run {shlex.quote(str(scenario))} --on sim --seed {seed}"
            yield "Run the same file in the simulator", " ".join([again, *first.get("size_options", ())])
