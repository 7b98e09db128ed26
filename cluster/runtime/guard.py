"""Make a child process die with its parent: `python -I -S guard.py HOW PARENT_PID PROGRAM ARGUMENT…`.

An engine whose node is gone must never serve, so it has to die with the node, even if the node is killed with
SIGKILL and cannot clean up. HOW selects one of two methods:

* `signal` (Linux): the kernel sends SIGKILL when the thread that started the guard ends (PR_SET_PDEATHSIG).
  The setting survives exec, so the guard *becomes* the program and keeps its pid. If the parent died before
  the setting was made, the guard's parent is no longer PARENT_PID, and the program is not started.
* `pipe` (elsewhere): the guard stays as the program's parent and watches its standard input, a pipe that only
  the node holds. When the pipe closes, the guard kills the program. If the program exits first, the guard
  exits with the same code.

This script runs at every start of an engine, so it imports only a little of the standard library. It is never
imported.
"""

import os
import sys

PR_SET_PDEATHSIG = 1
SIGKILL = 9
EXIT_ORPHANED = 113  # the parent was gone before the program started


def run_until_parent_dies(parent: int, argv: list[str]) -> None:
    """Replace this process with the program `argv`, and have the kernel kill it when process `parent` dies.
    Does not return."""
    import ctypes

    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0) != 0:
        sys.exit(f"guard: prctl(PR_SET_PDEATHSIG) failed, errno {ctypes.get_errno()}")
    if os.getppid() != parent:
        sys.exit(EXIT_ORPHANED)
    os.execv(argv[0], argv)


def run_until_pipe_closes(argv: list[str]) -> int:
    """Run the program `argv`, and kill it when standard input closes. Return its exit code."""
    import select
    import subprocess

    child = subprocess.Popen(argv, stdin=subprocess.DEVNULL)
    while child.poll() is None:
        readable, _, _ = select.select([0], [], [], 0.2)
        if readable and not os.read(0, 4096):
            child.kill()
            child.wait()
    return child.returncode


def main() -> None:
    how, parent, argv = sys.argv[1], int(sys.argv[2]), sys.argv[3:]
    try:
        if how == "signal":
            run_until_parent_dies(parent, argv)
        code = run_until_pipe_closes(argv)
    except OSError as error:
        sys.exit(f"guard: cannot run {argv[0]}: {error.strerror}")
    sys.exit(code if code >= 0 else 128 - code)


if __name__ == "__main__":
    main()
