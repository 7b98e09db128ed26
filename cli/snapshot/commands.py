"""`azimuth snapshot`: create, inspect, copy, export and restore named snapshots of a cluster.

A store is a directory or `s3://BUCKET/PREFIX`. The default is the store in cluster.toml, or else `snapshots`
in the cluster's directory. Long operations show a progress bar on stderr if it is a terminal. cli/main.py
describes errors and exit codes.
"""

import json
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
from rich.table import Table

from azimuth.cli.options import (
    GivenPath,
    dir_option,
    json_option,
)
from azimuth.cli.output import make_console, print_json
from azimuth.cli.snapshot.archive import archive_json, maybe_delete_archive, print_archives
from azimuth.cli.snapshot.import_files import import_command
from azimuth.cli.snapshot.restore import restore
from azimuth.cli.snapshot.salvage import salvage
from azimuth.cli.snapshot.schedule import schedule
from azimuth.cli.snapshot.stores import (
    bar,
    key_provider,
    open_store,
    open_target,
    size_text,
    store_option,
    warn_if_incomplete,
)
from azimuth.cli.snapshot.verify import verify
from azimuth.cluster.backups.commands.catalog import SnapshotSet, check_name
from azimuth.cluster.backups.commands.needed_modules import needed_by
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import effective_config
from azimuth.cluster.errors import counted
from azimuth.cluster.shard.modules import describe as describe_modules


@click.group("snapshot", context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
def snapshot_group() -> None:
    """Save all data under a name, and restore them into a new cluster.

    \b
    Examples:
        azimuth snapshot create before-upgrade
        azimuth snapshot list
        azimuth snapshot restore before-upgrade --dir restored --shards 5 --port 8001
    """


# -- creating and inspecting -------------------------------------------------------------------------------


@snapshot_group.command()
@click.argument("name", required=False)
@click.option(
    "--automatic", is_flag=True, help="Make today's daily snapshot if it is due, and delete old ones."
)
@dir_option
@store_option
@json_option
def create(name: str | None, automatic: bool, directory: Path, store: str | None, as_json: bool) -> None:
    """Save all data of a running cluster. NAME has letters, digits and '-'.

    All shards are saved as they were at one instant, also while slots move. Replicas do the work, and writes
    wait only for a few round trips. If the command is interrupted, nothing is left under the name.

    A cluster with a `snapshot schedule` does --automatic by itself once a day: it makes a snapshot
    named after the date, if there is none yet, and deletes daily ones that are too old.

    \b
    Examples:
        azimuth snapshot create before-upgrade
        azimuth snapshot create nightly --store s3://bucket/azimuth
        azimuth snapshot create --automatic
    """
    from azimuth.cluster.backups.commands.automatic import create_automatic
    from azimuth.cluster.backups.commands.create import create_set
    from azimuth.cluster.backups.commands.daily import ConfiguredCluster

    if automatic == bool(name):
        raise click.UsageError("give a NAME, or --automatic")
    if name:
        check_name(name)
    launcher = Launcher(directory)
    launcher.config  # noqa: B018  # fail first if there is no cluster
    repository = open_target(store, directory)
    begin, now = time.monotonic(), datetime.now(UTC)
    with launcher.admin() as admin, bar() as report:
        done = None
        if automatic:
            source = ConfiguredCluster(effective_config(launcher), launcher.config_path, launcher.directory)
            done = create_automatic(repository, source, admin, report, now)
        made = done.made if done else create_set(repository, str(name), launcher, admin, report, now)
    seconds = round(time.monotonic() - begin, 3)
    if made is not None:
        warn_if_incomplete(f"snapshot {made.name}", made.incomplete)
        _warn_if_not_loaded(made)
        if not made.is_consistent_cut:
            click.echo(
                "azimuth: warning: some nodes run an earlier release, so the shards were saved one after "
                "another, and not at one instant. Take another snapshot after `azimuth upgrade`",
                err=True,
            )
    if as_json:
        extra = {} if done is None else {"why_not": done.why, "deleted": done.deleted}
        body = describe_json(made) if made is not None else {"name": done.name if done is not None else ""}
        print_json(
            {**body, "made": made is not None, "seconds": seconds, "store": repository.location, **extra}
        )
        return
    if made is not None:
        click.echo(
            f"snapshot {made.name}: {counted(len(made.pieces), 'shard')}, {size_text(made.size)}, "
            f"in {seconds:.1f} s, in {repository.location}"
        )
    if done is not None and done.why:
        click.echo(f"{done.name}: {done.why}")
    for old in done.deleted if done is not None else ():
        click.echo(f"deleted {old}")


def _warn_if_not_loaded(made: SnapshotSet) -> None:
    if shards := made.shards_without_digest:
        click.echo(
            f"azimuth: warning: too little memory to load shard {', '.join(shards)}. The structure and "
            "checksums of the data were verified, but the data were not loaded and have no digest. To load "
            f"them, run `azimuth snapshot verify {made.name}` on a machine with enough memory",
            err=True,
        )


@snapshot_group.command("list")
@dir_option
@store_option
@json_option
def list_command(directory: Path, store: str | None, as_json: bool) -> None:
    """Show all snapshots of a store, the oldest first, and the times that its log archives can restore.

    \b
    Examples:
        azimuth snapshot list
        azimuth snapshot list --store s3://bucket/azimuth --json
    """
    from azimuth.cluster.archive.commands.listing import list_archives
    from azimuth.cluster.archive.commands.store import RepositoryStore
    from azimuth.cluster.backups.commands.automatic import why_kept
    from azimuth.cluster.backups.commands.catalog import list_sets

    repository = open_store(store, directory)
    found, archives = list_sets(repository), list_archives(RepositoryStore(repository))
    if as_json:
        print_json(
            {
                "store": repository.location,
                "snapshots": [
                    {**summary_json(each), "kept_because": why_kept(each, found.sets) or None}
                    for each in found.sets
                ],
                "damaged": found.damaged,
                "unfinished": found.unfinished,
                "archives": [archive_json(each) for each in archives],
            }
        )
        return
    if not found.sets:
        click.echo(f"no snapshots in {repository.location}")
    else:
        make_console().print(list_table(found.sets))
    for each in found.sets:
        if each.incomplete:
            click.echo(f"snapshot {each.name} has incomplete data: {each.incomplete}")
        if reason := why_kept(each, found.sets):
            click.echo(f"snapshot {each.name} is kept at any age: {reason}")
    print_archives(archives)
    for text in found.damaged.values():
        click.echo(f"azimuth: {text}", err=True)
    for name in found.unfinished:
        click.echo(f"azimuth: {name}: being made, or left unfinished (delete removes it)", err=True)


@snapshot_group.command()
@click.argument("name")
@dir_option
@store_option
@json_option
def describe(name: str, directory: Path, store: str | None, as_json: bool) -> None:
    """Show what is in a snapshot, shard by shard.

    \b
    Example:
        azimuth snapshot describe before-upgrade
    """
    from azimuth.cluster.backups.commands.catalog import load_set

    found = load_set(open_store(store, directory), name)
    if as_json:
        print_json(describe_json(found))
    else:
        make_console().print(describe_table(found))
        warn_if_incomplete(f"snapshot {name}", found.incomplete)


@snapshot_group.command()
@click.argument("name")
@dir_option
@store_option
@json_option
def delete(name: str, directory: Path, store: str | None, as_json: bool) -> None:
    """Delete a snapshot, also an unfinished one. The name archive.CLUSTER_ID deletes a log archive.

    A snapshot or archive that is being written is not deleted.

    \b
    Example:
        azimuth snapshot delete before-upgrade
    """
    from azimuth.cluster.backups.commands.catalog import delete_set

    repository = open_store(store, directory)
    if maybe_delete_archive(repository, name, Launcher(directory), as_json=as_json):
        return
    whole = delete_set(repository, name)
    if as_json:
        print_json({"name": name, "store": repository.location, "unfinished": not whole})
        return
    click.echo(f"deleted snapshot {name}" if whole else f"deleted the unfinished snapshot {name}")


@snapshot_group.command()
@click.argument("name")
@click.argument("new_name", metavar="NEWNAME")
@click.option("--to", "target", help="Another store: a directory or s3://BUCKET/PREFIX.  [default: the same]")
@dir_option
@store_option
@json_option
def copy(
    name: str, new_name: str, target: str | None, directory: Path, store: str | None, as_json: bool
) -> None:
    """Copy a snapshot under another name or to another store.

    \b
    Examples:
        azimuth snapshot copy before-upgrade keep-this
        azimuth snapshot copy nightly nightly --to s3://bucket/azimuth
    """
    from azimuth.cluster.backups.commands.catalog import copy_set, load_set

    check_name(new_name)
    source, launcher = open_store(store, directory), Launcher(directory)
    is_ours = launcher.exists() and load_set(source, name).cluster_id == launcher.topology.cluster_id
    destination = (open_target if is_ours else open_store)(store if target is None else target, directory)
    with bar() as report:
        copied = copy_set(source, name, destination, new_name, report, key_provider(directory))
    warn_if_incomplete(f"snapshot {name}", copied.incomplete)
    if as_json:
        print_json({**describe_json(copied), "store": destination.location})
        return
    click.echo(f"copied {name} to {copied.name} ({size_text(copied.size)}) in {destination.location}")


# -- exporting ---------------------------------------------------------------------------------------------


@snapshot_group.command()
@click.argument("name")
@click.option("--to", "target", type=GivenPath(), required=True, help="The directory for the files.")
@click.option(
    "--for",
    "server",
    metavar="SERVER",
    help="The server that will load the files: a release such as valkey-9.0.3, or its executable.",
)
@dir_option
@store_option
@json_option
def export(
    name: str, target: Path, server: str | None, directory: Path, store: str | None, as_json: bool
) -> None:
    """Write a snapshot as RDB files, one for each shard.

    Valkey and Redis load them from version 7.2 on. Files with hash fields that expire need Valkey 9. Servers
    encode a value of 16,378 bytes differently, so data with such a value need --for.
    Functions that call `server.…`, which only Valkey knows, are written with `redis.…`; the command warns.

    \b
    Example:
        azimuth snapshot export before-upgrade --to rdb
    """
    from azimuth.cluster.backups.commands.catalog import export_set, load_set
    from azimuth.cluster.backups.commands.export_format import format_of_server, make_readable
    from azimuth.cluster.backups.commands.functions import make_portable

    reader, servers = None if server is None else format_of_server(server), set[str]()
    libraries: dict[str, bool] = {}
    written: list[Path] = []

    def finish(path: Path) -> None:
        written.append(path)
        libraries.update(make_portable(path, written[0]))
        servers.add(make_readable(path, reader))

    with bar() as report:
        paths = export_set(
            open_store(store, directory), name, target, report, key_provider(directory), finish
        )
    found = load_set(open_store(store, directory), name)
    warn_if_incomplete(f"snapshot {name}", found.incomplete)
    needed = needed_by(piece.snapshot for piece in found.pieces)
    rewritten = sorted(library for library, is_portable in libraries.items() if is_portable)
    if as_json:
        files = [str(path.absolute()) for path in paths]
        print_json(
            {
                "name": name,
                "files": files,
                "functions_only_for_valkey": sorted(libraries),
                "functions_rewritten": rewritten,
                "modules": needed,
            }
        )
    else:
        for path in paths:
            click.echo(path)
        if needed:
            click.echo(f"azimuth: load these files with the modules {describe_modules(needed)}", err=True)
    for needs in sorted(filter(None, servers)) if reader is None else ():
        click.echo(f"azimuth: warning: some of the files need {needs}", err=True)
    for library in sorted(libraries):
        outcome = (
            "the files say `redis.…` instead"
            if library in rewritten
            else "write `redis.…` there, or Redis may refuse these files"
        )
        click.echo(
            f"azimuth: warning: the functions of {library} say `server.…`, which needs Valkey 8: {outcome}",
            err=True,
        )


# -- formatting --------------------------------------------------------------------------------------------


def created_text(created_ms: int) -> str:
    return datetime.fromtimestamp(created_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def summary_json(found: SnapshotSet) -> dict[str, Any]:
    return {
        "name": found.name,
        "cluster": found.cluster_name,
        "cluster_id": found.cluster_id,
        "created": created_text(found.created_ms),
        "automatic": found.automatic,
        "shards": len(found.pieces),
        "bytes": found.size,
        "engine_version": found.engine_version,
        "encrypted": found.key is not None,
        "consistent_cut": found.is_consistent_cut,
        "incomplete_data": found.incomplete or None,
        "modules": needed_by(piece.snapshot for piece in found.pieces),
    }


def describe_json(found: SnapshotSet) -> dict[str, Any]:
    pieces = [
        {"file": f"{found.name}/{piece.file}", **json.loads(piece.snapshot.encode())}
        for piece in found.pieces
    ]
    return {**summary_json(found), "pieces": pieces, "shards_without_digest": found.shards_without_digest}


def list_table(sets: Sequence[SnapshotSet]) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0))
    for name in ("snapshot", "cluster", "created"):
        table.add_column(name, no_wrap=True)
    table.add_column("shards", justify="right")
    table.add_column("size", justify="right", no_wrap=True)
    table.add_column("engine", no_wrap=True)
    for each in sets:
        table.add_row(
            each.name,
            f"{each.cluster_name} ({each.cluster_id})",
            created_text(each.created_ms),
            str(len(each.pieces)),
            size_text(each.size),
            each.engine_version,
        )
    return table


def describe_table(found: SnapshotSet) -> Table:
    table = Table(
        title=f"{found.name}: {found.cluster_name} ({found.cluster_id}), {created_text(found.created_ms)}",
        title_justify="left",
        box=None,
        padding=(0, 2, 0, 0),
    )
    for name in ("shard", "slots"):
        table.add_column(name, no_wrap=True)
    for name in ("index", "term", "offset", "size"):
        table.add_column(name, justify="right", no_wrap=True)
    for name in ("digest", "SHA-256", "engine"):
        table.add_column(name, no_wrap=True)
    for piece in found.pieces:
        each = piece.snapshot
        table.add_row(
            each.shard, ", ".join(each.slots), str(each.index), str(each.term), str(each.offset),
            size_text(each.size), f"{each.digest[:12]}…" if each.has_digest else "none",
            f"{each.sha256[:12]}…", each.engine_version,
        )  # fmt: skip
    if needed := needed_by(piece.snapshot for piece in found.pieces):
        table.caption, table.caption_justify = f"needs the modules {describe_modules(needed)}", "left"
    return table


for command in (restore, import_command, salvage, schedule, verify):
    snapshot_group.add_command(command)
