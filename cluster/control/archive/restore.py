"""Restores a cluster's data at a point in time from its log archive.

Each replay of the plan (shard/archive/plan.py) runs in a temporary engine, one at a time, so memory is needed
for one shard. The results are written to temporary files, encrypted with a key that is never stored. From
there on this is the restore of a snapshot (control/snapshots/restore/), into any number of shards.

All shards get the functions of the first one, which orders all changes to them. Users are not restored.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory

from azimuth.cluster.control.archive.choose import Choice
from azimuth.cluster.control.archive.feed import replay_into
from azimuth.cluster.control.archive.keys import open_keys
from azimuth.cluster.control.archive.scratch_data import ScratchData
from azimuth.cluster.control.archive.times import time_text
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import UpOptions, plan
from azimuth.cluster.control.modules import check_has_modules
from azimuth.cluster.control.snapshots.catalog import Report
from azimuth.cluster.control.snapshots.data_files import DataFile
from azimuth.cluster.control.snapshots.needed_modules import check_target_has
from azimuth.cluster.control.snapshots.restore.new_cluster import Source
from azimuth.cluster.control.snapshots.restore.run import Restored, check_up, check_vacant, restore_sources
from azimuth.cluster.control.snapshots.restore.shard_link import Login
from azimuth.cluster.control.snapshots.scratch_engine import loaded
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.runtime.valkey.binary import EMPTY_RDB, check_engine, find_engine
from azimuth.cluster.runtime.valkey.modules import find_modules, versions_of
from azimuth.cluster.runtime.valkey.trial import identify_modules
from azimuth.cluster.shard.archive.objects import ArchiveDamaged
from azimuth.cluster.shard.archive.plan import Replay
from azimuth.cluster.shard.archive.replay import ReplayReader, SegmentDamaged
from azimuth.cluster.shard.modules import without_arguments
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.wal.encryption import KEY_BYTES, FileKeys


@contextmanager
def _suggest_earlier_time() -> Iterator[None]:
    """Add to the error about a damaged segment the last second whose restore does not need that segment."""
    try:
        yield
    except SegmentDamaged as error:
        before = time_text((error.first_ms - 1) // 1000 * 1000)
        raise ArchiveDamaged(
            f"{error}. Replace it from another copy of the store, or restore {before} or an earlier time"
        ) from None


class TimeRestore:
    """A restore of one plan into a new cluster with `options`, or into the launcher's empty cluster if that
    is None. Its methods raise AzimuthError."""

    def __init__(
        self, choice: Choice, launcher: Launcher, options: UpOptions | None, key_provider: str
    ) -> None:
        """Check the target, the archive's key and the engine. `key_provider` is tried for that key."""
        self._choice = choice
        self._launcher = launcher
        self._options = options
        self.label = f"the log archive at {time_text(choice.plan.time_ms)}"
        if options is None:
            check_up(launcher)
            engine, modules = (
                launcher.config.engine_path,
                find_modules(launcher.config.modules, launcher.directory),
            )
        else:
            check_vacant(launcher)
            engine, modules = options.engine, find_modules(options.modules)
        check_target_has(self.label, without_arguments(choice.plan.modules), launcher, options)
        self._binary, self._modules = find_engine(engine), modules
        self._engine_version = check_engine(self._binary)
        if choice.plan.modules:  # a module's arguments can change what a logged command does
            installed = versions_of(identify_modules(self._binary, modules))
            check_has_modules(self.label, choice.plan.modules, installed, "give it with the same arguments")
        catalog = choice.catalog
        keys = open_keys(catalog.store, catalog.cluster_id, key_provider)
        self._readers = {
            it: ReplayReader(catalog, it, keys, self._engine_version) for it in choice.plan.replays
        }
        self.size = sum(it.base.size + replay.offset - it.base.offset for replay, it in self._readers.items())
        self._done_bytes = 0
        self._functions: bytes | None = None

    @_suggest_earlier_time()
    def verify(self, report: Report) -> None:
        """Read everything that the restore needs, and check its checksums."""
        for reader in self._readers.values():
            for pieces in (reader.base_file(), reader.effects()):
                for piece in pieces:
                    self._done_bytes += len(piece)
                    report("checking the archive", self._done_bytes, self.size)

    def run(self, report: Report, login: Login | None, *, shift_expiry: bool, may_pause: bool) -> Restored:
        """Restore the data. With `shift_expiry`, keys get the time to live that they had at that time."""
        begin = time.monotonic()
        if self._options is not None:
            plan(self._options)  # finds a wrong option or a busy port before the replay, not after it
        shift_ms = time.time_ns() // 1_000_000 - self._choice.plan.time_ms if shift_expiry else 0
        with TemporaryDirectory(prefix="azimuth-restore-") as directory:
            try:
                sources = self._replay_all(Path(directory), max(0, shift_ms), report)
            except OSError as error:
                raise AzimuthError(
                    f"{directory}: {error.strerror}; set TMPDIR to another directory"
                ) from None
            return restore_sources(
                sources, self._launcher, self._options, report, login, begin, may_pause=may_pause
            )

    @_suggest_earlier_time()
    def _replay_all(self, directory: Path, shift_ms: int, report: Report) -> Sequence[Source]:
        empty, keys = DataFile(directory / "empty.rdb"), FileKeys(os.urandom(KEY_BYTES), os.urandom)
        empty.path.write_bytes(EMPTY_RDB)
        return [
            self._replay(replay, empty, DataFile(directory / f"{number}.rdb", keys), shift_ms, report)
            for number, replay in enumerate(self._readers)
        ]

    def _replay(
        self, replay: Replay, empty: DataFile, file: DataFile, shift_ms: int, report: Report
    ) -> Source:
        """Write the data of one replay to `file`."""
        shard = f"shard {replay.shard}"

        def on_bytes(count: int) -> None:
            self._done_bytes += count
            report("replaying the log", self._done_bytes, self.size)

        with loaded(self._binary, empty, f"{self.label}: {shard}", modules=self._modules) as scratch:
            replay_into(scratch.client, self._readers[replay], replay.offset, on_bytes)
            data = ScratchData(scratch)
            if shift_ms:
                data.shift_expiry(shift_ms, lambda *keys: report(f"{shard}: shifting expiry times", *keys))
            data.keep_only(replay.slots, lambda *keys: report(f"{shard}: checking keys", *keys))
            if self._functions is None:
                self._functions = data.dump_functions()
            data.replace_functions(self._functions)
            report(f"{shard}: saving", 0, 0)
            digest = data.digest()
            size, sha256, crc32c = data.dump(file, self._engine_version)
        manifest = Snapshot(
            cluster_id=self._choice.cluster.cluster_id, shard=replay.shard, index=0, term=0,
            slots=tuple(map(str, replay.slots)), offset=replay.offset, stream_crc32c=0, digest=digest,
            engine_version=self._engine_version, size=size, sha256=sha256, crc32c=crc32c,
            modules=tuple(sorted(self._choice.plan.modules.items())),
        )  # fmt: skip
        # Without import mode keys have expired meanwhile, so the digest may not be that of the file.
        verified = manifest if data.keeps_expired else None
        return Source(f"{self.label}: {shard}", size, lambda report: nullcontext(file), verified)
