"""`azimuth snapshot schedule`: the settings of the daily snapshot and of the log archive."""

from pathlib import Path

import click

from azimuth.cli.cluster.host_steps import store_steps
from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import progress
from azimuth.cli.settings import EXIT_PENDING, show_change, show_settings
from azimuth.cli.snapshot.stores import warn
from azimuth.cluster.backups.commands.known_stores import forget_store, remember_local_store
from azimuth.cluster.control.local.cluster_directory import HOSTS_NAME
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import set_schedule
from azimuth.cluster.errors import ConfigError, counted
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.settings import read_settings
from azimuth.cluster.runtime.settings.schema import SNAPSHOT, with_values
from azimuth.cluster.runtime.settings.stores import normalized, remembered_stores
from azimuth.cluster.system.config import RETENTION_DAYS_MAX


@click.command("schedule")
@click.option("--at", "daily_at", metavar="HH:MM", help="When the daily snapshot is due, in UTC.")
@click.option(
    "--retention-days",
    type=click.IntRange(0, RETENTION_DAYS_MAX),
    help="How long daily snapshots are kept; 0: none are taken.",
)
@click.option(
    "--archive-days",
    type=click.IntRange(0, RETENTION_DAYS_MAX),
    help="Archive the log, so that any second of this many days can be restored; 0: do not archive.",
)
@click.option(
    "--store",
    help="s3://BUCKET/PREFIX, or a directory on the nodes' hosts; a relative path starts at cluster.toml.",
)
@click.option(
    "--forget-store",
    "forgotten",
    metavar="STORE",
    help="Stop expecting backups in a store that is gone for good. Nothing is deleted.",
)
@dir_option
@json_option
def schedule(
    daily_at: str | None,
    retention_days: int | None,
    archive_days: int | None,
    store: str | None,
    forgotten: str | None,
    directory: Path,
    as_json: bool,
) -> None:
    """Show or change the schedule of the daily snapshot, and the log archive.

    A change returns when the nodes have applied it. Exit code 3 means that some have not; they are named.

    \b
    Examples:
        azimuth snapshot schedule
        azimuth snapshot schedule --at 02:30 --retention-days 7 --store s3://backups/azimuth
        azimuth snapshot schedule --archive-days 7
    """
    if store is not None and "://" in store and not store.startswith("s3://"):
        raise ConfigError("--store: must be a directory or s3://BUCKET/PREFIX")
    launcher = Launcher(directory)
    is_change = any(value is not None for value in (daily_at, retention_days, archive_days, store))
    if is_change:
        with progress("waiting for the nodes"):
            settings = set_schedule(
                launcher,
                daily_at=daily_at,
                retention_days=retention_days,
                store=store,
                archive_days=archive_days,
            )
    if forgotten is not None:  # after a change of the store, or the nodes would adopt the old location again
        is_change, settings = True, forget_store(launcher, forgotten)
    elif not is_change:
        settings = read_settings(launcher, SNAPSHOT)
    if store:
        remember_local_store(launcher, with_values(launcher.config, settings.values), warn)
    now = with_values(launcher.config, settings.values).snapshots
    place = now.store or "`snapshots` beside cluster.toml"
    text = f"daily at {now.daily_at} UTC, to {place}; retention in days: {now.retention_days}"
    if not now.retention_days:
        text = f"no daily snapshots: the retention is 0 days. The store is {place}"
    if now.archive_days:
        text += f"\nthe log is archived there for {counted(now.archive_days, 'day')}"
    elif archive_days is not None:
        text += "\nthe log is not archived; an existing archive stays in the store"
    stores = sorted(remembered_stores(settings.values))
    if others := [it for it in stores if it != normalized(now.store_in(launcher.directory))]:
        text += f"\nthe cluster also remembers backups in {', '.join(others)}"
    then: list[str] = []
    if store is not None:
        with launcher.admin() as admin:
            statuses = ask(launcher.topology, admin, launcher.node_ids())
        then = store_steps(launcher, now.store, statuses.values())
    if then:
        text += "\n    ".join(["\nThe nodes' systemd units must allow writes to this store. Run:", *then])
    is_shared = now.store.startswith(("s3://", "/"))
    if (now.retention_days or now.archive_days) and not is_shared and (directory / HOSTS_NAME).is_dir():
        click.echo(
            "azimuth: under systemd, nodes cannot write beside cluster.toml; give a --store that all hosts "
            "share: s3://BUCKET/PREFIX, or an absolute path",
            err=True,
        )
    (show_change if is_change else show_settings)(
        settings,
        {
            "daily_at": now.daily_at,
            "retention_days": now.retention_days,
            "store": now.store,
            "archive_days": now.archive_days,
            **({"then": then} if then else {}),
        },
        text,
        as_json=as_json,
    )
    if then:
        raise click.exceptions.Exit(EXIT_PENDING)
