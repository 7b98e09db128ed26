"""Options, messages and repeat commands shared by the commands of `azimuth sim`.

Neither this module nor the command modules import the simulator at the top, so that other commands start
quickly.
"""

import shlex
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from math import isnan
from pathlib import Path
from typing import Any, Final, get_args

import click
from rich.text import Text

from azimuth.cli.options import GivenPath
from azimuth.cli.output import stderr_console
from azimuth.cluster.az.topology import REPLICAS_MAX, SHARDS_MAX, check_placement
from azimuth.cluster.errors import ConfigError, one_line
from azimuth.cluster.scenario.schema import Scenario, Subject
from azimuth.cluster.scenario.workloads.history import Violation

EXIT_FAILED: Final = 1
EXIT_INTERRUPTED: Final = 130
SCENARIO_SEED: Final = 1  # for a scenario without --seed
SEED_MAX: Final = 10**18
SUBJECT_NAMES: Final = get_args(Subject)


def parse_seeds_option(context: click.Context, option: click.Parameter, value: str) -> Sequence[int]:
    from azimuth.cluster.sim.sweep import parse_seeds

    try:
        return parse_seeds(value)
    except ConfigError as error:
        raise click.BadParameter(str(error)) from None


class NumberRange(click.FloatRange):
    """A float range that also rejects NaN, which would pass any bounds check."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        found = super().convert(value, param, ctx)
        return self.fail(f"{value} is not a number", param, ctx) if isnan(found) else found


seed_type = click.IntRange(min=0, max=SEED_MAX)
seeds_option = click.option(
    "--seeds",
    callback=parse_seeds_option,
    required=True,
    help="A number, several (1,5,9), or a..b: from a to b - 1.",
)
scenario_option = click.option(
    "--scenario", metavar="NAME_OR_FILE", help="Run this scenario instead of random faults."
)
shards_option = click.option(
    "--shards", type=click.IntRange(1, SHARDS_MAX), help="Use this many shards instead of the scenario's."
)
replicas_option = click.option(
    "--replicas",
    type=click.IntRange(0, REPLICAS_MAX),
    help="Use this many replicas for each shard instead of the scenario's.",
)
subject_option = click.option(
    "--subject",
    type=click.Choice(SUBJECT_NAMES),
    default="azimuth",
    show_default=True,
    help="The system to simulate.",
)
subjects_option = click.option(
    "--subject",
    "subjects",
    type=click.Choice(SUBJECT_NAMES),
    multiple=True,
    help="The system to simulate; repeat the option to compare.  [default: azimuth]",
)
jobs_option = click.option(
    "--jobs", type=click.IntRange(1, 256), help="Worker processes.  [default: one for each processor]"
)
history_option = click.option(
    "--history",
    type=GivenPath(dir_okay=False),
    metavar="FILE",
    help="Write the clients' operations to this file, as JSON lines with Jepsen's field names.",
)


def called(seed: int, scenario: str | None) -> tuple[str, ...]:
    """Return the command line options that select the run with this seed and scenario."""
    return ("--seed", str(seed), *(("--scenario", scenario) if scenario is not None else ()))


def repeat(options: Sequence[str], subjects: Sequence[str], default_subject: str = "azimuth") -> str:
    """Return the `azimuth sim run` command that repeats a run. `default_subject` is the system that `options`
    select by themselves."""
    words = ["azimuth", "sim", "run", *options]
    for subject in subjects if tuple(subjects) != (default_subject,) else ():
        words += ["--subject", subject]
    return shlex.join(words)


def placement_problem(scenario: Scenario) -> str:
    """Return why real nodes refuse the scenario's cluster, as `azimuth up` does, or "" if they do not."""
    problems = check_placement(scenario.cluster.topology())
    if not problems:
        return ""
    return f"{problems[0]}; real nodes refuse such a cluster, so use at least three zones, or --on sim"


def check_writable(path: Path | None) -> None:
    """Raise ConfigError if the directory of the output file `path` is missing, so that a long run does not
    fail at its end."""
    if path is not None and not path.parent.is_dir():
        raise ConfigError(f"{one_line(str(path))}: there is no directory {one_line(str(path.parent))}")


def write_lines(path: Path, lines: Iterable[str]) -> None:
    """Write an output file. Raises ConfigError, which names the file, on failure."""
    try:
        with path.open("w", encoding="utf-8") as file:
            file.writelines(lines)
    except OSError as error:
        raise ConfigError(f"{one_line(str(path))}: {error.strerror}") from None


def in_short(violation: Violation) -> str:
    return f"{violation.kind}: {one_line(violation.text)}"


def counted(number: int, noun: str) -> str:
    return f"{number or 'no'} {noun}" if number in (0, 1) else f"{number:,} {noun}s"


@dataclass(frozen=True, slots=True)
class Status:
    """Callbacks that report the progress of a long operation on stderr."""

    set_text: Callable[[str], None]  # sets the spinner's text, if stderr is a terminal
    line: Callable[[str], None]  # prints a permanent line


@contextmanager
def spinner(text: str, *, shown: bool = True) -> Iterator[Status]:
    console = stderr_console()

    def line(text: str) -> None:
        console.print(Text(text, "dim"), soft_wrap=True)

    if not shown or not console.is_terminal:
        yield Status(lambda text: None, line)
        return
    with console.status(Text(text)) as status:  # a spinner always interprets markup in a str
        yield Status(lambda text: status.update(Text(text)), line)
