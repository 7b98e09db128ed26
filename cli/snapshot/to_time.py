"""`azimuth snapshot restore --to-time`: restore a cluster from its log archive."""

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import click

from azimuth.cluster.control.archive.times import EXAMPLE, parse_time, time_text
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import NEW_KEY_FILE, UpOptions, provider_for
from azimuth.cluster.control.snapshots.catalog import Report
from azimuth.cluster.control.snapshots.store import SnapshotRepository

if TYPE_CHECKING:
    from azimuth.cluster.control.archive.restore import TimeRestore

Command = TypeVar("Command", bound=Callable[..., Any])
IMPRECISE_MS = 1_100  # an idle shard has a time mark every second


def time_options(command: Command) -> Command:
    """Add the options of a point-in-time restore to `command`."""
    to_time = click.option(
        "--to-time",
        metavar="TIME",
        help=f"Instead of NAME: restore the log archive as of a time such as {EXAMPLE}, or `latest`.",
    )
    cluster = click.option("--cluster", metavar="ID", help="Whose archive, if the store has several.")
    shift = click.option(
        "--shift-expiry",
        is_flag=True,
        help="Give keys the time to live that they had at --to-time, instead of their old expiry times.",
    )
    return to_time(cluster(shift(command)))


def check_source(name: str | None, to_time: str | None, cluster: str | None, shift_expiry: bool) -> None:
    """Raise an error unless the arguments name either a snapshot or a valid time."""
    if (name is None) == (to_time is None):
        raise click.UsageError("give the NAME of a snapshot, or --to-time. Quote a time that has a space")
    if to_time is not None:
        parse_time(to_time)
    elif cluster is not None or shift_expiry:
        raise click.UsageError("--cluster and --shift-expiry need --to-time")


class Prepared(NamedTuple):
    """A point-in-time restore that is ready to run, and its description for the output."""

    restore: "TimeRestore"
    options: UpOptions | None
    what: str
    fields: dict[str, object]


def prepare(
    source: SnapshotRepository,
    to_time: str,
    cluster: str | None,
    current: Launcher,
    target: Launcher,
    options: UpOptions | None,
    report: Report,
) -> Prepared:
    """Plan a restore into `target`. A new cluster defaults to the shards and the mode of the archived one.

    `current` is the cluster that other commands would use, which need not exist. It supplies the default
    archive, the modules and the key provider.
    """
    from azimuth.cluster.control.archive.choose import choose_cluster, choose_plan
    from azimuth.cluster.control.archive.keys import MasterKeyUnavailable, read_key
    from azimuth.cluster.control.archive.restore import TimeRestore
    from azimuth.cluster.control.archive.store import RepositoryStore
    from azimuth.cluster.control.snapshots.needed_modules import modules_in

    store, known = RepositoryStore(source), current.config if current.exists() else None
    cluster_id = choose_cluster(store, cluster, known.topology.cluster_id if known else "")
    choice = choose_plan(store, cluster_id, parse_time(to_time), report)
    plan, info = choice.plan, choice.cluster
    provider = known.encryption if known and known.topology.cluster_id == cluster_id else ""
    if options is None:
        provider = provider or target.config.encryption
    else:
        if options.encrypt not in (None, NEW_KEY_FILE):
            provider = provider or provider_for(str(options.encrypt), cluster_id)
        options = replace(
            options,
            shards=options.shards or (1 if options.plain else len({it.shard for it in plan.replays})),
            plain=options.plain or (info.plain and options.shards in (None, 1)) or None,
            modules=options.modules or (modules_in(current.directory) if plan.modules else ()),
        )
    if plan.time_ms - plan.complete_ms > IMPRECISE_MS:
        click.echo(
            f"azimuth: warning: a primary was stalled then, so writes after {time_text(plan.complete_ms)} "
            "may be missing",
            err=True,
        )
    time = time_text(plan.time_ms)
    fields: dict[str, object] = {"time": time, "cluster": info.name, "cluster_id": cluster_id}
    what = f"{info.name} ({cluster_id}) as of {time}"
    try:
        restore = TimeRestore(choice, target, options, provider)
    except MasterKeyUnavailable as error:
        where = "" if options else ", and restore into a new --dir"
        raise MasterKeyUnavailable(
            f"{error}; name its master key with --encrypt, as in --encrypt file:PATH{where}"
        ) from None
    if read_key(store, cluster_id) and not (options.encrypt if options else target.config.encryption):
        click.echo(
            "azimuth: warning: the archive is encrypted, but the restored cluster is not. A new cluster "
            "needs --encrypt for that, and --tls for TLS. Users are not restored",
            err=True,
        )
    return Prepared(restore, options, what, fields)
