"""`azimuth shard`: adds and removes shards while clients work, and restarts one that lost all its disks."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from azimuth.cli.cluster.host_steps import last_steps, print_how_to_start, print_last_steps
from azimuth.cli.options import complete_shard, dir_option, json_option
from azimuth.cli.output import print_json, progress
from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.operations.accept_loss import accept_loss
from azimuth.cluster.operations.placement import hosts_by_zone
from azimuth.cluster.operations.shards import add_shard, plan_shard, remove_shard
from azimuth.cluster.slot_moves.operations.move_slots import known_owners
from azimuth.cluster.types import NodeId


@click.group("shard")
def shard_group() -> None:
    """Add shards to a running cluster, or remove them.

    \b
    Example: from three shards to four, and back
        azimuth shard add
        azimuth slots rebalance
        azimuth slots rebalance --without 0004
        azimuth shard remove 0004
    """


@shard_group.command("add")
@click.option(
    "--host",
    "places",
    metavar="AZ=HOST",
    multiple=True,
    help="Under a supervisor: the host for the new node in that zone, with keys as in `azimuth node plan`.  "
    "[default: the zone's host with the fewest nodes]",
)
@click.option(
    "--id",
    "shard_id",
    metavar="SHARD",
    help="The new shard's id. With it, repeating the command never adds a second shard.  [default: the next]",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    help="Under a supervisor: fail if the new nodes do not serve by then.  [default: keep waiting]",
)
@click.option("--dry-run", is_flag=True, help="Only show which nodes would be added, and where.")
@dir_option
@json_option
def add(
    places: tuple[str, ...],
    shard_id: str | None,
    timeout_s: float | None,
    dry_run: bool,
    directory: Path,
    as_json: bool,
) -> None:
    """Add one more shard. It owns no slots until you move some to it.

    Where a supervisor runs the nodes, it prints the commands that start each new node on a host of its zone,
    and waits for them. If the command is interrupted, run it again: it finishes the same shard.
    `azimuth shard remove` cancels it instead.

    \b
    Examples:
        azimuth shard add && azimuth slots rebalance
        azimuth shard add --host az-a=10.0.1.6 --host az-b=10.0.2.6 --host az-c=10.0.3.6
    """
    launcher, hosts = Launcher(directory), hosts_by_zone(places)
    if dry_run:
        print_planned_shard(plan_shard(launcher, shard_id, hosts)[0], as_json=as_json)
        return
    with progress("adding a shard") as on_progress:
        added = add_shard(
            launcher,
            on_progress,
            shard_id=shard_id,
            hosts=hosts,
            on_added=partial(print_how_to_start, launcher),
            timeout_s=timeout_s,
        )
    if as_json:
        print_json({**described(added.shard), "seconds": round(added.seconds, 3), "behind": added.behind})
        return
    endpoints = ", ".join(described(added.shard)["endpoints"])
    click.echo(f"shard {added.shard.id} serves after {added.seconds:.1f} s, at {endpoints}")
    print_behind(added.behind)
    if shard_id is None or not known_owners(launcher).slots_of(added.shard.id):
        click.echo("it owns no slots yet: azimuth slots rebalance")


def described(shard: ShardSpec) -> dict[str, Any]:
    endpoints = ["{}:{}".format(*node.client_address) for node in shard.nodes if not node.journal_only]
    return {"shard": shard.id, "nodes": [node.id for node in shard.nodes], "endpoints": endpoints}


def print_planned_shard(shard: ShardSpec, *, as_json: bool) -> None:
    if as_json:
        print_json({"done": False, **described(shard)})
        return
    for node in shard.nodes:
        ports = (
            f"peer port {node.peer_port}" if node.journal_only else f"ports {node.port} and {node.peer_port}"
        )
        click.echo(f"{node.id} would run in {node.az} on {node.host}, with {ports}")


def print_behind(nodes: Sequence[NodeId]) -> None:
    if nodes:
        click.echo(f"no answer from {', '.join(nodes)}; nodes learn of the change when they are back")


@shard_group.command("remove")
@click.argument("shard", metavar="SHARD", shell_complete=complete_shard)
@dir_option
@json_option
def remove(shard: str, directory: Path, as_json: bool) -> None:
    """Stop a shard that owns no slots, and delete it.

    Where a supervisor runs the nodes, it takes them out of the cluster, and prints the commands that stop
    them. If the command is interrupted, run it again.

    \b
    Example:
        azimuth slots rebalance --without 0004 && azimuth shard remove 0004
    """
    launcher = Launcher(directory)
    with progress(f"removing shard {shard}", in_pipe=True) as on_progress:
        removed = remove_shard(launcher, shard, on_progress)
    if removed.warning:
        click.echo(f"azimuth: warning: {removed.warning}", err=True)
    gone = [node.id for node in removed.nodes]
    to_stop = [node for node in removed.nodes if node.id in removed.supervised]
    then = last_steps(launcher, to_stop) if to_stop else []
    if as_json:
        print_json({"shard": shard, "nodes": gone, "behind": removed.behind, "then": then})
        return
    if not gone:
        click.echo(f"shard {shard} was removed earlier; stop its nodes if they still run")
    elif to_stop:
        click.echo(f"shard {shard} has left the cluster; {', '.join(removed.supervised)} can be stopped")
    else:
        click.echo(f"shard {shard} is gone, with {', '.join(gone)}")
    print_behind(removed.behind)
    print_last_steps(then)


@shard_group.command("accept-loss")
@click.argument("shard", metavar="SHARD", shell_complete=complete_shard)
@dir_option
@json_option
def accept_loss_command(shard: str, directory: Path, as_json: bool) -> None:
    """Let a shard that lost all its disks serve again, without its data.

    First check that no volume is merely unmounted: afterwards the old disks must never be used again. The
    command refuses unless every node of the shard answers and has no log. If the shard has started from
    old disks instead, the command gives up what they lack, and clears the warning of `azimuth status`.

    The shard takes its slots, members, functions, indexes, users and settings from the other shards. The
    command lists what no shard has any more.

    \b
    Example:
        azimuth shard accept-loss 0002
    """
    with progress(f"starting shard {shard} empty") as on_progress:
        accepted = accept_loss(Launcher(directory), shard, on_progress)
    if as_json:
        print_json(
            {"shard": shard, "formed": accepted.formed, "lost": accepted.lost, "warnings": accepted.warnings}
        )
    else:
        serves = accepted.formed and not accepted.warnings
        click.echo(f"shard {shard} serves again, empty" if serves else f"shard {shard}: the loss is accepted")
        for line in (
            *(f"lost: {it}" for it in accepted.lost),
            *(f"warning: {it}" for it in accepted.warnings),
        ):
            click.echo(line, err=True)
