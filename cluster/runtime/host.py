"""Metrics of a node's host for `azimuth metrics`, measured only on request."""

import os
from contextlib import suppress
from pathlib import Path

import psutil


def host_figures(data: Path) -> dict[str, float]:
    """Return the host's CPU, memory, network and disk metrics, omitting those that are unavailable. `data` is
    the node's directory."""
    found: dict[str, float] = {}
    for measure in (_processor, _memory, _network):
        with suppress(psutil.Error, OSError, RuntimeError):
            found |= measure()
    with suppress(OSError):
        found |= _disk(data)
    return found


def _processor() -> dict[str, float]:
    """Return the total and busy CPU seconds of all cores since boot. Guest time is not added, because Linux
    already includes it in user time."""
    times = psutil.cpu_times()._asdict()
    total = sum(seconds for name, seconds in times.items() if not name.startswith("guest"))
    return {"cpu_seconds": total, "cpu_busy_seconds": total - times["idle"] - times.get("iowait", 0)}


def _memory() -> dict[str, float]:
    memory = psutil.virtual_memory()
    return {"memory_bytes": memory.total, "memory_free_bytes": memory.available}


def _network() -> dict[str, float]:
    """Return the bytes received and sent on all interfaces."""
    traffic = psutil.net_io_counters()
    if traffic is None:
        return {}
    return {"network_in_bytes": traffic.bytes_recv, "network_out_bytes": traffic.bytes_sent}


def _disk(data: Path) -> dict[str, float]:
    """Return the size and free space of the file system of `data`, without the blocks reserved for root."""
    disk = os.statvfs(data)
    usable = disk.f_blocks - disk.f_bfree + disk.f_bavail
    return {"disk_bytes": usable * disk.f_frsize, "disk_free_bytes": disk.f_bavail * disk.f_frsize}
