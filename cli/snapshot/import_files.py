"""`azimuth snapshot import`: load RDB files of Redis or Valkey into a cluster."""

from pathlib import Path
from typing import Any

import click

from azimuth.cli.options import dir_option, json_option
from azimuth.cli.snapshot.restore import (
    new_cluster_options,
    print_dry_run,
    print_restored,
    read_login,
    running_cluster_options,
    wanted_cluster,
)
from azimuth.cli.snapshot.stores import bar
from azimuth.cluster.control.local.launcher import Launcher


@click.command("import")
@click.argument("places", metavar="FILE.rdb...", nargs=-1, required=True)
@dir_option
@running_cluster_options
@new_cluster_options
@click.option("--dry-run", is_flag=True, help="Check the files and the cluster, but write nothing.")
@json_option
def import_command(
    places: tuple[str, ...],
    directory: Path,
    user: str | None,
    password_file: Any,
    no_pause: bool,
    dry_run: bool,
    as_json: bool,
    **options: Any,
) -> None:
    """Load RDB files of Redis or Valkey into an empty or a new cluster.

    Give one file for each shard of the source, or their directory, on this machine or in a bucket. Files of
    Redis 2 to 8 are converted as needed. If a key cannot be imported, it is named and nothing is written.

    If there is no cluster in --dir, one is made with the options of `azimuth up`.

    \b
    Examples:
        azimuth snapshot import dump.rdb
        azimuth snapshot import backup/ --dry-run
        azimuth snapshot import s3://bucket/0001.rdb s3://bucket/0002.rdb
        azimuth snapshot import dump.rdb --dir seeded --shards 1 --port 8001
    """
    from azimuth.cluster.backups.commands.imports.run import import_files

    launcher, login = Launcher(directory), read_login(user, password_file)
    wanted = wanted_cluster(launcher, options)
    with bar() as report:
        done = import_files(places, launcher, wanted, report, login, may_pause=not no_pause, dry_run=dry_run)
    for warning in done.warnings:
        click.echo(f"azimuth: warning: {warning}", err=True)
    what = done.files[0] if len(done.files) == 1 else f"{len(done.files)} files"
    fields = {"files": done.files, "warnings": done.warnings}
    if done.restored is None:
        print_dry_run(what, done.size, launcher, wanted, as_json, keys=done.keys, **fields)
    else:
        print_restored(f"imported {what}", launcher, done.restored, as_json, **fields)
