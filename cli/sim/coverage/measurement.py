"""One measurement of coverage: its temporary files, the command of its workers, and its report."""

import sys
import tempfile
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from azimuth.cli.output import progress
from azimuth.cli.sim.coverage import c_lines, python_lines
from azimuth.cli.sim.coverage.lines import FileCoverage
from azimuth.cli.sim.coverage.marks import find_marks
from azimuth.cluster import native
from azimuth.cluster.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Measurement:
    directory: Path
    scope: str  # "c", or "all" for the pure packages too

    @property
    def worker_command(self) -> tuple[str, ...]:
        module = "azimuth.cli.sim.coverage.worker"
        return sys.executable, "-P", "-m", module, str(self.directory), self.scope

    def report(self, reached_marks: Collection[str]) -> dict[str, Any]:
        """Return the coverage in the form of `--json`. All workers must have ended."""
        with progress("reading the counters") as show:
            c_files = c_lines.read(self.directory)
            python_files = python_lines.read(self.directory, show) if self.scope == "all" else None
            marks = find_marks()
        return {
            "c": _group(c_files),
            "python": None if python_files is None else _packages(python_files),
            "marks": {
                "total": len(marks),
                "reached": sum(name in reached_marks for name in marks),
                "unreached": {name: file for name, file in marks.items() if name not in reached_marks},
            },
        }


@contextmanager
def measuring(scope: str) -> Iterator[Measurement]:
    """Build the instrumented extension, and yield a measurement whose files are removed afterwards.

    Raises ConfigError if a tool is missing, or the native path is turned off.
    """
    if scope == "all":
        python_lines.check_tools()
    c_lines.check_tools()
    if native.core is None:
        raise ConfigError(
            f"--coverage needs the native path; unset {native.SWITCH}, or reinstall with a C compiler"
        )
    with tempfile.TemporaryDirectory(prefix="azimuth-coverage-") as directory:
        with progress("compiling the C extension with counters") as show:
            c_lines.build(Path(directory), show)
        yield Measurement(Path(directory), scope)


def _totals(files: Sequence[FileCoverage]) -> dict[str, Any]:
    """Return the lines of `files` and how many of them ran. The percentage is rounded down."""
    lines = sum(file.lines for file in files)
    covered = lines - sum(len(file.missed) for file in files)
    return {"lines": lines, "covered": covered, "percent": covered * 1000 // lines / 10 if lines else None}


def _group(files: Sequence[FileCoverage]) -> dict[str, Any]:
    each = {file.name: {**_totals([file]), "missed": list(file.missed)} for file in files}
    return {**_totals(files), "files": each}


def _packages(files: Sequence[FileCoverage]) -> dict[str, Any]:
    by_package = groupby(files, lambda file: "/".join(file.name.split("/")[:2]))
    return {**_totals(files), "packages": {name: _group(list(group)) for name, group in by_package}}


def print_report(console: Console, report: dict[str, Any]) -> None:
    """Print a report that `Measurement.report` has returned, as tables."""
    console.print(_table("C file", report["c"]["files"], report["c"]))
    if report["python"] is not None:
        console.print(_table("pure package", report["python"]["packages"], report["python"]))
    marks = report["marks"]
    ending = "; no seed reached these:" if marks["unreached"] else ""
    console.print(Text(f"\n{marks['reached']} of {marks['total']} marks were reached{ending}", "bold"))
    for file in sorted(set(marks["unreached"].values())):
        names = ", ".join(name for name, where in marks["unreached"].items() if where == file)
        console.print(Text(f"  {file}: {names}"), soft_wrap=True)


def _table(heading: str, rows: dict[str, Any], total: dict[str, Any]) -> Table:
    table = Table(box=None, title=" ", pad_edge=False)
    table.add_column(heading)
    for name in ("lines", "executed", "coverage"):
        table.add_column(name, justify="right")
    for name, row in (*rows.items(), ("total", total)):
        percent = "–" if row["percent"] is None else f"{row['percent']:.1f} %"
        table.add_row(name, f"{row['lines']:,}", f"{row['covered']:,}", percent)
    return table
