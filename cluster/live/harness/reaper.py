"""Removes a temporary cluster when the process that started it is gone.

    python -P -m azimuth.cluster.live.harness.reaper DIR PARENT_PID

Nodes are processes of their own that outlive the command which started them. A test run may end in any way,
by SIGKILL too, and must leave none behind. So the keeper is started before the first node and watches two
things: its standard input, a pipe that only its parent holds, and its parent's pid. A child that the parent
forks may inherit the pipe and hold it open, so the pipe alone would not do.

When its parent is gone the keeper kills every node of the clusters in DIR, unmounts what
is mounted there, removes network namespaces whose maker is gone, and deletes DIR. A parent that tidies up
itself has removed DIR before it closes the pipe; then nothing is left to do.
"""

import os
import select
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

POLL_S = 0.5
DISMISS_TIMEOUT_S = 10.0


class Reaper:
    """The keeper of `directory` as its parent sees it. `dismiss` is due when the directory is gone."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._process = subprocess.Popen(
            [
                sys.executable,
                "-P",
                "-m",
                "azimuth.cluster.live.harness.reaper",
                str(directory),
                str(os.getpid()),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def dismiss(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        if not self._directory.exists():
            self._process.kill()  # it has nothing to do, and may still be starting
        try:
            self._process.wait(DISMISS_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


def wait_alone(parent: int) -> None:
    """Returns when the pipe is closed or the parent has died."""
    while os.getppid() == parent:
        readable, _, _ = select.select([0], [], [], POLL_S)
        if readable and not os.read(0, 4096):
            return


def clear(directory: Path) -> None:
    """End what runs out of `directory`, then delete it."""
    if not directory.is_dir():
        return
    from azimuth.cluster.control.local.cluster_directory import CONFIG_NAME
    from azimuth.cluster.control.local.launcher import Launcher
    from azimuth.cluster.live.faults.tmpfs import (  # not before: most keepers never need them
        SmallDisk,
        leftovers,
    )

    for description in sorted(directory.rglob(CONFIG_NAME)):
        launcher = Launcher(description.parent)
        launcher.kill(launcher.node_ids())
    for mounted in leftovers(directory):
        SmallDisk(mounted, 1).close()
    shutil.rmtree(directory, ignore_errors=True)


def remove_namespaces() -> None:
    """Those of a parent that was killed: they carry its number."""
    from azimuth.cluster.live.faults.links import LinksError
    from azimuth.cluster.live.faults.netns import leftovers, remove_leftovers

    if leftovers():
        with suppress(LinksError):  # another keeper may be at it
            remove_leftovers()


def main() -> None:
    directory, parent = Path(sys.argv[1]), int(sys.argv[2])
    wait_alone(parent)
    if directory.is_dir():
        clear(directory)
        remove_namespaces()


if __name__ == "__main__":
    main()
