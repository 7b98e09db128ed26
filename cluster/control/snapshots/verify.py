"""Verifies that a snapshot can be loaded, without a cluster."""

from collections.abc import Sequence
from dataclasses import dataclass

from azimuth.cluster.control.modules import files_of
from azimuth.cluster.control.snapshots.catalog import Report, check_digest, check_present, fetched, load_set
from azimuth.cluster.control.snapshots.data_files import open_key
from azimuth.cluster.control.snapshots.needed_modules import find_needed, needed_by
from azimuth.cluster.control.snapshots.scratch_engine import loaded
from azimuth.cluster.control.snapshots.store import SnapshotRepository
from azimuth.cluster.runtime.valkey.binary import check_engine, find_engine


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
    """Verify every data file of snapshot `name` against the manifest. Raises SnapshotInvalid at the first
    mismatch.

    The check compares the size, the SHA-256, and the DEBUG DIGEST of the loaded data if the manifest has one.
    `engine` is the engine binary that loads the data, or None for the bundled one. It loads `modules`, the
    values of `--module`, if the snapshot needs any.

    `key_providers` are tried for the key of an encrypted snapshot.
    """
    found = load_set(store, name)
    keys = open_key(name, found.key, *key_providers)
    check_present(store, found)
    binary = find_engine(engine)
    check_engine(binary)
    needed = needed_by(piece.snapshot for piece in found.pieces)
    files = files_of(find_needed(f"snapshot {name}", needed, binary, modules)) if needed else ()
    done = []
    for piece in found.pieces:
        snapshot = piece.snapshot
        label = f"snapshot {name}: shard {snapshot.shard}"
        with (
            fetched(store, name, piece, report, keys) as file,
            loaded(binary, file, label, report, modules=files) as scratch,
        ):
            digest, count = scratch.digest(), sum(scratch.keys_of_databases().values())
            check_digest(label, snapshot, digest)
            done.append(Verified(snapshot.shard, snapshot.size, count, digest, snapshot.has_digest))
    return done
