"""Read-only checks that raise NewerFormat if a newer release has written a file in a node's data directory.

Opening the WAL makes the same check of the log before it changes anything (cluster/wal/recovery.py), and
loading the key checks `keys.json`. Damaged files pass these checks: the code that opens them handles damage.
"""

from contextlib import closing, suppress

from azimuth.cluster.errors import NewerFormat, SnapshotInvalid
from azimuth.cluster.node.data_directory.files import SNAPSHOTS_NAME, DataFiles
from azimuth.cluster.node.stored_formats import check_entry, check_snapshot
from azimuth.cluster.shard import settings
from azimuth.cluster.shard.snapshot import manifest
from azimuth.cluster.shard.snapshot.store import SETTINGS_NAME
from azimuth.cluster.wal.encrypted_files import (
    BLOCK_BYTES,
    HEAD_BYTES,
    MARK,
    EncryptedFile,
    check_file_format,
)
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import Directory
from azimuth.cluster.wal.recovery import check_record_formats


def check_log(files: DataFiles, name: str, identity: str, keys: FileKeys | None) -> None:
    """Check every readable record of the WAL in the subdirectory `name`, also those that follow damage."""
    if files.exists(name):
        with closing(files.open_directory(name)) as directory:
            check_record_formats(directory, identity, keys, check_entry)


def checked_snapshots(
    files: DataFiles, keys: FileKeys | None, block_bytes: int = BLOCK_BYTES
) -> list[manifest.Snapshot]:
    """Check the files in the snapshot directory, and return the manifests that are intact."""
    if not files.exists(SNAPSHOTS_NAME):
        return []
    snapshots = []
    with closing(files.open_directory(SNAPSHOTS_NAME)) as directory:
        for name in directory.list():
            try:
                with suppress(OSError):
                    if (snapshot := _check_file(directory, name, keys, block_bytes)) is not None:
                        snapshots.append(snapshot)
            except NewerFormat as error:
                raise NewerFormat(f"{SNAPSHOTS_NAME}/{name}: {error.finding}") from None
            except SnapshotInvalid:
                continue
    return snapshots


def _check_file(
    directory: Directory, name: str, keys: FileKeys | None, block_bytes: int
) -> manifest.Snapshot | None:
    """Check one file of the snapshot directory. Returns its contents if it is a manifest, and else None."""
    if name != SETTINGS_NAME and not name.endswith((manifest.MANIFEST_SUFFIX, manifest.DATA_SUFFIX)):
        return None
    with closing(directory.open(name)) as file:
        check_file_format(head := file.read(0, HEAD_BYTES), block_bytes)
        if name.endswith(manifest.DATA_SUFFIX):
            return None
        source = file if keys is None or not head.startswith(MARK) else EncryptedFile(file, keys, block_bytes)
        data = source.read(0, source.size())
    if name == SETTINGS_NAME:
        settings.check_local_format(data)
        return None
    snapshot = manifest.decode(data.rstrip(b"\0"))
    check_snapshot(snapshot)
    return snapshot
