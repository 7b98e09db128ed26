"""Adapts a snapshot store (a directory or S3) to the interface of the log archive."""

from collections.abc import Sequence
from contextlib import suppress

from azimuth.cluster.backups.commands.store import ObjectExists, ObjectMissing, SnapshotRepository


class RepositoryStore:
    """An `ArchiveStore` in a `SnapshotRepository`. Its methods raise StoreError."""

    def __init__(self, repository: SnapshotRepository) -> None:
        self._repository = repository
        self.location = repository.location

    def names(self, folder: str) -> list[str]:
        return [each.key for each in self._repository.list(folder)]

    def names_after(self, folder: str, after: str, count: int) -> Sequence[str]:
        return self._repository.keys_after(folder, after, count)

    def folders(self, folder: str) -> list[str]:
        return self._repository.folders(folder)

    def read(self, name: str, bytes_max: int | None = None) -> bytes | None:
        try:
            return self._repository.read_start(name, bytes_max)
        except ObjectMissing:
            return None

    def write(self, name: str, data: bytes) -> None:
        self._repository.write(name, data)

    def replace(self, name: str, old: bytes, new: bytes) -> None:
        self._repository.replace(name, old, new)

    def create(self, name: str, data: bytes) -> bool:
        try:
            self._repository.create(name, data)
        except ObjectExists:
            return False
        return True

    def touch(self, name: str) -> None:
        with suppress(ObjectMissing):
            self._repository.touch(name)

    def delete(self, name: str) -> None:
        self._repository.delete_many([name])

    def delete_many(self, names: Sequence[str]) -> int:
        return self._repository.delete_many(names)
