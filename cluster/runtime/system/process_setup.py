"""What a node needs of its process, whatever it runs: clock, descriptors, memory, log lines, exit codes."""

import ctypes
import io
import json
import os
import resource
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from azimuth.cluster.errors import (
    ConfigError,
    EngineError,
    WalCorrupt,
    WalFailed,
)
from azimuth.cluster.runtime.logs.events import History
from azimuth.cluster.runtime.logs.rotating_file import old_of

EXIT_USAGE = 64
EXIT_CORRUPT = 65
EXIT_BUG = 70
EXIT_DISK = 74
LOG_NAME = "node.log"  # what `azimuth up` calls the standard error of a node
LOG_BYTES_MAX = 32 << 20
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # of malloc.h
MEMORY_KEPT_BYTES = 256 << 20
DESCRIPTORS_A_SESSION = 2  # its own, and as many to the engine: for WATCH, what blocks, subscriptions
BOOTTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def now_us() -> int:
    """Microseconds since boot, suspended time included: rule 3 of runtime/main.py."""
    return time.clock_gettime_ns(BOOTTIME) // 1000


def process_age_us() -> int:
    """How long this process has run: Python's own start is part of a restart. 0 where that cannot be told."""
    try:
        fields = Path("/proc/self/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
        born_us = int(fields[19]) * 1_000_000 // os.sysconf("SC_CLK_TCK")
    except (OSError, ValueError, IndexError):
        return 0
    return max(0, now_us() - born_us)


def raise_descriptors(sessions_max: int, beside: int) -> int:
    """Let this process open as many files and connections as it is allowed to, up to what it can use. Returns
    how many clients fit with `beside` others: a log that finds no descriptor for its next segment ends the
    node."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = beside + DESCRIPTORS_A_SESSION * sessions_max
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # macOS knows a limit that it does not tell
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return sessions_max
    return max(1, min(sessions_max, (soft - beside) // DESCRIPTORS_A_SESSION))


def keep_memory() -> None:
    """Let the allocator keep what it was given, up to MEMORY_KEPT_BYTES at the end of its heap.

    glibc maps large blocks one by one and gives them back, so every copy of a large value touches fresh
    pages: a page fault for each 4 KB, six times what the copy itself costs, on the loop. Does nothing
    elsewhere than on glibc.
    """
    with suppress(OSError, AttributeError):
        libc = ctypes.CDLL(None)
        libc.mallopt(M_MMAP_THRESHOLD, 1 << 30)
        libc.mallopt(M_TRIM_THRESHOLD, MEMORY_KEPT_BYTES)


class Stderr(io.TextIOBase):
    """Standard error as far as it can be written. Its disk may be the full one that the node is about to end
    for: a process that reports why it ends must still end, and with the right exit code."""

    def write(self, text: str) -> int:
        with suppress(OSError):
            os.write(2, text.encode("utf-8", "backslashreplace"))
        return len(text)


def rotate_stderr(path: Path) -> None:
    """Begin anew if our standard error is this file, and it has grown too long. One older file is kept."""
    with suppress(OSError):
        own = os.fstat(2)
        if own.st_size > LOG_BYTES_MAX and os.path.samestat(own, os.stat(path)):
            os.replace(path, old_of(path))
            new = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o600)
            os.dup2(new, 2)
            os.close(new)


class JsonLog:
    """A `Log` of one JSON object a line, on stderr. `always`: fields of each. `history` keeps some of them,
    too."""

    def __init__(self, history: History | None = None, **always: object) -> None:
        self._history = history
        self._always = always

    def bind(self, **more: object) -> "JsonLog":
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
            rotate_stderr(self._history.directory / LOG_NAME)


def leave_no_core() -> None:
    """Neither this process nor an engine: a core dump is its memory, plain, on a disk."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))


def exit_code_of(error: BaseException) -> int:
    """What a node that ends with this error tells its supervisor (docs/operations.md)."""
    match error:
        case WalCorrupt():
            return EXIT_CORRUPT
        case ConfigError() | EngineError():
            return EXIT_USAGE
        case WalFailed():
            return EXIT_DISK
        case _:
            return EXIT_BUG
