"""`azimuth sim sweep` and `determinism`: many seeds in worker processes.

Runs happen in other processes (`cli/sim/pool.py`), so Ctrl-C ends a sweep at once whatever they are doing.
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn
from rich.text import Text

from azimuth.cli.options import GivenPath, json_option
from azimuth.cli.output import make_console, print_json, stderr_console, text_column
from azimuth.cli.testing.run_options import (
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    called,
    check_writable,
    counted,
    in_short,
    jobs_option,
    repeat,
    scenario_option,
    seeds_option,
    spinner,
    subject_option,
    subjects_option,
)
from azimuth.cli.testing.scenario import find, load
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.schema import Scenario
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.operators.meetings import never_met

if TYPE_CHECKING:
    from azimuth.cli.sim.coverage.measurement import Measurement
    from azimuth.cluster.sim.sweep import Summary


# -- sweep -------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Tally:
    """The running totals of `azimuth sim sweep`, which simulates many seeds."""

    asked: int
    seeds: int = 0
    virtual_us: int = 0
    acked: int = 0
    lost: int = 0
    failures: list[Summary] = field(default_factory=list)
    marks: Counter[str] = field(default_factory=Counter)  # the total of each mark that a seed has reached
    seeds_with_mark: Counter[str] = field(default_factory=Counter)
    began: float = field(default_factory=time.perf_counter)
    wall_s: float = 0.0
    cpu_s: float = 0.0  # CPU time of the workers, including start-up; known only after they exit

    def add(self, summary: Summary) -> None:
        self.seeds += 1
        self.virtual_us += summary.virtual_us
        self.acked += summary.acked
        self.lost += summary.lost
        self.marks.update(summary.marks)
        self.seeds_with_mark.update(summary.marks.keys())
        if not summary.ok:
            self.failures.append(summary)
            self.failures.sort(key=lambda failure: failure.seed)
        self.wall_s = time.perf_counter() - self.began

    @property
    def virtual_per_s(self) -> float:
        return self.virtual_us / 1e6 / self.wall_s if self.wall_s else 0.0

    @property
    def virtual_per_cpu_s(self) -> float:
        return self.virtual_us / 1e6 / self.cpu_s if self.cpu_s else 0.0

    @property
    def seeds_per_s(self) -> float:
        return self.seeds / self.wall_s if self.wall_s else 0.0


@click.command()
@seeds_option
@jobs_option
@scenario_option
@subjects_option
@click.option(
    "--keep-going/--first-failure",
    default=False,
    show_default="--first-failure",
    help="Continue after a failing seed, or stop at it.",
)
@click.option(
    "--failures-to",
    type=GivenPath(dir_okay=False),
    help="Append the command that repeats each failing seed to this file.",
)
@click.option(
    "--coverage",
    type=click.Choice(["c", "all"]),
    help="Report the line coverage of each C file, and the marks that no seed reached; needs gcc and gcov. "
    "With `all`, also that of each pure package, which needs coverage.py and is much slower.",
)
@json_option
@click.pass_context
def sweep(
    context: click.Context,
    seeds: Sequence[int],
    jobs: int | None,
    scenario: str | None,
    subjects: tuple[str, ...],
    keep_going: bool,
    failures_to: Path | None,
    coverage: str | None,
    as_json: bool,
) -> None:
    """Run many seeds and report those that violate a guarantee.

    Ctrl-C or SIGTERM stops the sweep at once and prints its progress. The exit code is 1 if any seed failed.

    \b
    Examples:
        azimuth sim sweep --seeds 0..10000
        azimuth sim sweep --seeds 0..300 --jobs 2 --json | jq '.failures[].repeat'
        azimuth sim sweep --seeds 0..1000 --keep-going --failures-to failing-seeds.txt
        azimuth sim sweep --seeds 0..500 --keep-going --coverage c
        azimuth sim sweep --seeds 0..50 --scenario az_loss --subject azimuth --subject async --keep-going
    """
    check_writable(failures_to)
    loaded = None if scenario is None else load(find(scenario))
    chosen = tuple(dict.fromkeys(subjects)) or ("azimuth",)
    measurement = None if coverage is None else start_measuring(context, coverage, chosen)
    console, results_json, tallies = make_console(), {}, []
    for subject in chosen:
        tally = Tally(asked=len(seeds))

        def call_again(summary: Summary, subject: str = subject) -> str:
            return repeat(called(summary.seed, scenario), (subject,))

        interrupted = 0  # the exit code, if a signal interrupts the sweep
        try:
            summaries = sweeping(seeds, jobs or os.cpu_count() or 1, subject, loaded, tally, measurement)
            with closing(summaries):
                for summary in summaries:
                    if not summary.ok and failures_to is not None:
                        keep_failure(failures_to, call_again(summary), summary.violations[0])
                    if not summary.ok and not keep_going:
                        break
        except KeyboardInterrupt:
            interrupted = EXIT_INTERRUPTED
        except SystemExit as ended:  # by SIGTERM or SIGHUP
            interrupted = int(ended.code or 0)
        results_json[subject] = tally_object(tally, call_again, interrupted > 0)
        tallies.append(tally)
        if not as_json:
            if len(chosen) > 1:
                console.print(Text(f"\n{subject}", "bold"))
            print_tally(console, tally, call_again, interrupted > 0)
            if subject == "azimuth" and tally.seeds:
                print_excuses(console, tally)
                print_never_met(console, tally)
        if measurement is not None:
            from azimuth.cli.sim.coverage.measurement import print_report

            results_json[subject]["coverage"] = measurement.report(tally.marks)
            if not as_json:
                print_report(console, results_json[subject]["coverage"])
        if interrupted:
            break
    if as_json:
        print_json(results_json[chosen[0]] if len(chosen) == 1 else results_json)
    deciding = [tallies[chosen.index("azimuth")]] if "azimuth" in results_json else tallies
    if interrupted or any(tally.failures for tally in deciding):
        context.exit(interrupted or EXIT_FAILED)


def start_measuring(context: click.Context, scope: str, subjects: Sequence[str]) -> Measurement:
    """Prepare a measurement of coverage, whose files are removed when the command ends."""
    if list(subjects) != ["azimuth"]:
        raise click.UsageError("--coverage measures only the subject azimuth: leave --subject out")
    from azimuth.cli.sim.coverage.measurement import measuring

    return context.with_resource(measuring(scope))


def sweeping(
    seeds: Sequence[int],
    jobs: int,
    subject: str,
    scenario: Scenario | None,
    tally: Tally,
    measurement: Measurement | None,
) -> Generator[Summary]:
    """Simulate `seeds` in worker processes, and yield the summary of each run.

    Also adds each summary to `tally` and shows a progress bar. Closing the generator kills the workers.
    """
    from azimuth.cli.sim.pool import Pool

    tasks = ((seed, subject, scenario) for seed in seeds)
    command = () if measurement is None else measurement.worker_command
    before_s = ended_workers_cpu_s()
    try:
        with Pool(min(jobs, len(seeds)), coverage_command=command) as pool, sweep_progress(tally) as show:
            for summary in pool.run(tasks):
                tally.add(summary)
                show(summary)
                yield summary
    finally:
        tally.cpu_s = ended_workers_cpu_s() - before_s


def ended_workers_cpu_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


@contextmanager
def sweep_progress(tally: Tally) -> Iterator[Callable[[Summary], None]]:
    """Yield a callback that reports each finished simulation of `azimuth sim sweep` on stderr.

    The callback prints the seed if the run failed. On a terminal it also updates a progress bar.
    """
    console = stderr_console()
    with Progress(
        text_column("sweeping"),
        BarColumn(),
        MofNCompleteColumn(),
        text_column("{task.fields[seeds]} seeds/s"),
        text_column("{task.fields[virtual]} virtual s/s"),
        text_column("{task.fields[failures]}"),
        TimeRemainingColumn(),
        console=console,
        disable=not console.is_terminal,
        transient=True,
        redirect_stdout=False,
    ) as bar:
        shown = bar.add_task("", total=tally.asked, seeds="–", virtual="–", failures="no failure")

        def show(summary: Summary) -> None:
            if not summary.ok:
                line = f"seed {summary.seed}: {in_short(summary.violations[0])}"
                console.print(Text(line, "red"), soft_wrap=True)
            bar.update(
                shown,
                completed=tally.seeds,
                seeds=f"{tally.seeds_per_s:.1f}",
                virtual=f"{tally.virtual_per_s:.0f}",
                failures=counted(len(tally.failures), "failure"),
            )

        yield show


def keep_failure(path: Path, command: str, violation: Violation) -> None:
    with path.open("a", encoding="utf-8") as file:
        file.write(f"{command}  # {in_short(violation)}\n")


def tally_object(tally: Tally, call_again: Callable[[Summary], str], interrupted: bool) -> dict[str, Any]:
    return {
        "seeds": tally.seeds,
        "asked": tally.asked,
        "failures": [
            {
                "seed": failure.seed,
                "violations": [asdict(violation) for violation in failure.violations],
                "repeat": call_again(failure),
            }
            for failure in tally.failures
        ],
        "virtual_s_per_s": round(tally.virtual_per_s, 1),
        "virtual_s_per_cpu_s": round(tally.virtual_per_cpu_s, 1),
        "virtual_s": round(tally.virtual_us / 1e6, 1),
        "wall_s": round(tally.wall_s, 3),
        "acked": tally.acked,
        "lost": tally.lost,
        "interrupted": interrupted,
        "forwarded_commands": tally.marks["command_forwarded"],
        "excused_failures": tally.marks["forwarder_failure_excused"],
        "seeds_with_operations": tally.seeds_with_mark["command_started"],
        "never_met": never_met(tally.marks),
        "excuses": {
            excuse.mark: {
                "uses": tally.marks[excuse.mark],
                "seeds": tally.seeds_with_mark[excuse.mark],
                "promise": excuse.promise,
                "section": f"docs/{excuse.section}",
            }
            for excuse in Excuse
        },
    }


def print_tally(
    console: Console, tally: Tally, call_again: Callable[[Summary], str], interrupted: bool
) -> None:
    from azimuth.cli.sim.views import violation_text

    if interrupted:
        console.print(Text("interrupted", "yellow"))
    if tally.failures:
        first = tally.failures[0]
        console.print(Text(f"seed {first.seed} violates a guarantee", "bold red"))
        for violation in first.violations:
            console.print(violation_text(violation), highlight=False, soft_wrap=True)
        click.echo(f"again: {call_again(first)}")
        others = ", ".join(str(failure.seed) for failure in tally.failures[1:])
        if others:
            console.print(f"also: {others}", highlight=False, soft_wrap=True)
    whole = tally.seeds == tally.asked
    far = f"{tally.seeds:,} seeds" if whole else f"{tally.seeds:,} of {tally.asked:,} seeds"
    style = "bold red" if tally.failures else "bold green" if whole else "yellow"
    console.print(
        Text.assemble(
            (f"{far}, {counted(len(tally.failures), 'failure')}", style),
            f"; {tally.acked:,} operations acknowledged, {tally.lost:,} lost; "
            f"{tally.virtual_us / 1e6:,.0f} virtual seconds in {tally.wall_s:,.1f} s "
            f"({tally.virtual_per_s:.0f} a second, {tally.seeds_per_s:.1f} seeds a second)",
        ),
        soft_wrap=True,
    )


def print_never_met(console: Console, tally: Tally, listed_max: int = 12) -> None:
    """Print the combinations that the seeds have not tried, if any of them had random operators."""
    if any(mark.startswith("met:") for mark in tally.marks):
        for title, pairs in never_met(tally.marks).items():
            listed = ", ".join(" + ".join(pair) for pair in pairs[:listed_max]) or "none"
            more = f" and {len(pairs) - listed_max} more (see --json)" if len(pairs) > listed_max else ""
            console.print(Text(f"{title.replace('_', ' ')} that never met: {listed}{more}", "dim"))


def print_excuses(console: Console, tally: Tally) -> None:
    """Print how often the checks have used each excuse, and which excuses they have never used."""
    names = sorted((excuse.mark for excuse in Excuse), key=lambda name: -tally.marks[name])
    used = [f"{name} {tally.marks[name]:,}" for name in names if tally.marks[name]]
    unused = [name for name in names if not tally.marks[name]]
    for title, entries in ("excuses used", used), ("excuses never used", unused):
        console.print(Text(f"{title}: {', '.join(entries) or 'none'}", "dim"))
    if forwarded := tally.marks["command_forwarded"]:
        excused = tally.marks["forwarder_failure_excused"]
        share = (
            f"{excused:,}, beside {forwarded:,} forwarded commands ({excused / (excused + forwarded):.2%})"
        )
        console.print(Text(f"excused errors, disconnects and timeouts: {share}", "dim"))


# -- determinism -------------------------------------------------------------------------------------------


@click.command()
@seeds_option
@scenario_option
@subject_option
@json_option
@click.pass_context
def determinism(
    context: click.Context, seeds: Sequence[int], scenario: str | None, subject: str, as_json: bool
) -> None:
    """Run each seed twice, in processes with different hash seeds, and compare.

    Equal trace hashes mean that the same events happened at the same times. The unseed is the next random
    number after a run; equal unseeds mean that both runs drew equally many numbers. The exit code is 1 if
    anything differs.

    \b
    Examples:
        azimuth sim determinism --seeds 0..20
        azimuth sim determinism --seeds 7 --scenario az_loss
    """
    loaded = None if scenario is None else load(find(scenario))
    differences = []
    compared = 0
    with spinner("comparing") as status:
        for found in comparing(seeds, subject, loaded):
            compared += 1
            status.set_text(f"comparing: {compared} of {len(seeds)} seeds")
            differences += found
    if as_json:
        print_json({"seeds": compared, "differences": differences})
    else:
        console = make_console()
        for each in differences:
            text = f"seed {each['seed']} differs: " + ", ".join(
                f"{key} {value[0]} and {value[1]}" for key, value in each.items() if key != "seed"
            )
            console.print(text, style="red", highlight=False, soft_wrap=True)
        console.print(
            Text(
                f"{compared:,} seeds ran twice: "
                + (f"{len(differences)} differ" if differences else "the same each time"),
                "bold red" if differences else "bold green",
            )
        )
    if differences:
        context.exit(EXIT_FAILED)


def comparing(
    seeds: Sequence[int], subject: str, scenario: Scenario | None
) -> Iterator[list[dict[str, Any]]]:
    """Check determinism by simulating each seed twice, with different values of PYTHONHASHSEED.

    Yields one list per seed: `[]` if the two runs agree, otherwise `[difference]`, where `difference` is a
    dict of the fields that differ.
    """
    from azimuth.cli.sim.pool import Pool

    tasks = [(seed, subject, scenario) for seed in seeds]
    with Pool(1, hash_seed=1) as one, Pool(1, hash_seed=2) as two:
        for first, second in zip(one.run(tasks), two.run(tasks), strict=True):
            yield [] if first == second else [difference(first, second)]


def difference(first: Summary, second: Summary) -> dict[str, Any]:
    """Compare the summaries of two runs of the same seed. Returns a dict with the seed, and with both values
    of each field that differs."""
    one, two = asdict(first), asdict(second)
    return {"seed": first.seed, **{key: [one[key], two[key]] for key in one if one[key] != two[key]}}
