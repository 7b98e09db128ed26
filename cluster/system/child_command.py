"""Runs a node's long work in a child process, which dies with the node and is killed if it hangs."""

import asyncio
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.system.valkey.binary import GUARD, guarded, used_s

EXIT_S = 5.0
STALL_S = 90.0  # a child that neither reports progress nor computes for this long is hung
WORK_FRACTION = 0.01  # of that time; a waiting child uses less
OUTPUT_BYTES = 64 << 10


class Heartbeat:
    """A progress callback for the child. It prints an empty line, at most once a second."""

    def __init__(self) -> None:
        self._next_s = 0.0

    def __call__(self, *progress: object) -> None:
        if time.monotonic() >= self._next_s:
            self._next_s = time.monotonic() + 1
            print(flush=True)


async def run_child(argv: Sequence[str], *, may_be_idle: bool = False) -> str:
    """Run the command `argv`, and return the last line of its output. Raises AzimuthError if it fails. With
    `may_be_idle`, a command that shows no progress is not killed."""
    try:
        process = await asyncio.create_subprocess_exec(
            *guarded(list(argv)),
            stdin=subprocess.PIPE if GUARD == "pipe" else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
    except OSError as error:
        raise AzimuthError(f"it cannot be started: {error.strerror}") from None
    try:
        output = (await _output_of(process, may_be_idle=may_be_idle)).decode(errors="replace").strip()
        code = await process.wait()
    except TimeoutError:
        with suppress(ProcessLookupError):
            process.kill()
        with suppress(TimeoutError):  # a process that waits for a hung disk ends later
            await asyncio.wait_for(process.wait(), EXIT_S)
        raise AzimuthError(f"it made no progress for {STALL_S:g} s") from None
    except asyncio.CancelledError:
        process.kill()
        raise
    last = output.splitlines()[-1] if output else f"exit code {code}"
    if code:
        raise AzimuthError(last)
    return last


async def _output_of(process: asyncio.subprocess.Process, *, may_be_idle: bool) -> bytes:
    """Read the output of `process` to its end, and return the last part. Raises TimeoutError if the process
    neither prints nor computes for `STALL_S`, unless it `may_be_idle`."""
    assert process.stdout is not None
    output = b""
    while True:
        before_s = used_s(process.pid)
        try:
            data = await asyncio.wait_for(process.stdout.read(OUTPUT_BYTES), STALL_S)
        except TimeoutError:
            if not may_be_idle and used_s(process.pid) - before_s < WORK_FRACTION * STALL_S:
                raise
            continue
        if not data:
            return output
        output = (output + data)[-OUTPUT_BYTES:]
