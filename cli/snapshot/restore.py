"""`azimuth snapshot restore`, and the options and output that it shares with `import`."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from azimuth.cli.options import (
    DEFAULT_DIRECTORY,
    GivenFile,
    GivenPath,
    config_flags,
    encrypt_option,
    json_option,
    module_option,
    split_timeout,
    split_zones,
    without_option,
)
from azimuth.cli.output import print_json
from azimuth.cli.password_file import read_first_password
from azimuth.cli.snapshot.master_key import (
    key_providers,
    suggesting_key_option,
)
from azimuth.cli.snapshot.profile import describe_kept, kept_parts, warn_if_missing
from azimuth.cli.snapshot.stores import bar, size_text, store_with, vars_of, warn_if_incomplete
from azimuth.cli.snapshot.to_time import check_source, prepare, time_options
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_SHARDS, UpOptions
from azimuth.cluster.control.settings import effective_config
from azimuth.cluster.errors import ConfigError, counted
from azimuth.cluster.system.directory import expanded

if TYPE_CHECKING:
    from azimuth.cluster.backups.commands.restore.shard_link import Login


def new_cluster_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the options of `azimuth up` that describe a new cluster to `command`."""
    for option in reversed(
        (
            click.option("--shards", type=int, help="How many shards the new cluster has."),
            click.option("--replicas", type=int, help="Replicas per shard, besides its primary."),
            click.option("--azs", callback=split_zones, help="Availability zones, comma-separated."),
            click.option("--port", type=int, help="First client port; nodes count up from it."),
            click.option("--engine", help="Another Valkey or Redis server binary."),
            module_option,
            click.option(
                "--election-timeout-ms",
                metavar="MIN,MAX",
                callback=split_timeout,
                help="As for `azimuth up`.",
            ),
            config_flags("snapshot restore"),
            click.option("--tls", is_flag=True, default=None, help="Encrypt all connections."),
            encrypt_option,
            click.option("--allow-unsafe-placement", is_flag=True, help="As for `azimuth up`."),
        )
    ):
        command = option(command)
    return command


dry_run_option = click.option("--dry-run", is_flag=True, help="Only show what would be written, and where.")


def login_options[Command: Callable[..., Any]](who: str) -> Callable[[Command], Command]:
    """Return a decorator that adds `user` and `password_file`, for `read_login`. `who` describes the user."""
    user = click.option("--user", help=f"If the cluster has users: {who}.")
    password = click.option(
        "--password-file", type=GivenFile("r"), help="This user's password; - reads the standard input."
    )
    return lambda command: user(password(command))


def running_cluster_options[Command: Callable[..., Any]](command: Command) -> Command:
    no_pause = click.option(
        "--no-pause", is_flag=True, help="Write key by key: slower, but a running cluster serves throughout."
    )
    return login_options("a user with all rights")(no_pause(command))


@click.command()
@click.argument("name", required=False)
@time_options
@click.option(
    "--dir",
    "directory",
    type=GivenPath(),
    required=True,
    help="The directory of the new cluster, or of an existing empty one.",
)
@click.option(
    "--store",
    envvar="AZIMUTH_STORE",
    help="Where the snapshot is, and where the new cluster's backups go.  "
    "[default: the store of --dir, then that of AZIMUTH_DIR or .azimuth]",
)
@click.option(
    "--allow-incomplete",
    is_flag=True,
    help="Restore data that are marked as incomplete, such as half a copy.",
)
@without_option
@running_cluster_options
@new_cluster_options
@dry_run_option
@json_option
def restore(
    name: str | None,
    to_time: str | None,
    cluster: str | None,
    shift_expiry: bool,
    directory: Path,
    store: str | None,
    allow_incomplete: bool,
    without: tuple[str, ...],
    user: str | None,
    password_file: Any,
    no_pause: bool,
    dry_run: bool,
    as_json: bool,
    **options: Any,
) -> None:
    """Make a new cluster from a snapshot or as of a time, with any number of shards.

    The cluster gets the users, network rules, parameters, encryption, TLS and plain mode of the backup's
    cluster, except for those that --without names. Its certificates are new.

    The new shards are compared with the snapshot before they start. If anything fails, the new cluster is
    deleted. Without --shards it has as many shards as the old one. If the snapshot needs modules, give
    --module; without it they are taken from the cluster in AZIMUTH_DIR or .azimuth.

    If there is an empty cluster in --dir, that one is filled; its clients wait while its shards load their
    data. It may run on several hosts. It keeps its own users and settings, and gains the others.

    \b
    Examples:
        azimuth snapshot restore before-upgrade --dir restored --port 8001
        azimuth snapshot restore nightly --store s3://bucket/azimuth --dir restored --shards 5 --tls
        azimuth snapshot restore --to-time 2026-12-26T10:15:00Z --store s3://bucket/azimuth --dir restored
    """
    import os

    from azimuth.cluster.backups.commands.catalog import check_complete, check_present, load_set
    from azimuth.cluster.backups.commands.needed_modules import check_target_has, modules_in, needed_by
    from azimuth.cluster.backups.commands.restore.protection import check_protects, options_with
    from azimuth.cluster.backups.commands.restore.run import restore_set
    from azimuth.cluster.backups.commands.snapshot_profile import open_profile

    check_source(name, to_time, cluster, shift_expiry)
    current = Path(expanded(os.environ.get("AZIMUTH_DIR") or DEFAULT_DIRECTORY))
    source = store_with(name, store, [directory, current])
    launcher = Launcher(directory)
    wanted = wanted_cluster(launcher, options)
    if wanted is not None and store is not None and (wanted.archive_days or wanted.retention_days):
        wanted = replace(wanted, store=source.location)
    if name is None:
        login = read_login(user, password_file)
        job, wanted, what, fields = prepare(
            source,
            str(to_time),
            cluster,
            Launcher(current),
            launcher,
            wanted,
            without,
            allow_incomplete=allow_incomplete,
        )
        with bar() as report:
            if dry_run:
                job.replayer.read_all(report)
            else:
                done = job.run(report, login, shift_expiry=shift_expiry, may_pause=not no_pause)
        if dry_run:
            print_dry_run(what, job.replayer.size, launcher, wanted, as_json, **fields)
        else:
            print_restored(
                f"restored {what}",
                launcher,
                done,
                as_json,
                describe_kept(job.profile, launcher, is_new=bool(wanted)),
                **fields,
            )
        return
    found = load_set(source, name)
    if not allow_incomplete:
        check_complete(found)
    warn_if_incomplete(f"snapshot {name}", found.incomplete)
    providers = key_providers(wanted.encrypt if wanted else None, current, directory)
    with suggesting_key_option("--encrypt", needs_new_directory=wanted is None):
        profile = open_profile(found, *providers).without(without)
    warn_if_missing(f"snapshot {name}", profile)
    if wanted is None:
        check_protects(launcher.config, profile)
    else:
        wanted = options_with(wanted, profile, len(found.pieces))
    profile = replace(profile, plain=profile.plain and bool(wanted and wanted.plain))
    fields = {"incomplete_data": found.incomplete or None, "kept": kept_parts(profile)}
    needed = needed_by(piece.snapshot for piece in found.pieces)
    if wanted is not None and needed and not wanted.modules:
        wanted = replace(wanted, modules=modules_in(current))
    if dry_run:
        check_present(source, found)
        check_target_has(f"snapshot {name}", needed, launcher, wanted)
        print_dry_run(f"snapshot {name}", found.size, launcher, wanted, as_json, **fields)
        return
    login = read_login(user, password_file)
    with bar() as report:
        done = restore_set(
            source,
            name,
            launcher,
            wanted,
            report,
            login,
            may_pause=not no_pause,
            allow_incomplete=allow_incomplete,
            key_providers=providers,
            profile=profile,
        )
    print_restored(
        f"restored {name}",
        launcher,
        done,
        as_json,
        describe_kept(profile, launcher, is_new=bool(wanted)),
        **fields,
    )


def wanted_cluster(launcher: Launcher, options: dict[str, Any]) -> UpOptions | None:
    """Return the options for creating the target cluster of a restore, or None if the target already exists.

    Raises UsageError if the target exists and the user gave options for a new cluster, and ConfigError if the
    restore that creates the target has not finished.
    """
    if not launcher.exists():
        return UpOptions.from_arguments(**options)
    if launcher.half_restored:
        raise ConfigError(launcher.half_restored)
    if any(value not in (None, False, ()) for value in options.values()):
        raise click.UsageError(
            f"there is a cluster in {launcher.directory}: leave out the options that make a new one"
        )
    return None


def read_login(user: str | None, password_file: Any) -> Login | None:
    from azimuth.cluster.backups.commands.restore.shard_link import Login

    if (user is None) != (password_file is None):
        raise click.UsageError("--user and --password-file go together")
    return None if user is None else Login(user, read_first_password(password_file))


def print_dry_run(
    what: str, size: int, launcher: Launcher, wanted: UpOptions | None, as_json: bool, **fields: object
) -> None:
    """Print what a snapshot restore or an RDB import would write, for --dry-run.

    `what` names the source and `size` is its size in bytes. `wanted` holds the options for a new target
    cluster, or is None if the target already exists.
    """
    default = 1 if wanted and wanted.plain else DEFAULT_SHARDS
    shards = (wanted.shards or default) if wanted else len(launcher.topology.shards)
    if as_json:
        where = {"dir": str(launcher.directory), "shards": shards, "new": wanted is not None}
        print_json({"done": False, "bytes": size, **where, **fields})
        return
    into = "a new cluster" if wanted else "the cluster"
    click.echo(
        f"would write {what} ({size_text(size)}) into {into} of {counted(shards, 'shard')} in "
        f"{launcher.directory}"
    )


def print_restored(
    what: str, launcher: Launcher, done: Any, as_json: bool, notes: Sequence[str] = (), **fields: object
) -> None:
    backups = effective_config(launcher).snapshots
    store = backups.store_in(launcher.directory) if backups.archive_days or backups.retention_days else None
    if as_json:
        print_json({"dir": str(launcher.directory), **vars_of(done), "backup_store": store, **fields})
        return
    verdict = "they are incomplete" if fields.get("incomplete_data") else "all is verified"
    click.echo(
        f"{what}: {counted(done.keys, 'key')}, {size_text(done.bytes)}, in {done.seconds:.1f} s; {verdict}"
    )
    if done.expired:
        click.echo(f"{counted(done.expired, 'key')} had expired")
    click.echo(
        f"{counted(len(launcher.topology.shards), 'shard')} in {launcher.directory}; "
        f"clients connect to {', '.join(done.endpoints)}"
    )
    for note in notes:
        click.echo(note)
    if store is not None:
        click.echo(f"its backups go to {store}")
