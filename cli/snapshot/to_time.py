"""`azimuth snapshot restore --to-time`: restore a cluster from its log archive."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from azimuth.cli.snapshot.master_key import (
    key_providers,
    suggesting_key_option,
)
from azimuth.cli.snapshot.profile import kept_parts, warn_if_missing
from azimuth.cli.snapshot.stores import bar, size_text, warn_if_incomplete
from azimuth.cluster.archive.commands.times import EXAMPLE, parse_time, time_text
from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.store import SnapshotRepository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.errors import AzimuthError, ConfigError, counted

if TYPE_CHECKING:
    from azimuth.cluster.archive.commands.choose import Choice
    from azimuth.cluster.archive.commands.replayer import Replayer
    from azimuth.cluster.archive.commands.restore import TimeRestore

IMPRECISE_MS = 1_100  # an idle shard has a time mark every second

cluster_option = click.option("--cluster", metavar="ID", help="Whose archive, if the store has several.")


def time_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the options of a point-in-time restore to `command`."""
    to_time = click.option(
        "--to-time",
        metavar="TIME",
        help=f"Instead of NAME: restore the log archive as of a time such as {EXAMPLE}, or `latest`.",
    )
    shift = click.option(
        "--shift-expiry",
        is_flag=True,
        help="Give keys the time to live that they had at --to-time, instead of their old expiry times.",
    )
    return to_time(cluster_option(shift(command)))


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

    restore: TimeRestore
    options: UpOptions | None
    what: str
    fields: dict[str, object]


def choose_time(
    source: SnapshotRepository,
    to_time: str,
    cluster: str | None,
    current: Launcher,
    open_replayer: Callable[[Choice], Replayer],
    *,
    target_id: str = "",
    is_rehearsal: bool = False,
    allow_incomplete: bool = False,
) -> Choice:
    """Plan the restore of `to_time`, and ask the user if that could mean several histories.

    `current` is the cluster that other commands would use, which need not exist. Its archive is the default
    for a given time, and for a rehearsal. `target_id` is the id of the empty cluster that is to be filled.
    `open_replayer` is used to count keys.
    """
    from azimuth.cluster.archive.commands.choose import choose_cluster, choose_plan
    from azimuth.cluster.archive.commands.ends import ends_to_choose_from, is_in_other_archive
    from azimuth.cluster.archive.commands.idle_shards import confirm_idle_shards, request_flush
    from azimuth.cluster.archive.commands.store import RepositoryStore

    store, time_ms = RepositoryStore(source), parse_time(to_time)
    current_id = default = current.config.topology.cluster_id if current.exists() else ""
    catalog = None
    if time_ms is None and not is_rehearsal:
        with bar() as report:
            report("reading the archive", 0, 0)
            ends = ends_to_choose_from(store, cluster, target_id)
        end = ends[0]
        if len(ends) == 1:
            catalog = end.catalog
        else:  # the listing is outdated by the time the user has chosen
            end = ask_for_history(
                store.location,
                ends,
                lambda it: open_replayer(
                    choose_plan(store, it.cluster_id, it.time_ms, no_report, it.catalog)
                ),
            )
        cluster_id, time_ms = end.cluster_id, end.time_ms if end.lost_shards else None
    else:
        if (
            default
            and default == target_id
            and time_ms is not None
            and is_in_other_archive(store, default, time_ms)
        ):
            default = ""
        cluster_id = choose_cluster(store, cluster, default)
    with bar() as report:
        choice = choose_plan(store, cluster_id, time_ms, report, catalog)
        if choice.plan.idle_shards:
            flush = partial(request_flush, current) if cluster_id == current_id else None
            choice = confirm_idle_shards(choice, flush, report, may_wait_long=not allow_incomplete)
    _warn_about(choice)
    return choice


def _warn_about(choice: Choice) -> None:
    from azimuth.cluster.archive.commands.listing import UNKNOWN_NAME
    from azimuth.cluster.archive.histories import history_changes

    plan, warnings = choice.plan, []
    if plan.time_ms - plan.complete_ms > IMPRECISE_MS and not (plan.idle_shards and plan.incomplete):
        after = f"writes after {time_text(plan.complete_ms)}"
        warnings.append(
            f"shard {', '.join(plan.idle_shards)} was idle and has archived nothing since; if it could "
            f"not reach the store, its {after} are missing"
            if plan.idle_shards
            else f"a primary was stalled then, so {after} may be missing"
        )
    warnings += [
        f"shard {shard} lost or changed its disks, and this is its history since "
        f"{time_text(change.time_ms)}; the archive has another one until {time_text(change.last.max_ms)}"
        for shard in choice.catalog.shards
        for change in [it for it in history_changes(choice.catalog, shard) if it.time_ms <= plan.time_ms][-1:]
    ]
    if choice.cluster.name == UNKNOWN_NAME:
        warnings.append("the archive has lost its cluster's name and mode; a plain cluster needs --plain")
    for warning in warnings:
        click.echo(f"azimuth: warning: {warning}", err=True)


def describe_choice(choice: Choice) -> tuple[str, dict[str, object]]:
    """Describe the chosen cluster and time in words, and as fields for `--json`."""
    info, plan, time = choice.cluster, choice.plan, time_text(choice.plan.time_ms)
    fields: dict[str, object] = {
        "time": time,
        "complete_until": time_text(plan.complete_ms),
        "idle_shards": list(plan.idle_shards),
        "cluster": info.name,
        "cluster_id": info.cluster_id,
        "incomplete_data": plan.incomplete or None,
    }
    text = f"{info.name} ({info.cluster_id}) as of {time}"
    if plan.idle_shards:
        text += f" (idle shard {', '.join(plan.idle_shards)} as of {time_text(plan.complete_ms)})"
    return text, fields


def prepare(
    source: SnapshotRepository,
    to_time: str,
    cluster: str | None,
    current: Launcher,
    target: Launcher,
    options: UpOptions | None,
    without: Sequence[str] = (),
    *,
    allow_incomplete: bool,
) -> Prepared:
    """Plan a restore into `target`. A new cluster gets the shards and the profile of the archived one,
    `without` some of its parts.

    `current` is the cluster that other commands would use, which need not exist. It supplies the default
    archive, the modules and the key provider.
    """
    from azimuth.cluster.archive.commands.choose import check_complete
    from azimuth.cluster.backups.commands.restore.protection import check_protects

    def open_replayer(choice: Choice) -> Replayer:
        return _prepare_choice(source, choice, current, target, options, without).restore.replayer

    target_id = target.config.topology.cluster_id if options is None else ""
    choice = choose_time(
        source,
        to_time,
        cluster,
        current,
        open_replayer,
        target_id=target_id,
        allow_incomplete=allow_incomplete,
    )
    if not allow_incomplete:
        check_complete(choice)
    warn_if_incomplete(choice.label, choice.plan.incomplete)
    prepared = _prepare_choice(source, choice, current, target, options, without)
    warn_if_missing(choice.label, prepared.restore.profile)
    if options is None:
        check_protects(target.config, prepared.restore.profile)
    return prepared


def _prepare_choice(
    source: SnapshotRepository,
    choice: Choice,
    current: Launcher,
    target: Launcher,
    options: UpOptions | None,
    without: Sequence[str],
) -> Prepared:
    from azimuth.cluster.archive.commands.restore import TimeRestore, open_profile_at
    from azimuth.cluster.backups.commands.needed_modules import modules_in
    from azimuth.cluster.backups.commands.restore.protection import options_with

    plan = choice.plan
    providers = key_providers(options.encrypt if options else None, current.directory, target.directory)
    with suggesting_key_option("--encrypt", needs_new_directory=options is None):
        profile = open_profile_at(choice, providers).without(without)
    if options is not None:
        options = replace(
            options_with(options, profile, len({it.shard for it in plan.replays})),
            modules=options.modules or (modules_in(current.directory) if plan.modules else ()),
        )
    profile = replace(profile, plain=profile.plain and bool(options and options.plain))
    what, fields = describe_choice(choice)
    restore = TimeRestore(choice, target, options, providers, profile, source.location)
    return Prepared(restore, options, what, {**fields, "kept": kept_parts(profile)})


# -- the choice among histories ------------------------------------------------------------------------------

if TYPE_CHECKING:
    from azimuth.cluster.archive.commands.ends import HistoryEnd
    from azimuth.cluster.archive.commands.replayer import Replayer

COUNTED_BYTES_MAX = 2 << 30  # counting keys needs a replay, which should take no more than minutes


def ask_for_history(
    location: str, ends: Sequence[HistoryEnd], open_replayer: Callable[[HistoryEnd], Replayer]
) -> HistoryEnd:
    """List `ends` with their key counts on stderr, and return the one that the user chooses. Raises
    ConfigError, which names the options that choose one, if there is no terminal to ask on."""
    lines = [end.describe() + _keys_text(end, open_replayer) for end in ends]
    problem = f"the log archives in {location} have {len(ends)} histories"
    if not has_terminal():
        for end, line in zip(ends, lines, strict=True):
            click.echo(f"  {line}\n    {end.options()}", err=True)
        raise ConfigError(f"{problem}: choose one with --cluster ID --to-time TIME, as listed above")
    click.echo(f"{problem}:", err=True)
    for number, line in enumerate(lines, start=1):
        click.echo(f"  {number}. {line}", err=True)
    chosen: int = click.prompt("Which one", type=click.IntRange(1, len(ends)), err=True)
    return ends[chosen - 1]


def has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()


def _keys_text(end: HistoryEnd, open_replayer: Callable[[HistoryEnd], Replayer]) -> str:
    if end.time_ms is None:
        return ""
    try:
        replayer = open_replayer(end)
        if replayer.size > COUNTED_BYTES_MAX:
            return f": {size_text(replayer.size)} (`azimuth snapshot verify` counts the keys)"
        with bar() as report:
            return f": {counted(replayer.count_keys(report), 'key')}"
    except AzimuthError as error:
        return f": its keys cannot be counted ({error})"
