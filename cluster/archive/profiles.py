"""Keeps the history of a cluster's profile (backups/profile.py) in its log archive.

    archive.CLUSTER_ID/profiles/SHARD/GENERATION-TIME    the profile from TIME on, until the next object

1. A writer stores a changed profile before any later segment, so no data are archived without their users.
2. It stores the profile again once a day, so that a bucket's lifecycle rule never deletes the last one.
3. Each generation has its own history, because the times of two generations can overlap.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from azimuth.cluster.archive.layout import archive_folder, generation_number
from azimuth.cluster.archive.objects import ArchiveDamaged, ArchiveStore, encode_object, read_object
from azimuth.cluster.archive.pages import generation_folders
from azimuth.cluster.archive.plan import RestorePlan
from azimuth.cluster.types import ShardId
from azimuth.cluster.wal.encryption import FileKeys

REWRITE_MS: Final = 86_400_000
KEPT_MS: Final = 36 * REWRITE_MS  # longer than any archive's retention
_NAME: Final = re.compile(r".*/(\d+)/(\d+)-(\d+)")


class _Version(NamedTuple):
    """The parsed name of one stored profile."""

    time_ms: int
    shard: str
    generation: int
    name: str


def _folder(cluster_id: str) -> str:
    return f"{archive_folder(cluster_id)}profiles/"


def _versions(names: Iterable[str]) -> list[_Version]:
    """Return the profiles among the objects `names`, oldest first."""
    found = filter(None, map(_NAME.fullmatch, names))
    return sorted(_Version(int(it[3]), it[1], int(it[2]), it[0]) for it in found)


class ProfileWriter:
    """The writer of the profiles of one shard."""

    def __init__(self, store: ArchiveStore, cluster_id: str, shard: ShardId) -> None:
        self._store = store
        self._cluster_id = cluster_id
        self._shard = shard
        self._changes: list[tuple[int, bytes]] = []  # the current profile, after those that are not stored
        self._checked: tuple[str, int, int] | None = None  # the generation's folder, the day and the repairs

    def update(self, profile: bytes, changed_ms: int) -> None:
        """Note the encoded `profile` that the cluster has had since `changed_ms`."""
        if not self._changes:  # a new writer knows only that a change is later than the archive's end
            self._changes.append((0, profile))
        elif profile != self._changes[-1][1]:
            self._changes.append((changed_ms, profile))
            self._checked = None

    def maybe_store(self, folder: str, archived_ms: int, repairs: int, keys: FileKeys | None) -> None:
        """Store the profiles that are due. The generation in `folder` is stored up to `archived_ms`.
        `repairs` is how often the archive's metadata have been found missing."""
        state = folder, archived_ms // REWRITE_MS, repairs
        if not self._changes or self._checked == state:
            return
        prefix, generation = f"{_folder(self._cluster_id)}{self._shard}/", generation_number(folder)
        versions = _versions(self._store.names(prefix))
        own = [it for it in versions if it.generation == generation]
        stored, time_ms = b"", max([archived_ms, *(it.time_ms for it in own)])
        if own and own[-1].time_ms // REWRITE_MS >= archived_ms // REWRITE_MS:
            with suppress(ArchiveDamaged):
                stored = read_object(self._store, own[-1].name, keys)[1]
        for changed_ms, profile in self._changes:
            if profile != stored:
                stored, time_ms = profile, max(changed_ms, time_ms + 1)
                name = f"{prefix}{generation:06d}-{time_ms}"
                self._store.write(name, encode_object(name, {}, profile, keys))
        self._prune(versions, own, archived_ms)
        self._changes, self._checked = [(0, self._changes[-1][1])], state

    def _prune(self, versions: list[_Version], own: list[_Version], now_ms: int) -> None:
        """Delete the `versions` of deleted generations, and those of its `own` one that no time needs."""
        kept = {
            generation_number(it) for it in generation_folders(self._store, self._cluster_id, self._shard)
        }
        expired = [it for it in own if it.time_ms < now_ms - KEPT_MS][:-1]
        for version in (*expired, *(it for it in versions if it.generation < min(kept, default=0))):
            self._store.delete(version.name)


def read_profiles(
    store: ArchiveStore, cluster_id: str, plan: RestorePlan, keys: FileKeys | None
) -> list[bytes]:
    """Return the encoded profile that each shard of `plan` had at its time. If the shard has none that old,
    its oldest one is used. Raises ArchiveDamaged."""
    versions, names = _versions(store.names(_folder(cluster_id))), []
    for replay in plan.replays:
        of_shard = [it for it in versions if it.shard == replay.shard]
        own = [it for it in of_shard if it.generation == generation_number(replay.base.folder)]
        earlier = [it for it in own if it.time_ms <= plan.time_ms]
        names += [it.name for it in earlier[-1:] or own[:1] or of_shard[:1]]
    return [read_object(store, name, keys)[1] for name in dict.fromkeys(names)]
