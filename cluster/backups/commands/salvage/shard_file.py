"""Replays a copy of a shard in a temporary engine, and writes the result as a data file of a snapshot."""

import hashlib
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import google_crc32c

from azimuth.cluster.archive.commands.feed import replay_into
from azimuth.cluster.archive.commands.scratch_data import ScratchData
from azimuth.cluster.archive.layout import BaseHeader
from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.data_files import DataFile, writer
from azimuth.cluster.backups.commands.needed_modules import NAME_THE_FILES
from azimuth.cluster.backups.commands.salvage.history import History
from azimuth.cluster.backups.commands.salvage.node_directory import Copy
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.backups.commands.store import open_new
from azimuth.cluster.control.modules import files_of
from azimuth.cluster.errors import EngineError
from azimuth.cluster.operations.modules import check_has_modules
from azimuth.cluster.runtime.valkey.rdb_version import CHECKSUM_BYTES, COMMON_HEAD, NEW_HEADS, with_other_head
from azimuth.cluster.shard.engine_version import can_apply, major_minor_of, major_minor_text
from azimuth.cluster.shard.modules import without_arguments
from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.system.valkey.binary import EMPTY_RDB, check_engine
from azimuth.cluster.system.valkey.modules import InstalledModule, versions_of
from azimuth.cluster.types import Offset, Slot
from azimuth.cluster.wal.encryption import KEY_BYTES, FileKeys


class ShardFile(NamedTuple):
    manifest: Snapshot
    keys: int  # including expired ones


@dataclass(frozen=True, slots=True)
class _Source:
    """A history as the `ReplaySource` of a replay."""

    history: History

    @property
    def base(self) -> BaseHeader:
        if (base := self.history.base) is None:
            return BaseHeader(Offset(0), 0, 0, "", "")
        return BaseHeader(
            Offset(base.offset), base.stream_crc32c, base.size, base.sha256, base.engine_version
        )

    def base_file(self) -> Iterable[bytes]:
        return self.history.base_file()

    def effects(self) -> Iterable[bytes]:
        return self.history.effects()


class Replayer:
    """A builder of the data files of one snapshot. All get the function libraries of the first, because
    that copy has the newest. Its methods raise AzimuthError or OSError."""

    def __init__(self, binary: Path, modules: Sequence[InstalledModule], directory: Path) -> None:
        """`directory` is for temporary files, which are encrypted with a key that is never stored."""
        self._binary = binary
        self._version = check_engine(binary)
        self._modules = modules
        self._empty = DataFile(directory / "empty.rdb")
        self._empty.path.write_bytes(EMPTY_RDB)
        self._dump = DataFile(directory / "dump.rdb", FileKeys(os.urandom(KEY_BYTES), os.urandom))
        self._functions: bytes | None = None

    def check(self, copy: Copy) -> None:
        """Raise AzimuthError unless the engine and its modules can apply all of `copy`."""
        history, label = copy.history, f"shard {copy.shard}"
        needed, present = without_arguments(history.modules), without_arguments(versions_of(self._modules))
        check_has_modules(label, needed, present, NAME_THE_FILES)
        for version in sorted(history.engine_versions):
            if not can_apply(major_minor_of(self._version), version):
                raise EngineError(
                    f"{label} was written by {major_minor_text(version)}, which {self._version} cannot "
                    "replay: name the cluster's engine with --engine"
                )

    def write(self, copy: Copy, slots: Sequence[Slot], target: DataFile, report: Report) -> ShardFile:
        """Write the keys that `copy` has in `slots` to the new file `target`, and verify it with an
        engine."""
        history, label, files = copy.history, f"shard {copy.shard}", files_of(self._modules)
        source, done = _Source(history), 0

        def on_bytes(count: int) -> None:
            nonlocal done
            done += count
            report(
                f"{label}: replaying the log", done, source.base.size + history.offset - source.base.offset
            )

        with loaded(self._binary, self._empty, label, modules=files) as scratch:
            replay_into(scratch.client, source, history.offset, on_bytes)
            data = ScratchData(scratch)
            data.keep_only(ranges_of(slots), lambda *keys: report(f"{label}: checking keys", *keys))
            self._functions = self._functions or data.dump_functions()
            data.replace_functions(self._functions)
            report(f"{label}: saving", 0, 0)
            needs_new_version, counts = scratch.has_expiring_fields(), scratch.keys_of_databases()
            data.dump(self._dump, self._version)
        size, sha256, crc = _store(
            self._dump.pieces() if needs_new_version else _relabeled(self._dump), target
        )
        self._dump.path.unlink()
        with loaded(self._binary, target, label, report, modules=files) as scratch:
            if data.keeps_expired and scratch.keys_of_databases() != counts:
                raise EngineError(f"{label}: the saved file has another number of keys than the replayed log")
            counts, digest = scratch.keys_of_databases(), scratch.digest()
        manifest = Snapshot(
            cluster_id=copy.cluster_id, shard=copy.shard, slots=tuple(map(str, ranges_of(slots))),
            index=history.index, term=history.term, offset=history.offset, stream_crc32c=history.crc,
            digest=digest, engine_version=self._version, size=size, sha256=sha256, crc32c=crc,
            created_ms=copy.written_ms, modules=tuple(sorted(versions_of(self._modules).items())),
        )  # fmt: skip
        return ShardFile(manifest, sum(counts.values()))


def with_more_slots(manifest: Snapshot, own: Sequence[Slot], more: Sequence[Slot]) -> Snapshot:
    """Return the manifest of a file that has the slots `own`, extended by slots without keys."""
    return replace(manifest, slots=tuple(map(str, ranges_of([*own, *more]))))


def _relabeled(file: DataFile) -> Iterator[bytes]:
    """Yield the bytes of a file without expiring hash fields, with the version that older servers load."""
    head, held = b"", b""  # the last bytes are held back, because they may be the checksum
    for piece in file.pieces():
        if not head:
            head = piece[: len(COMMON_HEAD)]
            piece = COMMON_HEAD + piece[len(head) :] if head in NEW_HEADS else piece
        held += piece
        yield held[:-CHECKSUM_BYTES]
        held = held[-CHECKSUM_BYTES:]
    rest_bytes = file.size() - len(head) - CHECKSUM_BYTES
    yield with_other_head(held, head, COMMON_HEAD, rest_bytes) if head in NEW_HEADS else held


def _store(pieces: Iterable[bytes], file: DataFile) -> tuple[int, str, int]:
    """Write `pieces` to a new file. Return their size, SHA-256 and CRC-32C."""
    size, sha256, crc = 0, hashlib.sha256(), 0
    with open_new(file.path) as descriptor:
        write = writer(descriptor, file.keys)
        for piece in pieces:
            write(piece)
            sha256.update(piece)
            size, crc = size + len(piece), google_crc32c.extend(crc, piece)
    return size, sha256.hexdigest(), crc
