"""Renders the output of `azimuth sim`."""

from collections.abc import Sequence
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from azimuth.cli.output import two_columns
from azimuth.cluster.errors import one_line
from azimuth.cluster.scenario.result.proof import describe_op, proof_lines
from azimuth.cluster.scenario.result.verdict import StepStatus, loss_text, stale_text
from azimuth.cluster.scenario.workloads.history import NEVER_US, Op, Violation
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.outcome import Outcome
from azimuth.cluster.sim.shrink import Shrunk

OPS_SHOWN_MAX = 40
VIOLATIONS_SHOWN_MAX = 10


# -- one run -----------------------------------------------------------------------------------------------


def config_view(title: str, config: SimConfig) -> RenderableType:
    """Render the configuration of a simulation as a table under `title`."""
    facts = two_columns()
    for name, value in config.summary().items():
        if name == "faults" and not value:  # a scenario's faults are its steps, which are listed later
            continue
        if isinstance(value, dict):
            value = ", ".join(f"{key} {each}" for key, each in value.items()) or "none"
        facts.add_row(name.replace("_", " "), Text(str(value)))
    return Group(Text(title, "bold"), facts)


def faults_view(faults: Sequence[tuple[int, str]]) -> RenderableType:
    """Render the faults of a run, with times relative to the start of the workloads."""
    table = Table(box=None, show_header=False, padding=(0, 2, 0, 2))
    table.add_column(justify="right", style="dim", no_wrap=True)
    table.add_column(style="yellow")
    for when, text in faults:
        table.add_row(f"{when / 1000:,.0f} ms", Text(text))
    return table


def trace_line(when_us: int, source: str, what: str) -> Text:
    """Render one trace event. An exception in a node takes several lines."""
    if source == "phase":
        return Text(f"── {what} ──", "bold")
    style = {"fault": "yellow", "checker": "bold red"}.get(source, "")
    return Text.assemble((f"{when_us / 1000:12,.3f} ms  ", "dim"), (f"{source:9} ", "cyan"), (what, style))


def outcome_view(outcome: Outcome, wall_s: float) -> RenderableType:
    """Render the verdict, violations and statistics of a simulation.

    Each violation is followed by the client operations that demonstrate it.
    """
    result = outcome.result
    first = [check for check in result.unmet if check.verdict is result.verdict][:1]
    parts: list[RenderableType] = [Text.assemble(verdict_text(outcome), *(f": {each}" for each in first))]
    parts += [
        Text(f"  {step}", "dim" if step.status is StepStatus.DONE else "yellow") for step in result.steps
    ]
    for violation in outcome.violations[:VIOLATIONS_SHOWN_MAX]:
        parts.append(violation_text(violation))
        parts += [Text(f"    {line}") for line in proof_lines(outcome.observations, violation)]
    more = len(outcome.violations) - VIOLATIONS_SHOWN_MAX
    if more > 0:
        parts.append(Text(f"  and {more:,} more", "red"))
    parts += [Text.assemble(("pending  ", "yellow"), text) for text in outcome.pending]
    virtual_s = outcome.virtual_us / 1e6
    parts.append(
        Text(
            f"{outcome.acked:,} acknowledged, {outcome.in_doubt:,} in doubt, {outcome.failed:,} failed, "
            f"{loss_text(result.lost, result.checked_writes, result.acked_writes)}, "
            f"{stale_text(result.stale_reads, result.checked_ops)}, "
            f"longest outage {result.longest_outage_ms / 1000:g} s"
        )
    )
    parts.append(
        Text(
            f"{virtual_s:.1f} virtual seconds in {wall_s:.1f} s, "
            f"{virtual_s / max(wall_s, 1e-9):.0f} a second; {outcome.events:,} events, "
            f"trace {outcome.trace_hash}",
            "dim",
        )
    )
    return Group(*parts)


def verdict_text(outcome: Outcome) -> Text:
    style = {"ok": "bold green", "not_verified": "bold yellow"}.get(outcome.verdict, "bold red")
    return Text(outcome.verdict.replace("_", " "), style)


def violation_text(violation: Violation) -> Text:
    where = f" of {violation.key}" if violation.key else ""
    return Text.assemble((f"  {violation.kind}", "red"), f"{where}: {one_line(violation.text)}")


def op_text(op: Op, outcome: Outcome) -> Text:
    return Text(f"    {describe_op(outcome.observations, op)}")


def op_json(op: Op, origin_us: int) -> dict[str, Any]:
    return {
        "number": op.number,
        "client": op.client,
        "command": op.command,
        "key": op.key,
        "argument": op.argument,
        "began_ms": (op.began_us - origin_us) / 1000,
        "ended_ms": None if op.ended_us >= NEVER_US else (op.ended_us - origin_us) / 1000,
        "result": op.result.value,
        "reply": op.reply,
        "final": op.final,
    }


# -- several subjects --------------------------------------------------------------------------------------


def subjects_table(outcomes: Sequence[Outcome]) -> Table:
    """Render a table that compares the simulation results of several systems, such as Azimuth and
    asynchronous Valkey."""
    table = Table(box=None, padding=(0, 2, 0, 0))
    table.add_column("subject", no_wrap=True, style="bold")
    for name in ("acked", "checked", "lost", "stale reads", "unavailable", "in doubt"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("verdict", no_wrap=True)
    for outcome in outcomes:
        table.add_row(
            outcome.subject,
            f"{outcome.acked:,}",
            f"{outcome.result.checked_writes:,}",
            zero_text(outcome.lost) if outcome.result.checked_writes else "–",
            zero_text(outcome.stale_reads) if outcome.result.checked_ops else "–",
            f"{outcome.unavailable_ms / 1000:g} s",
            f"{outcome.in_doubt:,}",
            verdict_text(outcome),
        )
    return table


def zero_text(count: int) -> Text:
    """Render a count that should be 0: green if it is, red otherwise."""
    return Text(f"{count:,}", style="green" if count == 0 else "bold red")


# -- shrinking ---------------------------------------------------------------------------------------------


def shrunk_view(shrunk: Shrunk, outcome: Outcome, history: Sequence[Op]) -> RenderableType:
    """Render a failing simulation after it was minimized: its configuration, and the faults and client
    operations that remain."""
    config = shrunk.config
    clients = [op for op in history if not op.final]
    parts: list[RenderableType] = [
        config_view(f"what is left of seed {config.seed} after {shrunk.runs} runs", config),
        Text(f"{len(config.faults)} faults", "bold"),
        planned_view(config),
        faults_view(outcome.faults),
        Text(f"{len(clients)} operations", "bold"),
    ]
    parts += [op_text(op, outcome) for op in clients[-OPS_SHOWN_MAX:]]
    if len(clients) > OPS_SHOWN_MAX:
        parts.append(Text(f"    (the last {OPS_SHOWN_MAX})", "dim"))
    if not shrunk.complete:
        parts.append(Text(f"stopped after {shrunk.runs} runs: a smaller one may exist", "yellow"))
    return Group(*parts)


def planned_view(config: SimConfig) -> RenderableType:
    """Render the faults that a simulation's configuration schedules. The table names no targets, because a
    fault's target is chosen only when the fault starts."""
    table = Table(box=None, padding=(0, 2, 0, 2), header_style="dim")
    for name in ("at", "lasts", "pick", "amount"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("planned")
    for fault in config.faults:
        table.add_row(
            f"{fault.at_us / 1000:,.0f} ms",
            f"{fault.duration_us / 1000:,.0f} ms",
            f"{fault.pick:.3f}",
            f"{fault.amount:.3f}",
            fault.kind,
        )
    return table if config.faults else Text("    none", "dim")
