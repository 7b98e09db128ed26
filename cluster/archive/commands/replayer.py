"""Replays a restore plan (archive/plan.py) in temporary engines, for a restore, its rehearsal or an undo.

The replays run one at a time, so memory is needed for one shard. The results are written to temporary files,
encrypted with a key that is never stored. All shards get the functions of the first one, which orders all
changes to them.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path

from azimuth.cluster.archive.commands.choose import Choice
from azimuth.cluster.archive.commands.feed import replay_into
from azimuth.cluster.archive.commands.keys import open_keys
from azimuth.cluster.archive.commands.scratch_data import ScratchData
from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.archive.objects import ArchiveDamaged
from azimuth.cluster.archive.plan import Replay
from azimuth.cluster.archive.replay import ReplayReader, SegmentDamaged
from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.restore.new_cluster import Source, backup_sources
from azimuth.cluster.backups.commands.scratch_engine import Scratch, loaded
from azimuth.cluster.backups.commands.verify import Verified, rehearse
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.modules import check_has_modules
from azimuth.cluster.shard.routing.slots import slots_in
from azimuth.cluster.shard.snapshot.manifest import NO_DIGEST, Snapshot
from azimuth.cluster.system.scratch_directory import scratch_directory
from azimuth.cluster.system.valkey.binary import EMPTY_RDB, check_engine
from azimuth.cluster.system.valkey.modules import ModuleFile, versions_of
from azimuth.cluster.system.valkey.trial import identify_modules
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


class Replayer:
    """The replays of one plan. Its methods raise AzimuthError."""

    def __init__(
        self, choice: Choice, binary: Path, modules: Sequence[ModuleFile], key_providers: Sequence[str]
    ) -> None:
        """Check the engine `binary`, its modules and the archive's key. `key_providers` are tried for
        that key."""
        self._choice = choice
        self._binary = binary
        self._modules = modules
        self._engine_version = check_engine(binary)
        self._installed = identify_modules(binary, modules) if choice.plan.modules else ()
        if choice.plan.modules:  # a module's arguments can change what a logged command does
            installed = versions_of(self._installed)
            check_has_modules(
                choice.label, choice.plan.modules, installed, "give it with --module and the same arguments"
            )
        catalog = choice.catalog
        keys = open_keys(catalog.store, catalog.cluster_id, *key_providers)
        self._readers = {
            it: ReplayReader(catalog, it, keys, self._engine_version) for it in choice.plan.replays
        }
        self.size = self._size_of(self._readers)
        self._done_bytes = 0
        self._functions: bytes | None = None

    @_suggest_earlier_time()
    def read_all(self, report: Report) -> None:
        """Read everything that the restore needs, and check its checksums."""
        for reader in self._readers.values():
            for pieces in (reader.base_file(), reader.effects()):
                for piece in pieces:
                    self._done_bytes += len(piece)
                    report("checking the archive", self._done_bytes, self.size)

    def count_keys(self, report: Report) -> int:
        """Return the number of keys at the plan's time, including those that have expired since."""
        count = 0
        with scratch_directory("restore") as directory:
            for replay in self._readers:
                with self._replayed(replay, directory, 0, report) as (scratch, _):
                    count += sum(scratch.keys_of_databases().values())
        return count

    def visit(
        self, slots: set[int], read: Callable[[Scratch, ScratchData, set[int]], None], report: Report
    ) -> None:
        """Run only the replays that have some of `slots`. Call `read` with the engine of each, and with those
        of the slots that it has."""
        wanted = {it: found for it in self._readers if (found := slots & slots_in(it.slots))}
        self.size = self._size_of(wanted)
        with scratch_directory("restore") as directory:
            for replay, found in wanted.items():
                with self._replayed(replay, directory, 0, report) as (scratch, data):
                    read(scratch, data, found)

    def _size_of(self, replays: Iterable[Replay]) -> int:
        return sum(it.offset + (base := self._readers[it].base).size - base.offset for it in replays)

    def rehearse(self, report: Report) -> list[Verified]:
        """Build the data files of a restore, and check that an engine loads each with the replayed data."""
        with self.sources(0, report) as sources:
            return rehearse(sources, self._binary, self._installed, report)

    @contextmanager
    def sources(self, shift_ms: int, report: Report) -> Iterator[Sequence[Source]]:
        """Yield a temporary data file for each replay, with `shift_ms` added to all expiry times."""
        keys = FileKeys(os.urandom(KEY_BYTES), os.urandom)
        with scratch_directory("restore") as directory:
            files = [
                self._save(replay, DataFile(directory / f"{number}.rdb", keys), shift_ms, report)
                for number, replay in enumerate(self._readers)
            ]
            yield backup_sources(self._choice.label, files)

    @contextmanager
    def _replayed(
        self, replay: Replay, directory: Path, shift_ms: int, report: Report
    ) -> Iterator[tuple[Scratch, ScratchData]]:
        """Yield an engine with the keys of one replay. `directory` is for temporary files."""
        shard, empty = f"shard {replay.shard}", DataFile(directory / "empty.rdb")

        def on_bytes(count: int) -> None:
            self._done_bytes += count
            report("replaying the log", self._done_bytes, self.size)

        try:
            empty.path.write_bytes(EMPTY_RDB)
            label = f"{self._choice.label}: {shard}"
            with (
                _suggest_earlier_time(),
                loaded(self._binary, empty, label, modules=self._modules) as scratch,
            ):
                replay_into(scratch.client, self._readers[replay], replay.offset, on_bytes)
                data = ScratchData(scratch)
                if shift_ms:
                    data.shift_expiry(
                        shift_ms, lambda *keys: report(f"{shard}: shifting expiry times", *keys)
                    )
                data.keep_only(replay.slots, lambda *keys: report(f"{shard}: checking keys", *keys))
                yield scratch, data
        except OSError as error:
            raise AzimuthError(f"{directory}: {error.strerror}; set TMPDIR to another directory") from None

    def _save(self, replay: Replay, file: DataFile, shift_ms: int, report: Report) -> Source:
        """Write the data of one replay to `file`."""
        with self._replayed(replay, file.path.parent, shift_ms, report) as (_, data):
            if self._functions is None:
                self._functions = data.dump_functions()
            data.replace_functions(self._functions)
            report(f"shard {replay.shard}: saving", 0, 0)
            # Without import mode keys expire meanwhile, so the digest may not be that of the file.
            digest = data.digest() if data.keeps_expired else NO_DIGEST
            size, sha256, crc32c = data.dump(file, self._engine_version)
        manifest = Snapshot(
            cluster_id=self._choice.cluster.cluster_id, shard=replay.shard, index=0, term=0,
            slots=tuple(map(str, replay.slots)), offset=replay.offset, stream_crc32c=0, digest=digest,
            engine_version=self._engine_version, size=size, sha256=sha256, crc32c=crc32c,
            modules=tuple(sorted(self._choice.plan.modules.items())),
        )  # fmt: skip
        label = f"{self._choice.label}: shard {replay.shard}"
        return Source(label, size, lambda report: nullcontext(file), manifest, self._choice.plan.incomplete)
