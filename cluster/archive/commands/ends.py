"""The ends of the histories in a store's archives, among which `--to-time latest` must choose.

A store has several if it has the archives of several clusters, or if a shard has lost all its disks and
started again empty (archive/histories.py).
"""

from typing import NamedTuple

from azimuth.cluster.archive.catalog import Catalog, list_cluster_ids
from azimuth.cluster.archive.commands.choose import choose_cluster
from azimuth.cluster.archive.commands.listing import ArchiveSummary, summarize
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.errors import ConfigError


class HistoryEnd(NamedTuple):
    """The newest restorable time of one history."""

    catalog: Catalog
    archive: ArchiveSummary
    time_ms: int | None  # None if nothing can be restored
    lost_shards: tuple[str, ...] = ()  # those whose loss has ended it; () for the archive's newest history

    @property
    def cluster_id(self) -> str:
        return self.archive.cluster.cluster_id

    def describe(self) -> str:
        if self.time_ms is None:
            return f"{self.archive.label}: {self.archive.ranges_text()}"
        text = f"{self.archive.label} as of {time_text(self.time_ms)}"
        if self.lost_shards:
            return f"{text}, before shard {', '.join(self.lost_shards)} lost or changed its disks"
        return f"{text}, after that loss" if self.archive.losses else text

    def options(self) -> str:
        """Return the options of `snapshot restore` that choose this history."""
        time = "" if self.time_ms is None else f" --to-time {time_text(self.time_ms)}"
        return f"--cluster {self.cluster_id}{time}"


def ends_to_choose_from(store: RepositoryStore, wanted: str | None, target_id: str = "") -> list[HistoryEnd]:
    """Return the end of each history in `store`, or in the archive of the cluster with the id or name
    `wanted`. Raises ConfigError if there is none.

    `target_id` is the empty cluster that is to be filled. Its newest history is left out, because that ends
    with the empty cluster itself.
    """
    ids = list_cluster_ids(store)
    if wanted is not None or not ids:
        ids = [choose_cluster(store, wanted)]
    catalogs = {cluster_id: Catalog(store, cluster_id) for cluster_id in ids}
    archives, ends = [summarize(catalog) for catalog in catalogs.values()], []
    for archive in sorted(archives, key=lambda each: each.ranges[-1:]):
        catalog = catalogs[archive.cluster.cluster_id]
        ends += [HistoryEnd(catalog, archive, loss.restorable_ms, loss.shards) for loss in archive.losses]
        if archive.cluster.cluster_id != target_id:
            ends.append(HistoryEnd(catalog, archive, archive.ranges[-1][1] if archive.ranges else None))
    if not ends:
        raise ConfigError(
            f"the log archive of {archives[0].label} is that of the target itself, and ends with its present "
            f"state: give another --store, or an earlier --to-time; {archives[0].ranges_text()}"
        )
    return ends


def is_in_other_archive(store: RepositoryStore, cluster_id: str, time_ms: int) -> bool:
    """Return whether the archive of a cluster other than `cluster_id` can restore `time_ms`."""
    others = (summarize(Catalog(store, other)) for other in list_cluster_ids(store) if other != cluster_id)
    return any(first <= time_ms <= last for archive in others for first, last in archive.ranges)
