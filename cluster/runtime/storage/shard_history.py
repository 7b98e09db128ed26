"""Records that a shard has formed, outside the log, so that an empty disk is not taken for a first start.

    DATA/formed                          survives the loss of `wal/` and `snapshots/`. If this node took part
                                         in forming the shard, the file holds a random number, its founder id
    CONFIG/markers/CLUSTER.SHARD.formed  beside cluster.toml: survives the loss of the data directory

The second file is skipped where the directory of cluster.toml is read-only. Losing either is harmless as long
as one voter keeps its log (cluster/raft/bootstrap.py).
"""

import os
import secrets
from collections.abc import Callable
from pathlib import Path

from azimuth.cluster.raft.bootstrap import ShardHistory
from azimuth.cluster.runtime.config import ClusterConfig
from azimuth.cluster.runtime.storage.data_directory import BAD_NAME
from azimuth.cluster.runtime.system.directory import save_atomically
from azimuth.cluster.runtime.system.markers import FORMED, mark_shared, shared_marker
from azimuth.cluster.types import Log, ShardId


class HistoryFiles:
    """The `HistoryStore` of a real node."""

    def __init__(
        self,
        config: ClusterConfig,
        config_directory: Path,
        shard: ShardId,
        data: Path,
        log: Log,
        run_blocking: Callable[[Callable[[], None]], object],
    ) -> None:
        """Read the shard's markers. `run_blocking` runs a function on another thread."""
        self._own = data / FORMED
        self._shared = shared_marker(config_directory, config.topology.cluster_id, shard, FORMED)
        self._log = log
        self._run_blocking = run_blocking
        formed_before = any(map(os.path.exists, (self._own, self._shared, data / BAD_NAME)))
        has_slots = bool(config.topology.shard(shard).slots)  # a shard that is added later has no seed
        self.history = ShardHistory(formed_before=formed_before, needs_seed=config.restored and has_slots)
        self._founder_id = _read_number(self._own)

    def record_formed(self, *, as_founder: bool) -> None:
        self._run_blocking(lambda: self._write(secrets.randbits(52) + 1 if as_founder else 0))

    def counters(self) -> dict[str, int]:
        """Return the founder id once it is on the disk; it is 0 if this node got its log from others."""
        return {} if self._founder_id is None else {"founder_id": self._founder_id}

    def _write(self, founder_id: int) -> None:
        try:
            mark_shared(self._shared)
        except OSError as error:
            self._log.info("marker_not_written", path=str(self._shared), reason=error.strerror)
        try:
            if self._founder_id is None:
                save_atomically(self._own, b"%d\n" % founder_id)
                self._founder_id = founder_id
        except OSError as error:
            self._log.warning("marker_not_written", path=str(self._own), reason=error.strerror)


def _read_number(path: Path) -> int | None:
    try:
        return int(path.read_bytes())
    except (OSError, ValueError):
        return None
