"""The log archive in the output and options of `azimuth up`, `snapshot list` and `snapshot
delete`."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from azimuth.cli.output import print_json, progress
from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.archive.layout import ARCHIVE_PREFIX
from azimuth.cluster.backups.commands.store import SnapshotRepository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.operations.settings import read_settings
from azimuth.cluster.runtime.settings.schema import with_values
from azimuth.cluster.system.directory import expanded

if TYPE_CHECKING:
    from azimuth.cluster.archive.commands.listing import ArchiveSummary


def absolute_store(context: click.Context, parameter: click.Parameter, store: str | None) -> str | None:
    """Validate the value of a `--store` that nodes will use, and make a directory's path absolute."""
    from azimuth.cluster.backups.commands.locations import S3, open_repository

    if store is None:
        return None
    open_repository(store)
    return store if store.startswith(S3) else str(Path(expanded(store)).absolute())


def archive_json(archive: ArchiveSummary) -> dict[str, Any]:
    """Describe an archive for `--json`. `from` and `to` are the ends of its first and last range."""
    ranges = [{"from": time_text(first), "to": time_text(last)} for first, last in archive.ranges]
    return {
        "cluster": archive.cluster.name,
        "cluster_id": archive.cluster.cluster_id,
        "from": ranges[0]["from"] if ranges else None,
        "to": ranges[-1]["to"] if ranges else None,
        "ranges": ranges,
        "encrypted": archive.encrypted,
        "damage": archive.damage or None,
        "unreachable_until": time_text(archive.unreachable_ms) if archive.unreachable_ms else None,
        "losses": [
            {"shards": list(loss.shards), "restorable_until": time_text(loss.restorable_ms)}
            for loss in archive.losses
        ],
        "incomplete_data": [
            {"from": time_text(after_ms), "to": until_ms and time_text(until_ms), "reason": reason}
            for after_ms, until_ms, reason in archive.incomplete
        ],
        "undecryptable": list(archive.undecryptable),
        "kept_because": list(archive.kept_because),
    }


def print_archives(archives: Sequence[ArchiveSummary]) -> None:
    """Print the restorable times of each archive, with a line for each gap between them."""
    for archive in archives:
        if archive.damage:
            click.echo(f"azimuth: the log archive of {archive.label}: {archive.damage}", err=True)
        elif not archive.ranges:
            click.echo(f"log archive of {archive.label}: no time can be restored yet")
        for place, (first, last) in enumerate(archive.ranges):
            if place:
                click.echo(f"  gap: the {(first - archive.ranges[place - 1][1]) // 1000 - 1:,} s in between")
            times = f"{time_text(first)} to {time_text(last)}"
            click.echo(f"log archive of {archive.label}: can restore {times}")
        if archive.unreachable_ms:
            click.echo(f"  gap: {archive.unreachable_text()}")
        for loss in archive.losses:
            click.echo(
                f"  shard {', '.join(loss.shards)} lost all disks after {time_text(loss.restorable_ms)}, or "
                "continued from a copy of them: later times lack data from before, so that time is kept at "
                "any age"
            )
        for reason in archive.kept_because:
            click.echo(f"  {reason}")
        for after_ms, until_ms, reason in archive.incomplete:
            until = "" if until_ms is None else f" until {time_text(until_ms)}"
            click.echo(f"  incomplete data after {time_text(after_ms)}{until}: {reason}")
        if archive.undecryptable:
            click.echo(f"  unusable, because their key was lost: {', '.join(archive.undecryptable)}")


def maybe_delete_archive(store: SnapshotRepository, name: str, launcher: Launcher, *, as_json: bool) -> bool:
    """Delete the log archive `name`, and return True. Returns False if that is not the name of an archive."""
    from azimuth.cluster.archive.commands.deletion import watch_for_writer
    from azimuth.cluster.archive.commands.store import RepositoryStore

    if not name.startswith(ARCHIVE_PREFIX):
        return False
    if name not in store.folders(""):
        raise ConfigError(f"no log archive {shown(name)} in {store.location}")
    if launcher.exists() and name == ARCHIVE_PREFIX + launcher.topology.cluster_id:
        settings = read_settings(launcher)
        snapshots = with_values(launcher.config, settings.values).snapshots
        is_here = os.path.realpath(snapshots.store_in(launcher.directory)) == os.path.realpath(store.location)
        if settings.applied and snapshots.archive_days and is_here:
            raise ConfigError(
                f"the cluster is writing {name}: first run `azimuth snapshot schedule --archive-days 0`"
            )
    with progress(f"checking {name}") as on_progress:
        if watch_for_writer(RepositoryStore(store), name.removeprefix(ARCHIVE_PREFIX), on_progress):
            raise ConfigError(
                f"a running cluster is writing {name}: first run `azimuth snapshot schedule "
                "--archive-days 0` with the --dir of that cluster"
            )
    store.delete_prefix(f"{name}/")
    if as_json:
        print_json({"name": name, "store": store.location, "unfinished": False})
    else:
        click.echo(f"deleted the log archive {name}")
    return True
