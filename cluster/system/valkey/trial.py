"""A trial start of an engine binary and its modules, before nodes are started with them.

`--version` proves little: the program may lack a library, an option that Azimuth sets, or permission to
listen. A node retries forever if its engine does not start, because most such failures are transient. A user
who has just chosen the engine should get an error at once.
"""

import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import hiredis

from azimuth.cluster.errors import EngineError
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.rdb.engine_format import EngineFormat, probe_commands, probed_format
from azimuth.cluster.system.valkey.binary import (
    BACKLOG,
    GUARD,
    MAXCLIENTS,
    SOCKET_PATH_BYTES_MAX,
    command_line,
    describe_exit,
    guarded,
    last_words,
    module_error,
)
from azimuth.cluster.system.valkey.modules import InstalledModule, ModuleFile, listed_modules

TRIAL_TIMEOUT_S = 10.0
IDENTIFY_TIMEOUT_S = 60.0  # nodes start on busy machines, and exit if this passes
POLL_S = 0.005


class _PathTooLong(EngineError):
    """The temporary directory's path is too long for a Unix socket."""


def try_engine(
    path: Path,
    timeout_s: float = TRIAL_TIMEOUT_S,
    *,
    modules: Sequence[ModuleFile] = (),
) -> tuple[InstalledModule, ...]:
    """Check that the Valkey executable `path` works with `modules`, by starting it, sending PING and stopping
    it. Returns the modules with the names and versions that they report.

    This takes about 0.1 s. Raises EngineError if Valkey does not answer, or writes an unknown RDB format.
    Without modules, the check is skipped if the temporary directory's path is too long for a Unix socket.
    """
    try:
        with trial_engine(path, timeout_s, modules) as socket_path:
            _format_of(socket_path)
            return listed_modules(ask(socket_path, b"MODULE", b"LIST"), modules) if modules else ()
    except _PathTooLong:
        if modules:
            raise
        return ()


@contextmanager
def trial_engine(path: Path, timeout_s: float, modules: Sequence[ModuleFile]) -> Iterator[Path]:
    """Start an empty engine in a temporary directory, and yield the path of its socket in that directory.
    Raises EngineError if the engine does not answer within `timeout_s`."""
    with tempfile.TemporaryDirectory(prefix="azimuth-try-") as name, ExitStack() as cleanup:
        directory = Path(name)
        socket_path, log = directory / "engine.sock", directory / "engine.log"
        if len(os.fsencode(socket_path)) > SOCKET_PATH_BYTES_MAX:
            raise _PathTooLong(f"the temporary directory {directory.parent} has too long a name: set TMPDIR")
        with open(log, "wb") as output:
            process = subprocess.Popen(
                guarded(command_line(path, directory, socket_path, MAXCLIENTS, BACKLOG, modules=modules)),
                stdin=subprocess.PIPE if GUARD == "pipe" else subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        cleanup.callback(_end, process)
        if failure := _wait_for_answer(process, socket_path, log, timeout_s):
            if modules and (reason := module_error(log)):
                raise EngineError(f"the engine cannot load a module: {reason}")
            with_modules = f" with {', '.join(str(module.path) for module in modules)}" if modules else ""
            raise EngineError(f"engine {str(path)!r}{with_modules}: {failure}")
        yield socket_path


def identify_modules(engine: Path, modules: Sequence[ModuleFile]) -> tuple[InstalledModule, ...]:
    """Return `modules` with their names and versions. Calls `try_engine` unless there are no modules."""
    return try_engine(engine, IDENTIFY_TIMEOUT_S, modules=modules) if modules else ()


def can_defragment(path: Path) -> bool:
    """Return whether the engine at `path` accepts `activedefrag yes`. That needs the modified jemalloc of the
    engine's sources, which `--version` does not distinguish from a distribution's jemalloc."""
    try:
        with trial_engine(path, IDENTIFY_TIMEOUT_S, ()) as socket_path:
            return ask(socket_path, b"CONFIG", b"SET", b"activedefrag", b"yes") == b"OK"
    except EngineError:
        return False


def probe_format(path: Path) -> EngineFormat:
    """Start the engine at `path`, and return which RDB data it reads. This takes about 0.1 s. Raises
    EngineError if the engine does not answer."""
    with trial_engine(path, IDENTIFY_TIMEOUT_S, ()) as socket_path:
        return _format_of(socket_path)


def _format_of(socket_path: Path) -> EngineFormat:
    return probed_format([ask(socket_path, *words) for words in probe_commands()])


def ask(socket_path: Path, *words: bytes) -> object:
    """Send a command to the engine and return its parsed reply. Raises EngineError if none comes."""
    try:
        with connect(socket_path) as link:
            link.sendall(encode_command(words))
            return receive(link)
    except OSError as error:
        raise EngineError(f"the engine does not answer {words[0].decode()}: {error}") from None


@contextmanager
def connect(socket_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as link:
        link.settimeout(IDENTIFY_TIMEOUT_S)
        link.connect(str(socket_path))
        yield link


def receive(link: socket.socket) -> object:
    """Read one reply from the engine. Raises OSError if none comes."""
    reader = hiredis.Reader()
    while (reply := reader.gets()) is False:
        if not (data := link.recv(1 << 16)):
            raise ConnectionResetError("it closed the connection")
        reader.feed(data)
    return reply


def _wait_for_answer(process: subprocess.Popen[bytes], socket_path: Path, log: Path, timeout_s: float) -> str:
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


def _end(process: subprocess.Popen[bytes]) -> None:
    if process.stdin is not None:
        process.stdin.close()  # the guard's watchdog then kills the engine
    else:
        process.kill()
    process.wait()
