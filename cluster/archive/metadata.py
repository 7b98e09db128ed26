"""Keeps the objects `cluster` and `key` of an archive in place. No time can be restored without them.

They are the oldest objects of an archive, so a bucket's lifecycle rule would delete them first. A writer
therefore checks them at every flush, stores them again if they are missing, and rewrites them once a day.
"""

from contextlib import suppress
from typing import Final, Protocol

from azimuth.cluster.archive.layout import ClusterInfo, cluster_object
from azimuth.cluster.archive.objects import ArchiveDamaged, ArchiveStore, encode_object, read_fields
from azimuth.cluster.wal.encryption import FileKeys

REWRITE_MS: Final = 86_400_000
NO_CONDITIONAL_WRITES: Final = (
    "the store ignores conditional writes (If-None-Match), so two shards can overwrite each other's archive "
    "key or snapshot: use a store that supports them"
)


class ArchiveKey(Protocol):
    """The key with which a node encrypts its archive. The methods raise AzimuthError."""

    def open(self) -> tuple[FileKeys | None, str]:
        """Return the key and its id, and create the key if necessary. Returns None and "" if the archive is
        not encrypted."""
        ...

    def maybe_repair(self, *, rewrite: bool) -> bool:
        """Store the opened key again if the store has lost it, and return whether it had. With `rewrite` it
        is stored in any case. Raises ArchiveDamaged if the store now has another key."""
        ...


class FixedKey:
    """An `ArchiveKey` that is not kept in the store."""

    def __init__(self, keys: FileKeys | None = None) -> None:
        self._keys = keys

    def open(self) -> tuple[FileKeys | None, str]:
        return self._keys, ""

    def maybe_repair(self, *, rewrite: bool) -> bool:
        return False


class Metadata:
    """One writer's checks of the objects that all shards of an archive share."""

    def __init__(self, store: ArchiveStore, cluster: ClusterInfo, key: ArchiveKey) -> None:
        self.repairs = 0
        self.warning = ""  # about the store
        self._store = store
        self._cluster = cluster
        self._key = key
        self._name = cluster_object(cluster.cluster_id)
        self._has_conditional_writes = False

    def open(self) -> tuple[FileKeys | None, str]:
        """Create the objects that do not exist, and return the archive's key and its id."""
        if self._store.read(self._name, 1) is None:  # a full store must still be pruned
            self._store.create(self._name, self._encode(0))
        return self._key.open()

    def check(self, now_ms: int) -> None:
        """Repair or rewrite the objects as needed, and test the store's conditional writes until they have
        worked. Raises ArchiveDamaged if the key was replaced."""
        written_ms = None
        with suppress(ArchiveDamaged):
            written_ms = read_fields(self._store, self._name).get("written_ms", 0)
        is_due = written_ms is None or now_ms - written_ms > REWRITE_MS
        self.repairs += self._key.maybe_repair(rewrite=is_due)
        if is_due:
            self._store.write(self._name, self._encode(now_ms))
            self.repairs += written_ms is None
        if not self._has_conditional_writes:
            data = self._encode(now_ms if is_due or written_ms is None else written_ms)
            self._has_conditional_writes = not self._store.create(self._name, data)
            self.warning = "" if self._has_conditional_writes else NO_CONDITIONAL_WRITES

    def _encode(self, written_ms: int) -> bytes:
        return encode_object(self._name, {**self._cluster._asdict(), "written_ms": written_ms})
