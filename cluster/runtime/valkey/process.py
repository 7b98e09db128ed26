"""An engine's operating system process: its directory, socket, log and exit.

`guard.py` starts the engine so that it dies with the node. It must be started from the main thread, because
on Linux the engine is killed when the *thread* that started it ends.
"""

import asyncio
import contextlib
import os
import resource
import shutil
import signal
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO

from azimuth.cluster.runtime.logs.rotating_file import old_of
from azimuth.cluster.runtime.memory.limits import (
    exhausted_pool,
    memory_pools,
    oom_kills,
    prefer_for_oom_kill,
    process_memory,
)
from azimuth.cluster.runtime.valkey.fork_children import kill_fork_children
from azimuth.cluster.runtime.valkey.rejections import Rejections
from azimuth.cluster.system.socket_directory import make_socket_directory, remove_socket_directory
from azimuth.cluster.system.valkey.binary import (
    ENGINE_ENVIRONMENT,
    SOCKET_PATH_BYTES_MAX,
    be_nice,
    describe_exit,
    failed_allocation,
    guarded,
    last_words,
    load_error,
    used_s,
)

SOCKET_NAME = "engine.sock"
LOG_NAME = "engine.log"
LOG_BYTES_MAX = 4 * 1024 * 1024
LAST_LINES_BYTES = 4096  # the log must be able to report a failed dump
DUMP_NAME = "dump.rdb"
OUT_OF_MEMORY = "ran out of memory"  # the first words of the reason for every such death
OOM_SAMPLES = 10  # a large process needs seconds to end after the kernel has counted its kill
_STALE_FILES = (SOCKET_NAME, DUMP_NAME, "temp-*.rdb")  # an engine loads a dump.rdb that it finds


class EngineProcess:
    def __init__(self, directory: Path, loop: asyncio.AbstractEventLoop) -> None:
        self.directory = directory
        self.socket = directory / SOCKET_NAME
        self.pid: int | None = None
        self.ended = loop.create_future()  # done once the process is gone and reaped
        self._loop = loop
        self._popen: subprocess.Popen[bytes] | None = None
        self._log = directory / LOG_NAME
        self._log_begin = 0  # the log's size when this process started
        self.rejections = Rejections(self._log, 0)
        self._oom_kills: deque[int] = deque(maxlen=OOM_SAMPLES)  # recent values of the kernel's counter

    def prepare(self) -> None:
        """Create the engine's directory, remove stale files and choose the socket path. Raises OSError."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.directory.chmod(0o700)
        for pattern in _STALE_FILES:
            for stale in self.directory.glob(pattern):
                stale.unlink()
        remove_socket_directory(self.directory)  # left behind if the node was killed
        kill_fork_children(self.directory)  # likewise
        if len(os.fsencode(self.socket)) > SOCKET_PATH_BYTES_MAX:
            self.socket = make_socket_directory(self.directory) / SOCKET_NAME

    def start(self, argv: Sequence[str], guard: str, nice: int, on_exit: Callable[[str], None]) -> None:
        """Start the engine through guard.py, so that it dies with the node. Blocks the event loop for about 1
        ms.

        `on_exit` is called with a description of how the process exited. A nonzero `nice` lowers the CPU
        priority, and makes this process the first to be killed when memory runs out.
        """
        self.sample_oom_kills()
        with open_engine_log(self._log) as output:
            self._log_begin = self.rejections.position = output.tell()
            self._popen = subprocess.Popen(
                guarded(argv, guard),
                stdin=subprocess.PIPE if guard == "pipe" else subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                close_fds=True,
                env={**ENGINE_ENVIRONMENT, **os.environ},
                umask=0o077,  # keep its snapshots private
                start_new_session=nice > 0,  # see `be_nice`
            )
        self.pid = self._popen.pid
        if nice:
            be_nice(self.pid, nice)
            prefer_for_oom_kill(self.pid)
        _watch_exit(self._loop, self._popen, lambda: self._on_exit(on_exit))

    def _on_exit(self, on_exit: Callable[[str], None]) -> None:
        assert self._popen is not None
        code = self._popen.wait()
        if not self.ended.done():
            self.ended.set_result(None)
        # A partial dump may have taken the last free space. Removing it can be slow, so use a thread.
        unfinished = self.directory / f"temp-{self._popen.pid}.rdb"
        with contextlib.suppress(RuntimeError):  # the loop is being closed: the next boot removes it
            self._loop.run_in_executor(None, _remove, unfinished)
        on_exit(describe_exit(code, self._log))

    def end(self) -> None:
        """Kill the process and its fork with SIGKILL. The future `self.ended` completes once the process has
        been reaped."""
        if self._popen is None:
            self.ended.set_result(None)
        else:
            self._popen.kill()
            if self._popen.stdin is not None:
                self._popen.stdin.close()
        kill_fork_children(self.directory)
        if self.socket.parent != self.directory:
            remove_socket_directory(self.directory)

    def limit_files(self, reserve_bytes: int) -> None:
        """Limit the size of the process's files, so that a new file leaves `reserve_bytes` free on the disk.

        A write past the limit fails with EFBIG, because the process inherits from guard.py that SIGXFSZ is
        ignored. Only Linux can set a limit of another process.
        """
        if sys.platform == "linux" and self.pid is not None:
            with contextlib.suppress(OSError, ValueError):  # the process has ended, or has a lower limit
                room_bytes = max(0, shutil.disk_usage(self.directory).free - reserve_bytes)
                _, hard = resource.prlimit(self.pid, resource.RLIMIT_FSIZE)
                soft = max(room_bytes, self._log.stat().st_size + LAST_LINES_BYTES)
                resource.prlimit(self.pid, resource.RLIMIT_FSIZE, (soft, hard))

    def used_s(self) -> float:
        """Return the CPU time that the process has used, in seconds."""
        return used_s(self.pid)

    def last_words(self) -> str:
        return last_words(self._log)

    def load_error(self) -> str:
        """Return the last RDB load error that this process logged, or ""."""
        return load_error(self._log, self._log_begin)

    def rejected_command(self) -> str:
        """Return the name of the replicated command that this process has rejected, or ""."""
        return "" if self._popen is None else self.rejections.first_command()

    def sample_oom_kills(self) -> None:
        """Record the kernel's count of OOM kills. If the engine dies later, a higher count points to the OOM
        killer. The caller must call this periodically to keep the baseline recent."""
        self._oom_kills.append(oom_kills())

    def memory_failure(self) -> str:
        """Describe how the process ran out of memory, or return "" if it did not. Call this before `end`."""
        if self._popen is None:
            return ""
        if (size := failed_allocation(self._log, self._log_begin)) is not None:
            return f"{OUT_OF_MEMORY}: it could not allocate {size} bytes"
        if self._popen.poll() == -signal.SIGKILL and oom_kills() > self._oom_kills[0]:
            return f"{OUT_OF_MEMORY}: the kernel's OOM killer ended it"
        return ""

    def memory_pressure(self) -> str:
        """Return a message if the host or cgroup is nearly out of memory and killing this process would help,
        else ""."""
        resident = 0 if self.pid is None else process_memory(self.pid).resident_bytes
        pool = exhausted_pool(memory_pools(), resident)
        if pool is None:
            return ""
        left = pool.available_bytes >> 20
        return f"{OUT_OF_MEMORY}: it held {resident >> 20} MB, and {pool.name} had only {left} MB left"

    def rotate_log(self) -> None:
        self.rejected_command()  # reads the lines that the rotation removes
        with contextlib.suppress(OSError):
            if _rotate_log(self._log):
                self._log_begin = self.rejections.position = 0


def _watch_exit(
    loop: asyncio.AbstractEventLoop, process: subprocess.Popen[bytes], on_exit: Callable[[], None]
) -> None:
    """Call `on_exit` on the event loop once `process` has exited. Uses a pidfd, or a waiting thread on
    systems without pidfds."""
    try:
        descriptor = os.pidfd_open(process.pid)
    except AttributeError, OSError:  # not Linux; or a kernel or sandbox without it
        threading.Thread(target=_wait_exit, args=(loop, process, on_exit), daemon=True).start()
        return

    def on_readable() -> None:
        loop.remove_reader(descriptor)
        os.close(descriptor)
        on_exit()

    loop.add_reader(descriptor, on_readable)


def _wait_exit(
    loop: asyncio.AbstractEventLoop, process: subprocess.Popen[bytes], on_exit: Callable[[], None]
) -> None:
    process.wait()
    with contextlib.suppress(RuntimeError):  # the loop is closed: no callback can run
        loop.call_soon_threadsafe(on_exit)


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()


def open_engine_log(path: Path) -> IO[bytes]:
    """Open the log file for the engine's output, rotating it first if it is too large."""
    _rotate_log(path)
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC
    return os.fdopen(os.open(path, flags, 0o600), "ab")


def _rotate_log(path: Path) -> bool:
    """Rotate the log if it is too large, and return whether it was. The file is copied and truncated, so a
    running engine can keep writing to it."""
    if not path.exists() or path.stat().st_size <= LOG_BYTES_MAX:
        return False
    shutil.copyfile(path, old_of(path))
    os.truncate(path, 0)
    return True
