"""Start several nodes by forking one process that has already imported their code.

Importing takes most of a second of CPU time, so nine nodes on two cores would need four seconds before any of
them started. This works only on Linux (`is_possible`). Elsewhere each node imports the code itself.

    python -P -m azimuth.cluster.runtime.fork_server PADDING
    stdin:  one line of JSON per `SpawnRequest`
    stdout: one line per node, with its pid

A forked node has its own session and command line, by which `ps` and the launcher recognise it. PADDING
reserves the space for that command line. A node keeps nothing from the fork server but copy-on-write memory.
"""

import gc
import importlib
import json
import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

MODULE: Final = "azimuth.cluster.runtime.fork_server"
OWN_MEMORY: Final = Path("/proc/self/mem")
OWN_STAT: Final = Path("/proc/self/stat")
# Followed by the module whose `main` runs the node, and arguments
PYTHON: Final = (sys.executable, "-P", "-m")


@dataclass(frozen=True)
class SpawnRequest:
    argv: list[str]
    directory: str
    log: int  # descriptor for the node's stderr, which the fork server has inherited


def is_possible(commands: Sequence[Sequence[str]]) -> bool:
    """Return whether all `commands` run a Python module, and a process here can change its command line."""
    can_rename = OWN_MEMORY.exists() and bool(_command_line_addresses())
    return can_rename and all(tuple(argv[: len(PYTHON)]) == PYTHON for argv in commands)


# -- the caller -------------------------------------------------------------------------------------------


class ForkServer:
    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def spawn(self, request: SpawnRequest) -> int:
        """Fork a node and return its pid. Raises OSError."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(json.dumps(asdict(request)).encode() + b"\n")
        self._process.stdin.flush()
        answer = self._process.stdout.readline()
        if not answer:
            raise ChildProcessError(0, "the fork server has exited")
        return int(answer)


@contextmanager
def forker(commands: Sequence[Sequence[str]], logs: Sequence[int]) -> Iterator[ForkServer]:
    """Start a fork server, which launches nodes quickly by forking after their code has been imported.
    `commands` are the nodes' command lines, and `logs` are the file descriptors for their stderr."""
    padding = "-" * max(len(_line(argv)) for argv in commands)
    process = subprocess.Popen(
        [*PYTHON, MODULE, padding],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=logs[0],
        start_new_session=True,
        pass_fds=logs,
    )
    with process:  # leaving the block closes stdin, which makes the server exit
        yield ForkServer(process)


# -- the process itself -----------------------------------------------------------------------------------


def main() -> int:
    """Run the fork server: fork one node process for each request line on stdin. In the server, return 0 when
    stdin ends. In a forked child, run the node and return its exit code."""
    importlib.import_module("azimuth.cluster.runtime.main")
    gc.collect()
    gc.freeze()  # otherwise each child's collector touches every object and copies every page
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap children that exit early automatically
    caller_gone = select.poll()
    caller_gone.register(sys.stdout, select.POLLERR)
    for line in iter(sys.stdin.buffer.readline, b""):
        if caller_gone.poll(0):  # killed during the import; a later command may be starting the same node
            break
        request = SpawnRequest(**json.loads(line))
        pid = os.fork()
        if pid == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            _set_up_child(request)
            module, *arguments = request.argv[len(PYTHON) :]
            status: int = importlib.import_module(module).main(arguments)
            return status
        os.close(request.log)
        os.write(sys.stdout.fileno(), b"%d\n" % pid)
    return 0


def _set_up_child(request: SpawnRequest) -> None:
    """Set up a newly forked node process as if `subprocess.Popen` had started it. Sets its session, working
    directory, command line and file descriptors."""
    os.setsid()
    os.chdir(request.directory)
    _rename(request.argv)
    nothing = os.open(os.devnull, os.O_RDWR)
    for old, new in ((nothing, 0), (nothing, 1), (request.log, 2)):
        os.dup2(old, new)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))


def _line(argv: Sequence[str]) -> bytes:
    return b"".join(os.fsencode(word) + b"\0" for word in argv)


def _command_line_addresses() -> range:
    """Return where this process's command line lies in memory (`arg_start` in proc(5)). The range is empty if
    the system omits these fields, as qemu-user does, or reports zeros."""
    fields = OWN_STAT.read_bytes().rpartition(b")")[2].split()
    return range(int(fields[45]), int(fields[46])) if len(fields) > 46 else range(0)


def _rename(argv: Sequence[str]) -> None:
    """Overwrite this process's command line in memory, so that `ps` shows `argv`."""
    addresses = _command_line_addresses()
    with OWN_MEMORY.open("r+b", buffering=0) as memory:
        memory.seek(addresses.start)
        memory.write(_line(argv).ljust(len(addresses), b"\0"))


if __name__ == "__main__":
    sys.exit(main())
