"""Runs nodes in memory cgroups of version 1 or 2, which the test creates and removes."""

import os
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.types import NodeId
from tests.support.waiting import wait_until

_START = """
import os, pathlib, sys
pathlib.Path(sys.argv[1], "cgroup.procs").write_text(str(os.getpid()))
from azimuth.cluster.control.local.launcher import Launcher
Launcher(pathlib.Path(sys.argv[2])).start([sys.argv[3]])
"""
# The node stays the child of this process, which continues as a program that needs little memory.
_WAIT = """
wait = "import os; os.close(1); raise SystemExit(os.waitstatus_to_exitcode(os.wait()[1]) % 256)"
os.execv(sys.executable, [sys.executable, "-S", "-c", wait])
"""


def parent_cgroup() -> Path | None:
    """Return the directory in which tests may create memory cgroups, or None if there is none.

    That is AZIMUTH_TEST_CGROUP, or else this process's own group of version 1. In version 2, a group that has
    processes cannot limit its children.
    """
    if named := os.environ.get("AZIMUTH_TEST_CGROUP"):
        return Path(named)
    lines = Path("/proc/self/cgroup").read_text("utf-8").splitlines() if sys.platform == "linux" else []
    own = [Path("/sys/fs/cgroup/memory" + line.split(":", 2)[2]) for line in lines if ":memory:" in line]
    return next((path for path in own if os.access(path, os.W_OK)), None)


@contextmanager
def memory_cgroups(nodes: Iterable[NodeId], limit_bytes: int) -> Iterator[dict[NodeId, Path]]:
    """Create one cgroup for each node. The groups are removed once their processes have ended."""
    made = {}
    try:
        for node in nodes:
            path = Path(parent_cgroup(), f"azimuth-{os.getpid()}-{node}")
            path.mkdir()
            made[node] = path
            (limit,) = [*path.glob("memory.max"), *path.glob("memory.limit_in_bytes")]
            limit.write_text(str(limit_bytes))
        yield made
    finally:
        for path in made.values():
            wait_until(lambda path=path: not (path / "cgroup.procs").read_text(), "its processes have ended")
            path.rmdir()


def command_in_cgroup(cgroup: Path, command: Iterable[str]) -> list[str]:
    """Return a command line whose process joins `cgroup`, and then continues as `command`."""
    return ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(cgroup), *command]


def start_in_cgroup(launcher: Launcher, node: NodeId, cgroup: Path, python: str = sys.executable) -> None:
    subprocess.run([python, "-c", _START, cgroup, launcher.directory, node], check=True)


def start_with_parent(launcher: Launcher, node: NodeId, cgroup: Path) -> subprocess.Popen[bytes]:
    """Start `node` in `cgroup`, and return its parent process. That process exits with the node's exit code,
    or with 256 minus the number of the signal that has ended the node."""
    command = [sys.executable, "-c", _START + _WAIT, cgroup, launcher.directory, node]
    parent = subprocess.Popen(command, stdout=subprocess.PIPE)
    with parent.stdout:
        parent.stdout.read()  # ends once the node has been started
    return parent


def oom_kills(cgroup: Path) -> int:
    (events,) = [*cgroup.glob("memory.events"), *cgroup.glob("memory.oom_control")]
    return int(dict(line.split() for line in events.read_text().splitlines())["oom_kill"])
