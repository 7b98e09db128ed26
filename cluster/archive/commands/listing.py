"""Finds the log archives in a store, and the times that each can restore."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise, zip_longest
from typing import Final, NamedTuple

from azimuth.cluster.archive.archiver import LAG_MS_MAX
from azimuth.cluster.archive.catalog import Catalog, list_cluster_ids, read_cluster_info
from azimuth.cluster.archive.commands.keys import check_needs_no_key, read_key
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.archive.histories import history_changes, may_be_other_copy
from azimuth.cluster.archive.layout import ClusterInfo
from azimuth.cluster.archive.objects import (
    ArchiveDamaged,
    ArchiveObjectMissing,
)
from azimuth.cluster.archive.plan import last_slot_owners, restorable_ranges
from azimuth.cluster.archive.writer_records import conflict_record, list_conflicts

RELISTINGS: Final = 5
RANGES_SHOWN: Final = 5
UNKNOWN_NAME: Final = "unknown"
ONE_LOSS_MS: Final = 600_000  # shards that start again empty within this time have been lost together


class Loss(NamedTuple):
    """An occasion on which shards lost all their disks and started again empty."""

    restorable_ms: int  # the last second before it that can be restored
    shards: tuple[str, ...]


class IncompletePeriod(NamedTuple):
    """A period in which the data of a shard were incomplete."""

    after_ms: int
    until_ms: int | None  # None if it has not ended
    reason: str


@dataclass(frozen=True, slots=True)
class ArchiveSummary:
    """One cluster's log archive, as `azimuth snapshot list` shows it."""

    cluster: ClusterInfo
    ranges: list[tuple[int, int]]  # the first and last restorable second of each range, in Unix milliseconds
    encrypted: bool = False
    damage: str = ""  # why the ranges could not be determined
    unreachable_ms: int = 0  # the newest archived time, if a gap separates it from the last range
    missing: tuple[str, ...] = ()  # what each shard lacks, if its log has a gap or ends early
    losses: tuple[Loss, ...] = ()
    incomplete: tuple[IncompletePeriod, ...] = ()  # the newest ones, sorted by their beginning
    undecryptable: tuple[str, ...] = ()  # the generations whose key was lost
    kept_because: tuple[str, ...] = ()  # the times that do not expire, besides those before `losses`

    @property
    def label(self) -> str:
        return f"{self.cluster.name} ({self.cluster.cluster_id})"

    def unreachable_text(self) -> str:
        cause = "; ".join(self.missing) or "a part of it is missing"
        return f"the log up to {time_text(self.unreachable_ms)} cannot be restored ({cause})"

    def ranges_text(self) -> str:
        """Describe the newest restorable ranges in words."""
        if not self.ranges:
            return self.damage or "no time can be restored"
        shown = [
            f"from {time_text(first)} to {time_text(last)}" for first, last in self.ranges[-RANGES_SHOWN:]
        ]
        earlier = " (`azimuth snapshot list` shows earlier ranges)" if len(self.ranges) > len(shown) else ""
        return f"it can restore {', and '.join(shown)}{earlier}"


def with_relisting[T](catalog: Catalog, read: Callable[[Catalog], T]) -> T:
    """Return `read(catalog)`. Lists the store again if an object is missing, because a running cluster
    replaces its last segments and prunes its first."""
    for _ in range(RELISTINGS):
        try:
            return read(catalog)
        except ArchiveObjectMissing:
            catalog.refresh()
    return read(catalog)


def identify_cluster(catalog: Catalog) -> ClusterInfo:
    """Return the identity of an archive's cluster. Its name is `UNKNOWN_NAME` if the store has lost it."""
    try:
        return read_cluster_info(catalog.store, catalog.cluster_id)
    except ArchiveObjectMissing:
        return ClusterInfo(catalog.cluster_id, UNKNOWN_NAME, plain=False)


def summarize(catalog: Catalog) -> ArchiveSummary:
    """Determine the restorable times of one archive. Raises StoreError."""
    cluster = ClusterInfo(catalog.cluster_id, UNKNOWN_NAME, plain=False)
    try:
        cluster = identify_cluster(catalog)
        if not (encrypted := read_key(catalog.store, catalog.cluster_id) is not None):
            check_needs_no_key(catalog.store, catalog.cluster_id)
        ranges = with_relisting(catalog, restorable_ranges)
        missing = tuple(
            f"shard {shard}: {text}"
            for shard, generations in catalog.shards.items()
            if generations and (text := generations[-1].describe_missing())
        )
        if unreachable_ms := _unreachable_ms(catalog, ranges):
            missing += _describe_early_ends(catalog, ranges, unreachable_ms)
        return ArchiveSummary(
            cluster,
            ranges,
            encrypted,
            unreachable_ms=unreachable_ms,
            missing=missing,
            losses=_losses(catalog, ranges),
            incomplete=_incomplete_periods(catalog),
            undecryptable=tuple(catalog.undecryptable),
            kept_because=tuple(_describe_kept_times(catalog)),
        )
    except ArchiveDamaged as error:
        return ArchiveSummary(cluster, [], damage=str(error))


def _describe_kept_times(catalog: Catalog) -> Iterator[str]:
    """Describe the times that do not expire because they may be those of another copy of the cluster."""
    for copy_id in list_conflicts(catalog.store, catalog.cluster_id):
        yield (
            f"two copies of the cluster have run, so the times before {time_text(copy_id)} are kept until "
            f"you delete {conflict_record(catalog.cluster_id, copy_id)} in the store"
        )
    for shard, generations in catalog.shards.items():
        ended = [change.last for change in history_changes(catalog, shard)]
        for earlier, later in pairwise(each for each in generations if each.max_ms):
            if earlier not in ended and may_be_other_copy(
                shard, catalog.tail_header(earlier), catalog.tail_header(later)
            ):
                yield (
                    f"shard {shard} may have continued from a copy of its disks after "
                    f"{time_text(earlier.max_ms)}, so that time is kept at any age"
                )


def _losses(catalog: Catalog, ranges: list[tuple[int, int]]) -> tuple[Loss, ...]:
    """Return the losses of all disks of a shard before which a time can be restored, oldest first."""
    changes = sorted(
        (it.time_ms, it.shard) for shard in catalog.shards for it in history_changes(catalog, shard)
    )
    occasions: list[tuple[int, list[str]]] = []
    for time_ms, shard in changes:
        if not occasions or time_ms - occasions[-1][0] > ONE_LOSS_MS or shard in occasions[-1][1]:
            occasions.append((time_ms, []))
        occasions[-1][1].append(shard)
    losses: dict[int, Loss] = {}
    for time_ms, shards in occasions:
        second_ms = (time_ms - 1) // 1000 * 1000
        if ends := [min(last, second_ms) for first, last in ranges if first <= second_ms]:
            losses.setdefault(ends[-1], Loss(ends[-1], tuple(sorted(shards))))
    return tuple(losses.values())


def _incomplete_periods(catalog: Catalog) -> tuple[IncompletePeriod, ...]:
    periods = []
    for generations in catalog.shards.values():
        for generation in generations:
            header = catalog.tail_header(generation)
            changes = [] if header is None else header.incomplete
            end_ms = None if generation is generations[-1] else generation.max_ms
            for change, following in zip_longest(changes, changes[1:]):
                until_ms = end_ms if following is None else following.after_ms
                if change.reason and (until_ms is None or until_ms >= generation.min_ms):
                    periods.append(
                        IncompletePeriod(change.after_ms or generation.min_ms, until_ms, change.reason)
                    )
    return tuple(sorted(periods, key=lambda period: period.after_ms))


def _unreachable_ms(catalog: Catalog, ranges: list[tuple[int, int]]) -> int:
    """Return the newest archived time after `ranges` that a gap makes unusable, or 0. Shards that merely end
    a few seconds apart are no gap."""
    end_ms = ranges[-1][1] if ranges else 0
    return max(
        (
            generation.max_ms
            for generations in catalog.shards.values()
            for generation in generations
            if generation.tail is not None and generation.max_ms >= end_ms + 1000
            if generation.base_for(generation.tail.end) is None or 0 < end_ms < generation.max_ms - LAG_MS_MAX
        ),
        default=0,
    )


def _describe_early_ends(catalog: Catalog, ranges: list[tuple[int, int]], newest_ms: int) -> tuple[str, ...]:
    """Describe each shard that still owns slots, and whose log ends with `ranges` or long before `newest_ms`.
    A removed shard owns no slots, so it is not listed."""
    limit_ms = max(ranges[-1][1] + 1000 if ranges else 1, newest_ms - LAG_MS_MAX)
    texts = []
    with suppress(ArchiveDamaged):  # a damaged last segment must not hide the ranges before it
        for shard in with_relisting(catalog, last_slot_owners):
            end_ms = max((each.max_ms for each in catalog.shards.get(shard, ())), default=0)
            if not end_ms:
                texts.append(f"shard {shard} has archived no log")
            elif end_ms < limit_ms:
                texts.append(f"the log of shard {shard} ends at {time_text(end_ms)}")
    return tuple(texts)


def list_archives(store: RepositoryStore) -> list[ArchiveSummary]:
    """Return the archives of all clusters in `store`, the one that ends last at the end."""
    found = [summarize(Catalog(store, cluster_id)) for cluster_id in list_cluster_ids(store)]
    return sorted(found, key=lambda archive: archive.ranges[-1:])
