"""Runs a command of the release check or the soak in a clean work tree, and classifies its result."""

import fcntl
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
RESULTS = Path(".release")  # relative to the work tree
# The exit code of a command that cannot run on this machine. Its last lines name what is missing.
EXIT_CANNOT_RUN = 77
# The lines with which tests/support/selection.py and tests/mutants report a skip, and its reason.
SKIP_LINE = re.compile(r"(?m)^(?: *\d+ skipped: |\[\d+/\d+\] .*: skipped, )(.*)$")
# These variables could make a command run fewer tests, or ignore a failure.
REMOVED_VARIABLES = {"MAKEFLAGS", "PYTEST_ADDOPTS", "AZIMUTH_EXAMPLES", "AZIMUTH_NATIVE"}


class ReleaseError(Exception):
    """A reason why the commands cannot run, or why a result would not belong to the commit."""


@dataclass(frozen=True)
class Result:
    """The `outcome` of a command: "passed", "failed", "skipped" or "not run"."""

    outcome: str = "not run"
    duration_s: float = 0
    detail: str = ""


def run_command(
    command: Sequence[str], root: Path, log: Path, inapplicable: Sequence[str], timeout_s: float | None = None
) -> Result:
    """Run `command` with its output in `log`. A command that skips a test has not passed, unless the reason
    contains one of the texts in `inapplicable`."""
    began_s = time.monotonic()
    try:
        code = _execute(command, root, log, timeout_s)
    except subprocess.TimeoutExpired:
        return Result("failed", time.monotonic() - began_s, f"timed out after {timeout_s:.0f} s")
    duration_s, output = time.monotonic() - began_s, log.read_text(encoding="utf-8", errors="replace")
    if code == EXIT_CANNOT_RUN:
        return Result("skipped", duration_s, " ".join(output.split())[-400:])
    if code != 0:
        return Result("failed", duration_s, f"exit code {code}")
    skips = {why for why in SKIP_LINE.findall(output) if not any(text in why for text in inapplicable)}
    return Result("skipped" if skips else "passed", duration_s, "; ".join(sorted(skips)))


def _execute(command: Sequence[str], root: Path, log: Path, timeout_s: float | None) -> int:
    """Return the exit code of `command`. An interruption or a timeout sends SIGTERM to its process group, so
    that the tests remove their clusters."""
    environment = {name: value for name, value in os.environ.items() if name not in REMOVED_VARIABLES}
    with log.open("wb") as output:
        process = subprocess.Popen(
            command,
            cwd=root,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        return process.wait(timeout_s)
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGTERM)
            try:
                process.wait(120)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def clean_commit(root: Path, may_differ: Sequence[str] = ()) -> str:
    """Return the commit that is checked out in `root`. Raises ReleaseError if a file differs from it, except
    for those in `may_differ`."""
    paths = [".", *(f":(exclude){path}" for path in may_differ)]
    if changes := _git(root, "status", "--porcelain", "--untracked-files=normal", "--", *paths):
        raise ReleaseError(f"the work tree differs from its commit. Commit or remove:\n{changes}")
    return _git(root, "rev-parse", "HEAD")


def _git(root: Path, *arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True)
    if done.returncode != 0:
        raise ReleaseError(f"the checks need a Git clone: {done.stderr.strip()}")
    return done.stdout.rstrip()


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Create `directory` and lock it. Raises ReleaseError if another process holds the lock."""
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("wb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ReleaseError(f"another run uses {directory}. Wait for it, or stop it") from None
        yield


def write_json(path: Path, value: object) -> None:
    """Replace the file at `path` atomically and durably."""
    with path.with_suffix(".tmp").open("w", encoding="utf-8") as file:
        json.dump(value, file, indent=1)
        file.flush()
        os.fsync(file.fileno())
    path.with_suffix(".tmp").replace(path)


def require_known(kind: str, names: Collection[str], known: Sequence[str]) -> None:
    if unknown := sorted(set(names) - set(known)):
        raise ReleaseError(f"there is no {kind} {', '.join(unknown)}. Choose from: {' '.join(known)}")


def exit_code_of(run: Callable[[], bool]) -> int:
    """Call `run` as a program's main function, which SIGTERM and SIGHUP interrupt like Ctrl-C."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # nohup ignores SIGHUP
            signal.signal(number, signal.default_int_handler)
    try:
        return 0 if run() else 1
    except ReleaseError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("The run was interrupted. Repeat the command to resume it.", file=sys.stderr)
        return 130
