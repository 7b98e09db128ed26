"""Checks as a stream that an engine can load an RDB file. Implements `DumpCheck`.

A file passes only if the engine's own code has decoded all of it. Child processes do that, each with memory
for one value at a time:

1. The checker is the engine's executable, started as `valkey-check-rdb`. It validates each value and compares
   the CRC-64, but neither compiles functions nor loads modules.
2. So a trial engine with the node's modules loads the function libraries and all data of modules
   (cluster/rdb/trial_file.py).
3. If a value exceeds the checker's memory, or the executable has no checker, a trial engine loads the whole
   file in a second pass, with large collections in pieces.

If that is not possible either, the check raises `CheckIncomplete`. So it does if a child stops working.

A node converts the listpacks of a file that its engine refuses (rdb_transfer.py). So a file that fails is
checked again in the engine's form.

The children's output may contain keys, so only known messages are taken from it.
"""

import errno
import os
import re
import resource
import select
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

from azimuth.cluster.engine.forks import CheckIncomplete
from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.errors import EngineError, SnapshotInvalid
from azimuth.cluster.rdb.encoding import RdbError
from azimuth.cluster.rdb.file_conversion import FileConverter
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.rdb.parser import Aux, Library, Parser, Records
from azimuth.cluster.rdb.trial_file import Keys
from azimuth.cluster.runtime.memory.limits import DataLimit, memory_pools, prefer_for_oom_kill, process_memory
from azimuth.cluster.runtime.valkey import rdb_filter
from azimuth.cluster.runtime.valkey.connections import command
from azimuth.cluster.system.valkey import trial
from azimuth.cluster.system.valkey.binary import used_s
from azimuth.cluster.system.valkey.modules import ModuleFile
from azimuth.cluster.types import Offset

VALUE_BYTES_MIN: Final = 192 << 20  # enough for the largest string, both compressed and decompressed
MEMORY_FRACTION: Final = 0.75  # of the available memory, if that is more
STALL_S = 12.0  # a child that neither reads nor computes for this long is hung
WORK_FRACTION: Final = 0.02  # of that time; an idle engine uses less
WORK_S_MAX: Final = 600.0  # a child that computes for this long without reading is hung too
POLL_S: Final = 0.005
HEADER_BYTES: Final = 4096  # the auxiliary fields at the start of a file are shorter
OUTPUT_BYTES: Final = 64 << 10
_CHECKER_NAME: Final = "valkey-check-rdb,redis-check-rdb"  # each product looks for its own name in argv[0]
_STARTED: Final = b"[offset 0] Checking RDB file"
_PASSED: Final = re.compile(rb"^\[offset (\d+)\] \\o/ RDB looks OK", re.MULTILINE)
_FAILED: Final = re.compile(rb"^--- RDB ERROR DETECTED ---\n\[offset (\d+)\] ([ -~]{0,120})", re.MULTILINE)
_REFUSED: Final = re.compile(
    rb"(?:Internal error in RDB .*? -> |(?=Failed loading library|The RDB file contains|"
    rb"(?:Unknown|Can't handle \w+) type or opcode))([ -~]{0,120})"
)
_NEWER_FORMAT: Final = re.compile(
    rb"Can't handle RDB format version|Wrong signature|(?:Future|Foreign) RDB version"
)
NO_MEMORY: Final = re.compile(rb"failed allocating|Out [Oo]f [Mm]emory|OOM in |memory allocation of")


class RdbCheck:
    """A check of a file that an engine wrote at `offset`. The caller feeds it the file's decrypted content.
    All methods block, and must be called from one thread that outlives the check."""

    def __init__(
        self,
        binary: Path,
        modules: Sequence[ModuleFile],
        offset: Offset | None,
        *,
        executable: Path | None = None,
        lacking: str = "",
    ) -> None:
        """Create the check for the engine `binary` with `modules`. If `binary` is a wrapper script,
        `executable` is the program that it starts.

        `offset` is None for the file of another member, which may state any offset and may have a newer
        format. `lacking` describes the modules that the file needs beyond `modules`.
        """
        self._lacking = lacking
        self._binary = binary
        self._executable = executable or binary
        self._modules = modules
        self._offset = offset
        self._header = b""
        self._size = 0
        self._is_second_pass = False
        self._watchdog = _Watchdog()
        self._checker: _Child | None = None
        self._trial: _TrialLoad | None = None
        self._conversion: _Conversion | None = None

    @property
    def progress(self) -> int:
        return self._watchdog.progress

    def feed(self, data: bytes) -> None:
        self._feed(data if self._conversion is None else self._conversion.feed(data))

    def _feed(self, data: bytes) -> None:
        if self._lacking:
            raise CheckIncomplete(f"this node lacks {self._lacking}")
        if data and not self._size:
            self._start(data[:HEADER_BYTES])
        self._header += data[: HEADER_BYTES - len(self._header)]
        self._size += len(data)
        for reader in (self._checker, self._trial):
            if reader is not None:
                reader.write(data)

    def _start(self, header: bytes) -> None:
        """Start the child processes for a pass over the file that begins with `header`."""
        if self._is_second_pass:
            self._trial = _TrialLoad(self._binary, self._modules, Keys.ALL, self._watchdog)
            return
        with suppress(OSError):  # the second pass replaces it
            self._checker = _Child(self._executable, [_CHECKER_NAME, "/dev/stdin"], self._watchdog)
            _limit_memory(self._checker.pid, 0)
        if self._modules or _may_have_functions(header):
            keys = Keys.OF_MODULES if self._modules else Keys.NONE
            self._trial = _TrialLoad(self._binary, self._modules, keys, self._watchdog)

    def finish(self) -> bool:
        if self._conversion is not None:
            self._feed(self._conversion.finish())
            return self._finish_pass()
        try:
            return self._finish_pass()
        except SnapshotInvalid as failure:
            self._end_pass()
            try:
                self._conversion = _Conversion(trial.probe_format(self._binary).form, failure)
            except EngineError:
                raise failure from None
            return False

    def _end_pass(self) -> None:
        self.close()
        self._header, self._size = b"", 0

    def _finish_pass(self) -> bool:
        if self._offset is not None and (offset := _offset_in(self._header)) != b"%d" % self._offset:
            raise SnapshotInvalid(f"the file has the offset {offset.decode()!r} instead of {self._offset}")
        if not self._is_second_pass and not self._finish_checker():
            self._end_pass()
            self._is_second_pass = True
            return False
        if self._trial is not None:
            self._trial.finish()
        return True

    def _finish_checker(self) -> bool:
        """Wait for the checker, and return whether it has read the whole file. Raises SnapshotInvalid if it
        has found a defect."""
        code, output = (None, b"") if self._checker is None else self._checker.wait()
        if code == 0 and (passed := _PASSED.search(output)):
            if int(passed[1]) != self._size:
                raise SnapshotInvalid(f"the file has {self._size - int(passed[1])} bytes after its end")
            return True
        if _STARTED not in output or NO_MEMORY.search(output) or code == -signal.SIGKILL:
            return False
        if self._offset is None and _NEWER_FORMAT.search(output):
            raise CheckIncomplete("the engine is too old for its format")
        if failed := _FAILED.search(output):
            raise SnapshotInvalid(f"the file is damaged at byte {int(failed[1])}: {failed[2].decode()}")
        raise SnapshotInvalid(f"the file is damaged: the engine's checker ended with exit code {code}")

    def close(self) -> None:
        """Kill the child processes that are still running. Idempotent."""
        for reader in (self._checker, self._trial):
            if reader is not None:
                reader.close()
        self._checker = self._trial = None


class _Conversion:
    """The conversion of a file to `form`, in each pass that follows `failure`. Its methods raise that error
    again if the form was not the cause."""

    def __init__(self, form: ListpackForm, failure: SnapshotInvalid) -> None:
        self._form, self._failure = form, failure
        self._converter = FileConverter(form)

    def feed(self, data: bytes) -> bytes:
        with suppress(RdbError):
            return self._converter.feed(data)
        raise self._failure

    def finish(self) -> bytes:
        converter, self._converter = self._converter, FileConverter(self._form)
        with suppress(RdbError):
            rest = converter.finish()
            if converter.has_converted:
                return rest
        raise self._failure


def _offset_in(header: bytes) -> bytes:
    """Return the replication offset that the first bytes of an RDB file state, or b"" if they state none."""
    with suppress(RdbError):
        for event in Parser().feed(header):
            if isinstance(event, Aux) and event.name == b"repl-offset" and event.value.isdigit():
                return event.value
    return b""


def _may_have_functions(header: bytes) -> bool:
    """Return False only if the first bytes of an RDB file show that it has no function library. An engine
    writes libraries in front of all keys."""
    parser = Parser()
    with suppress(RdbError):
        for event in parser.feed(header):
            if isinstance(event, (Library, Records)):
                return isinstance(event, Library)
    return not (parser.declared_keys or parser.is_complete)


def value_bytes_max() -> int:
    """Return how much memory a child process may use for one value now."""
    return max(VALUE_BYTES_MIN, int(MEMORY_FRACTION * min(pool.available_bytes for pool in memory_pools())))


def _limit_memory(pid: int, used_bytes: int) -> None:
    """Make process `pid`, which needs `used_bytes` for itself, end before it exhausts the node's memory."""
    prefer_for_oom_kill(pid)
    DataLimit(pid).lower(used_bytes + value_bytes_max())
    if sys.platform == "linux":
        with suppress(OSError):  # an engine aborts when it reaches the memory limit
            resource.prlimit(pid, resource.RLIMIT_CORE, (0, 0))


class _Watchdog:
    """The deadline for the child processes `pids` of one check. `progress` grows while they compute."""

    def __init__(self) -> None:
        self.pids: list[int] = []
        self.progress = 0

    def wait(self, is_ready: Callable[[float], bool]) -> None:
        """Call `is_ready(timeout_s)` until it returns True. Raises CheckIncomplete if the children hang."""
        if is_ready(POLL_S):
            return
        for _ in range(round(WORK_S_MAX / STALL_S)):
            before_s = sum(map(used_s, self.pids))
            # In two steps, so that a pause of the whole machine does not look like a hung child.
            if is_ready(STALL_S / 2) or is_ready(STALL_S / 2):
                return
            if abs(sum(map(used_s, self.pids)) - before_s) < WORK_FRACTION * STALL_S:
                raise CheckIncomplete(f"the check made no progress for {STALL_S:g} s")
            self.progress += 1
        raise CheckIncomplete(f"the check of one value took more than {WORK_S_MAX:g} s")


def _is_ready(descriptor: int, event: int, timeout_s: float) -> bool:
    poll = select.poll()
    poll.register(descriptor, event)
    return bool(poll.poll(timeout_s * 1000))


class _Child:
    """A child process that reads a file from its standard input. It exits when that pipe closes, so it cannot
    outlive the node."""

    def __init__(
        self, executable: Path, argv: Sequence[str], watchdog: _Watchdog, stdout: int | None = None
    ) -> None:
        """Start the process. Its messages are collected, and so is its standard output without `stdout`."""
        self._process = subprocess.Popen(
            argv, executable=executable, stdin=subprocess.PIPE, cwd="/", bufsize=0,
            stdout=subprocess.PIPE if stdout is None else stdout,
            stderr=subprocess.STDOUT if stdout is None else subprocess.PIPE,
        )  # fmt: skip
        assert self._process.stdin is not None
        self.pid = self._process.pid
        self._input = self._process.stdin
        os.set_blocking(self._input.fileno(), False)
        self._watchdog = watchdog
        watchdog.pids.append(self.pid)
        self._output = b""
        self._reader = threading.Thread(target=self._read_output, name="rdb-check", daemon=True)
        self._reader.start()

    def _read_output(self) -> None:
        output = self._process.stdout or self._process.stderr
        assert output is not None
        with output:
            while data := output.read(OUTPUT_BYTES):  # to its end, or the process would block
                self._output += data[: OUTPUT_BYTES - len(self._output)]

    def write(self, data: bytes) -> None:
        descriptor, rest = self._input.fileno(), memoryview(data)
        with suppress(BrokenPipeError):  # `wait` returns the reason
            while rest:
                try:
                    rest = rest[os.write(descriptor, rest) :]
                except BlockingIOError:
                    self._watchdog.wait(lambda timeout_s: _is_ready(descriptor, select.POLLOUT, timeout_s))

    def wait(self) -> tuple[int, bytes]:
        """End the input, and return the process's exit code and the beginning of its output."""
        self._input.close()
        self._watchdog.wait(self._has_ended)
        return self._process.wait(), self._output

    def _has_ended(self, timeout_s: float) -> bool:
        self._reader.join(timeout_s)
        return not self._reader.is_alive()

    def close(self) -> None:
        self._input.close()
        self._process.kill()
        self._process.wait()


class _TrialLoad:
    """An empty engine that loads a trial file from a named pipe, and the filter that writes that file."""

    def __init__(self, binary: Path, modules: Sequence[ModuleFile], keys: Keys, watchdog: _Watchdog) -> None:
        """Start both processes. Raises CheckIncomplete if that fails."""
        self._watchdog = watchdog
        with ExitStack() as cleanup:
            try:
                pipe = self._start_engine(binary, modules, cleanup)
                try:
                    argv = [sys.executable, "-P", "-m", rdb_filter.__name__, keys.value]
                    self._filter = _Child(Path(sys.executable), argv, watchdog, pipe)
                finally:
                    os.close(pipe)
            except (OSError, EngineError) as error:
                raise CheckIncomplete(f"no engine could be started for the check: {error}") from None
            cleanup.enter_context(closing(self._filter))
            self._cleanup = cleanup.pop_all()

    def _start_engine(self, binary: Path, modules: Sequence[ModuleFile], cleanup: ExitStack) -> int:
        """Start an engine that waits for its RDB file, and return the descriptor to write that file to."""
        socket_path = cleanup.enter_context(trial.trial_engine(binary, 2 * STALL_S, modules))
        directory = socket_path.parent
        pid = int(parse_info(trial.ask(socket_path, b"INFO", b"server"))["process_id"])
        self._watchdog.pids.append(pid)
        _limit_memory(pid, process_memory(pid).data_bytes)
        trial.ask(socket_path, b"CONFIG", b"SET", b"crash-log-enabled", b"no", b"loglevel", b"verbose")
        self._log = os.open(directory / "engine.log", os.O_RDONLY | os.O_CLOEXEC)
        cleanup.callback(os.close, self._log)
        os.mkfifo(directory / "dump.rdb", 0o600)
        self._link = cleanup.enter_context(trial.connect(socket_path))
        self._link.sendall(command("DEBUG", "RELOAD", "NOSAVE"))
        pipe = _open_when_read(directory / "dump.rdb")
        # Nothing remains if the node is killed. The engine also opens the path again, and must not block.
        shutil.rmtree(directory, ignore_errors=True)
        return pipe

    def write(self, data: bytes) -> None:
        self._filter.write(data)

    def finish(self) -> None:
        """Wait until the engine has loaded the file. Raises SnapshotInvalid or CheckIncomplete otherwise."""
        code, output = self._filter.wait()
        if code == rdb_filter.EXIT_DAMAGED:
            raise SnapshotInvalid(f"the file is damaged {output.decode(errors='replace').strip()}")
        self._watchdog.wait(lambda timeout_s: _is_ready(self._link.fileno(), select.POLLIN, timeout_s))
        reply: object = None
        with suppress(OSError):
            reply = trial.receive(self._link)
        if reply == b"OK" and code == 0:
            return
        messages = os.pread(self._log, OUTPUT_BYTES, 0)
        if NO_MEMORY.search(messages):
            raise CheckIncomplete("a value is larger than the free memory: add memory, or split that value")
        if refused := _REFUSED.search(messages):
            raise SnapshotInvalid(f"the engine cannot load it: {refused[1].decode()}")
        raise CheckIncomplete("a trial engine ended or gave up before it had loaded the file")

    def close(self) -> None:
        self._cleanup.close()


def _open_when_read(pipe: Path) -> int:
    """Wait until another process opens the named pipe `pipe`, and return a descriptor for writing to it."""
    for _ in range(round(STALL_S / POLL_S)):
        try:
            descriptor = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            time.sleep(POLL_S)
        else:
            os.set_blocking(descriptor, True)
            return descriptor
    raise EngineError("it does not open its RDB file")
