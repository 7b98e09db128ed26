"""A trial start of an engine binary, before nodes are started with it.

`--version` proves little: the program may lack a library, an option that Azimuth sets, or permission to
listen. A node retries forever if its engine does not start, because most such failures are transient. A user
who has just chosen the engine should get an error at once.
"""

import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from azimuth.cluster.errors import EngineError
from azimuth.cluster.runtime.valkey.binary import (
    BACKLOG,
    GUARD,
    MAXCLIENTS,
    SOCKET_PATH_BYTES_MAX,
    command_line,
    describe_exit,
    guarded,
    last_words,
)
from azimuth.cluster.runtime.valkey.modules import ModuleFile

TRIAL_TIMEOUT_S = 10.0
POLL_S = 0.005


def try_engine(path: Path, timeout_s: float = TRIAL_TIMEOUT_S, *, modules: Sequence[ModuleFile] = ()) -> None:
    """Check that the Valkey executable `path` works, by starting it, sending PING and stopping it.

    This takes about 0.1 s. Raises EngineError, with Valkey's last output, if Valkey does not answer. The
    check is skipped if the temporary directory's path is too long for a Unix socket.
    """
    with tempfile.TemporaryDirectory(prefix="azimuth-try-") as name:
        directory = Path(name)
        socket_path = directory / "engine.sock"
        if len(os.fsencode(socket_path)) > SOCKET_PATH_BYTES_MAX:
            return
        log = directory / "engine.log"
        with open(log, "wb") as output:
            process = subprocess.Popen(
                guarded(command_line(path, directory, socket_path, MAXCLIENTS, BACKLOG, modules=modules)),
                stdin=subprocess.PIPE if GUARD == "pipe" else subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        try:
            failure = _wait_for_answer(process, socket_path, log, timeout_s)
        finally:
            _end(process)
    if failure:
        raise EngineError(f"engine {str(path)!r}: {failure}")


def _wait_for_answer(
    process: "subprocess.Popen[bytes]", socket_path: Path, log: Path, timeout_s: float
) -> str:
    """Wait for the engine to answer. Returns "" if it does, otherwise the reason why it did not."""
    deadline = time.monotonic() + timeout_s
    while not _answers(socket_path):
        if process.poll() is not None:
            return describe_exit(process.returncode, log)
        if time.monotonic() > deadline:
            last_output = last_words(log)
            return f"does not answer within {timeout_s:g} s of its start" + (
                last_output and f"; it said: {last_output}"
            )
        time.sleep(POLL_S)
    return ""


def _answers(socket_path: Path) -> bool:
    """Return whether the engine replies to PING. An error reply counts too."""
    with socket.socket(socket.AF_UNIX) as link:
        link.settimeout(0.5)
        try:
            link.connect(str(socket_path))
            link.sendall(b"PING\r\n")
            return link.recv(1) in (b"+", b"-")
        except OSError:
            return False


def _end(process: "subprocess.Popen[bytes]") -> None:
    if process.stdin is not None:
        process.stdin.close()  # the guard process then kills the engine
    else:
        process.kill()
    process.wait()
