"""Starts several nodes from one process: each is a copy (fork) of it, which has loaded their code already.

Loading takes most of a second of processor time: nine nodes on two cores would need four before any began.
Linux only (`is_possible`); elsewhere each node loads for itself.

    python -P -m azimuth.cluster.runtime.fork_server DIR    stdin: one line of JSON per `SpawnRequest`
                                                             its output: a line a node, its pid

A copy is a node like any other, with its own session and command line, by which `ps` and the launcher know
it. Nothing of the nursery is left in it but memory, which all copies share until they change it.
"""

import gc
import importlib
import json
import os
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
PYTHON: Final = (sys.executable, "-P", "-m")  # then the module whose `main` runs the node, then its arguments


@dataclass(frozen=True)
class SpawnRequest:
    argv: list[str]
    directory: str
    log: int  # descriptor of its standard error, which the nursery has, too


def is_possible(commands: Sequence[Sequence[str]]) -> bool:
    return OWN_MEMORY.exists() and all(tuple(argv[: len(PYTHON)]) == PYTHON for argv in commands)


# -- the caller -------------------------------------------------------------------------------------------


class ForkServer:
    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def spawn(self, request: SpawnRequest) -> int:
        """The new node's pid. Raises OSError."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(json.dumps(asdict(request)).encode() + b"\n")
        self._process.stdin.flush()
        answer = self._process.stdout.readline()
        if not answer:
            raise ChildProcessError(0, "the process that was to become the nodes has ended")
        return int(answer)


@contextmanager
def forker(commands: Sequence[Sequence[str]], logs: Sequence[int]) -> Iterator[ForkServer]:
    """For nodes with these command lines and descriptors for their standard error."""
    room = "-" * max(len(_line(argv)) for argv in commands)
    process = subprocess.Popen(
        [*PYTHON, MODULE, room],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=logs[0],
        start_new_session=True,
        pass_fds=logs,
    )
    with process:  # its input ends, then it does
        yield ForkServer(process)


# -- the process itself -----------------------------------------------------------------------------------


def main() -> int:
    """In the nursery 0 once its input ends; in a copy what the node returns."""
    importlib.import_module("azimuth.cluster.runtime.main")
    gc.collect()
    gc.freeze()  # or the copies' collectors touch every object, and so every page
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # no process waits for a copy that ends at once
    for line in iter(sys.stdin.buffer.readline, b""):
        request = SpawnRequest(**json.loads(line))
        pid = os.fork()
        if pid == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            _leave_home(request)
            module, *arguments = request.argv[len(PYTHON) :]
            status: int = importlib.import_module(module).main(arguments)
            return status
        os.close(request.log)
        os.write(sys.stdout.fileno(), b"%d\n" % pid)
    return 0


def _leave_home(request: SpawnRequest) -> None:
    """Become what `subprocess.Popen` would have made."""
    os.setsid()
    os.chdir(request.directory)
    _rename(request.argv)
    nothing = os.open(os.devnull, os.O_RDWR)
    for old, new in ((nothing, 0), (nothing, 1), (request.log, 2)):
        os.dup2(old, new)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))


def _line(argv: Sequence[str]) -> bytes:
    return b"".join(os.fsencode(word) + b"\0" for word in argv)


def _rename(argv: Sequence[str]) -> None:
    """Write this command line over the one that the process was started with (`arg_start` in proc(5))."""
    fields = Path("/proc/self/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    start, end = int(fields[45]), int(fields[46])
    with OWN_MEMORY.open("r+b", buffering=0) as memory:
        memory.seek(start)
        memory.write(_line(argv).ljust(end - start, b"\0"))


if __name__ == "__main__":
    sys.exit(main())
