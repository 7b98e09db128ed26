"""Runs a user's shell command, keeps a bounded part of its output, and leaves none of its processes behind.

The command runs in its own session, without standard input. Its processes are the members of that session and
all processes that have inherited its value of `MARKER`, which finds those that have started a new session.
"""

import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

import psutil

from azimuth.cluster.control.local.processes import (
    ProcessRef,
    identify,
    kill_families,
    session_pids,
    signal_all,
    uninterrupted,
    wait_gone,
)
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.waiting import Waiter

MARKER: Final = "AZIMUTH_DONE_FILE"  # a path in the run's temporary directory, so no other process has it
APP_DIRECTORY: Final = "app"  # in the temporary directory; it holds that file
HEAD_BYTES: Final = 16 << 10
TAIL_BYTES: Final = 48 << 10
READ_BYTES: Final = 64 << 10
READ_PAUSE_S: Final = 0.002  # backpressure, so that endless output does not take the nodes' processor time
TERMINATE_TIMEOUT_S: Final = 2.0  # from SIGTERM to SIGKILL
KILL_TIMEOUT_S: Final = 10.0

_COLOUR: Final = re.compile(r"\x1b\[[0-9;]*m")
_UNPRINTABLE: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ufffe\uffff]")


@dataclass(frozen=True, slots=True)
class ProgramExit:
    """The end of a program."""

    command: str
    code: int  # negative: ended by that signal
    timed_out: bool  # it was still running at its timeout, and was ended
    ended_us: int  # CLOCK_MONOTONIC
    output: str  # standard output and standard error, as printable text
    output_bytes: int  # before it was shortened

    def describe(self) -> str:
        """Return how the program ended, such as "exited with code 3"."""
        if self.timed_out:
            return "did not exit in time, and was killed"
        if self.code < 0:
            return f"was ended by signal {-self.code}"
        return f"exited with code {self.code}"


class Output:
    """The first HEAD_BYTES and the last TAIL_BYTES of a stream."""

    def __init__(self) -> None:
        self.size = 0
        self._head = b""
        self._tail = b""

    def add(self, data: bytes) -> None:
        self.size += len(data)
        room = HEAD_BYTES - len(self._head)
        self._head += data[:room]
        self._tail = (self._tail + data[room:])[-TAIL_BYTES:]

    def text(self) -> str:
        """Return the output as text that is safe in a terminal and in XML. Colours are removed, and other
        control characters and invalid UTF-8 are escaped."""
        omitted = self.size - len(self._head) - len(self._tail)
        gap = f"\n[{omitted:,} bytes omitted]\n".encode() if omitted else b""
        return printable((self._head + gap + self._tail).decode("utf-8", "backslashreplace"))


def printable(text: str) -> str:
    """Return `text` without colours, and with control characters other than tab and newline escaped."""
    text = _COLOUR.sub("", text.encode("utf-8", "backslashreplace").decode()).replace("\r\n", "\n")
    return _UNPRINTABLE.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


class Program:
    """A running shell command. Always call `finish` or `kill`."""

    def __init__(self, command: str, variables: Mapping[str, str]) -> None:
        """Start `command` with `variables`, which must include MARKER, added to the environment. Raises
        ConfigError if the shell cannot be started."""
        self._command = command
        self._marker = Path(variables[MARKER])
        self._output = Output()
        self._ended_us = 0
        try:
            self._process = subprocess.Popen(
                command,
                shell=True,
                env={"PYTHONUNBUFFERED": "1", **os.environ, **variables},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                bufsize=0,
                start_new_session=True,
            )
        except (OSError, ValueError) as error:
            raise ConfigError(f"the program cannot be started: {error}") from None
        self._reader = threading.Thread(target=self._read, args=(self._process.stdout,), daemon=True)
        self._waiter = threading.Thread(target=self._wait, daemon=True)
        self._reader.start()
        self._waiter.start()

    @property
    def is_running(self) -> bool:
        return self._waiter.is_alive()

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def output(self) -> str:
        """The output so far."""
        return self._output.text()

    def _read(self, pipe: IO[bytes]) -> None:
        with pipe:
            while data := pipe.read(READ_BYTES):
                self._output.add(data)
                time.sleep(READ_PAUSE_S)

    def _wait(self) -> None:
        """Note when the shell exits. It is not reaped yet, so that its session id cannot be reused."""
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOWAIT)
        self._ended_us = time.monotonic_ns() // 1000

    def finish(self, timeout_s: float) -> ProgramExit:
        """Wait up to `timeout_s` for the program to exit, and end the processes that remain: first with
        SIGTERM, then with SIGKILL."""
        self._waiter.join(timeout_s)
        timed_out = self.is_running
        remaining = self._processes()
        signal_all(remaining, signal.SIGTERM)
        wait_gone(remaining, TERMINATE_TIMEOUT_S)
        self.kill()
        self._reader.join(TERMINATE_TIMEOUT_S)
        code = self._process.wait()
        return ProgramExit(
            printable(self._command), code, timed_out, self._ended_us, self._output.text(), self._output.size
        )

    def kill(self) -> None:
        """Kill all processes of the program. Idempotent."""
        with uninterrupted():
            for _ in Waiter(
                KILL_TIMEOUT_S, poll_s=0.01, clock=time
            ).polls():  # a process may fork after it was listed
                if not signal_all(self._processes(), signal.SIGKILL):
                    break
            self._waiter.join(KILL_TIMEOUT_S)
            self._process.poll()

    def _processes(self) -> list[ProcessRef]:
        session = session_pids(self._process.pid) if self._process.returncode is None else []
        return sorted({*filter(None, map(identify, session)), *marked_processes(self._marker.parent)})


def kill_leftovers(temporary: Path) -> None:
    """Kill the processes of the programs that a run with the temporary directory `temporary` has started."""
    if (temporary / APP_DIRECTORY).is_dir():
        kill_families(marked_processes(temporary / APP_DIRECTORY, at_any_depth=True))


def marked_processes(directory: Path, *, at_any_depth: bool = False) -> list[ProcessRef]:
    """Return the processes whose variable MARKER names a file in `directory`."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            ref = identify(process.pid)
            parents = Path(process.environ().get(MARKER, "")).parents
            if ref is not None and directory in (parents if at_any_depth else parents[:1]):
                found.append(ref)
    return found
