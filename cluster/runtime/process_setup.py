"""Process-level services for any node: clock, descriptor limit, allocator tuning, logging and exit codes."""

import ctypes
import io
import json
import os
import resource
import time
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import ClassVar

from azimuth.cluster.errors import (
    ConfigError,
    EngineError,
    ServiceError,
    WalCorrupt,
    WalFailed,
)
from azimuth.cluster.runtime.logs.background_writer import BackgroundWriter
from azimuth.cluster.runtime.logs.events import History
from azimuth.cluster.runtime.logs.rotating_file import old_of

EXIT_USAGE = 64
EXIT_CORRUPT = 65
EXIT_BUG = 70
EXIT_DISK = 74
# An outside service has failed. Supervisors restart the node.
EXIT_SERVICE = 75
LOG_NAME = "node.log"  # the file to which `azimuth up` redirects a node's stderr
LOG_BYTES_MAX = 32 << 20
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8  # from malloc.h
MEMORY_KEPT_BYTES = 256 << 20
LARGEST_BLOCK_BYTES = 4 << 20  # not more than BLOCK_BYTES in shard/batcher.py
MAPPED_BYTES_MIN = 320 << 10  # more than the 256 kB that the event loop allocates for each read
DESCRIPTORS_A_SESSION = 2  # the client's socket, and a lane for WATCH, blocking commands or subscriptions
BOOTTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def now_us() -> int:
    """Return the microseconds since boot, including time in suspend, so that leases expire during a
    suspend."""
    return time.clock_gettime_ns(BOOTTIME) // 1000


def process_age_us() -> int:
    """Return how long this process has run, including Python's startup, or 0 if that is unknown."""
    try:
        fields = Path("/proc/self/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
        born_us = int(fields[19]) * 1_000_000 // os.sysconf("SC_CLK_TCK")
    except OSError, ValueError, IndexError:
        return 0
    return max(0, now_us() - born_us)


def raise_descriptors(sessions_max: int, beside: int) -> int:
    """Raise the open-file limit for up to `sessions_max` clients, and return how many clients fit.

    `beside` is the number of descriptors to reserve for other uses. Without this reserve, clients could use
    up all descriptors. The WAL could then not open a new file, and the node would exit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = beside + DESCRIPTORS_A_SESSION * sessions_max
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # macOS has a limit that it does not report
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return sessions_max
    return max(1, min(sessions_max, (soft - beside) // DESCRIPTORS_A_SESSION))


def keep_memory(kept_bytes: int) -> None:
    """Make glibc's allocator keep up to `kept_bytes` of freed memory for reuse.

    By default, glibc returns large freed blocks to the kernel, so each new large allocation causes page
    faults. When a large value is copied, those faults take six times as long as the copy itself. But kept
    blocks fragment the heap, so with less than `MEMORY_KEPT_BYTES` the largest are still returned. Does
    nothing without glibc.
    """
    with suppress(OSError, AttributeError):
        libc = ctypes.CDLL(None)
        libc.mallopt(M_MMAP_THRESHOLD, 1 << 30 if kept_bytes >= MEMORY_KEPT_BYTES else LARGEST_BLOCK_BYTES)
        libc.mallopt(M_TRIM_THRESHOLD, min(kept_bytes, MEMORY_KEPT_BYTES))


def limit_heaps(kept_bytes: int) -> None:
    """Make all threads that start from now on share one heap, if `kept_bytes` is below `MEMORY_KEPT_BYTES`.

    Each would otherwise keep up to `kept_bytes` at the end of its own heap, which `release_free_memory`
    cannot return. Does nothing without glibc.
    """
    if kept_bytes < MEMORY_KEPT_BYTES:
        with suppress(OSError, AttributeError):
            ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)


def keep_little_memory() -> None:
    """Make glibc's allocator return each large block to the kernel when it is freed, and let a large block
    grow without a copy. Does nothing without glibc."""
    with suppress(OSError, AttributeError):
        libc = ctypes.CDLL(None)
        libc.mallopt(M_MMAP_THRESHOLD, MAPPED_BYTES_MIN)
        libc.mallopt(M_TRIM_THRESHOLD, 2 * MAPPED_BYTES_MIN)


def release_free_memory() -> None:
    """Return the allocator's free memory to the kernel, including what `keep_memory` would keep. Does nothing
    without glibc."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


class Stderr(io.TextIOBase):
    """A standard error stream that never blocks and ignores write errors, so that neither a full pipe nor a
    full disk affects the node. All instances share one queue (logs/background_writer.py)."""

    rotated_path: ClassVar[Path | None] = None  # the file to rotate, if stderr is that file

    def write(self, text: str) -> int:
        _STDERR_WRITER.add(text)
        return len(text)


def _write_stderr(text: str) -> None:
    with suppress(OSError):
        os.write(2, text.encode("utf-8", "backslashreplace"))
    if Stderr.rotated_path is not None:
        rotate_stderr(Stderr.rotated_path)


def log_dropped_lines(destination: str, count: int) -> None:
    """Report on stderr that `count` lines for the blocked `destination` were dropped."""
    JsonLog().warning("log_lines_dropped", destination=destination, lines=count)


_STDERR_WRITER = BackgroundWriter(_write_stderr, partial(log_dropped_lines, "stderr"))


def rotate_stderr(path: Path) -> None:
    """Rotate the file `path` if it is this process's stderr and exceeds LOG_BYTES_MAX. One older file is
    kept."""
    with suppress(OSError):
        own = os.fstat(2)
        if own.st_size > LOG_BYTES_MAX and os.path.samestat(own, os.stat(path)):
            os.replace(path, old_of(path))
            new = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o600)
            os.dup2(new, 2)
            os.close(new)


class JsonLog:
    """A logger that writes one JSON object per line to stderr. The fields in `always` are added to every
    line. If `history` is given, notable events are also saved in the node's event and audit files."""

    def __init__(self, history: History | None = None, **always: object) -> None:
        self._history = history
        self._always = always
        if history is not None:
            Stderr.rotated_path = history.directory / LOG_NAME

    def bind(self, **more: object) -> JsonLog:
        return JsonLog(self._history, **self._always, **more)

    def debug(self, event: str, **fields: object) -> None: ...

    def info(self, event: str, **fields: object) -> None:
        self._write("info", event, fields)

    def warning(self, event: str, **fields: object) -> None:
        self._write("warning", event, fields)

    def error(self, event: str, **fields: object) -> None:
        self._write("error", event, fields)

    def _write(self, level: str, event: str, fields: dict[str, object]) -> None:
        at = datetime.now(UTC).isoformat().replace("+00:00", "Z")
        line = {**self._always, **fields, "event": event, "level": level, "timestamp": at}
        text = json.dumps(line, default=str)
        Stderr().write(text + "\n")
        if self._history is not None:
            self._history.note(event, text)


def leave_no_core() -> None:
    """Disable core dumps for this process and its engines, because a dump would write unencrypted data to
    disk."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))


def exit_code_of(error: BaseException) -> int:
    """Return the exit code for a node that ends with `error` (docs/operate/recovery.md)."""
    match error:
        case WalCorrupt():
            return EXIT_CORRUPT
        case ServiceError():
            return EXIT_SERVICE
        case ConfigError() | EngineError():
            return EXIT_USAGE
        case WalFailed():
            return EXIT_DISK
        case _:
            return EXIT_BUG
