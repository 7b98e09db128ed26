"""Summarizes a run for the terminal: a rich console can print `summary(result)`.

The summary fits in 80 columns and is readable without colour. Only paths and commands may be longer: they
are never wrapped, so that they can be copied. Print the summary with `crop=False`.
"""

from rich.console import Group, RenderableType
from rich.markup import escape
from rich.segment import Segment, Segments
from rich.table import Table
from rich.text import Text

from azimuth.cluster.live.app.report import program_lines
from azimuth.cluster.live.report.text import (
    MARKS,
    STYLES,
    Measure,
    Result,
    deviations,
    findings_of,
    is_comparison,
    measures_of,
    name_of,
    number_text,
    repeat_commands,
    runs_of,
    step_text,
    unmet,
    value_at,
    verdict,
    with_unit,
)
from azimuth.cluster.scenario.result.verdict import Verdict

VIOLATIONS_SHOWN = 5
STEPS_SHOWN = 20


def summary(result: Result) -> RenderableType:
    """Return the terminal summary of a result: the verdict with its reason, the figures, the failures, and
    how to repeat the run."""
    found, first = verdict(result), runs_of(result)[0][1]
    title = Text(f"{found.title}.", STYLES[found.verdict])
    parts: list[RenderableType] = (
        [title, Text(found.text)] if found.reason else [Text.assemble(title, " ", found.text)]
    )
    parts += [Text(line, style="yellow") for line in deviations(result)]
    parts += ["", heading(result), table(result), *step_lines(first)]
    details: list[RenderableType] = [*program_lines(first)]
    for subject, run in runs_of(result):
        details += failure_lines(subject if is_comparison(result) else "", run)
    return Group(*parts, *(["", *details] if details else []), *hints(result))


def heading(result: Result) -> Text:
    run = runs_of(result)[0][1]
    text = Text(str(run.get("title") or "A run"), style="bold")
    where = [str(run.get("scenario") or ""), f"on {run.get('on') or 'live'}"]
    if run.get("seed") is not None:
        where.append(f"seed {run['seed']}")
    text.append("\n" + ", ".join(filter(None, where)), style="dim not bold")
    return text


def table(result: Result) -> Table:
    runs = runs_of(result)
    shown = Table(box=None, pad_edge=False, show_header=is_comparison(result), padding=(0, 2, 0, 0))
    shown.add_column("")
    for subject, _ in runs:
        shown.add_column(escape(name_of(subject)), justify="right")
    for measure in measures_of([run for _, run in runs]):
        shown.add_row(measure.label, *(cell(run, measure) for _, run in runs))
    return shown


def cell(run: Result, measure: Measure) -> Text:
    if measure.parts:
        return Text(f"{'/'.join(number_text(value_at(run, path)) for path in measure.paths)} {measure.unit}")
    value = value_at(run, measure.path)
    broken = value is False or (measure.bad_above_zero and isinstance(value, int) and value > 0)
    return Text(with_unit(value, measure.unit), style="bold red" if broken else "")


def step_lines(run: Result) -> list[RenderableType]:
    """Return a line for the outcome of each step. Of a long list, only the steps that were not done are
    shown."""
    steps = run.get("step_outcomes") or ()
    shown = steps if len(steps) <= STEPS_SHOWN else [step for step in steps if step["status"] != "done"]
    lines: list[RenderableType] = [
        Text(
            f"line {step['line']}, {step['action']}: {step_text(step)}",
            "" if step["status"] == "done" else "yellow",
        )
        for step in shown
    ]
    if len(shown) < len(steps):
        lines.append(Text(f"{len(steps) - len(shown)} of {len(steps)} steps done"))
    return ["", *lines] if lines else []


def failure_lines(subject: str, run: Result) -> list[RenderableType]:
    """Return the terminal lines that list a test run's unmet expectations and consistency violations.

    `subject` names the tested system if several systems are compared, and is otherwise empty. Only Azimuth's
    violations are listed, because the other systems are expected to have some.
    """
    before = f"{name_of(subject)}: " if subject else ""
    lines: list[RenderableType] = [
        Text(f"{MARKS[each]} {before}{'not met' if each is Verdict.BROKEN else each.text}: {what}")
        for each, what in unmet(run)
    ]
    found = findings_of(run)
    if found and subject in ("", "azimuth"):
        for each in found[:VIOLATIONS_SHOWN]:
            lines.append(Text(f"✕ {before}{each.get('kind')} {each.get('key')}: {each.get('text')}"))
            lines += [Text(f"    {line}", style="dim") for line in each.get("proof") or ()]
        if len(found) > VIOLATIONS_SHOWN:
            lines.append(Text(f"  and {len(found) - VIOLATIONS_SHOWN} more in the report"))
    return lines


def hints(result: Result) -> list[RenderableType]:
    reports = [run.get("report") for _, run in runs_of(result)] + [result.get("report")]
    lines = [("Report", str(report)) for report in dict.fromkeys(filter(None, reports))]
    lines += [("Again", command) for label, command in repeat_commands(result) if label.startswith("Run it")]
    shown = Segments(Segment(f"{label:<8}{text}\n") for label, text in lines)
    return ["", shown] if lines else []
