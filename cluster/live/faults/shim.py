"""Runs a node with disk and clock faults: `python -P -m azimuth.cluster.live.faults.shim`, with a node's
arguments.

The shim runs cluster/runtime/main.py unchanged in the same process, after patching functions of `os` and
`time` and the event loop's timers. It is pure Python, without FUSE or LD_PRELOAD; a run that uses it reports
that to the user. It is controlled through `DIR/shim` (`shim_control.py`) and keeps its undo log of unsynced
changes in `DIR/shim.unsynced` (`power_cut.py`).

The shim replaces no call. Unless a full disk refuses it, each write and each sync reaches the kernel once,
with the node's own arguments, except that every third `pwritev` of a node is cut short, as the kernel may
do. A change counts as durable only because of a flag or a sync that the node passed.

**Files** under DIR are affected, except the engine and admin socket directories, text logs, and the shim's
own files:

| fault | what the node sees |
|---|---|
| full | ENOSPC from calls that allocate: new files, fallocate, growth; on a thin volume from all writes |
| stall | the bytes are in the page cache, but the call does not return before the stall is over |
| slow | every sync, and every write that syncs, takes longer |
| lying syncs | success, although nothing counts as durable |
| power cut | `lose_unsynced` once the process is dead |

**Clocks**: CLOCK_BOOTTIME and the wall clock are affected, through `clock_gettime`, `time` and their `_ns`
variants. A jump ahead moves only these clocks, as a suspend does; a jump back moves only the wall clock. A
drift also scales the loop's `call_later`, because a fast oscillator affects all timers. CLOCK_MONOTONIC is
unchanged, because the fault injection itself uses it.

Operations that the model does not cover stop the node with an AssertionError: hard links, renames
across directories (except out of an engine's), and duplicated descriptors. Other calls would
bypass the shim, so a test checks that the WAL's code uses only those in `READS` and `WRITES`.

The C extension gets the same faults: the shim wraps the writes and syncs in its table of system calls
(`cluster/native/include/system.h`), and shares the clock's changes with it (`faults.h`).

With `--engine-clock LIBRARY`, jumps also reach the engine's wall clock (engine_clock.py).

Left out: the engine's disk, because it persists nothing; and failing or corrupted reads, which the simulator
covers.
"""

import argparse
import errno
import json
import os
import shutil  # noqa: F401  # looks at which functions of `os` take descriptors, and must see the real ones
import stat
import sys
import tempfile  # noqa: F401  # the same
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.faults.engine_clock import engine_environment
from azimuth.cluster.live.faults.power_cut import SIDE_NAME, Lost, Recorder, lose_unsynced, renamed
from azimuth.cluster.live.faults.shim_control import BOOTTIME, CONTROL_NAME, FULL_THIN, ShimControl

__all__ = ["Lost", "Shim", "ShimControl", "lose_unsynced", "main"]

NOT_WATCHED = frozenset({"admin", "engine", "snapshot-engine", "node.log", CONTROL_NAME, SIDE_NAME})
TEXT_LOGS = ".jsonl"  # event and audit logs, on which no data depends
SHORT_WRITE_EVERY = 3  # calls of pwritev
STALL_STEP_S = 0.005  # polling interval, because a stall may be ended early

# Functions of `os` that the WAL may call: those that the shim patches, and those that change nothing.
WRITES = ("open", "close", "write", "writev", "pwrite", "pwritev", "fsync", "fdatasync", "posix_fallocate",
          "ftruncate", "rename", "replace", "unlink", "remove", "mkdir", "rmdir")  # fmt: skip
READS = ("fstat", "fstatvfs", "stat", "lseek", "pread", "listdir", "getpid", "geteuid", "strerror")
_NEVER_ON_PATHS = ("link", "symlink", "truncate", "mknod", "mkfifo", "renames", "removedirs")
_NEVER_ON_DESCRIPTORS = ("dup", "dup2", "sendfile", "copy_file_range", "splice", "fdopen")

# Linux's flags of pwritev2. C uses them even if `os` lacks them, as in a Python built for an old C library.
RWF_DSYNC, RWF_SYNC = 2, 4
_SYNC_FLAGS = RWF_DSYNC | RWF_SYNC
_SYNC_OPEN = os.O_DSYNC  # O_SYNC contains it
_BLOCK_BYTES = 512  # the unit of st_blocks


@dataclass(slots=True)
class _Open:
    """The state kept for an open descriptor of a file or directory that is subject to disk fault
    injection."""

    directory: str | None  # for a directory, its path relative to the data directory
    number: int  # for a file, its number in the recorder
    reader: int  # a descriptor for reading the bytes that a write will replace
    durable: bool  # opened with O_DSYNC: every write is synced
    append: bool


class Shim:
    """A layer that injects disk and clock faults into a node by patching functions of `os` and `time` in the
    node's process. Install it before the node runs."""

    def __init__(self, data: Path, *, short_write_every: int = 0) -> None:
        """Prepare fault injection for the node whose data directory is `data`.

        Two files in that directory are opened or created: a log of unsynced changes, and a control file
        through which tests set faults. With `short_write_every`, one in that many calls of `pwritev` writes
        only half. Raises ConfigError if the control file is unusable or another node uses `data`. Raises
        OSError if the real disk is full.
        """
        self._data = os.path.abspath(data)
        data.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.control = ShimControl.create(data / CONTROL_NAME)
        try:
            self._recorder = Recorder(data)
        except BaseException:
            self.control.close()
            raise
        self._open_files: dict[int, _Open] = {}
        self._real: dict[str, Callable[..., Any]] = {}
        self._undo: list[Callable[[], None]] = []
        self._last_boottime_ns = 0
        self._short_write_every = short_write_every  # 0: never
        self._vector_writes = 0

    # -- installing and uninstalling -----------------------------------------------------------------------

    def install(self) -> None:
        self.control.record_start()
        for name in WRITES:
            if hasattr(os, name):  # not all exist on macOS
                self._patch(os, name, getattr(self, f"_{name}"))
        for name in (*_NEVER_ON_PATHS, *_NEVER_ON_DESCRIPTORS):
            if hasattr(os, name):
                self._patch(os, name, self._refusing(name, getattr(os, name)))
        for name in ("clock_gettime", "clock_gettime_ns", "time", "time_ns"):
            self._patch(time, name, getattr(self, f"_{name}"))
        self._patch(uvloop, "new_event_loop", self._new_event_loop)

    def _patch(self, module: Any, name: str, ours: Callable[..., Any]) -> None:
        real = self._real[name] = getattr(module, name)
        setattr(module, name, ours)
        self._undo.append(lambda: setattr(module, name, real))
        for group in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if real in group:
                group.add(ours)
                self._undo.append(lambda group=group: group.discard(ours))  # type: ignore[misc]

    def uninstall(self) -> None:
        """Restore the original functions of `os`, `time` and `uvloop`. This is for tests. Files in the data
        directory that were opened since `install` must be closed first."""
        while self._undo:
            self._undo.pop()()
        self._recorder.close()
        self.control.close()

    def __enter__(self) -> Shim:
        self.install()
        return self

    def __exit__(self, *_: object) -> None:
        self.uninstall()

    # -- watched files -------------------------------------------------------------------------------------

    def _watched(self, path: Any, dir_fd: int | None) -> tuple[str, str] | None:
        """Return (directory, name) for `path` if disk faults are injected for that path, and otherwise None.

        The directory is relative to the node's data directory. For the data directory itself, both strings
        are empty.
        """
        if isinstance(path, int):
            return None
        path = os.fsdecode(path)
        if not os.path.isabs(path) and dir_fd is not None:
            entry = self._open_files.get(dir_fd)
            if entry is None or entry.directory is None:
                return None
            path = os.path.join(self._data, entry.directory, path)
        path = os.path.abspath(path)
        if path == self._data:
            return "", ""
        if not path.startswith(self._data + os.sep):
            return None
        inside = path[len(self._data) + 1 :]
        top = inside.split(os.sep, 1)[0]
        return None if top in NOT_WATCHED or TEXT_LOGS in top else os.path.split(inside)

    def _path(self, where: tuple[str, str]) -> str:
        return os.path.join(self._data, *where)

    # -- faults --------------------------------------------------------------------------------------------

    def _refuse_if_full(self, descriptor: int | None = None, end: int = 0) -> None:
        """Raise ENOSPC if a full disk is being simulated and a file operation needs new space.

        For a write, pass the file's `descriptor` and the offset `end` at which the write ends. For the
        creation of a file or directory, pass no arguments.
        """
        full = self.control.full
        if not full:
            return
        if descriptor is not None and full != FULL_THIN:
            status = os.fstat(descriptor)
            if end <= status.st_size <= status.st_blocks * _BLOCK_BYTES:
                return  # all blocks of the file are already allocated
        self.control.count_refused()
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _wait_stall(self) -> None:
        left_ns = self.control.stall_left_ns
        if left_ns > 0:
            self.control.count_stalled()
        while left_ns > 0:
            time.sleep(min(STALL_STEP_S, left_ns / 1e9))
            left_ns = self.control.stall_left_ns

    def _delay_sync(self) -> None:
        if delay_ns := self.control.sync_delay_ns:
            time.sleep(delay_ns / 1e9)

    # -- functions of os: descriptors ----------------------------------------------------------------------

    def _open(self, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        where = self._watched(path, dir_fd)
        real = self._real["open"]
        if where is None:
            descriptor: int = real(path, flags, mode, dir_fd=dir_fd)
            self._open_files.pop(descriptor, None)
            return descriptor
        assert flags & getattr(os, "O_TMPFILE", 0) & ~os.O_DIRECTORY == 0, "a file without a name"
        fresh = bool(flags & os.O_CREAT) and not os.path.lexists(self._path(where))
        if fresh:
            self._refuse_if_full()
            self._recorder.before_name_change(where[0], "create", where[1])
        elif flags & os.O_TRUNC:
            self._before_truncating_open(self._path(where))
        watched: int = real(path, flags, mode, dir_fd=dir_fd)
        try:
            self._watch(watched, where, flags, fresh=fresh)
        except BaseException:
            self._close(watched)
            raise
        return watched

    def _before_truncating_open(self, path: str) -> None:
        """Save the contents of the file `path`, which O_TRUNC is about to remove."""
        old = Path(path).read_bytes()
        self._recorder.before_change(
            self._recorder.file_number(os.stat(path).st_ino), 0, len(old), old, len(old)
        )

    def _watch(self, descriptor: int, where: tuple[str, str], flags: int, *, fresh: bool) -> None:
        status = os.fstat(descriptor)
        if stat.S_ISDIR(status.st_mode):
            inside = os.path.join(*where) if where[0] else where[1]
            self._open_files[descriptor] = _Open(inside, 0, -1, False, False)
            return
        reader = descriptor
        if flags & os.O_ACCMODE == os.O_WRONLY:
            reader = self._real["open"](self._path(where), os.O_RDONLY | os.O_CLOEXEC)
        self._open_files[descriptor] = _Open(
            directory=None,
            number=self._recorder.file_number(status.st_ino, fresh=fresh),
            reader=reader,
            durable=flags & _SYNC_OPEN == _SYNC_OPEN,
            append=bool(flags & os.O_APPEND),
        )

    def _close(self, fd: int) -> None:
        entry = self._open_files.pop(fd, None)
        if entry is not None and entry.reader not in (-1, fd):
            self._real["close"](entry.reader)
        self._real["close"](fd)

    # -- functions of os: bytes ----------------------------------------------------------------------------

    def _write(self, fd: int, data: Any) -> int:
        return self.observe_write(fd, None, _bytes_of([data]), 0, partial(self._real["write"], fd, data))

    def _writev(self, fd: int, buffers: Sequence[Any]) -> int:
        return self.observe_write(fd, None, _bytes_of(buffers), 0, partial(self._real["writev"], fd, buffers))

    def _pwrite(self, fd: int, data: Any, offset: int) -> int:
        call = partial(self._real["pwrite"], fd, data, offset)
        return self.observe_write(fd, offset, _bytes_of([data]), 0, call)

    def _pwritev(self, fd: int, buffers: Sequence[Any], offset: int, flags: int = 0) -> int:
        self._vector_writes += 1
        every = self._short_write_every
        if every and self._vector_writes % every == 0 and fd in self._open_files:
            data = b"".join(buffers)
            buffers = [data[: (len(data) + 1) // 2]]
        call = partial(self._real["pwritev"], fd, buffers, offset, flags)
        return self.observe_write(fd, offset, _bytes_of(buffers), flags, call)

    def observe_write(
        self, fd: int, position: int | None, size: int, flags: int, call: Callable[[], int]
    ) -> int:
        """Run `call`, a system call that writes `size` bytes to `fd`, under the active disk faults, and
        return the number of bytes written. Raises OSError.

        `position` is None for a write at the descriptor's own position, and `flags` are those of pwritev2.
        The old bytes are saved first, so that a simulated power cut can restore them. It may do so until a
        synchronous write returns, so also during a stall.
        """
        entry = self._open_files.get(fd)
        if entry is None:
            return call()
        file_size = os.fstat(fd).st_size
        assert position is None or not entry.append, "a position in a file that only grows"
        if position is None:
            position = file_size if entry.append else os.lseek(fd, 0, os.SEEK_CUR)
        self._refuse_if_full(fd, position + size)
        self._recorder.before_change(
            entry.number,
            position,
            size,
            os.pread(entry.reader, size, position),
            file_size if position + size > file_size else None,
        )
        serial = self._recorder.serial
        count = call()
        self._wait_stall()
        if flags & _SYNC_FLAGS or entry.durable:
            self._delay_sync()
            if not self.control.lying:
                self._recorder.synced(entry.number, serial, position, position + count)
        return count

    def _posix_fallocate(self, fd: int, offset: int, length: int) -> None:
        entry = self._open_files.get(fd)
        if entry is not None:
            self._refuse_if_full(fd, offset + length)
            size = os.fstat(fd).st_size
            if offset + length > size:
                self._recorder.before_change(entry.number, size, 0, b"", size)
        self._real["posix_fallocate"](fd, offset, length)
        if entry is not None:
            self._wait_stall()

    def _ftruncate(self, fd: int, length: int) -> None:
        entry = self._open_files.get(fd)
        if entry is not None:
            size = os.fstat(fd).st_size
            cut = max(0, size - length)
            self._recorder.before_change(
                entry.number, min(size, length), cut, os.pread(entry.reader, cut, length), size
            )
        self._real["ftruncate"](fd, length)
        if entry is not None:
            self._wait_stall()

    # -- functions of os: syncs ----------------------------------------------------------------------------

    def _fsync(self, fd: Any) -> None:
        self.observe_sync(_descriptor_of(fd), partial(self._real["fsync"], fd))

    def _fdatasync(self, fd: Any) -> None:
        self.observe_sync(_descriptor_of(fd), partial(self._real["fdatasync"], fd))

    def observe_sync(self, fd: int, call: Callable[[], object]) -> None:
        """Run `call`, a system call that syncs the file or directory `fd`, under the active disk faults.
        Earlier changes count as durable once it has succeeded. Raises OSError."""
        entry = self._open_files.get(fd)
        if entry is None:
            call()
            return
        serial = self._recorder.serial  # later changes may not be covered by this sync
        self._wait_stall()
        self._delay_sync()
        call()
        if self.control.lying:
            return
        if entry.directory is None:
            self._recorder.synced(entry.number, serial)
        else:
            self._recorder.names_synced(entry.directory, serial)

    # -- functions of os: names ----------------------------------------------------------------------------

    def _rename(
        self, src: Any, dst: Any, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None
    ) -> None:
        self._rename_as("rename", src, dst, src_dir_fd, dst_dir_fd)

    def _replace(
        self, src: Any, dst: Any, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None
    ) -> None:
        self._rename_as("replace", src, dst, src_dir_fd, dst_dir_fd)

    def _rename_as(self, name: str, src: Any, dst: Any, src_fd: int | None, dst_fd: int | None) -> None:
        here, there = self._watched(src, src_fd), self._watched(dst, dst_fd)
        if here is None and there is not None and os.fsdecode(src).startswith(self._data + os.sep):
            # An engine's dump moves into a watched directory. Neither its name nor its bytes are synced.
            self._refuse_if_full()
            dump = os.stat(src)
            if os.path.lexists(self._path(there)):
                self._unlink(self._path(there))
            self._recorder.before_name_change(there[0], "create", there[1])
            number = self._recorder.file_number(dump.st_ino, fresh=True)
            self._recorder.before_change(number, 0, dump.st_size, b"", 0)
        elif here is not None or there is not None:
            assert here is not None and there is not None and here[0] == there[0], (
                "renamed across directories"
            )
            self._before_rename(here, there)
        self._real[name](src, dst, src_dir_fd=src_fd, dst_dir_fd=dst_fd)
        if here is not None and there is not None:
            for entry in list(self._open_files.values()):
                if entry.directory is not None:
                    entry.directory = renamed(entry.directory, os.path.join(*here), os.path.join(*there))

    def _before_rename(self, here: tuple[str, str], there: tuple[str, str]) -> None:
        """Log the rename of a file or directory within its directory, unless the source is missing."""
        source, target = self._path(here), self._path(there)
        if not os.path.lexists(source):
            return
        kind, keep = "rename", None
        if os.path.isdir(target):
            kind = "rename_over_directory"
        elif os.path.lexists(target):
            keep = Path(target)
        self._recorder.before_name_change(here[0], kind, here[1], there[1], os.lstat(source).st_ino, keep)

    def _unlink(self, path: Any, *, dir_fd: int | None = None) -> None:
        where = self._watched(path, dir_fd)
        if where is not None and os.path.lexists(self._path(where)):
            target = Path(self._path(where))
            inode = target.lstat().st_ino
            self._recorder.before_name_change(where[0], "unlink", where[1], inode=inode, keep=target)
        self._real["unlink"](path, dir_fd=dir_fd)

    _remove = _unlink

    def _mkdir(self, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        where = self._watched(path, dir_fd)
        if where is not None and not os.path.lexists(self._path(where)):
            self._refuse_if_full()
            self._recorder.before_name_change(where[0], "mkdir", where[1])
        self._real["mkdir"](path, mode, dir_fd=dir_fd)

    def _rmdir(self, path: Any, *, dir_fd: int | None = None) -> None:
        where = self._watched(path, dir_fd)
        if where is not None and os.path.isdir(self._path(where)):
            self._recorder.before_name_change(where[0], "rmdir", where[1])
        self._real["rmdir"](path, dir_fd=dir_fd)

    def _refusing(self, name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap the `os` function `real` so that it raises AssertionError for files under disk fault
        injection.

        This keeps the node from changing these files in ways that the power cut simulation cannot revert.
        """

        def checked(*arguments: Any, **options: Any) -> Any:
            for argument in arguments:
                if isinstance(argument, int):
                    watched = name in _NEVER_ON_DESCRIPTORS and argument in self._open_files
                else:
                    watched = (
                        name in _NEVER_ON_PATHS
                        and isinstance(argument, (str, bytes, os.PathLike))
                        and self._watched(argument, None) is not None
                    )
                assert not watched, f"os.{name} on a file whose power may be cut"
            return real(*arguments, **options)

        return checked

    # -- clocks --------------------------------------------------------------------------------------------

    def _clock_gettime_ns(self, clock: int) -> int:
        real: int = self._real["clock_gettime_ns"](clock)
        if clock == BOOTTIME:
            seen = real + self.control.clock_ahead_ns(real)
            if seen < self._last_boottime_ns:  # the read raced with a clock change
                return self._last_boottime_ns
            self._last_boottime_ns = seen
            return seen
        if clock == time.CLOCK_REALTIME:
            ahead_ns = self.control.clock_ahead_ns(self._real["clock_gettime_ns"](BOOTTIME))
            return real + ahead_ns - self.control.wall_back_ns
        return real

    def _clock_gettime(self, clock: int) -> float:
        if clock in (BOOTTIME, time.CLOCK_REALTIME):
            return self._clock_gettime_ns(clock) / 1e9
        return float(self._real["clock_gettime"](clock))

    def _time_ns(self) -> int:
        return self._clock_gettime_ns(time.CLOCK_REALTIME)

    def _time(self) -> float:
        return self._clock_gettime_ns(time.CLOCK_REALTIME) / 1e9

    def _new_event_loop(self) -> uvloop.Loop:
        control = self.control

        class DriftingLoop(uvloop.Loop):
            """An event loop that scales timer delays by the node's simulated clock drift. Each timer uses the
            drift that is in effect when the timer is set."""

            def call_later(  # type: ignore[override]
                self, delay: float, callback: Any, *args: Any, context: Any = None
            ) -> Any:
                ppm = control.clock_ppm
                if ppm:
                    delay = delay / (1 + ppm / 1e6)
                return super().call_later(delay, callback, *args, context=context)

        return DriftingLoop()


def _bytes_of(buffers: Sequence[Any]) -> int:
    return sum(memoryview(buffer).nbytes for buffer in buffers)


def _descriptor_of(file: Any) -> int:
    """Return `file` if it is a descriptor, or else the descriptor of that file object."""
    return file if isinstance(file, int) else int(file.fileno())


def main(argv: Sequence[str] | None = None) -> int:
    """Run a node with disk and clock fault injection installed, and return the node's exit code. Returns 64
    if fault injection cannot be set up, and 74 if the real disk is full."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--engine-clock", type=Path)
    options, arguments = parser.parse_known_args(arguments)
    data: Path = options.data
    arguments += ["--data", str(data)]
    from azimuth.cluster import native
    from azimuth.cluster.runtime.main import main as run_node
    from azimuth.cluster.runtime.process_setup import EXIT_DISK, EXIT_USAGE, Stderr

    stderr = Stderr()
    try:
        shim = Shim(data, short_write_every=SHORT_WRITE_EVERY)
    except ConfigError as error:
        stderr.write(f"azimuth: {error}\n")
        return EXIT_USAGE
    except OSError as error:
        stderr.write(f"azimuth: --data {data}: {error.strerror}\n")
        return EXIT_DISK
    shim.install()
    if options.engine_clock is not None:
        os.environ.update(engine_environment(options.engine_clock, shim.control.path))
    if native.core is not None:
        native.core.inject_faults(shim, *shim.control.clock_fields)
    stderr.write(json.dumps({"event": "shim_installed", "level": "info", "data": str(data)}) + "\n")
    return run_node(arguments)


if __name__ == "__main__":
    sys.exit(main())
