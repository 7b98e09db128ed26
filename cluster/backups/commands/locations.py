"""Opens a snapshot repository or a single file, given a local path or an S3 URL."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.store import (
    DirectoryRepository,
    ObjectMissing,
    SnapshotRepository,
)
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.directory import expanded
from azimuth.cluster.system.scratch_directory import scratch_directory

S3 = "s3://"


def open_repository(store: str) -> SnapshotRepository:
    """Open the repository at `s3://bucket/prefix` or in a directory, which need not exist yet. Raises
    ConfigError for any other location."""
    if store.startswith(S3):
        from azimuth.cluster.backups.commands.s3 import S3Repository

        return S3Repository.open(store)
    if not store:  # probably an unset shell variable, not the current directory
        raise ConfigError("the store's name is empty: must be a directory or s3://BUCKET/PREFIX")
    if "://" in store:
        raise ConfigError(f"{store}: must be a directory or s3://BUCKET/PREFIX")
    return DirectoryRepository(Path(expanded(store)))


@contextmanager
def file_from(place: str, report: Report) -> Iterator[Path]:
    """Yield a local path unchanged, or a temporary download of `s3://BUCKET/KEY`. Raises ConfigError if the
    S3 object does not exist."""
    if not place.startswith(S3):
        yield Path(place)
        return
    bucket, _, key = place.removeprefix(S3).partition("/")
    store, done = open_repository(S3 + bucket), 0
    size = next((each.size for each in store.list(key) if each.key == key), None)
    if not key or size is None:
        raise ConfigError(f"{place}: no such file")

    def on_bytes(count: int) -> None:
        nonlocal done
        done += count
        report(f"fetching {place}", done, size)

    with scratch_directory("import") as directory:
        path = Path(directory, os.path.basename(key))
        try:
            store.get(key, path, on_bytes)
        except ObjectMissing:
            raise ConfigError(f"{place}: no such file") from None
        yield path
