"""`azimuth snapshot verify`: prove that a snapshot, or a time of the log archive, can be restored."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from azimuth.cli.options import dir_option, json_option, module_option
from azimuth.cli.output import print_json
from azimuth.cli.snapshot.master_key import key_providers, suggesting_key_option
from azimuth.cli.snapshot.stores import bar, open_store, size_text, store_option, vars_of
from azimuth.cli.snapshot.to_time import check_source, choose_time, cluster_option, describe_choice
from azimuth.cluster.archive.commands.times import EXAMPLE, age_text, parse_time
from azimuth.cluster.backups.commands.catalog import load_set
from azimuth.cluster.backups.commands.needed_modules import modules_in
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import SnapshotInvalid

if TYPE_CHECKING:
    from azimuth.cluster.archive.commands.choose import Choice
    from azimuth.cluster.backups.commands.verify import Verified


@click.command()
@click.argument("name", required=False)
@click.option(
    "--to-time",
    metavar="TIME",
    help=f"Instead of NAME: rehearse a restore of the log archive to a time such as {EXAMPLE}, or `latest`.",
)
@cluster_option
@click.option("--engine", help="Load with another server program.  [default: the bundled Valkey]")
@click.option(
    "--key",
    metavar="KEY",
    help="The master key, if it has moved or is a command: file:PATH, kms:KEY or command:PROGRAM.  "
    "[default: that of the backup, or of the cluster in --dir]",
)
@module_option
@dir_option
@store_option
@json_option
def verify(
    name: str | None,
    to_time: str | None,
    cluster: str | None,
    engine: str | None,
    key: str | None,
    modules: tuple[str, ...],
    directory: Path,
    store: str | None,
    as_json: bool,
) -> None:
    """Prove that a snapshot, or a time of the log archive, can be restored.

    It runs the restore up to the start of the nodes: it compares checksums, replays the log, loads every file
    into an engine, and compares the data. Without --module, the modules are taken from the cluster in --dir.
    Data that are marked as incomplete fail. So does `latest` if that cluster runs and has stopped archiving.

    \b
    Examples:
        azimuth snapshot verify before-upgrade
        azimuth snapshot verify --to-time latest --store s3://bucket/azimuth
    """
    from azimuth.cluster.archive.commands.replayer import Replayer
    from azimuth.cluster.archive.commands.staleness import why_stale
    from azimuth.cluster.backups.commands.verify import verify_set
    from azimuth.cluster.system.valkey.binary import find_engine
    from azimuth.cluster.system.valkey.modules import find_modules

    check_source(name, to_time, cluster, shift_expiry=False)
    source, modules = open_store(store, directory), modules or modules_in(directory)
    providers = key_providers(key, directory)

    def open_replayer(choice: Choice) -> Replayer:
        files = find_modules(modules if choice.plan.modules else ())
        return Replayer(choice, find_engine(engine), files, providers)

    fields: dict[str, object]
    age_s: int | None = None  # of the newest restorable time
    stale = ""
    if name is not None:
        with suggesting_key_option("--key"), bar() as report:
            checked = verify_set(source, name, engine, report, providers, modules)
        what, fields, incomplete = f"snapshot {name}", {"name": name}, load_set(source, name).incomplete
    else:
        choice = choose_time(
            source, str(to_time), cluster, Launcher(directory), open_replayer, is_rehearsal=True
        )
        if parse_time(str(to_time)) is None:  # before the rehearsal, which may take long
            age_s = max(0, int(time.time() - choice.plan.time_ms / 1000))
            stale = why_stale(Launcher(directory), choice.cluster.cluster_id, age_s)
        with suggesting_key_option("--key"), bar() as report:
            checked = open_replayer(choice).rehearse(report)
        (what, fields), incomplete = describe_choice(choice), choice.plan.incomplete
        fields |= {"latest_age_s": age_s, "stale": stale or None}
    _print_shards(checked, {**fields, "ok": not (incomplete or stale)}, incomplete, as_json=as_json)
    if incomplete:
        raise SnapshotInvalid(f"{what} can be read, but has incomplete data: {incomplete}")
    if stale:
        raise SnapshotInvalid(
            f"{what} can be restored, but no later write: the cluster is running, and {stale}. See `azimuth "
            "status` and `azimuth snapshot schedule`, or give that time instead of `latest`"
        )
    if not as_json:
        click.echo(f"{what} can be restored" if name is None else f"{what} is whole")
        if age_s is not None:
            click.echo(f"that is the newest restorable time, and it is {age_text(age_s)} old")


def _print_shards(
    checked: Sequence[Verified], fields: dict[str, object], incomplete: str, *, as_json: bool
) -> None:
    if as_json:
        shards = [vars_of(each) for each in checked]
        print_json({**fields, "incomplete_data": incomplete or None, "shards": shards})
        return
    for each in checked:
        digest = each.digest if each.digest_compared else f"{each.digest} (not compared: none was recorded)"
        keys = "1 key" if each.keys == 1 else f"{each.keys:,} keys"
        click.echo(f"shard {each.shard}: {keys}, {size_text(each.size)}, digest {digest}")
