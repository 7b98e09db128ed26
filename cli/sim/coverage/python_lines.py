"""Line coverage of the pure packages, measured with coverage.py."""

from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final

from azimuth.cli.sim.coverage.lines import CLUSTER_DIRECTORY, FileCoverage, source_name
from azimuth.cluster.errors import ConfigError

if TYPE_CHECKING:
    from coverage import Coverage

PURE_PACKAGES: Final = (
    "raft",
    "az",
    "engine",
    "value_types",
    "rdb",
    "wal",
    "shard",
    "front",
    "forwarder",
    "node",
    "router",
    "operations",
    "access",
    "archive",
    "backups",
    "changes",
    "migration",
    "search",
    "slot_moves",
)
# The parts of these packages that do I/O, in a process that serves or on the operator's side.
IO_FOLDERS: Final = (
    "access/process",
    "archive/commands",
    "archive/process",
    "backups/commands",
    "backups/process",
    "changes/commands",
    "migration/commands",
    "migration/process",
    "router/process",
    "slot_moves/process",
)


def pure_files() -> list[Path]:
    """Return the Python files of the pure packages."""
    return sorted(_files_of(PURE_PACKAGES) - _files_of(IO_FOLDERS))


def _files_of(folders: tuple[str, ...]) -> set[Path]:
    return {file for folder in folders for file in (CLUSTER_DIRECTORY / folder).rglob("*.py")}


def check_tools() -> None:
    """Raise ConfigError unless coverage.py is installed."""
    if find_spec("coverage") is None:
        raise ConfigError(
            "--coverage all needs coverage.py; pip install 'azimuth-db[coverage]', or use --coverage c"
        )


def make_tracer(directory: Path) -> Coverage:
    """Create a tracer of the pure packages, which saves its data to a file of its own in `directory`."""
    from coverage import Coverage

    patterns = [f"{CLUSTER_DIRECTORY / package}/*" for package in PURE_PACKAGES]
    return Coverage(
        str(directory / "python"),
        data_suffix=True,
        config_file=False,
        concurrency="greenlet",
        include=patterns,
    )


def read(directory: Path, show: Callable[[str], None]) -> list[FileCoverage]:
    """Return the coverage of each pure file from the data in `directory`, and pass the progress to `show`."""
    tracer = make_tracer(directory)
    tracer.combine([str(directory)])
    found, files = [], pure_files()
    for number, file in enumerate(files, 1):
        show(f"counting the lines of Python: {number} of {len(files)} files")
        _, statements, _, missed, _ = tracer.analysis2(str(file))
        found.append(FileCoverage(source_name(file), len(statements), tuple(missed)))
    return found
