"""`azimuth slots`: shows the owners of slots, and moves slots while clients work."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click
from rich.table import Table

from azimuth.cli.options import complete_shard, dir_option, json_option
from azimuth.cli.output import make_console, print_json, progress
from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.operations.failover import check_shard
from azimuth.cluster.operations.move_slots import (
    Planned,
    Report,
    move_slots,
    plan_rebalance,
    read_owners,
    rebalance_slots,
)
from azimuth.cluster.operations.progress import Part
from azimuth.cluster.operations.slot_ranges import subtract_ranges
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.types import ShardId, Slot

pause_option = click.option(
    "--pause-ms",
    type=click.IntRange(1, 60_000),
    default=500,
    show_default=True,
    help="How long clients of a slot may wait while it is copied. After a second they get an error.",
)


@click.group("slots")
def slots_group() -> None:
    """Show which shard owns which slots, and move them while clients work.

    A key is in one of 16384 slots, and each slot belongs to one shard. While a slot moves, its clients wait
    for a few milliseconds. Then they are redirected.

    \b
    Example:
        azimuth slots list
        azimuth slots move 0-99 --to 0002
        azimuth slots rebalance
    """


@slots_group.command("list")
@dir_option
@json_option
def list_slots(directory: Path, as_json: bool) -> None:
    """Show which slots each shard owns.

    \b
    Example:
        azimuth slots list
    """
    launcher = Launcher(directory)
    with launcher.admin() as client:
        owners = read_owners(launcher, client)
    if as_json:
        print_json({"shards": described(owners)})
        return
    table = Table()
    for column in ("shard", "slots", "ranges"):
        table.add_column(column, justify="right" if column == "slots" else "left")
    for row in described(owners):
        table.add_row(row["id"], f"{row['count']:,}", " ".join(row["slots"]) or "none")
    make_console().print(table)


def described(owners: ShardMap) -> list[dict[str, Any]]:
    rows = []
    for shard in owners.topology.shards:
        ranges = owners.slots_of(shard.id)
        count = sum(last - first + 1 for first, last in ranges)
        rows.append({"id": shard.id, "count": count, "slots": [str(slots) for slots in ranges]})
    return rows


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
@dir_option
@json_option
def move(
    slots: tuple[str, ...], shard: str, dry_run: bool, pause_ms: int, directory: Path, as_json: bool
) -> None:
    """Move slots to another shard, while clients keep working.

    SLOTS are numbers and ranges. If the command is interrupted, run it again. After Ctrl-C, up to 1024 slots
    that are on their way still arrive.

    \b
    Examples:
        azimuth slots move 0-99 --to 0002
        azimuth slots move 42 1000-1999 --to 0003
    """
    wanted = [parse_slot_range(text) for text in slots]
    launcher = Launcher(directory)
    if dry_run:
        with launcher.admin() as client:
            print_planned_move(
                read_owners(launcher, client), wanted, check_shard(launcher, shard), as_json=as_json
            )
        return
    with launcher.admin() as client, reported(f"moving to shard {shard}") as report:
        moved = move_slots(launcher, client, wanted, ShardId(shard), pause_ms, report)
    if as_json:
        print_json({"moved": moved, "to": shard})
    elif moved:
        click.echo(f"{moved:,} slot{'' if moved == 1 else 's'} moved to shard {shard}")
    else:
        click.echo(f"shard {shard} owns them already")


def print_planned_move(
    owners: ShardMap, wanted: Sequence[SlotRange], shard: ShardId, *, as_json: bool
) -> None:
    """Print how many of the `wanted` slots would move to `shard` from each shard, for --dry-run."""
    missing = subtract_ranges(wanted, owners.slots_of(shard))
    sources = Counter(owners.owner(Slot(slot)) for first, last in missing for slot in range(first, last + 1))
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
@click.option("--dry-run", is_flag=True, help="Show the moves without doing them.")
@pause_option
@dir_option
@json_option
def rebalance(without: tuple[str, ...], dry_run: bool, pause_ms: int, directory: Path, as_json: bool) -> None:
    """Give all shards the same number of slots, with as few moves as possible.

    --without takes all slots from a shard, so that it can be removed.

    \b
    Examples:
        azimuth slots rebalance --dry-run
        azimuth slots rebalance --without 0003
    """
    launcher = Launcher(directory)
    emptied = [ShardId(shard) for shard in without]
    if dry_run:
        with launcher.admin() as client:
            planned = plan_rebalance(read_owners(launcher, client), emptied)
    else:
        planned = rebalance_slots(
            launcher, emptied, pause_ms, lambda move, *_: reported(f"shard {move.source} to {move.to}")
        )
    if as_json:
        print_json({"done": not dry_run, "moves": [plain(each) for each in planned]})
        return
    for each in planned:
        ranges = " ".join(map(str, each.slots))
        verb = "would move" if dry_run else "moved"
        click.echo(f"{each.count:,} slots {verb} from shard {each.source} to {each.to}: {ranges}")
    if not planned:
        click.echo("nothing to do: all shards own equally many slots")


def plain(planned: Planned) -> dict[str, Any]:
    ranges = [str(slots) for slots in planned.slots]
    return {"from": planned.source, "to": planned.to, "count": planned.count, "slots": ranges}


@contextmanager
def reported(label: str) -> Iterator[Report]:
    with progress(label) as on_progress:
        yield lambda done, total: on_progress(Part(f"{label}: {done:,} of {total:,} slots", done, total))
