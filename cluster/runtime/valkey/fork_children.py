"""Finds and kills the child processes in which an engine writes a diskless full sync. Linux only.

The engine itself is not reliable here. It kills a child only between two commands, and the child of an early
Redis 7.0 waits forever if its parent dies (redis#11463). A child is recognized by its title and by its
working directory, which no other engine uses. So it is also found after its parent or the node has died.
"""

import os
import re
import signal
from contextlib import suppress
from pathlib import Path
from typing import Final

_TITLE: Final = re.compile(rb"(redis|valkey)-rdb-to-(slaves|replicas)\b")


def find_fork_children(directory: Path) -> list[int]:
    """Return the process ids of the children of the present or an earlier engine in `directory`."""
    wanted, found = os.path.realpath(directory), []
    with suppress(OSError):  # there is no /proc
        for name in filter(str.isdecimal, os.listdir("/proc")):
            with suppress(OSError):  # the process has exited, or belongs to another user
                is_here = os.readlink(f"/proc/{name}/cwd") == wanted
                if is_here and _TITLE.match(Path(f"/proc/{name}/cmdline").read_bytes()):
                    found.append(int(name))
    return found


def kill_fork_children(directory: Path) -> None:
    """Send SIGKILL to the children of the present or an earlier engine in `directory`."""
    for pid in find_fork_children(directory):
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)
