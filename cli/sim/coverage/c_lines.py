"""Line coverage of the C extension, measured with gcc and gcov.

The instrumented build lives in a temporary directory, so the installed extension is never changed. Each
process that loads it adds its counters to the files in that directory when it exits.
"""

import io
import json
import os
import shlex
import subprocess
import sysconfig
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Final

from azimuth.cli.sim.coverage.lines import CLUSTER_DIRECTORY, FileCoverage, source_name
from azimuth.cluster.errors import ConfigError, one_line

NATIVE_DIRECTORY: Final = CLUSTER_DIRECTORY / "native"
EXTENSION_FILE: Final = "_native.so"
_REMEDY: Final = "install gcc 9 or newer (Debian: apt install gcc), or name it and its gcov with CC and GCOV"


def _compiler() -> list[str]:
    return shlex.split(os.environ.get("CC") or "gcc")


def _gcov() -> list[str]:
    return shlex.split(os.environ.get("GCOV") or "gcov")


def _sources() -> list[Path]:
    return sorted(NATIVE_DIRECTORY.glob("c/*.c"))


def check_tools() -> None:
    """Raise ConfigError unless the C sources, gcc and a gcov of the same version are available."""
    if not _sources():
        raise ConfigError(f"--coverage needs the C sources, which {NATIVE_DIRECTORY} lacks; use a clone")
    if "--json-format" not in _run([*_gcov(), "--help"]):
        raise ConfigError(f"--coverage: {shlex.join(_gcov())} cannot write JSON; {_REMEDY}")
    version = _run([*_compiler(), "-dumpversion"]).strip().partition(".")[0]
    if f" {version}." not in _run([*_gcov(), "--version"]).partition("\n")[0]:
        tools = f"{shlex.join(_compiler())} and {shlex.join(_gcov())}"
        raise ConfigError(f"--coverage: {tools} have different versions; {_REMEDY}")


def build(directory: Path, show: Callable[[str], None]) -> None:
    """Compile the instrumented extension into `directory`, and pass the progress to `show`.

    Raises ConfigError if the compiler fails.
    """
    from azimuth.cluster.native.build import builder

    binding, sources = directory / "binding.c", _sources()
    with redirect_stdout(io.StringIO()):  # cffi prints the file's name
        builder(NATIVE_DIRECTORY).emit_c_code(str(binding))
    includes = [f"-I{sysconfig.get_paths()['include']}", f"-I{NATIVE_DIRECTORY / 'include'}"]
    # Optimization would merge lines, and take longer to compile than it saves.
    compiler = [*_compiler(), "-std=gnu11", "-O0", "-fPIC", "-pthread", "-fvisibility=hidden", *includes]
    objects = []
    for number, source in enumerate([*sources, binding], 1):
        show(f"compiling the C extension with counters: {number} of {len(sources) + 1} files")
        objects.append(str(directory / f"{source.stem}.o"))
        _run(
            [*compiler, *([] if source == binding else ["--coverage"]), "-c", str(source), "-o", objects[-1]]
        )
    _run([*compiler, "--coverage", "-shared", *objects, "-o", str(directory / EXTENSION_FILE)])


def read(directory: Path) -> list[FileCoverage]:
    """Return the coverage of each C file, from the counters that ended processes have left in `directory`."""
    found = []
    for source in _sources():
        output = _run([*_gcov(), "--json-format", "--stdout", str(directory / f"{source.stem}.o")])
        # A line is listed once for each function that has code on it. Headers are listed as other files.
        lines = [
            line
            for file in json.loads(output or "{}").get("files", ())
            if Path(file["file"]) == source
            for line in file["lines"]
        ]
        numbers = {line["line_number"] for line in lines}
        missed = numbers - {line["line_number"] for line in lines if line["count"]}
        found.append(FileCoverage(source_name(source), len(numbers), tuple(sorted(missed))))
    return found


def _run(command: Sequence[str]) -> str:
    """Run a tool and return its output. Raises ConfigError if the tool is missing or fails."""
    try:
        done = subprocess.run(command, capture_output=True, encoding="utf-8", errors="replace", check=False)
    except OSError as error:
        raise ConfigError(f"--coverage cannot run {command[0]}: {error.strerror}; {_REMEDY}") from None
    if done.returncode:
        errors = [line for line in done.stderr.splitlines() if "error" in line] or [done.stderr[-300:]]
        raise ConfigError(
            f"--coverage: {command[0]} ended with exit code {done.returncode}: {one_line(errors[0])}"
        )
    return done.stdout
