"""Checks that the node's engine could load a snapshot that was downloaded from another member. Pure.

The sender may run another engine, so its own check does not count here. The file is not
published yet, so a restart during the check cannot make the node start from it.

A node may be unable to complete the check, for lack of memory, of a module or of a new enough engine. It must
still be able to follow the log, so other proof that the file loads is accepted then, and only then.
"""

from collections.abc import Callable

from azimuth.cluster.engine.forks import CheckIncomplete, DumpCheck
from azimuth.cluster.shard.snapshot.job import JobServices, Phase, SnapshotJob
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.shard.snapshot.store import PART_SUFFIX, Checksums
from azimuth.cluster.types import Index


class CopyCheck(SnapshotJob):
    """A task that runs `check` on the download of `snapshot`, and reports that snapshot if it passes. The
    manager then calls `on_checked` with "", or with the reason of a failure."""

    method = "copy"

    def __init__(
        self,
        services: JobServices,
        snapshot: Snapshot,
        check: DumpCheck,
        on_checked: Callable[[str], None],
        *,
        has_other_proof: bool,
    ) -> None:
        super().__init__(services, Phase.CHECKSUM, Index(snapshot.index))
        self.snapshot = snapshot
        self.on_checked = on_checked
        self._check = check
        self._has_other_proof = has_other_proof

    def _begin(self) -> None:
        self._validate(self.snapshot.name + PART_SUFFIX, self._check, self._on_valid)

    def _stop_engine(self) -> None:
        pass

    def _on_valid(self, file: Checksums) -> None:
        if file.sha256 == self.snapshot.sha256:
            self._pass()
        else:
            self._fail("the copied file has changed on the disk")

    def _on_incomplete(self, error: CheckIncomplete) -> None:
        if self._has_other_proof:
            self._log.warning("snapshot_check_incomplete", index=self._index, reason=str(error))
            self._pass()
        else:
            super()._on_incomplete(error)

    def _pass(self) -> None:
        self.phase = Phase.OVER
        self._services.on_done(self.snapshot, "")
