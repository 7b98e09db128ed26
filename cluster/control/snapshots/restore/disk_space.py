"""Room on the disk of a cluster that is being filled.

A disk that fills up ends the nodes on it, and then we cannot take back what was written. So filling stops
while there is room for that, and for the snapshots by which the logs get short again.
"""

import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError

UNDER_WAY_BYTES: Final = 8 << 20  # a node: writes sent before the last check, its engine's files
UNDO_BYTES: Final = 64  # that the log of one key's removal takes besides the key


def memory_bytes() -> int:
    """What is free on this machine, and in this container. 0 where that cannot be told."""
    free = 0
    with suppress(OSError, ValueError, IndexError):  # a container's limit may be absent, or "max"
        free = int(Path("/proc/meminfo").read_bytes().split(b"MemAvailable:")[1].split()[0]) << 10
        most, used = (int(Path(f"/sys/fs/cgroup/memory.{it}").read_bytes()) for it in ("max", "current"))
        free = min(free, most - used)
    return free


class DiskSpace:
    """On this machine. Of disks elsewhere nothing is known."""

    def __init__(self, launcher: Launcher) -> None:
        topology = launcher.config.topology
        here = [node for node in topology.nodes if launcher.node_directory(node.id).exists()]
        self._directory = launcher.directory
        self._copies = len(here) / len(topology.shards)  # of each byte, on this disk
        settings = launcher.config.snapshots
        # Logs that are written alike ask for their next segments at the same moment.
        each = settings.segment_bytes + UNDER_WAY_BYTES
        self._reserve = settings.reserve_bytes + len(here) * each if here else 0
        self._undo = 0

    def check(self, size: int) -> None:
        """ConfigError if that many bytes more cannot fit, as far as is known."""
        need = int((size + self._undo) * self._copies) + self._reserve
        free = shutil.disk_usage(self._directory).free
        if need > free:
            raise ConfigError(
                f"{self._directory}: the disk is too full: {need // 1_000_000:,} MB are needed at least, and "
                f"{free // 1_000_000:,} MB are free"
            )

    def note_written(self, keys: Collection[bytes]) -> None:
        """They would have to be removed again."""
        self._undo += sum(map(len, keys)) + UNDO_BYTES * len(keys)
