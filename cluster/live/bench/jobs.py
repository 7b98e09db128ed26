"""Measures jobs per second with the real BullMQ and RQ.

Each library has a program, started with the arguments `PORT QUEUE JOBS_IN_FLIGHT`. For each line on its
standard input it runs jobs for that many seconds, waits until all of them have run, and prints their
latencies in µs as a JSON list. If a command fails, or a job fails, runs twice or is lost, the program prints
the reason to standard error and exits.
"""

import importlib.util
import json
import os
import secrets
import select
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from azimuth.cluster.control.local.processes import end_children
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.generator import HANG_MARGIN_S
from azimuth.cluster.live.bench.load import Figures, Load
from azimuth.cluster.live.bench.meter import Meter


def _node_environment() -> dict[str, str]:
    """Return an environment in which Node.js also finds the packages of the current directory."""
    places = [str(Path.cwd() / "node_modules"), os.environ.get("NODE_PATH", "")]
    return {**os.environ, "NODE_PATH": os.pathsep.join(filter(None, places))}


def _missing_for_bullmq() -> str:
    if shutil.which("node") is None:
        return "Node.js 26 or newer is not installed"
    probe = ["node", "-e", "require.resolve('bullmq'); require.resolve('ioredis')"]
    if subprocess.run(
        probe, env=_node_environment(), cwd=Path(__file__).parent, capture_output=True
    ).returncode:
        return "Node.js does not find BullMQ; run `npm install bullmq ioredis` here, or set NODE_PATH"
    return ""


def _missing_for_rq() -> str:
    return "" if importlib.util.find_spec("rq") else "RQ is not installed; run `pip install rq`"


class Library(NamedTuple):
    command: tuple[str, ...]
    find_missing: Callable[[], str]  # returns what the user must install, or ""


LIBRARIES = {
    "bullmq": Library(("node", str(Path(__file__).with_name("bullmq_jobs.js"))), _missing_for_bullmq),
    "rq": Library((sys.executable, "-P", str(Path(__file__).with_name("rq_jobs.py"))), _missing_for_rq),
}


def run_jobs(load: Load) -> Figures:
    """Run jobs of the library `load.work` on a new queue, and return the measurements. Raises BenchError if
    a command fails or a job is lost."""
    queue = f"{{bench-{secrets.token_hex(4)}}}"
    command = [*LIBRARIES[load.work].command, str(load.port), queue, str(load.connections)]
    with tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace") as errors:
        program = subprocess.Popen(
            command,
            env=_node_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            start_new_session=True,
        )
        try:
            _run_for(program, load.warmup_s)
            parent = psutil.Process(program.pid)
            meter = Meter(load, [parent, *parent.children()])
            latencies_us = _run_for(program, load.seconds)
            return meter.stop(latencies_us, len(latencies_us), len(latencies_us))
        except EOFError, BrokenPipeError:
            errors.seek(0)
            lines = errors.read().strip().splitlines() or ["it exited without an error message"]
            raise BenchError(lines[-1]) from None
        finally:
            with suppress(ProcessLookupError):
                os.killpg(program.pid, signal.SIGKILL)  # also ends the workers
            end_children([program])


def _run_for(program: subprocess.Popen[str], seconds: float) -> list[int]:
    """Let the program run jobs for `seconds`, and return their latencies. Raises EOFError if it exits."""
    assert program.stdin is not None and program.stdout is not None
    print(seconds, file=program.stdin, flush=True)
    if not select.select([program.stdout], [], [], seconds + HANG_MARGIN_S)[0]:
        raise BenchError("the program that runs the jobs hung")
    if not (line := program.stdout.readline()):
        raise EOFError
    latencies_us: list[int] = json.loads(line)
    return latencies_us
