"""`azimuth scenario run` and `azimuth chaos`: run scenarios on real processes or in the simulator.

The runners are imported inside functions, so that other commands start quickly.
"""

import json
import secrets
import shlex
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from math import ceil
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
from rich.progress import BarColumn, Progress, TimeElapsedColumn

from azimuth.cli.options import GivenPath, json_option
from azimuth.cli.output import make_console, print_json, stderr_console, text_column
from azimuth.cli.testing.app_options import AppSettings, app_options
from azimuth.cli.testing.run_options import (
    SCENARIO_SEED,
    NumberRange,
    history_option,
    placement_problem,
    replicas_option,
    seed_type,
    shards_option,
    write_lines,
)
from azimuth.cli.testing.scenario import EXIT_FAILED, find, known_files, load, reference_to, scenario_group
from azimuth.cluster.errors import AzimuthError, ConfigError, one_line
from azimuth.cluster.scenario.result.verdict import loss_text, stale_text
from azimuth.cluster.scenario.schema import PRELOAD_KEYS_MAX, Scenario, SizeOverride

if TYPE_CHECKING:
    from azimuth.cluster.live.scenario_run import LiveRun, View
    from azimuth.cluster.scenario.result.observations import Observations
    from azimuth.cluster.system.config import Durability

CHAOS_MINUTES_MAX: Final = 15  # maximum per cluster and checked history
CHAOS_KEYS: Final = 200_000
# Time series and details go into the report only. `--json` prints the verdict.
LEFT_TO_REPORT: Final = frozenset(
    {
        "timeline",
        "events",
        "primaries",
        "story",
        "in_doubt_at_ms",
        "lost_at_ms",
        "digests",
        "cluster",
        "steps",
        "size_options",
    }
)


@dataclass(frozen=True, slots=True)
class RunSettings:
    """The options of `azimuth scenario run` that are the same for all scenarios and seeds."""

    on: str = "live"
    compare: str | None = None
    report: Path | None = None
    netns: bool = False
    quiet: bool = False  # print no progress or summary
    ports: range | None = None  # the range of the nodes' client ports; None for any
    history: Path | None = None
    no_scaling: bool = False
    app: AppSettings = field(default_factory=AppSettings)
    operations: bool = False  # `azimuth chaos --operations`


def parse_ports(context: click.Context, option: click.Parameter, value: str | None) -> range | None:
    if value is None:
        return None
    from azimuth.cluster.control.local.port_range import parse_port_range

    try:
        return parse_port_range(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


netns_option = click.option(
    "--netns", is_flag=True, help="Put each AZ into a network namespace, and really cut links (Linux, root)."
)
report_option = click.option(
    "--report",
    type=GivenPath(file_okay=False),
    metavar="DIR",
    help="Write a report to this directory: NAME.html, NAME.json and the logs.",
)


@scenario_group.command()
@click.argument("names", metavar="[NAME_OR_PATH]...", nargs=-1)
@click.option(
    "--all", "everything", is_flag=True, help="Run every scenario that `azimuth scenario list` shows."
)
@click.option(
    "--on",
    type=click.Choice(["live", "sim"]),
    default="live",
    show_default=True,
    help="Use real processes, or the simulator.",
)
@click.option(
    "--seed",
    type=seed_type,
    default=SCENARIO_SEED,
    show_default=True,
    help="The seed for all random choices of the run.",
)
@click.option(
    "--compare",
    type=click.Choice(["async"]),
    help="Also run the scenario on asynchronous replication, and compare.",
)
@shards_option
@replicas_option
@app_options
@report_option
@click.option(
    "--junit", type=GivenPath(dir_okay=False), metavar="FILE", help="Write the results as JUnit XML, for CI."
)
@history_option
@netns_option
@click.option(
    "--no-scaling",
    is_flag=True,
    help="Keep the nodes' timeouts and the file's limits as they are, even on a slow machine. Use it in CI.",
)
@click.option(
    "--times",
    type=click.IntRange(1, 10_000),
    default=1,
    show_default=True,
    help="Run each scenario this many times, each time with the next seed.",
)
@click.option(
    "--jobs",
    type=click.IntRange(1, 32),
    default=1,
    show_default=True,
    help="Number of parallel runs. Each needs most of a processor.",
)
@click.option(
    "--ports", metavar="FIRST-LAST", callback=parse_ports, hidden=True
)  # see cli/testing/scenario_pool.py
@json_option
@click.pass_context
def run(
    context: click.Context, /, names: tuple[str, ...], everything: bool, on: str, seed: int,
    compare: str | None, report: Path | None, junit: Path | None, history: Path | None, netns: bool,
    times: int, jobs: int, ports: range | None, as_json: bool, shards: int | None, replicas: int | None,
    no_scaling: bool, **app_values: Any,
) -> None:  # fmt: skip
    """Run scenarios: break a cluster as the files say, and check what its clients saw.

    Each run starts its own nodes, Valkeys and clients on 127.0.0.1, and removes them at the end. A step that
    is impossible on real processes is refused before anything starts. The exit code is 0 only if every
    run has held; it is 1 if one is broken or not verified.

    With --app, the faults begin once your program reads or writes data. The run is not verified unless the
    program also does so during the faults.

    \b
    Examples:
        azimuth scenario run az_loss
        azimuth scenario run az_loss --app 'node app.js' --check 'node verify.js' --junit junit.xml
        azimuth scenario run scenarios/az_loss.toml --on sim --seed 7
        azimuth scenario run az_loss --on sim --shards 16 --replicas 1
        azimuth scenario run az_loss --compare async --report out/
        azimuth scenario run --all --json
        azimuth scenario run --all --times 20 --jobs 2
    """
    if everything == bool(names):
        raise click.UsageError("name scenarios, or give --all")
    app = AppSettings(**app_values)
    app.validate(on=on, compare=compare, netns=netns)
    for output in filter(None, (junit, history)):  # fail early, and leave no result of an earlier run
        make_report_directory(output.parent, "--junit" if output is junit else "--history")
        write_lines(output, [])
    paths = known_files() if everything else [find(name) for name in names]
    if everything:
        paths = [path for path in paths if suits_options(load(path), app, shards)]
    if not paths:
        raise ConfigError("--all found no scenario: there is no *.toml file in ./scenarios")
    if history is not None and (compare or len(paths) * times > 1):
        raise click.UsageError("--history takes one run: give one scenario, without --times and --compare")
    app = app.with_checked_modules()
    if app.plain and shards not in (None, 1):
        raise click.UsageError("--plain has one shard: leave out --shards")
    size = SizeOverride(shards, replicas)
    scenarios = [(path, app.applied_to(load(path, size))) for path in paths]
    if on == "sim":
        refuse_live_options(
            paths[0], range(seed, seed + times), size, compare=compare, netns=netns, jobs=jobs
        )
    else:
        check_all(scenarios, netns=netns, compare=compare)
    make_report_directory(report)
    how = RunSettings(on, compare, report, netns, as_json, ports, history, no_scaling, app)
    runs = [Run(path, scenario, each) for path, scenario in scenarios for each in range(seed, seed + times)]
    try:
        if len(runs) == 1:
            rows = [run_one(runs[0], how)]
        else:
            rows = run_together(runs, how, jobs) if jobs > 1 else run_in_turn(runs, how)
    except AzimuthError as error:
        write_junit(junit, [runs[0].error_row(how, str(error))])
        raise
    write_junit(junit, rows)
    ok = all(is_ok(row) for row in rows)
    print_totals(rows, ok, as_json)
    if not ok:
        context.exit(EXIT_FAILED)


def suits_options(scenario: Scenario, app: AppSettings, shards: int | None) -> bool:
    """Return whether `--all` includes `scenario`, and print the reason if it does not."""
    if scenario.setup.plain and shards not in (None, 1):
        reason = "a plain cluster has one shard"
    elif not app.suits_program(scenario):
        reason = f"with --app it needs {' '.join(f'--{name}' for name in scenario.client_features)}"
    else:
        return True
    click.echo(f"{scenario.name} is left out: {reason}", err=True)
    return False


def refuse_live_options(
    path: Path, seeds: range, size: SizeOverride, *, compare: str | None, netns: bool, jobs: int
) -> None:
    """Raise UsageError, with the `azimuth sim` command to use instead, if an option needs real processes."""
    if netns or compare:
        words = ["azimuth", "sim", "run", "--scenario", reference_to(path), "--seed", str(seeds.start)]
        words += size.arguments()
        words += ["--subject", "azimuth", "--subject", compare] if compare else []
        raise click.UsageError(
            f"--netns and --compare are for --on live; in the simulator, run `{shlex.join(words)}`"
        )
    if jobs > 1 and size.arguments():  # a sweep takes its size from the file
        raise click.UsageError("--jobs is for --on live; leave it out")
    if jobs > 1:
        words = ["azimuth", "sim", "sweep", "--scenario", reference_to(path)]
        words += ["--seeds", f"{seeds.start}..{seeds.stop}", "--jobs", str(jobs)]
        raise click.UsageError(f"--jobs is for --on live; in the simulator, run `{shlex.join(words)}`")


def write_junit(path: Path | None, rows: Sequence[dict[str, Any]]) -> None:
    if path is not None:
        from azimuth.cli.testing.junit import junit_xml

        write_lines(path, [junit_xml(result for row in rows for result in results_of(row))])


@dataclass(frozen=True, slots=True)
class Run:
    path: Path
    scenario: Scenario
    seed: int

    def failed(self, how: RunSettings, error: str) -> dict[str, Any]:
        """Print `error`, and return the JSON result that marks this scenario run as failed."""
        click.echo(f"{self.scenario.name}, seed {self.seed}: {one_line(error)}", err=True)
        return self.error_row(how, error)

    def error_row(self, how: RunSettings, error: str) -> dict[str, Any]:
        return {"scenario": self.scenario.name, "on": how.on, "seed": self.seed, "ok": False, "error": error}


def run_in_turn(runs: Sequence[Run], how: RunSettings) -> list[dict[str, Any]]:
    rows = []
    for each in runs:
        try:
            rows.append(run_one(each, how))
        except AzimuthError as error:
            rows.append(each.failed(how, str(error)))
    return rows


def run_together(runs: Sequence[Run], how: RunSettings, jobs: int) -> list[dict[str, Any]]:
    """Execute `runs` in `jobs` parallel processes, printing a line as each ends. Returns the results in the
    order of `runs`."""
    from azimuth.cli.testing.scenario_pool import LivePool

    rows: dict[int, dict[str, Any]] = {}
    with LivePool(min(jobs, len(runs))) as pool:
        for number, found in pool.run([arguments_for(each, how) for each in runs]):
            row = found if isinstance(found, dict) else runs[number].failed(how, found)
            rows[number] = row
            if "error" in row:
                continue
            for result in results_of(row):
                # With --json, print failures now: the JSON may take hours
                if not (how.quiet and result["ok"]):
                    click.echo(f"{len(rows)}/{len(runs)}  {in_one_line(result)}", err=how.quiet)
    return [rows[number] for number in range(len(runs))]


def arguments_for(each: Run, how: RunSettings) -> list[str]:
    """Build the command line arguments for a child `azimuth scenario run` process that runs one scenario with
    one seed."""
    words = [reference_to(each.path), "--on", how.on, "--seed", str(each.seed)]
    words += each.scenario.size_override.arguments()
    words += ["--compare", how.compare] if how.compare is not None else []
    words += ["--netns"] if how.netns else []
    words += ["--no-scaling"] if how.no_scaling else []
    words += how.app.arguments()
    words += ["--report", str(how.report)] if how.report is not None else []
    return words


def print_totals(rows: Sequence[dict[str, Any]], ok: bool, as_json: bool) -> None:
    from azimuth.cluster.live.report.totals import totals, totals_table

    if as_json:
        shown = [brief(row) for row in rows]
        print_json(shown[0] if len(shown) == 1 else {"ok": ok, "totals": totals(rows), "runs": shown})
    elif len(rows) > 1:
        make_console().print("", totals_table(totals(rows)))
        if not ok:
            failed = sum(not is_ok(row) for row in rows)
            click.echo(f"{failed} of {len(rows)} runs did not meet the expectations of their file", err=True)


def check_all(scenarios: Sequence[tuple[Path, Scenario]], *, netns: bool, compare: str | None) -> None:
    """Raise ConfigError if any scenario cannot run with these options, so that this is known before a cluster
    starts."""
    from azimuth.cluster.live.harness.cluster import fault_tools_for

    for _, scenario in scenarios:
        fault_tools_for(scenario, durability="journal", netns=netns)
        if problem := placement_problem(scenario):
            raise ConfigError(f"{scenario.name}: {problem}")
        if compare is not None:
            fault_tools_for(scenario, durability="async", netns=netns)


def make_report_directory(report: Path | None, option: str = "--report") -> None:
    if report is not None:
        try:
            report.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"{option} {one_line(str(report))}: {error.strerror}") from None


def run_one(each: Run, how: RunSettings) -> dict[str, Any]:
    """Run one scenario with one seed, print a summary, and return the result as a JSON object. With
    `--compare`, the object has two results, under "azimuth" and "async"."""
    scenario, seed = each.scenario, each.seed
    if how.no_scaling:
        scenario = replace(scenario, states_timeouts=True)
    if how.on == "sim":
        row = run_in_simulator(scenario, seed, how)
    elif how.compare is None:
        row = run_live(scenario, seed, "journal", how)
    else:
        row = {
            "azimuth": run_live(scenario, seed, "journal", how),
            "async": run_live(scenario, seed, "async", how),
        }
    command = shlex.join(["azimuth", "scenario", "run", *arguments_for(each, replace(how, report=None))])
    is_repeatable = each.path.is_file()  # a pipe cannot be read again
    for result in results_of(row):
        result["command"] = command if is_repeatable else None
        result["file"] = reference_to(each.path) if is_repeatable else None
        result["size_options"] = scenario.size_override.arguments()
    if how.report is not None:
        write_reports(row, how.report, scenario.name, seed)
    if not how.quiet:
        show(row)
    return row


def run_in_simulator(scenario: Scenario, seed: int, how: RunSettings) -> dict[str, Any]:
    from azimuth.cluster.live.simulated import report_of
    from azimuth.cluster.sim.sweep import run_seed

    outcome = run_seed(seed, scenario=scenario)
    write_history(how.history, outcome.observations)
    return report_of(outcome)


def write_history(path: Path | None, run: Observations) -> None:
    if path is not None:
        from azimuth.cluster.scenario.workloads.jepsen import jepsen_lines

        write_lines(path, jepsen_lines(run.history, run.steps))


def run_live(scenario: Scenario, seed: int, durability: Durability, how: RunSettings) -> dict[str, Any]:
    from azimuth.cluster.live.app.application import UserApplication
    from azimuth.cluster.live.operations_chaos.run import OperationsRun
    from azimuth.cluster.live.scenario_run import LiveRun

    subject = "" if durability == "journal" else f"-{durability}"
    name = f"{stem(scenario.name, seed)}{subject}-logs"
    passing = how.report is None
    # The directory is created at the end of the run.
    aside = Path(tempfile.gettempdir()) / f"azimuth-{name}-{secrets.token_hex(4)}"
    keep = aside if how.report is None else how.report / name
    app = how.app
    application = (
        None
        if app.app is None
        else UserApplication(app.app, app.check, app.timeout_s, router=app.router, access=app.access)
    )
    live = (OperationsRun if how.operations else LiveRun)(
        scenario, seed=seed, durability=durability, netns=how.netns, keep=keep, ports=how.ports or (),
        application=application,
    )  # fmt: skip
    title = scenario.name if durability == "journal" else f"{scenario.name} ({durability})"
    try:
        with watching(live, title, how.quiet):
            record = live.run()
        write_history(how.history, record)
        result = record.as_json()
        passing = passing and bool(result["ok"])
        result["logs"] = None if passing else str(keep)
        return result
    except AzimuthError:
        passing = False
        click.echo(f"the logs of clients and nodes are in {keep}", err=True)
        raise
    finally:
        if passing:  # the run passed and no report was requested
            shutil.rmtree(keep, ignore_errors=True)


@contextmanager
def watching(live: LiveRun, title: str, quiet: bool) -> Iterator[None]:
    """Show the progress of a running scenario on stderr during the `with` block.

    Prints a line per event. On a terminal it also shows a progress bar.
    """
    console = stderr_console()
    printed = 0

    def print_new_events(view: View) -> None:
        nonlocal printed
        fresh = view.events[printed:]
        printed += len(fresh)
        for when, text in fresh:
            console.print(f"{when:6.1f} s  {text}", style="dim", highlight=False, soft_wrap=True)

    if quiet:
        yield
        return
    if not console.is_terminal:
        live.on_change.add(print_new_events)
        yield
        return
    description_column, counts = text_column("{task.description}"), text_column("{task.fields[counts]}")
    columns = (description_column, BarColumn(), counts, TimeElapsedColumn())
    with Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task(title, total=1.0, counts="")

        def show_view(view: View) -> None:
            print_new_events(view)
            so_far = f"{view.acked:,} acknowledged, {view.in_doubt} in doubt"
            bar.update(task, completed=view.fraction, description=f"{title}: {view.phase}", counts=so_far)

        live.on_change.add(show_view)
        yield


# -- results -----------------------------------------------------------------------------------------------


def results_of(row: dict[str, Any]) -> list[dict[str, Any]]:
    return [row[key] for key in ("azimuth", "async") if key in row] or [row]


def is_ok(row: dict[str, Any]) -> bool:
    return all(each["ok"] for each in results_of(row))


def brief(row: dict[str, Any]) -> dict[str, Any]:
    if "azimuth" in row:
        return {name: brief(each) for name, each in row.items()}
    return {key: value for key, value in row.items() if key not in LEFT_TO_REPORT}


def stem(name: str, seed: int) -> str:
    return name if seed == SCENARIO_SEED else f"{name}-{seed}"


def write_reports(row: dict[str, Any], directory: Path, name: str, seed: int) -> Path:
    """Write the JSON and HTML reports of a run to `directory`, and return the path of the HTML page."""
    from azimuth.cluster.live.report.page import write_report

    page = directory / f"{stem(name, seed)}.html"
    for each in results_of(row):
        each["report"] = str(page)
    try:
        page.with_suffix(".json").write_text(
            json.dumps(row, ensure_ascii=False, indent=1) + "\n", encoding="utf-8"
        )
        write_report(row, page)
    except OSError as error:
        raise AzimuthError(f"--report {one_line(str(directory))}: {error.strerror}") from None
    return page


def in_one_line(result: dict[str, Any]) -> str:
    """Return the line for one of several parallel runs, with its reason, scaled limits and late steps."""
    from azimuth.cluster.live.report.text import reason_of, run_deviations

    subject = f" ({result['subject']})" if result.get("subject", "azimuth") != "azimuth" else ""
    gap = result["write_gap_ms"]["max"]
    longest = "" if gap is None else f", longest write gap {gap:,.0f} ms"
    factor = (result.get("timeouts") or {}).get("scaled_by", 1)
    scaled = "" if factor == 1 else f"; election timeouts scaled by {factor:g} for this slow machine"
    verdict = result["result"].replace("_", " ")
    if subject:
        verdict += ", as expected" if result["ok"] else ", NOT as expected"
    if reason := reason_of(result):
        verdict += f": {reason}"
    scaled += "".join(f"; {line.removesuffix('.')}" for line in run_deviations(result))
    loss = loss_text(result["lost"], result["checked_writes"], result["acked_writes"])
    stale = stale_text(result["stale_reads"], result["checked_ops"])
    return (
        f"{result['scenario']}{subject}, seed {result['seed']}: {verdict}; {result['acked']:,} acknowledged, "
        f"{result['in_doubt']} in doubt, {loss}, {stale}{longest}{scaled}"
    )


def show(row: dict[str, Any]) -> None:
    from azimuth.cluster.live.report.summary import summary

    make_console().print(summary(row), crop=False)
    for each in results_of(row):
        if not each["ok"] and each.get("logs"):
            click.echo(f"The logs of its operations and nodes are in {each['logs']}")


@click.command()
@click.option(
    "--minutes",
    type=NumberRange(min=0.2, max=60 * 24),
    default=10.0,
    show_default=True,
    help="How long.",
)
@click.option(
    "--seed", type=seed_type, default=SCENARIO_SEED, show_default=True, help="Decides faults and targets."
)
@click.option("--operations", is_flag=True, help="Also run operators' commands, on a cluster with data.")
@click.option(
    "--keys",
    type=click.IntRange(1, PRELOAD_KEYS_MAX),
    help=f"With --operations: how many keys are loaded and compared.  [default: {CHAOS_KEYS}]",
)
@report_option
@netns_option
@json_option
@click.pass_context
def chaos(
    context: click.Context, minutes: float, seed: int, report: Path | None, netns: bool, as_json: bool,
    operations: bool, keys: int | None,
) -> None:  # fmt: skip
    """Break a real cluster at random, then check that nothing was lost.

    The seed decides the faults: killed and paused processes, cut, slow and lossy links, full, slow and lost
    disks, jumping clocks, dead and slow engines, power cuts. It also decides whether the cluster has users
    and TLS, and whether it is a plain one: four consecutive seeds cover all setups. At the end everything is
    repaired, every key is read, and all operations of all clients are checked. More than 15 minutes are split
    over several clusters.

    With --operations, the commands that change slots, shards, replicas, nodes, users and functions run during
    the faults. Some are killed, run at once, or use an outdated directory. Each must reach its goal, at the
    latest when it is repeated after the faults, and all keys are compared after each step.

    \b
    Examples:
        azimuth chaos --minutes 10 --seed 7
        azimuth chaos --minutes 60 --seed 1 --report out/
        azimuth chaos --operations --minutes 30
    """
    from azimuth.cluster.live.chaos import draw_chaos
    from azimuth.cluster.live.operations_chaos.run import operations_scenario

    if operations and netns:
        raise click.UsageError("--operations adds nodes, which --netns does not support: leave one out")
    if keys is not None and not operations:
        raise click.UsageError("--keys needs --operations")
    how = RunSettings(report=report, netns=netns, quiet=as_json, operations=operations)
    options = ["--netns"] * netns + ["--operations"] * operations + (["--keys", str(keys)] if keys else [])
    make_report_directory(report)
    parts = ceil(minutes / CHAOS_MINUTES_MAX)
    rows = []
    for each in range(seed, seed + parts):
        duration_ms = round(minutes / parts * 60_000)
        if operations:
            scenario = operations_scenario(each, duration_ms, keys or CHAOS_KEYS)
        else:
            scenario = draw_chaos(each, duration_ms, netns=netns)
        row = run_live(scenario, each, "journal", how)
        words = [
            "azimuth",
            "chaos",
            "--minutes",
            str(minutes / parts).removesuffix(".0"),
            "--seed",
            str(each),
        ]
        row["command"] = shlex.join([*words, *options])
        if report is not None:
            write_reports(row, report, "chaos", each)
        if not as_json:
            show(row)
        rows.append(row)
    ok = all(row["ok"] for row in rows)
    print_totals(rows, ok, as_json)
    if not ok:
        context.exit(EXIT_FAILED)
