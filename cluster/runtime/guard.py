"""Make a child process die with its parent: `python -I -S guard.py HOW PARENT_PID PROGRAM ARGUMENT…`.

An engine whose node is gone must never serve, so it has to die with the node, even if the node is killed with
SIGKILL and cannot clean up. The guard always *becomes* the program with exec. So on every system, the process
that the caller measures, signals and waits for is the program itself. HOW selects one of two methods:

* `signal` (Linux): the kernel sends SIGKILL when the thread that started the guard ends (PR_SET_PDEATHSIG).
  The setting survives exec. If the parent died before the setting was made, the guard's parent is no longer
  PARENT_PID, and the program is not started.
* `pipe` (elsewhere): the guard first forks a watchdog, which reads its standard input, a pipe that only the
  node holds. When the pipe closes, the watchdog kills the program. It exits when the program has exited.

This script runs at every start of an engine, so it imports only a little of the standard library. It is never
imported.
"""

import os
import sys

PR_SET_PDEATHSIG = 1
SIGKILL = 9
EXIT_ORPHANED = 113  # the parent was gone before the program started


def request_death_signal(parent: int) -> None:
    """Have the kernel kill this process when process `parent` dies."""
    import ctypes

    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0) != 0:
        sys.exit(f"guard: prctl(PR_SET_PDEATHSIG) failed, errno {ctypes.get_errno()}")
    if os.getppid() != parent:
        sys.exit(EXIT_ORPHANED)


def start_watchdog() -> None:
    """Fork a child that kills this process when standard input closes. Only the child keeps that input."""
    import select
    import signal

    program, null = os.getpid(), os.open(os.devnull, os.O_RDWR)
    if os.fork():
        os.dup2(null, 0)
        return
    try:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # the program may survive them
            signal.signal(number, signal.SIG_IGN)
        for output in (1, 2):  # the caller may read the program's output to its end
            os.dup2(null, output)
        is_closed = False
        while os.getppid() == program:  # afterwards, another process may have that pid
            if is_closed:
                os.kill(program, SIGKILL)
                break
            is_closed = bool(select.select([0], [], [], 0.2)[0]) and not os.read(0, 4096)
    finally:
        os._exit(0)


def main() -> None:
    how, parent, argv = sys.argv[1], int(sys.argv[2]), sys.argv[3:]
    try:
        if how == "signal":
            request_death_signal(parent)
        else:
            start_watchdog()
        os.execv(argv[0], argv)
    except OSError as error:
        sys.exit(f"guard: cannot run {argv[0]}: {error.strerror}")


if __name__ == "__main__":
    main()
