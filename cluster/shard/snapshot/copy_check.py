"""Checks that the node's engine could load a snapshot that was copied from another member. Pure.

The sender may run an older release or another engine, so its own check does not count here. The file is
already published, and a job that fails removes it.
"""

from azimuth.cluster.engine.forks import DumpCheck
from azimuth.cluster.shard.snapshot.job import JobServices, Phase, SnapshotJob
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot
from azimuth.cluster.shard.snapshot.store import Checksums
from azimuth.cluster.types import Index


class CopyCheck(SnapshotJob):
    """A task that runs `check` on the received `snapshot`, and reports that snapshot if it passes."""

    method = "copy"

    def __init__(self, services: JobServices, snapshot: Snapshot, check: DumpCheck) -> None:
        super().__init__(services, Phase.CHECKSUM, Index(snapshot.index))
        self.snapshot = self._published = snapshot
        self._check = check

    def _begin(self) -> None:
        self._validate(self.snapshot.name + DATA_SUFFIX, self._check, self._on_valid)

    def _stop_engine(self) -> None:
        pass

    def _on_valid(self, file: Checksums) -> None:
        if file.sha256 != self.snapshot.sha256:
            self._fail("the copied file has changed on the disk")
            return
        self.phase = Phase.OVER
        self._services.on_done(self.snapshot, "")
