"""Takes the daily snapshot, and deletes the expired ones.

Automatic snapshots are taken once a day from `daily_at` (UTC) on, and are named `automatic.CLUSTER-DATE`.
Once today's exists, this cluster's automatic snapshots older than `retention_days` are deleted. A running
cluster does this by itself (cluster/runtime/daily_snapshot.py).
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from azimuth.cluster.control.snapshots.catalog import Listing, Report, SnapshotSet, delete_set, list_sets
from azimuth.cluster.control.snapshots.create import AsksNodes, Source, create_set
from azimuth.cluster.control.snapshots.store import SnapshotRepository
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.config import ClusterConfig

DAY_CHARS: Final = len("2026-12-31")


@dataclass(frozen=True, slots=True)
class Automatic:
    """The outcome of an attempt to take the daily automatic snapshot. If no complete snapshot was taken,
    `why` holds the reason; otherwise it is empty."""

    name: str
    made: SnapshotSet | None
    why: str
    deleted: list[str]


def automatic_name(config: ClusterConfig, now: datetime) -> str:
    return f"automatic.{config.topology.name}-{now.astimezone(UTC):%Y-%m-%d}"


def create_automatic(
    store: SnapshotRepository,
    source: Source,
    admin: AsksNodes,
    report: Report,
    now: datetime,
    encryption: str = "",
) -> Automatic:
    """Take today's automatic snapshot if it is due and does not exist yet, then delete expired automatic
    snapshots. `encryption` overrides the key provider in cluster.toml.

    The call is idempotent. If the snapshot fails, raises AzimuthError without deleting any old snapshot.
    """
    config, settings = source.config, source.config.snapshots
    name = automatic_name(config, now)
    if settings.retention_days == 0:
        return Automatic(name, None, "off: retention_days is 0", [])
    if not settings.is_due(now):
        return Automatic(name, None, f"not due before {settings.daily_at} UTC", [])
    listing = list_sets(store)
    there = {each.name: each for each in listing.sets}
    made, why = None, ""
    if name not in there:
        made = create_set(store, name, source, admin, report, now, encryption)
    elif there[name].cluster_id == config.topology.cluster_id:
        why = "there already"
    else:
        raise ConfigError(
            f"{store.location}: {name} is of another cluster of that name, {there[name].cluster_id}: "
            "give each cluster a store of its own"
        )
    if incomplete := (made or there[name]).incomplete:
        return Automatic(name, made, why or f"incomplete, so no older one is deleted ({incomplete})", [])
    return Automatic(name, made, why, _retain(store, config, listing, now))


def _retain(store: SnapshotRepository, config: ClusterConfig, there: Listing, now: datetime) -> list[str]:
    """Delete this cluster's expired automatic snapshots, and return the deleted names. Also deletes automatic
    snapshots that were left unfinished before today."""
    oldest = now - timedelta(days=config.snapshots.retention_days)
    old = [
        each.name
        for each in there.sets
        if each.automatic
        and each.cluster_id == config.topology.cluster_id
        and each.created_ms < oldest.timestamp() * 1000
    ]
    old += _named_before(there.damaged, config, oldest)
    # A snapshot of today, or one started just before midnight, may still be running.
    old += _named_before(there.unfinished, config, now - timedelta(days=1))
    deleted = []
    for name in sorted(old):
        with suppress(ConfigError):  # deleted meanwhile, or a user has put other files there
            delete_set(store, name)
            deleted.append(name)
    return deleted


def _named_before(names: Iterable[str], config: ClusterConfig, day: datetime) -> list[str]:
    """Filter `names` to this cluster's automatic snapshots that are dated before `day`. The cluster and the
    date are read from the name."""
    limit = automatic_name(config, day)
    return [name for name in names if name[:-DAY_CHARS] == limit[:-DAY_CHARS] and name < limit]
