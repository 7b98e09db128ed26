"""Checks an RDB file as a stream, in a child process with bounded memory. Implements `DumpCheck`.

The checker is the engine's own executable, started as `valkey-check-rdb`. It decodes and validates each value
with the code that would load it, and compares the CRC-64. It checks only the framing of a module's values.

That checker holds one whole value at a time. If a value exceeds its memory limit, or the executable has no
checker, a second pass uses our parser (rdb_structure.py), which checks the structure and the CRC-64.

A checker's output may contain keys, so it is kept in memory and never logged.
"""

import re
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.rdb.encoding import RdbError
from azimuth.cluster.rdb.parser import Aux, Parser
from azimuth.cluster.runtime.memory.limits import DataLimit, prefer_for_oom_kill
from azimuth.cluster.runtime.valkey import rdb_structure
from azimuth.cluster.runtime.valkey.rdb_transfer import PIECE_BYTES, open_data_file
from azimuth.cluster.types import Offset
from azimuth.cluster.wal.encryption import FileKeys

CHECKER_BYTES_MAX = 192 << 20  # enough for the largest string, both compressed and decompressed
HEADER_BYTES: Final = 4096  # the auxiliary fields at the start of a file are shorter
OUTPUT_BYTES: Final = 64 << 10
_CHECKER_NAME: Final = "valkey-check-rdb,redis-check-rdb"  # each product looks for its own name in argv[0]
_STARTED: Final = b"[offset 0] Checking RDB file"
_PASSED: Final = re.compile(rb"^\[offset (\d+)\] \\o/ RDB looks OK", re.MULTILINE)
_FAILED: Final = re.compile(rb"^--- RDB ERROR DETECTED ---\n\[offset (\d+)\] ([ -~]{0,120})", re.MULTILINE)
_NO_MEMORY: Final = re.compile(rb"failed allocating|Out [Oo]f [Mm]emory|OOM in ")


class RdbCheck:
    """A check of the file `path`, which an engine with the program `executable` wrote at `offset`. The caller
    feeds it the file's decrypted content. All methods block."""

    def __init__(self, executable: Path, path: Path, keys: FileKeys | None, offset: Offset) -> None:
        self._executable = executable
        self._path = path
        self._keys = keys
        self._offset = offset
        self._header = b""
        self._size = 0
        self._checker: _Checker | None = None

    def feed(self, data: bytes) -> None:
        if data and not self._size:
            with suppress(OSError):  # `finish` uses the parser instead
                self._checker = _Checker(self._executable, [_CHECKER_NAME, "/dev/stdin"], CHECKER_BYTES_MAX)
        self._header += data[: HEADER_BYTES - len(self._header)]
        self._size += len(data)
        if self._checker is not None:
            self._checker.write(data)

    def finish(self) -> None:
        """Raise SnapshotInvalid unless the file is whole and has the expected offset. Raises OSError if it
        cannot be checked."""
        code, output = (None, b"") if self._checker is None else self._checker.wait()
        if (offset := _offset_in(self._header)) != b"%d" % self._offset:
            raise SnapshotInvalid(f"the file has the offset {offset.decode()!r} instead of {self._offset}")
        if code == 0 and (passed := _PASSED.search(output)):
            if int(passed[1]) != self._size:
                raise SnapshotInvalid(f"the file has {self._size - int(passed[1])} bytes after its end")
        elif _STARTED not in output or _NO_MEMORY.search(output) or code == -signal.SIGKILL:
            self._check_structure()
        elif failed := _FAILED.search(output):
            raise SnapshotInvalid(f"the file is damaged at byte {int(failed[1])}: {failed[2].decode()}")
        else:
            raise SnapshotInvalid(f"the file is damaged: the engine's checker ended with exit code {code}")

    def close(self) -> None:
        """Kill the checker if it is still running. Idempotent."""
        if self._checker is not None:
            self._checker.close()

    def _check_structure(self) -> None:
        parser = _Checker(Path(sys.executable), [sys.executable, "-P", "-m", rdb_structure.__name__], None)
        with closing(parser), closing(open_data_file(self._path, self._keys)) as file:
            for position in range(0, file.size(), PIECE_BYTES):
                parser.write(file.read(position, PIECE_BYTES))
            code, output = parser.wait()
        if code == rdb_structure.EXIT_DAMAGED:
            raise SnapshotInvalid(f"the file is damaged {output.decode(errors='replace').strip()}")
        if code != 0:
            raise OSError(f"the RDB parser ended with exit code {code}")


def _offset_in(header: bytes) -> bytes:
    """Return the replication offset that the first bytes of an RDB file state, or b"" if they state none."""
    with suppress(RdbError):
        for event in Parser().feed(header):
            if isinstance(event, Aux) and event.name == b"repl-offset" and event.value.isdigit():
                return event.value
    return b""


class _Checker:
    """A child process that reads a file from its standard input. It exits when that pipe closes, so it cannot
    outlive the node."""

    def __init__(self, executable: Path, argv: Sequence[str], data_bytes_max: int | None) -> None:
        self._process = subprocess.Popen(
            argv, executable=executable, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, cwd="/",
        )  # fmt: skip
        prefer_for_oom_kill(self._process.pid)
        if data_bytes_max is not None:
            DataLimit(self._process.pid).lower(data_bytes_max)
        if sys.platform == "linux":
            with suppress(OSError):  # an engine aborts when it reaches the memory limit
                resource.prlimit(self._process.pid, resource.RLIMIT_CORE, (0, 0))
        self._output = b""
        self._reader = threading.Thread(target=self._read_output, name="rdb-check", daemon=True)
        self._reader.start()

    def _read_output(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as output:
            self._output = output.read(OUTPUT_BYTES)
            while output.read(OUTPUT_BYTES):
                pass  # or the process would block

    def write(self, data: bytes) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # `wait` returns the reason
            self._process.stdin.write(data)

    def wait(self) -> tuple[int, bytes]:
        """End the input, and return the process's exit code and the beginning of its output."""
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.close()
        self._reader.join()
        return self._process.wait(), self._output

    def close(self) -> None:
        self._process.kill()
        self.wait()
