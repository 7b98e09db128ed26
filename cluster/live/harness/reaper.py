"""Removes a temporary cluster when the process that started it is gone.

    python -P -m azimuth.cluster.live.harness.reaper DIR PARENT_PID

Nodes are separate processes that outlive the command that started them. A test run may end in any way,
including SIGKILL, and must leave no node behind. The reaper is therefore started before the first node and
watches both its standard input, a pipe that its parent holds, and its parent's pid. The pipe alone is not
enough, because a forked child of the parent may inherit it and keep it open.

When the parent is gone, the reaper kills the user's program and every node of the clusters in DIR, unmounts
the file systems there, deletes DIR, and removes network namespaces whose creator is gone. A parent that
cleans up by itself removes DIR before it closes the pipe, and the reaper then does nothing.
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
    """A handle on a watchdog process that cleans up test clusters if the current process dies.

    The watchdog kills the clusters in `directory` and deletes the directory. After a normal cleanup, the
    caller must call `dismiss`.
    """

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


def wait_for_parent_exit(parent: int) -> None:
    """Block until standard input is closed or the process `parent` has died."""
    while os.getppid() == parent:
        readable, _, _ = select.select([0], [], [], POLL_S)
        if readable and not os.read(0, 4096):
            return


def clear(directory: Path) -> None:
    """Kill the nodes of all clusters under `directory`, unmount their disks, and delete the directory."""
    if not directory.is_dir():
        return
    from azimuth.cluster.control.local.launcher import Launcher
    from azimuth.cluster.live.app.program import kill_leftovers
    from azimuth.cluster.live.faults.tmpfs import (  # imported late: most reapers never need them
        SmallDisk,
        leftovers,
    )
    from azimuth.cluster.system.config import CONFIG_NAME

    kill_leftovers(directory)
    for config_path in sorted(directory.rglob(CONFIG_NAME)):
        launcher = Launcher(config_path.parent)
        launcher.kill(sorted({*launcher.node_ids(), *launcher.running()}))
    for mounted in leftovers(directory):
        SmallDisk(mounted, 1).close()
    shutil.rmtree(directory, ignore_errors=True)


def remove_namespaces() -> None:
    """Remove the network namespaces left behind by test runs whose process has exited. The pid of that
    process is part of each namespace's name."""
    from azimuth.cluster.live.faults.links import LinksError
    from azimuth.cluster.live.faults.netns import leftovers, remove_leftovers

    if leftovers():
        with suppress(LinksError):  # another reaper may be removing them too
            remove_leftovers()


def main() -> None:
    directory, parent = Path(sys.argv[1]), int(sys.argv[2])
    wait_for_parent_exit(parent)
    if directory.is_dir():
        clear(directory)
        remove_namespaces()


if __name__ == "__main__":
    main()
