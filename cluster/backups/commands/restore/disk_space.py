"""Checks free disk space and memory during a restore.

A full disk stops the nodes on it, and then the restore cannot be undone. So a restore stops while there is
still space for the undo, and for the snapshots that let the logs be compacted.
"""

import math
import shutil
import sys
from collections.abc import Collection
from typing import Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.memory.limits import memory_pools
from azimuth.cluster.types import ShardId

IN_FLIGHT_BYTES: Final = 8 << 20  # per node: writes sent before the last check, and the engine's files
REPORT_TIMEOUT_S: Final = 10.0
UNDO_BYTES: Final = 64  # log bytes for deleting one key, besides the key itself


def memory_bytes() -> int:
    """Return the available memory in bytes, within the limits of this process's cgroups. Returns 0 if it is
    unknown."""
    return min(pool.available_bytes for pool in memory_pools()) if sys.platform == "linux" else 0


def memory_limits(launcher: Launcher) -> dict[ShardId, float]:
    """Return the smallest `maxmemory` among the engines of each shard, or infinity if they have none. Shards
    whose engines do not answer are left out."""
    with launcher.admin() as admin:
        reports = admin.engine_reports(launcher.node_ids(), REPORT_TIMEOUT_S)
    limits: dict[ShardId, float] = {}
    for shard in launcher.topology.shards:
        infos = [parse_info(reports[node.id].info) for node in shard.nodes if node.id in reports]
        if known := [int(info["maxmemory"]) or math.inf for info in infos if "maxmemory" in info]:
            limits[shard.id] = min(known)
    return limits


class DiskSpace:
    """A check of the free space on the cluster's local disk. Disks on other machines are not checked."""

    def __init__(self, launcher: Launcher) -> None:
        topology = launcher.config.topology
        here = [node for node in topology.nodes if launcher.node_directory(node.id).exists()]
        self._directory = launcher.directory
        self._copies = len(here) / len(topology.shards)  # copies of each byte on this disk
        settings = launcher.config.snapshots
        # Logs that get the same writes allocate their next segments at the same moment.
        each = settings.segment_bytes + IN_FLIGHT_BYTES
        self._reserve = settings.reserve_bytes + len(here) * each if here else 0
        self._undo = 0

    def check(self, size: int) -> None:
        """Raise ConfigError if `size` more bytes of data would not fit on the local disk."""
        need = int((size + self._undo) * self._copies) + self._reserve
        free = shutil.disk_usage(self._directory).free
        if need > free:
            raise ConfigError(
                f"{self._directory}: the disk is too full: {need // 1_000_000:,} MB are needed at least, and "
                f"{free // 1_000_000:,} MB are free"
            )

    def note_written(self, keys: Collection[bytes]) -> None:
        """Reserve disk space for rolling back the restore of `keys`. A rollback needs space because its
        deletions are written to the Raft log."""
        self._undo += sum(map(len, keys)) + UNDO_BYTES * len(keys)
