"""Chooses the archive and the plan for `azimuth snapshot restore --to-time`, or explains why there is
none."""

import time
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from azimuth.cluster.archive.catalog import Catalog, list_cluster_ids
from azimuth.cluster.archive.commands.listing import (
    ArchiveSummary,
    identify_cluster,
    list_archives,
    summarize,
    with_relisting,
)
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.archive.layout import ClusterInfo
from azimuth.cluster.archive.plan import NotRestorable, RestorePlan, plan_restore
from azimuth.cluster.backups.commands.catalog import IncompleteData, Report
from azimuth.cluster.control.slowness import now_ms
from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.operations.waiting import Waiter

RUNNING_LAG_MS: Final = 15_000  # the archive of a running cluster is normally newer than this
IDLE_LAG_MS: Final = 3_000  # the first write to an idle shard is normally archived sooner than this
POLL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Choice:
    """An archive and the plan for restoring one time from it."""

    catalog: Catalog
    cluster: ClusterInfo
    plan: RestorePlan

    @property
    def label(self) -> str:
        return f"the log archive at {time_text(self.plan.time_ms)}"


def choose_cluster(store: RepositoryStore, wanted: str | None, default: str = "") -> str:
    """Return the id of the cluster whose archive to use. Raises ConfigError if that is not clear.

    `wanted` is the id or name that the user has given. `default` is the id to use if there are several.
    """
    ids = list_cluster_ids(store)
    if not ids:
        raise ConfigError(
            f"no log archive in {store.location}: name the right --store. A cluster archives its log only "
            "with --archive-days"
        )
    if wanted is None and (len(ids) == 1 or default in ids):
        return ids[0] if len(ids) == 1 else default
    if wanted in ids:
        return wanted
    archives = list_archives(store)
    if len(named := [each for each in archives if each.cluster.name == wanted]) == 1:
        return named[0].cluster.cluster_id
    problem = (
        "has several log archives" if named or wanted is None else f"has no log archive of {shown(wanted)}"
    )
    choices = "; ".join(
        f"{each.cluster.cluster_id} ({each.cluster.name}; {each.ranges_text()})" for each in archives
    )
    raise ConfigError(f"{store.location} {problem}: choose one with --cluster ID: {choices}")


def choose_plan(
    store: RepositoryStore,
    cluster_id: str,
    time_ms: int | None,
    report: Report,
    catalog: Catalog | None = None,
) -> Choice:
    """Plan the restore of `time_ms`, or of the latest restorable second if that is None.

    Waits some seconds for a time that a running cluster is about to archive. Raises NotRestorable, with the
    times that can be restored, or ArchiveDamaged. `catalog` is a listing that the caller has just made.
    """
    report("reading the archive", 0, 0)
    listed_ms, catalog = now_ms(), catalog or Catalog(store, cluster_id)
    cluster = identify_cluster(catalog)
    if time_ms is None:
        archive = summarize(catalog)
        if archive.unreachable_ms or not archive.ranges:
            gap = f" has a gap: {archive.unreachable_text()};" if archive.unreachable_ms else ":"
            detail = "" if archive.unreachable_ms or archive.damage else _why_empty(catalog)
            if archive.ranges:
                detail = (
                    f". For the newest of these times, use `--to-time {time_text(archive.ranges[-1][1])}`"
                )
            raise NotRestorable(f"the log archive of {archive.label}{gap} {archive.ranges_text()}{detail}")
        time_ms = archive.ranges[-1][1]
    waiter = Waiter(RUNNING_LAG_MS / 1000, poll_s=POLL_S, clock=time)
    while True:
        try:
            plan = with_relisting(catalog, partial(plan_restore, time_ms=time_ms))
            if not plan.idle_shards or time_ms + IDLE_LAG_MS <= listed_ms:
                return Choice(catalog, cluster, plan)
            if time_ms > now_ms():
                raise NotRestorable("that is in the future")
        except NotRestorable as error:
            archive, at_ms = summarize(catalog), now_ms()
            end_ms = archive.ranges[-1][1] if archive.ranges else time_ms - 1
            if not at_ms - RUNNING_LAG_MS < end_ms < time_ms <= at_ms or waiter.deadline.has_passed:
                why = _why_not(archive, time_ms, at_ms, str(error))
                raise NotRestorable(
                    f"{time_text(time_ms)} cannot be restored from the log archive of {archive.label}: "
                    f"{why}; {archive.ranges_text()}"
                ) from None
        report(f"waiting for the archive to reach {time_text(time_ms)}", 0, 0)
        waiter.sleep()
        listed_ms = now_ms()
        catalog.refresh()


def check_complete(choice: Choice) -> None:
    """Raise IncompleteData, which names an earlier time with complete data, if the chosen data are marked as
    incomplete."""
    if not choice.plan.incomplete:
        return
    advice, times = "", [period.after_ms for period in summarize(choice.catalog).incomplete]
    if choice.plan.idle_shards:
        times.append(choice.plan.complete_ms)
    for time_ms in reversed(times):
        with suppress(NotRestorable):
            if time_ms < choice.plan.time_ms and not plan_restore(choice.catalog, time_ms).incomplete:
                advice = f"`--to-time {time_text(time_ms)}` restores the last complete data"
                break
    raise IncompleteData(choice.label, choice.plan.incomplete, advice)


def _why_empty(catalog: Catalog) -> str:
    """Return a clause that explains why an archive without gaps has no restorable time."""
    ends = {shard: each[-1].max_ms for shard, each in catalog.shards.items() if each}
    if not ends:
        return ", because it has no log of any shard"
    try:
        plan_restore(catalog, max(ends.values()))
    except NotRestorable as error:
        return (
            f", because {error}. It has objects of shard {', '.join(ends)} only: if this store is a copy, "
            "check that the copy is complete"
        )
    return ", because it covers less than a second"


def _why_not(archive: ArchiveSummary, time_ms: int, now_ms: int, reason: str) -> str:
    if time_ms > now_ms:
        return "that is in the future"
    if not archive.ranges:
        return f"the archive has a gap there ({reason})" if archive.unreachable_ms else reason
    if time_ms < archive.ranges[0][0]:
        return "that is before the archive begins"
    if time_ms > archive.ranges[-1][1] and not archive.unreachable_ms:
        return "the archive ends earlier, and `--to-time latest` restores its end"
    return f"the archive has a gap there ({reason})"
