"""The I/O that a node's snapshots need from its process, and the operator's requests for snapshots."""

import asyncio
import os
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from azimuth.cluster.engine.forks import CheckIncomplete, EngineForks
from azimuth.cluster.engine.protocol import REJECTED, EngineEvents
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.node import Node
from azimuth.cluster.node.data_directory.files import SNAPSHOTS_NAME
from azimuth.cluster.node.data_directory.startup import finish_recovery, mark_log_incomplete
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.runtime.process_setup import JsonLog
from azimuth.cluster.runtime.storage.data_directory import SNAPSHOT_ENGINE_NAME, RealDataFiles
from azimuth.cluster.runtime.storage.snapshot_digest import ENGINE_NICE, compute_digest
from azimuth.cluster.runtime.storage.snapshot_files import SnapshotWorker
from azimuth.cluster.runtime.storage.wal_thread import Wal
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.runtime.valkey.process import OUT_OF_MEMORY
from azimuth.cluster.runtime.valkey.rdb_check import RdbCheck
from azimuth.cluster.runtime.valkey.rdb_transfer import open_data_file
from azimuth.cluster.shard.modules import describe_missing
from azimuth.cluster.shard.snapshot.job import Phase
from azimuth.cluster.shard.snapshot.manager import ShardSnapshots
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot
from azimuth.cluster.system.valkey.modules import InstalledModule, ModuleFile, versions_of
from azimuth.cluster.types import Index
from azimuth.cluster.wal.encryption import FileKeys

ENGINE_CLIENTS = 64
ENGINE_BACKLOG = "1mb"  # a snapshot engine has no replicas
PROGRESS_S = 0.1
FREE_INODES_MIN = 32  # for the log's next segments, a snapshot and the node's small files


def usable_bytes(disk: os.statvfs_result) -> int:
    """Return the free space of a file system, or 0 if it is about to run out of inodes. A file system that
    allocates inodes on demand reports a total of 0."""
    return 0 if disk.f_files and disk.f_favail < FREE_INODES_MIN else disk.f_bavail * disk.f_frsize


class ProcessSnapshots:
    """The I/O layer for a node's snapshots. Implements `SnapshotShell`.

    It reads the clock and the free disk space, compacts the WAL, and creates the second Valkey process that
    replays the log. It also takes snapshots on an operator's request.
    """

    def __init__(
        self,
        *,
        data: Path,
        files: SnapshotWorker,
        wal: Wal,
        keys: FileKeys | None,
        binary: Path,
        replication_id: str,
        recovering: bool,
        log: JsonLog,
        loop: asyncio.AbstractEventLoop,
        forks: EngineForks,
        modules: tuple[InstalledModule, ...] = (),
    ) -> None:
        self.files = files
        self.forks = forks
        self.engine: ValkeyEngine | None = None  # the engine of the latest replay
        self.refused_writers: set[str] = set()  # see `EngineState`
        self._data = data
        self._wal = wal
        self._keys = keys
        self._binary = binary
        self._modules = modules
        self._replication_id = replication_id
        self._recovering = recovering
        self._log = log
        self._loop = loop
        self._node: Node | None = None
        self._snapshots: ShardSnapshots | None = None  # the node's; replaced when a snapshot is installed
        self._made_before = self._failed_before = 0  # counts from before the last snapshot installation
        self._asked: set[asyncio.Future[Snapshot]] = set()  # requests that wait for a snapshot

    def follow(self, node: Node) -> None:
        """Set the node whose snapshots this object handles. Call this once the node has been created."""
        self._node, self._snapshots = node, node.snapshots

    # -- SnapshotShell ---------------------------------------------------------------------------------

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def free_bytes(self) -> int:
        return usable_bytes(os.statvfs(self._data))

    def reserve_bytes(self) -> int:
        """Return the disk space that an engine's dump must leave free. Any thread may call this."""
        return self._present().job_reserve_bytes

    def make_snapshot_engine(self, events: EngineEvents) -> ValkeyEngine:
        self.engine = ValkeyEngine(
            binary=self._binary,
            installed_modules=self._modules,
            directory=self._data / SNAPSHOT_ENGINE_NAME,
            replication_id=self._replication_id,
            events=events,
            log=self._log.bind(engine="snapshot"),
            loop=self._loop,
            maxclients=ENGINE_CLIENTS,
            backlog=ENGINE_BACKLOG,
            snapshot_directory=self._data / SNAPSHOTS_NAME,
            nice=ENGINE_NICE,
            refused_writers=self.refused_writers,
            keys=self._keys,
            disk_reserve_bytes=self.reserve_bytes,
        )
        self.engine.use_modules(dict(self._present().origin.modules))
        return self.engine

    def check_copy(self, snapshot: Snapshot) -> RdbCheck:
        """Create the check for a snapshot that was received from another member. The file of a restore does
        not state the offset of its manifest, so the offsets are not compared."""
        lacking = describe_missing(dict(snapshot.modules), versions_of(self._modules))
        return RdbCheck(self._binary, self._module_files(snapshot), None, lacking=lacking)

    def _module_files(self, snapshot: Snapshot) -> list[ModuleFile]:
        return [module.file for module in self._modules if module.identity in dict(snapshot.modules)]

    def mark_snapshot(self, mark: SnapshotMark, on_durable: Callable[[], None]) -> None:
        self._wal.mark_snapshot(mark, on_durable)

    def compact(self, up_to: Index) -> None:
        self._wal.compact(up_to)

    def on_snapshot_installed(self) -> None:
        """Handle the installation of a snapshot, after which the node has a new snapshot manager.

        Fails all pending requests to take a snapshot. Keeps the old manager's counts of taken and failed
        snapshots for the statistics.
        """
        if self._node is None:
            return
        if self._snapshots is not None:
            self._made_before += self._snapshots.made
            self._failed_before += self._snapshots.failures
        self._snapshots = self._node.snapshots
        for asked in list(self._asked):
            if not asked.done():
                asked.set_exception(SnapshotInvalid("the node has just installed another snapshot"))

    def on_recovery_finished(self) -> None:
        finish_recovery(RealDataFiles(self._data))
        self._recovering = False
        self._log.info("recovered")

    def mark_log_incomplete(self, is_incomplete: bool) -> None:
        mark_log_incomplete(RealDataFiles(self._data), is_incomplete)

    # -- for the operator ------------------------------------------------------------------------------

    async def take(self, progress: Callable[[str, int, int], None], cut: int = 0) -> tuple[Snapshot, Path]:
        """Return the snapshot of the consistent `cut`, or else one that covers everything committed so far,
        and the path of its data file. The snapshot is not deleted until the caller passes it to `release`.

        Without a cut, a second engine replays the log if it fits in memory, because that also compares the
        digests before and after saving. Any other file comes from a fork, and is loaded in small parts for
        its digest. It has none if memory is too short even for that.

        `progress(phase, done_bytes, total_bytes)` is called periodically. Raises SnapshotInvalid on failure.
        """
        snapshot = await self._take(progress, cut) if cut else await self._take_now(progress)
        path = self._data / SNAPSHOTS_NAME / (snapshot.name + DATA_SUFFIX)
        if snapshot.has_digest:
            return snapshot, path
        try:
            with closing(open_data_file(path, self._keys)) as file:
                digest = await compute_digest(
                    file, snapshot.engine_version, self._binary, self._module_files(snapshot),
                    lambda done: progress(Phase.DIGEST.value, done, snapshot.size),
                )  # fmt: skip
        except CheckIncomplete as error:
            self._log.warning("snapshot_without_digest", reason=str(error))
            return snapshot, path
        except BaseException:
            self.release(snapshot)
            raise
        return replace(snapshot, digest=digest), path

    async def _take_now(self, progress: Callable[[str, int, int], None]) -> Snapshot:
        """Return a snapshot of everything committed so far, from a replay if possible."""
        newest, refused_before = self._present().newest, len(self.refused_writers)
        if self.forks.has_memory_for_replay(0 if newest is None else newest.size):
            try:
                return await self._take(progress, prefers_replay=True)
            except SnapshotInvalid as error:
                # Its executable may have been replaced since the serving engine started.
                is_refused = REJECTED in str(error) or len(self.refused_writers) > refused_before
                if not is_refused and OUT_OF_MEMORY not in str(error):
                    raise
        return await self._take(progress)

    async def _take(
        self, progress: Callable[[str, int, int], None], cut: int = 0, *, prefers_replay: bool = False
    ) -> Snapshot:
        snapshots = self._present()
        asked: asyncio.Future[Snapshot] = self._loop.create_future()
        self._asked.add(asked)

        def on_done(snapshot: Snapshot | None, reason: str) -> None:
            if asked.done():
                if snapshot is not None:
                    snapshots.release(snapshot)  # the caller has stopped waiting
            elif snapshot is None:
                asked.set_exception(SnapshotInvalid(reason))
            else:
                asked.set_result(snapshot)

        try:
            if cut and self._node is not None:
                self._node.cuts.take(cut, on_done)
            else:
                snapshots.take(on_done, needs_digest=prefers_replay, is_urgent=True)
            while not asked.done():
                if snapshots.job is not None:
                    progress(snapshots.job.phase.value, snapshots.job.done_bytes, snapshots.job.total_bytes)
                await asyncio.wait([asked], timeout=PROGRESS_S)
        except BaseException:
            if not asked.cancel() and asked.exception() is None:
                snapshots.release(asked.result())
            raise
        finally:
            self._asked.discard(asked)
        snapshot = asked.result()
        self._log.info("snapshot_taken", index=snapshot.index)
        return snapshot

    def release(self, snapshot: Snapshot) -> None:
        """Allow a snapshot that `take` returned to be removed once it is obsolete."""
        self._present().release(snapshot)

    def _present(self) -> ShardSnapshots:
        assert self._node is not None and self._node.snapshots is not None, "no node that keeps snapshots"
        return self._node.snapshots

    def counters(self) -> dict[str, int]:
        snapshots = self._present()
        newest, receiver = snapshots.newest, snapshots.receiver
        return {
            "snapshots_made": self._made_before + snapshots.made,
            "snapshots_failed": self._failed_before + snapshots.failures,
            "snapshot_index": 0 if newest is None else newest.index,
            "snapshot_offset": 0 if newest is None else newest.offset,
            "snapshot_bytes": 0 if newest is None else newest.size,
            "log_bytes": self._wal.bytes_on_disk,
            "installing_bytes": receiver.position,
            "installing_total": 0 if receiver.snapshot is None else receiver.snapshot.size,
            "load_bytes_max": snapshots.load_bytes_max,
            "recovering": int(self._recovering),
        }
