"""`azimuth snapshot salvage`: make a snapshot from what is left after a shard has lost its majority."""

import shlex
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from azimuth.cli.options import dir_option, json_option, module_option
from azimuth.cli.output import print_json
from azimuth.cli.snapshot.stores import bar, open_store, size_text, store_option, warn_if_incomplete
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import counted
from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.types import Slot

if TYPE_CHECKING:
    from azimuth.cluster.backups.commands.salvage.node_directory import Copy
    from azimuth.cluster.backups.commands.salvage.run import Salvaged

SHOWN_MAX = 5  # damaged places of one copy, or slot ranges


@click.command()
@click.argument("name")
@click.option(
    "--from",
    "places",
    metavar="DIRECTORY",
    multiple=True,
    help="A surviving node's data directory, a copy of it, or the name of a node in --dir. May be repeated.",
)
@click.option("--partial", is_flag=True, help="Leave out the shards and slots of which nothing has survived.")
@click.option("--key", help="The master key of encrypted data, such as file:PATH.  [default: the cluster's]")
@click.option("--engine", help="Replay the log with another server program.  [default: the cluster's]")
@module_option
@dir_option
@store_option
@json_option
def salvage(
    name: str,
    places: tuple[str, ...],
    partial: bool,
    key: str | None,
    engine: str | None,
    modules: tuple[str, ...],
    directory: Path,
    store: str | None,
    as_json: bool,
) -> None:
    """Make a snapshot from a node's data directory, when its shard has lost a majority of its disks.

    The directory is only read, and no node needs to run. One node's log may lack acknowledged writes, and may
    end with writes that were never acknowledged; the command says where it ends. Restore the snapshot into a
    new cluster.

    Shards that still serve are included as by `snapshot create`. For the others, the most up-to-date copy in
    --from is used, or else the most up-to-date one in --dir. Without a cluster in --dir, only one shard can
    be salvaged.

    \b
    Examples:
        azimuth snapshot salvage rescued
        azimuth snapshot salvage rescued --from /mnt/disk/0002-001 --store s3://bucket/azimuth
    """
    from azimuth.cluster.backups.commands.salvage import run
    from azimuth.cluster.control.local.up import provider_for

    options = run.SalvageOptions(places, partial, provider_for(key, "") if key else "", engine, modules)
    repository, launcher = open_store(store, directory), Launcher(directory)
    with bar() as report:
        done = run.salvage(repository, name, launcher, options, report)
    warnings = list(_warnings(done))
    if as_json:
        print_json(
            {
                "name": name,
                "store": repository.location,
                "bytes": done.snapshot.size,
                "encrypted": done.snapshot.key is not None,
                "shards": [_shard_json(copy, done.keys[copy.shard]) for copy in done.copies],
                "missing_shards": done.missing_shards,
                "missing_slots": list(map(str, ranges_of(done.slots.uncovered))),
                "moving_slots": list(map(str, ranges_of(done.slots.doubtful))),
                "not_used": done.unused,
                "warnings": warnings,
                "incomplete_data": done.snapshot.incomplete or None,
            }
        )
        return
    warn_if_incomplete(f"snapshot {name}", done.snapshot.incomplete)
    click.echo(
        f"snapshot {name}: {counted(len(done.copies), 'shard')}, {size_text(done.snapshot.size)}, "
        f"in {repository.location}"
    )
    for copy in done.copies:
        origin = "from its running nodes; complete" if copy.path is None else f"from {copy.path}"
        click.echo(f"shard {copy.shard}: {counted(done.keys[copy.shard], 'key')}, {origin}")
    for reason in done.unused:
        click.echo(f"not used: {reason}")
    for warning in warnings:
        click.echo(f"warning: {warning}")
    restore = ["azimuth", "snapshot", "restore", name, "--store", repository.location, "--dir", "NEW"]
    click.echo(f"next: {shlex.join([*restore, *_restore_options(done, launcher, modules)])}")


def _restore_options(done: Salvaged, launcher: Launcher, modules: Sequence[str]) -> Iterator[str]:
    """Yield the options that make a restored cluster like the old one."""
    from azimuth.cluster.backups.commands.needed_modules import modules_in

    if launcher.exists():
        flags = {"--plain": launcher.config.plain, "--tls": bool(launcher.config.tls)}
        yield from (flag for flag, is_set in flags.items() if is_set)
    if done.snapshot.key is not None:
        yield from ("--encrypt", done.snapshot.key.provider)
    for module in modules or modules_in(launcher.directory):
        yield from ("--module", module)


def _time_text(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _shard_json(copy: Copy, keys: int) -> dict[str, Any]:
    return {
        "shard": copy.shard,
        "salvaged": copy.path is not None,
        "from": None if copy.path is None else str(copy.path.absolute()),
        "node": copy.node or None,
        "keys": keys,
        "index": copy.history.index,
        "term": copy.history.term,
        "offset": copy.history.offset,
        "written": _time_text(copy.written_ms) if copy.written_ms else None,
        "lost_entries": max(0, copy.known_index - copy.history.index),
        "damage": copy.damage,
    }


def _warnings(done: Salvaged) -> Iterator[str]:
    """Yield one sentence for each way in which the snapshot may differ from what clients were told."""
    for copy in (copy for copy in done.copies if copy.path is not None):
        shard, index = f"shard {copy.shard}", copy.history.index
        when = f", written no later than about {_time_text(copy.written_ms)}" if copy.written_ms else ""
        yield (
            f"{shard}: this copy ends at log entry {index}{when}. Acknowledged writes after that point "
            "may be missing, because the other nodes could commit without this one."
        )
        if index > (copy.history.base.index if copy.history.base else 0):
            yield f"{shard}: its last entries may be uncommitted writes, which no client saw acknowledged."
        if copy.damage:
            yield f"{shard}: the copy is damaged: {_some(copy.damage, '; ')}."
        if copy.known_index > index:
            yield f"{shard}: the writes of entries {index + 1} to {copy.known_index} are missing."
    if done.slots.doubtful:
        yield f"slots {_slots_text(done.slots.doubtful)} were moving, so their keys may be missing."
    for shard, slots in sorted(done.slots.unlisted.items()):
        yield (
            f"all keys of slots {_slots_text(slots)} are missing: they moved to shard {shard}, which "
            "cluster.toml does not list, and no surviving copy records a later move. If that shard was not "
            "removed, salvage again with a newer cluster.toml."
        )
    if done.missing_shards:
        yield (
            f"shard {', '.join(done.missing_shards)} is left out: all keys of slots "
            f"{_slots_text(done.slots.uncovered) or 'that it owned'} are missing."
        )
    if not done.knows_layout:
        yield (
            f"only shard {done.copies[0].shard} is included. If the cluster had more shards, give the "
            "directory of its cluster.toml with --dir."
        )


def _slots_text(slots: Sequence[Slot]) -> str:
    return _some(list(map(str, ranges_of(slots))), ", ")


def _some(texts: Sequence[str], separator: str) -> str:
    more = len(texts) - SHOWN_MAX
    return separator.join(texts[:SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
