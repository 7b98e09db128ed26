"""`azimuth scenario`: finds, lists, shows and checks scenario files.

A scenario is selected by path or by name. Names are looked up in `./scenarios`, and then among the bundled
scenarios (the package `azimuth.scenarios`). Files are read here because `azimuth.cluster.sim` does no I/O.

Errors are reported as in cli/main.py, except that `check` prints each file's error as `FILE:LINE: …`, so that
an editor can jump to it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final

import click
from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from azimuth.cli.options import json_option
from azimuth.cli.output import make_console, print_json, two_columns
from azimuth.cli.testing.run_options import placement_problem
from azimuth.cluster.errors import ConfigError, counted, one_line, shown
from azimuth.cluster.scenario.parser import parse_scenario
from azimuth.cluster.scenario.schema import (
    ACTIONS,
    NO_OVERRIDE,
    Expect,
    Scenario,
    SizeOverride,
    Step,
    times_of,
)
from azimuth.cluster.system.text_files import read_text

BESIDE_PACKAGE: Final = Path(__file__).resolve().parents[2] / "scenarios"
FILE_BYTES_MAX: Final = 64 << 10  # the largest bundled scenario has 4 kB
BAR_CELLS: Final = 36
EXIT_FAILED: Final = 1
RUNS_ON: Final = "simulator, processes"  # every action is possible on both


# -- files -------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Found:
    """A scenario file with its parsed contents, or with the error that prevented parsing."""

    path: Path
    scenario: Scenario | None
    error: str = ""


def folders() -> list[Path]:
    """Return the directories in which scenario names are looked up, in search order."""
    return [folder for folder in (Path("scenarios"), BESIDE_PACKAGE) if folder.is_dir()]


def known_files() -> list[Path]:
    """Return the paths of all scenario files that can be selected by name, sorted by name. If two directories
    have a file of the same name, the directory that is searched first wins."""
    found: dict[str, Path] = {}
    for folder in folders():
        for path in sorted(folder.glob("*.toml")):
            found.setdefault(path.stem, path)
    return [found[name] for name in sorted(found)]


def find(name_or_path: str) -> Path:
    """Return the scenario file for a name or path. Raises ConfigError if there is none."""
    path = Path(name_or_path)
    try:
        if path.exists() and not path.is_dir():
            return path
    except OSError, ValueError:  # too long, or with a NUL
        pass
    for known in known_files():
        if name_or_path in (known.stem, known.name):
            return known
    if path.suffix or path.name != name_or_path:
        raise ConfigError(f"{one_line(name_or_path)}: no such file")
    names = ", ".join(known.stem for known in known_files())
    hint = f"there are {names}" if names else "there is no *.toml file in ./scenarios; give a path"
    raise ConfigError(f"no scenario {shown(name_or_path)}; {hint}")


def reference_to(path: Path) -> str:
    """Return the argument that selects the scenario file `path` from any directory: the name of a bundled
    scenario, and otherwise the absolute path."""
    bundled = BESIDE_PACKAGE / path.name
    if path.is_file() and bundled.is_file() and path.samefile(bundled) and find(path.stem).samefile(path):
        return path.stem
    return str(path.absolute())


def read_scenario_text(path: Path) -> str:
    """Return the text of a scenario file. Raises ConfigError if it is unreadable, too large or not text."""
    return read_text(path, FILE_BYTES_MAX, "scenario")


def load(path: Path, size: SizeOverride = NO_OVERRIDE) -> Scenario:
    """Read and parse a scenario file. Raises ConfigError, with one line that starts with the path, if it is
    invalid, or if its steps do not fit a cluster of the given `size`."""
    text = read_scenario_text(path)
    try:
        return parse_scenario(text, str(path), size)
    except ConfigError as error:
        if size == NO_OVERRIDE:
            raise
        raise ConfigError(f"{error} (with {' '.join(size.arguments())})") from None


def load_all(paths: Sequence[Path]) -> list[Found]:
    found = []
    for path in paths:
        try:
            found.append(Found(path, load(path)))
        except ConfigError as error:
            found.append(Found(path, None, str(error)))
    return found


# -- commands ----------------------------------------------------------------------------------------------


@click.group("scenario")
def scenario_group() -> None:
    """Run scenarios: files that say what breaks when, and what must hold.

    \b
    Examples:
        azimuth scenario list
        azimuth scenario show az_loss
        azimuth scenario check my/scenario.toml
    """


@scenario_group.command("list")
@json_option
@click.pass_context
def list_scenarios(context: click.Context, as_json: bool) -> None:
    """List the scenarios that you can call by name.

    \b
    Examples:
        azimuth scenario list
        azimuth scenario list --json | jq -r '.scenarios[].name'
    """
    found = load_all(known_files())
    if not found:
        raise click.ClickException("there is no *.toml file in ./scenarios")
    if as_json:
        print_json({"scenarios": [summary(each.path, each.scenario) for each in found if each.scenario]})
    else:
        make_console().print(list_table([each.scenario for each in found if each.scenario]))
    end_with_errors(context, found)


@scenario_group.command()
@click.argument("name_or_path", metavar="NAME_OR_PATH")
def show(name_or_path: str) -> None:
    """Show what a scenario does, step by step, and what it expects.

    \b
    Examples:
        azimuth scenario show az_loss
        azimuth scenario show my/scenario.toml
    """
    make_console().print(scenario_view(load(find(name_or_path))))


@scenario_group.command()
@click.argument("files", metavar="FILE...", nargs=-1, required=True)
@json_option
@click.pass_context
def check(context: click.Context, files: tuple[str, ...], as_json: bool) -> None:
    """Check scenario files without running them.

    \b
    Examples:
        azimuth scenario check scenarios/*.toml
        azimuth scenario check my/scenario.toml --json
    """
    found = [check_one(name) for name in files]
    if as_json:
        rows = [{"file": str(each.path), "ok": not each.error, "error": each.error or None} for each in found]
        print_json({"ok": not any(each.error for each in found), "files": rows})
    else:
        for each in found:
            if each.scenario is not None:
                click.echo(f"{one_line(str(each.path))}: ok, {in_short(each.scenario)}")
    for each in found:
        if each.scenario is not None and (problem := placement_problem(each.scenario)):
            click.echo(f"{one_line(str(each.path))}: warning: {problem}", err=True)
    end_with_errors(context, found)


def check_one(name: str) -> Found:
    try:
        path = find(name)
    except ConfigError as error:
        return Found(Path(name), None, str(error))
    return load_all([path])[0]


def end_with_errors(context: click.Context, found: Sequence[Found]) -> None:
    """If any file has an error, print one line per error and exit with code 1."""
    errors = [each.error for each in found if each.error]
    for error in errors:
        click.echo(error, err=True)
    if errors:
        context.exit(EXIT_FAILED)


# -- formatting --------------------------------------------------------------------------------------------


def seconds(ms: int) -> str:
    return f"{ms / 1000:g} s" if ms >= 1000 else f"{ms} ms"


def in_short(scenario: Scenario) -> str:
    steps, workloads = len(scenario.steps), len(scenario.workloads)
    return f"{seconds(scenario.duration_ms)}, {counted(steps, 'step')}, {counted(workloads, 'workload')}"


def summary(path: Path, scenario: Scenario) -> dict[str, Any]:
    return {
        "name": scenario.name,
        "path": str(path),
        "title": scenario.title,
        "duration_ms": scenario.duration_ms,
        "steps": len(scenario.steps),
        "runs_live": True,
        "subjects": list(scenario.subjects),
    }


# -- views -------------------------------------------------------------------------------------------------


def list_table(scenarios: Sequence[Scenario]) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0))
    table.add_column("name", no_wrap=True, style="bold")
    table.add_column("title")
    table.add_column("time", justify="right", no_wrap=True)
    table.add_column("steps", justify="right", no_wrap=True)
    table.add_column("can run on", no_wrap=True)
    for each in scenarios:
        row = (each.name, Text(each.title), seconds(each.duration_ms), str(len(each.steps)), RUNS_ON)
        table.add_row(*row)
    return table


def scenario_view(scenario: Scenario) -> RenderableType:
    """Render a whole scenario: its story, cluster, timeline and expectations."""
    story = " ".join(scenario.story.split())
    return Group(
        Text.assemble((scenario.name, "bold"), "  ", scenario.title),
        Text(""),
        Padding(Text(story), (0, 0, 0, 2)),
        Text(""),
        facts(scenario),
        Text(""),
        timeline(scenario),
        Text(""),
        expectations(scenario),
    )


def facts(scenario: Scenario) -> Table:
    cluster, raft = scenario.cluster, scenario.raft
    nodes = len(cluster.topology().shards[0].nodes)
    table = two_columns()
    table.add_row(
        "cluster",
        f"{counted(cluster.shards, 'shard')} of {counted(nodes, 'node')} over {', '.join(cluster.azs)}; "
        f"reads by {cluster.read_mode}",
    )
    if features := scenario.client_features:
        options = [] if scenario.router is None else scenario.router.arguments()
        table.add_row("clients use", " ".join([", ".join(features), *options]))
    if cluster.regions:
        names = ", ".join(f"{region.name} ({', '.join(region.azs)})" for region in cluster.regions.each)
        preferred = f"; {cluster.regions.preferred} is preferred" if cluster.regions.preferred else ""
        table.add_row("regions", f"{names}{preferred}; round trip {cluster.round_trip_ms} ms")
    table.add_row(
        "raft",
        f"election timeout {raft.election_timeout_min_ms} to {raft.election_timeout_max_ms} ms, "
        f"heartbeat {raft.heartbeat_ms} ms, lease {raft.lease_ms} ms",
    )
    loads = [f"{each.kind} {each.ops_per_second}/s" for each in scenario.workloads]
    clients = sum(each.clients for each in scenario.workloads)
    table.add_row("workloads", f"{', '.join(loads)}; {counted(clients, 'client')}")
    if scenario.preload_keys:
        table.add_row("preloaded", counted(scenario.preload_keys, "key"))
    table.add_row("subjects", ", ".join(scenario.subjects))
    table.add_row("can run on", RUNS_ON)
    return table


def timeline(scenario: Scenario) -> Table:
    """Render a scenario's timeline as a table with one row per step. A step with a fixed start time gets a
    bar that shows its start and duration."""
    end = seconds(scenario.duration_ms)
    table = Table(box=None, padding=(0, 2, 0, 0))
    table.add_column("line", justify="right", style="dim", no_wrap=True)
    table.add_column("begins", no_wrap=True)
    table.add_column(f"0 s{end.rjust(BAR_CELLS - 3)}", no_wrap=True, style="red")
    table.add_column("what")
    for step in scenario.steps:
        text = Text.assemble((step.action, "bold"), f" {doing(step)}".rstrip())
        table.add_row(str(step.line), begins(step), bar(scenario, step), text)
    return table


def begins(step: Step) -> str:
    trigger = step.trigger
    if trigger.when is None:
        return seconds(trigger.at_ms or 0)
    return f"{trigger.when} + {seconds(trigger.after_ms)}" if trigger.after_ms else trigger.when


def doing(step: Step) -> str:
    """Describe a scenario step's target, options and timing in one line. The line is printed after the name
    of the step's action."""
    parts = [str(step.target)] if step.target is not None else []
    times: list[str] = []
    for key, option in ACTIONS[step.action].options.items():
        value = getattr(step.options, option.attribute or key)
        if option.attribute:
            parts.append(f"{key} {value}")
        elif value != option.default:
            parts.append(f"{key}={str(value).lower()}")
    if step.for_ms is not None:
        times.append(f"for {seconds(step.for_ms)}")
    if step.repeat > 1:
        times.append(f"{step.repeat} times")
    if step.every_ms:
        times.append(f"every {seconds(step.every_ms)}")
    return " ".join([*parts, ", ".join(times)])


def bar(scenario: Scenario, step: Step) -> str:
    """Draw a scenario step's timeline bar: `●` at the start of each repetition, and `━` for its duration.

    Returns "" if the step has no fixed start time.
    """
    if step.trigger.at_ms is None:
        return ""
    cells = [" "] * (BAR_CELLS + 1)
    begins_ms = [step.trigger.at_ms + i * step.every_ms for i in range(times_of(step, scenario.cluster))]
    for begin in begins_ms:
        first, last = (time * BAR_CELLS // scenario.duration_ms for time in (begin, begin + step.lasts_ms))
        cells[first : last + 1] = ["━"] * (last + 1 - first)
    for begin in begins_ms:
        cells[begin * BAR_CELLS // scenario.duration_ms] = "●"
    return "".join(cells).rstrip()


def expectations(scenario: Scenario) -> Table:
    table = two_columns()
    table.add_row("expected", "\n".join(expected(scenario.expect)))
    for each in scenario.expect.subjects:
        counts = ((each.lost_min, "lost write"), (each.stale_reads_min, "stale read"))
        least = [f"at least {counted(number, what)}" for number, what in counts if number]
        table.add_row(f"of {each.subject}", ", ".join(least) or "nothing in particular")
    return table


def expected(expect: Expect) -> list[str]:
    """Return a line with the guarantees that `expect` demands, and a line for each of its limits."""
    words = [
        f"at most {counted(expect.lost, 'lost write')}" if expect.lost else "no lost write",
        f"at most {counted(expect.stale_reads, 'stale read')}" if expect.stale_reads else "no stale read",
    ]
    words += ["linearizable"] if expect.linearizable else []
    words += ["replicas agree"] if expect.replicas_agree else []
    words += ["serves after the faults"] if expect.serves else []
    words += [] if expect.check_loss else ["no evidence about lost writes needed"]
    words += [] if expect.check_faults else ["no fault needed"]
    limits = [(each.name, getattr(expect, each.name)) for each in fields(expect)]
    return [", ".join(words)] + [
        f"{name} = {value}" for name, value in limits if name.endswith(("_min", "_max")) and value is not None
    ]
