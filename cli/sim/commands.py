"""`azimuth sim`: run a seed in the simulator, sweep many seeds, shrink a failing run, and check determinism.

All wall clock times are measured in these commands, because the simulator has no real clock. The exit code
(cli/main.py) is 0 if every guarantee held, 1 if one was violated, and 130 after Ctrl-C.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
from rich.console import Console
from rich.text import Text

from azimuth.cli.options import GivenPath, json_option
from azimuth.cli.output import make_console, print_json, stderr_console
from azimuth.cli.sim.shrink import shrink
from azimuth.cli.sim.sweep import determinism, sweep
from azimuth.cli.testing.run_options import (
    EXIT_FAILED,
    SCENARIO_SEED,
    called,
    check_writable,
    history_option,
    repeat,
    replicas_option,
    scenario_option,
    seed_type,
    shards_option,
    spinner,
    subjects_option,
)
from azimuth.cli.testing.scenario import find, load, reference_to
from azimuth.cluster.errors import one_line
from azimuth.cluster.scenario.schema import NO_OVERRIDE, Scenario, SizeOverride
from azimuth.cluster.system.text_files import read_text

if TYPE_CHECKING:
    from azimuth.cluster.sim.kernel.config import SimConfig
    from azimuth.cluster.sim.kernel.trace import Sink
    from azimuth.cluster.sim.outcome import Outcome

REPLAY_BYTES_MAX: Final = 4 << 20


@click.group("sim")
def sim_group() -> None:
    """Run the cluster in a simulator, where a seed repeats every run exactly.

    The nodes are the real code. Network, disks, clocks and engines are simulated, and fail as the seed says.
    All that clients see is checked.

    \b
    Examples:
        azimuth sim run --seed 42
        azimuth sim sweep --seeds 0..10000
        azimuth sim shrink --seed 42
        azimuth sim run --scenario az_loss --subject azimuth --subject async
    """


for command in (sweep, shrink, determinism):
    sim_group.add_command(command)


# -- run ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RunChoice:
    """The simulation to run, and the command line options that select it."""

    seed: int
    scenario: Scenario | None = None
    config: SimConfig | None = None  # set for a replay
    options: tuple[str, ...] = ()
    file: Path | None = None  # the scenario or replay file, which is the last of `options`
    subject: str = "azimuth"  # simulated unless --subject is given

    def drawn(self) -> SimConfig:
        if self.config is not None:
            return self.config
        if self.scenario is not None:
            from azimuth.cluster.sim.scenario_run import config_of

            return config_of(self.scenario, self.seed)
        from azimuth.cluster.sim.faults.swarm import draw_config

        return draw_config(self.seed)

    def run(self, subject: str, sink: Sink | None) -> Outcome:
        from azimuth.cluster.sim.sweep import run_config, run_seed

        if self.config is not None:
            return run_config(self.config, subject=subject, sink=sink)
        return run_seed(self.seed, subject=subject, scenario=self.scenario, sink=sink)

    def title(self) -> str:
        return f"seed {self.seed}" if self.scenario is None else f"{self.scenario.name}, seed {self.seed}"

    def repeat(self, subjects: Sequence[str]) -> str:
        return repeat(self.options, subjects, self.subject)

    def repeat_anywhere(self, subject: str) -> str:
        """Return the command that repeats the run from any directory, or "" if its file was a pipe."""
        if self.file is None:
            return self.repeat([subject])
        options = (*self.options[:-1], reference_to(self.file))
        return repeat(options, [subject], self.subject) if self.file.is_file() else ""


@dataclass(frozen=True, slots=True)
class Done:
    outcome: Outcome
    wall_s: float


@sim_group.command()
@click.argument("name", metavar="[SCENARIO]", required=False)
@click.option("--seed", type=seed_type, help="The seed of the run.  [default with a scenario: 1]")
@scenario_option
@shards_option
@replicas_option
@click.option(
    "--replay",
    type=GivenPath(dir_okay=False),
    help="A file that `sim shrink --out` wrote, instead of a seed.",
)
@subjects_option
@click.option("--trace", is_flag=True, help="Print every event while it runs (with --json on stderr).")
@click.option(
    "--report",
    type=GivenPath(file_okay=False),
    metavar="DIR",
    help="Write a report to this directory: an HTML page and its JSON.",
)
@history_option
@json_option
@click.pass_context
def run(
    context: click.Context,
    name: str | None,
    seed: int | None,
    scenario: str | None,
    shards: int | None,
    replicas: int | None,
    replay: Path | None,
    subjects: tuple[str, ...],
    trace: bool,
    report: Path | None,
    history: Path | None,
    as_json: bool,
) -> None:
    """Run one seed, and report what happened and whether every guarantee held.

    SCENARIO is a name or a file, like --scenario. Times of faults and operations count from the moment when
    the workloads begin. With several subjects a table compares them. If azimuth is one of them, only its
    result decides the exit code, because the others guarantee less.

    \b
    Examples:
        azimuth sim run --seed 42
        azimuth sim run --seed 42 --trace | grep became_leader
        azimuth sim run --scenario az_loss --subject azimuth --subject async
        azimuth sim run --scenario az_loss --shards 16
        azimuth sim run --replay small.json
        azimuth sim run az_loss --report out
        azimuth sim run --seed 42 --json | jq .verdict
    """
    if name is not None and scenario is not None:
        raise click.UsageError("give the scenario once: as an argument, or with --scenario")
    wanted = read_wanted(seed, scenario if name is None else name, replay, SizeOverride(shards, replicas))
    chosen = tuple(dict.fromkeys(subjects)) or (wanted.subject,)
    if history is not None and len(chosen) > 1:
        raise click.UsageError("--history takes one run: give only one --subject")
    check_writable(history)
    console = stderr_console() if as_json else make_console()
    if not as_json:
        from azimuth.cli.sim.views import config_view

        console.print(config_view(wanted.title(), wanted.drawn()))
    done = {}
    for subject in chosen:
        if len(chosen) > 1 and not as_json:
            console.print(Text(f"\n{subject}", "bold"))
        done[subject] = run_one(wanted, subject, console if trace else None)
        if not as_json:
            print_done(console, done[subject], trace)
    if as_json:
        found = {subject: as_object(wanted, each) for subject, each in done.items()}
        print_json(found if len(chosen) > 1 else found[chosen[0]])
    else:
        print_end(console, wanted, chosen, done)
    if history is not None:
        from azimuth.cli.testing.scenario_run import write_history

        write_history(history, done[chosen[0]].outcome.observations)
    if report is not None:
        write_report(wanted, done, report, console)
    deciding = [done["azimuth"]] if "azimuth" in done else list(done.values())
    if not all(each.outcome.ok for each in deciding):
        context.exit(EXIT_FAILED)


def read_wanted(seed: int | None, scenario: str | None, replay: Path | None, size: SizeOverride) -> RunChoice:
    """Return the simulation that `--seed`, `--scenario` or `--replay` selects."""
    if size != NO_OVERRIDE and scenario is None:
        raise click.UsageError("--shards and --replicas change a scenario: give --scenario NAME too")
    if replay is not None:
        if seed is not None or scenario is not None:
            raise click.UsageError("--replay cannot be used with --seed or --scenario")
        config, subject = load_replay(replay)
        return RunChoice(
            config.seed, config=config, options=("--replay", str(replay)), file=replay, subject=subject
        )
    if scenario is not None:
        seed = SCENARIO_SEED if seed is None else seed
        path = find(scenario)
        return RunChoice(
            seed, load(path, size), options=(*size.arguments(), *called(seed, scenario)), file=path
        )
    if seed is None:
        raise click.UsageError("which run? Give --seed N, --scenario NAME or --replay FILE")
    return RunChoice(seed, options=called(seed, None))


def load_replay(path: Path) -> tuple[SimConfig, str]:
    from azimuth.cluster.sim.replay import load as parse

    return parse(read_text(path, REPLAY_BYTES_MAX, "replay file"), one_line(str(path)))


def run_one(wanted: RunChoice, subject: str, trace_to: Console | None) -> Done:
    """Run and time one simulation. If `trace_to` is given, every event is printed to it."""
    sink = None if trace_to is None else make_sink(trace_to)
    with spinner(f"{wanted.title()}, {subject}", shown=trace_to is None):
        began = time.perf_counter()
        outcome = wanted.run(subject, sink)
        return Done(outcome, time.perf_counter() - began)


def write_report(wanted: RunChoice, done: dict[str, Done], directory: Path, console: Console) -> None:
    from azimuth.cli.testing.scenario_run import make_report_directory, write_reports
    from azimuth.cluster.live.simulated import report_of

    rows = {name: report_of(each.outcome, wanted.repeat_anywhere(name)) for name, each in done.items()}
    if wanted.scenario is not None and wanted.file is not None and wanted.file.is_file():
        for row in rows.values():
            row["file"] = reference_to(wanted.file)
            row["size_options"] = wanted.scenario.size_override.arguments()
    name = "seed" if wanted.scenario is None else wanted.scenario.name
    make_report_directory(directory)
    page = write_reports(rows if len(rows) > 1 else next(iter(rows.values())), directory, name, wanted.seed)
    click.echo(f"report: {page}", err=console.stderr)


def make_sink(console: Console) -> Sink:
    """Return a callback that prints each simulator event to `console`. While the cluster boots, the printed
    times count from the start of the run. Afterwards they count from the start of the workloads."""
    from azimuth.cli.sim.views import trace_line

    origin = first = 1_000_000  # the simulated clock's initial value

    def sink(when: int, source: str, what: str) -> None:
        nonlocal origin
        if source == "phase" and what != "boot" and origin == first:
            origin = when
        console.print(trace_line(when - origin, source, what.rstrip()), soft_wrap=True, highlight=False)

    return sink


def print_done(console: Console, done: Done, trace: bool) -> None:
    from azimuth.cli.sim.views import faults_view, outcome_view

    if not trace and done.outcome.faults:
        console.print(faults_view(done.outcome.faults))
    console.print(outcome_view(done.outcome, done.wall_s), highlight=False, soft_wrap=True)


def print_end(console: Console, wanted: RunChoice, subjects: Sequence[str], done: dict[str, Done]) -> None:
    from azimuth.cli.sim.views import subjects_table

    if len(done) > 1:
        console.print(Text(""))
        console.print(subjects_table([each.outcome for each in done.values()]))
    click.echo(f"again: {wanted.repeat(subjects)}")


def as_object(wanted: RunChoice, done: Done) -> dict[str, Any]:
    from azimuth.cli.sim.views import op_json
    from azimuth.cluster.sim.outcome import as_json

    outcome = done.outcome
    return {
        **as_json(outcome),
        "wall_s": round(done.wall_s, 3),
        "proof": [op_json(op, outcome.work_began_us) for op in outcome.proof],
        "pending": outcome.pending,
        "repeat": wanted.repeat((outcome.subject,)),
    }
