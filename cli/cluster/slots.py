"""`azimuth slots`: shows the owners of slots, and moves slots while clients work."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click
from rich.table import Table

from azimuth.cli.options import complete_shard, dir_option, json_option
from azimuth.cli.output import make_console, print_json, progress
from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.front.commands.parameters import size_in_bytes
from azimuth.cluster.operations.cluster_status import primaries_by_shard
from azimuth.cluster.operations.failover import check_shard
from azimuth.cluster.operations.progress import size_text
from azimuth.cluster.operations.slot_ranges import count_slots, each_slot
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.slot_moves.operations.cancel_moves import cancel_moves
from azimuth.cluster.slot_moves.operations.move_slots import (
    Report,
    SlotMover,
    read_owners,
    rebalance_slots,
)
from azimuth.cluster.slot_moves.operations.slot_plans import Planned
from azimuth.cluster.slot_moves.operations.slot_sizes import ShardSizes, read_sizes
from azimuth.cluster.types import ShardId

LARGEST_SLOTS: Final = 3  # listed for each shard


def parse_rate(context: click.Context, parameter: click.Parameter, text: str | None) -> int:
    """Return the bytes a second that --max-rate allows, or 0 without that option."""
    if text is None:
        return 0
    if not 1000 <= (rate := size_in_bytes(text)) < 2**63:
        raise click.BadParameter(f"{text!r} is not a size of at least 1kb; write for example 20mb")
    return rate


pause_option = click.option(
    "--pause-ms",
    type=click.IntRange(1, 60_000),
    callback=lambda context, parameter, value: value or 0,
    help="A strict limit for the pause of clients at the end of a move.  [default: 500, or more if needed]",
)
rate_option = click.option(
    "--max-rate", metavar="SIZE", callback=parse_rate, help="Copy at most so much a second, such as 20mb."
)


@click.group("slots")
def slots_group() -> None:
    """Show which shard owns which slots, and move them while clients work.

    A key is in one of 16384 slots, and each slot belongs to one shard. A slot is served while it is
    copied. Its clients then wait briefly, and are redirected.

    \b
    Example:
        azimuth slots list
        azimuth slots move 0-99 --to 0002
        azimuth slots rebalance
    """


@slots_group.command("list")
@click.option("--no-sizes", is_flag=True, help="Do not measure the slots, which scans all keys.")
@dir_option
@json_option
def list_slots(no_sizes: bool, directory: Path, as_json: bool) -> None:
    """Show each shard's slots, keys and bytes, and its largest slots.

    \b
    Example:
        azimuth slots list
    """
    launcher, sizes = Launcher(directory), dict[ShardId, ShardSizes]()
    with launcher.admin() as client, progress("measuring the slots", in_pipe=True) as on_progress:
        owners = read_owners(launcher, client)
        if not no_sizes:
            primaries = primaries_by_shard(client.statuses(launcher.node_ids()).values(), confirmed=True)
            # The nodes of an asynchronous cluster report neither members nor sizes.
            shards = [shard for shard, it in primaries.items() if it.members and not it.blocked]
            try:
                sizes = read_sizes(
                    launcher,
                    client,
                    shards,
                    lambda keys: on_progress(f"measured {keys:,} keys"),
                    allows_sample=True,
                )
            except AzimuthError as error:
                click.echo(f"the sizes are unknown: {error}", err=True)
    rows = [describe_shard(it.id, owners.slots_of(it.id), sizes.get(it.id)) for it in owners.topology.shards]
    if as_json:
        print_json({"shards": rows})
        return
    table = Table()
    for column in ("shard", "slots", "ranges", "keys", "size", "largest slots"):
        table.add_column(column, justify="right" if column in ("slots", "keys", "size") else "left")
    for row in rows:
        totals = ("?", "?") if row["keys"] is None else (f"{row['keys']:,}", size_text(row["bytes"]))
        largest = "\n".join(f"{it['slot']}: {size_text(it['bytes'])}" for it in row["largest_slots"])
        table.add_row(row["id"], f"{row['count']:,}", " ".join(row["slots"]) or "none", *totals, largest)
    make_console().print(table)
    if sampled := [shard for shard, it in sizes.items() if it.is_sample]:
        click.echo(
            f"The sizes of shard {', '.join(sampled)} come from a sample of each slot's keys. "
            "`azimuth top` finds single large keys."
        )


def describe_shard(shard: ShardId, ranges: Sequence[SlotRange], sizes: ShardSizes | None) -> dict[str, Any]:
    """Return the JSON of `slots list` for a shard that owns `ranges`. Unknown `sizes` become null."""
    row = {"id": shard, "count": count_slots(ranges), "slots": [str(slots) for slots in ranges]}
    if sizes is None:
        return {**row, "keys": None, "bytes": None, "largest_slots": [], "sampled": False}
    slots = [
        {"slot": it, "keys": sizes.keys[it], "bytes": sizes.bytes[it]}
        for it in each_slot(ranges)
        if sizes.keys[it]
    ]
    totals = {name: sum(it[name] for it in slots) for name in ("keys", "bytes")}
    largest = sorted(slots, key=lambda it: -it["bytes"])[:LARGEST_SLOTS]
    return {**row, **totals, "largest_slots": largest, "sampled": sizes.is_sample}


@slots_group.command("move")
@click.argument("slots", nargs=-1, required=True)
@click.option(
    "--to",
    "shard",
    required=True,
    metavar="SHARD",
    shell_complete=complete_shard,
    help="The shard that receives the slots.",
)
@click.option("--dry-run", is_flag=True, help="Only show how many slots would move, and from where.")
@pause_option
@rate_option
@dir_option
@json_option
def move(
    slots: tuple[str, ...],
    shard: str,
    dry_run: bool,
    pause_ms: int,
    max_rate: int,
    directory: Path,
    as_json: bool,
) -> None:
    """Move slots to another shard, while clients keep working.

    SLOTS are numbers and ranges. A move that does not fit the shard's memory or disks is refused. Ctrl-C
    cancels the move. If the command is interrupted, run it again.

    \b
    Examples:
        azimuth slots move 0-99 --to 0002
        azimuth slots move 42 1000-1999 --to 0003
    """
    wanted = [parse_slot_range(text) for text in slots]
    launcher = Launcher(directory)
    with launcher.admin() as client, reported() as report:
        mover = SlotMover(launcher, client, pause_ms, report, max_rate)
        if dry_run:
            check_plan(mover, planned := mover.plan_move(wanted, check_shard(launcher, shard)))
        else:
            moved = mover.move(wanted, ShardId(shard))
    if dry_run:
        print_planned_move(planned, shard, as_json=as_json)
    elif as_json:
        print_json({"moved": moved, "to": shard})
    elif moved:
        click.echo(f"{moved:,} slot{'' if moved == 1 else 's'} moved to shard {shard}")
    else:
        click.echo(f"shard {shard} owns them already")


def check_plan(mover: SlotMover, planned: Sequence[Planned]) -> None:
    """Print a warning if the `planned` moves could not start now, for --dry-run."""
    try:
        problem = mover.check(planned)
    except AzimuthError as error:
        problem = str(error)
    if problem:
        click.echo(f"warning: {problem}", err=True)


def print_planned_move(planned: Sequence[Planned], shard: str, *, as_json: bool) -> None:
    """Print how many slots would move to `shard` from each shard, for --dry-run."""
    sources = Counter({move.source: move.count for move in planned})
    if as_json:
        print_json(
            {"done": False, "moved": sources.total(), "to": shard, "from": dict(sorted(sources.items()))}
        )
        return
    for source, count in sorted(sources.items()):
        click.echo(f"{count:,} slot{'' if count == 1 else 's'} would move from shard {source} to {shard}")
    if not sources:
        click.echo(f"shard {shard} owns them already")


@slots_group.command("rebalance")
@click.option(
    "--without",
    multiple=True,
    metavar="SHARD",
    shell_complete=complete_shard,
    help="A shard that gets no slots; repeatable.",
)
@click.option(
    "--by",
    type=click.Choice(["count", "size"]),
    default="count",
    show_default=True,
    help="Even out the number of slots, or the memory of their keys.",
)
@click.option("--dry-run", is_flag=True, help="Show the moves without doing them.")
@pause_option
@rate_option
@dir_option
@json_option
def rebalance(
    without: tuple[str, ...],
    by: str,
    dry_run: bool,
    pause_ms: int,
    max_rate: int,
    directory: Path,
    as_json: bool,
) -> None:
    """Give all shards the same number of slots, or the same amount of data.

    --without takes all slots from a shard, so that it can be removed.

    \b
    Examples:
        azimuth slots rebalance --dry-run
        azimuth slots rebalance --by size --max-rate 20mb
        azimuth slots rebalance --without 0003
    """
    launcher = Launcher(directory)
    emptied = [ShardId(shard) for shard in without]
    with launcher.admin() as client, reported() as report:
        if dry_run:
            mover = SlotMover(launcher, client, report=report)
            check_plan(mover, planned := mover.plan_rebalance(emptied, by_size=by == "size"))
        else:
            planned = rebalance_slots(
                launcher, emptied, pause_ms, report, by_size=by == "size", bytes_per_s=max_rate
            )
    if as_json:
        print_json({"done": not dry_run, "moves": [plain(each) for each in planned]})
        return
    for each in planned:
        ranges = " ".join(map(str, each.slots))
        verb = "would move" if dry_run else "moved"
        click.echo(f"{each.count:,} slots {verb} from shard {each.source} to {each.to}: {ranges}")
    if not planned:
        reason = (
            "no move would even out the sizes much" if by == "size" else "all shards own equally many slots"
        )
        click.echo(f"nothing to do: {reason}")


def plain(planned: Planned) -> dict[str, Any]:
    ranges = [str(slots) for slots in planned.slots]
    return {"from": planned.source, "to": planned.to, "count": planned.count, "slots": ranges}


@slots_group.command("cancel")
@dir_option
@json_option
def cancel(directory: Path, as_json: bool) -> None:
    """Stop all slot moves, and the commands that run them.

    Slots that are being copied stay with their shard, and those that have moved stay moved.

    \b
    Example:
        azimuth slots cancel
    """
    moves = [
        {
            "from": source,
            "to": it.move.to_shard,
            "slots": list(it.move.slots),
            "cancelled": not it.is_too_late,
        }
        for source, it in cancel_moves(Launcher(directory)).items()
    ]
    if as_json:
        print_json({"moves": moves})
        return
    for each in moves:
        result = "is cancelled" if each["cancelled"] else "is already finishing, and no other will follow"
        click.echo(f"the move from shard {each['from']} to {each['to']} {result}")
    if not moves:
        click.echo("no slots were being copied, and no running command will move any")


@contextmanager
def reported() -> Iterator[Report]:
    """Yield a callback that shows the progress of moves. Its text already has the remaining time."""
    with progress("planning the moves", in_pipe=True) as on_progress:
        yield lambda moves: on_progress(str(moves.as_part()))
