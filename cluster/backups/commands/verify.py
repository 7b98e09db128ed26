"""Verifies a backup by running its restore up to the last step, which would start the nodes."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.needed_modules import find_needed, needed_by
from azimuth.cluster.backups.commands.restore.indexes import SourceIndexes
from azimuth.cluster.backups.commands.restore.new_cluster import Destination, Seeding, Source
from azimuth.cluster.backups.commands.restore.run import inspect_file, snapshot_sources
from azimuth.cluster.backups.commands.store import SnapshotRepository
from azimuth.cluster.control.modules import files_of
from azimuth.cluster.system.scratch_directory import scratch_directory
from azimuth.cluster.system.valkey.binary import check_engine, find_engine
from azimuth.cluster.system.valkey.modules import InstalledModule
from azimuth.cluster.types import ShardId
from azimuth.cluster.wal.encryption import KEY_BYTES, FileKeys


@dataclass(frozen=True, slots=True)
class Verified:
    """The result of verifying one shard's data file."""

    shard: str
    size: int  # bytes
    keys: int  # includes expired keys that are still in the file
    digest: str  # of the loaded data
    digest_compared: bool  # False: there was no digest to compare it with


def verify_set(
    store: SnapshotRepository,
    name: str,
    engine: str | None,
    report: Report,
    key_providers: Sequence[str] = (),
    modules: Sequence[str] = (),
) -> list[Verified]:
    """Rehearse the restore of snapshot `name`. Raises AzimuthError if that fails.

    `engine` is the engine binary that loads the data, or None for the bundled one. It loads `modules`, the
    values of `--module`, if the snapshot needs any.

    `key_providers` are tried for the key of an encrypted snapshot.
    """
    sources, binary = snapshot_sources(store, name, key_providers, report), find_engine(engine)
    check_engine(binary)
    needed = needed_by(source.manifest for source in sources)
    installed = find_needed(f"snapshot {name}", needed, binary, modules) if needed else ()
    return rehearse(sources, binary, installed, report)


def rehearse(
    sources: Sequence[Source], binary: Path, modules: Sequence[InstalledModule], report: Report
) -> list[Verified]:
    """Build and check the data files of a new cluster that has one shard for each of a backup's `sources`,
    and discard them. Raises AzimuthError if that fails."""
    manifests = {ShardId(f"{number:04}"): it.manifest for number, it in enumerate(sources, 1) if it.manifest}
    slots = {shard: manifest.slots for shard, manifest in manifests.items()}
    keys = FileKeys(os.urandom(KEY_BYTES), os.urandom)
    with scratch_directory("restore") as directory:
        destination = Destination(binary, modules, slots, directory, is_rehearsal=True)
        places = {shard: [DataFile(directory / shard, keys)] for shard in slots}
        files = Seeding(destination, places, partial(inspect_file, plain=True)).run(sources, report, "")
    if modules:
        SourceIndexes(binary, files_of(modules)).add_sources(sources, report)
    counts = {shard: sum(count for count, _ in file.counts.values()) for shard, file in files.items()}
    return [
        Verified(it.shard, it.size, counts[shard], files[shard].manifest.digest, it.has_digest)
        for shard, it in manifests.items()
    ]
