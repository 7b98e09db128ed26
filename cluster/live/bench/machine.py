"""Describes the machine that a benchmark runs on, and measures the CPU time of processes."""

import ctypes
import os
import platform
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import psutil

from azimuth import __version__
from azimuth.cluster.system.valkey.binary import check_engine, find_engine

SYNCS = 30
CPU_INFO = Path("/proc/cpuinfo")


def describe() -> dict[str, str]:
    """Return the machine's hardware, load and software versions, keyed by their labels in the report."""
    load = ", ".join(f"{each:.1f}" for each in os.getloadavg())
    return {
        "Processor": f"{processor()}, {psutil.cpu_count()} cores",
        "Memory": f"{psutil.virtual_memory().total / 2**30:.0f} GiB",
        "Sync of 4 KiB to disk": f"{sync_ms():.2f} ms",
        "System": f"{platform.system()} {platform.release()}",
        "Load at the beginning": load,
        "Python": platform.python_version(),
        "Azimuth": __version__,
        "Engine, and the peers' server": check_engine(find_engine(None)),
    }


def processor() -> str:
    if CPU_INFO.exists():
        for line in CPU_INFO.read_text(encoding="utf-8", errors="replace").splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


def sync_ms() -> float:
    """Return the median time in ms of a 4 KiB fsync in the temporary directory, where the servers keep their
    files."""
    times = []
    with tempfile.TemporaryFile(prefix="azimuth-bench-") as file:
        for _ in range(SYNCS):
            file.write(bytes(4096))
            file.flush()
            begin = time.monotonic()
            os.fsync(file.fileno())
            times.append((time.monotonic() - begin) * 1000)
    return median(times)


def processor_s(pid: int) -> float:
    """Return the CPU seconds used so far by all threads of a process.

    On Linux this reads the process's CPU clock, because psutil's resolution of 10 ms is too coarse to measure
    an idle node.
    """
    clock = ctypes.c_int()
    if sys.platform == "linux" and ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)) == 0:
        return time.clock_gettime(clock.value)
    return sum(psutil.Process(pid).cpu_times()[:2])
