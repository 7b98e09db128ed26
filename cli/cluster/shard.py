"""`azimuth shard`: adds and removes shards while clients work, and restarts one that lost all its disks."""

from pathlib import Path

import click

from azimuth.cli.options import complete_shard, dir_option, json_option
from azimuth.cli.output import print_json, progress
from azimuth.cluster.control.local.bootstrap import accept_loss
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.operations.shards import add_shard, remove_shard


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
@dir_option
@json_option
def add(directory: Path, as_json: bool) -> None:
    """Start one more shard. It owns no slots until you move some to it.

    If the command is interrupted, run it again: it finishes the same shard.

    \b
    Example:
        azimuth shard add && azimuth slots rebalance
    """
    launcher = Launcher(directory)
    with progress("adding a shard") as on_progress:
        added = add_shard(launcher, on_progress)
    nodes = [node.id for node in added.shard.nodes]
    endpoints = [f"{node.host}:{node.port}" for node in added.shard.nodes if not node.journal_only]
    if as_json:
        seconds = round(added.seconds, 3)
        print_json({"shard": added.shard.id, "nodes": nodes, "endpoints": endpoints, "seconds": seconds})
        return
    click.echo(f"shard {added.shard.id} serves after {added.seconds:.1f} s, at {', '.join(endpoints)}")
    click.echo("it owns no slots yet: azimuth slots rebalance")


@shard_group.command("remove")
@click.argument("shard", metavar="SHARD", shell_complete=complete_shard)
@dir_option
@json_option
def remove(shard: str, directory: Path, as_json: bool) -> None:
    """Stop a shard that owns no slots, and delete it.

    \b
    Example:
        azimuth slots rebalance --without 0004 && azimuth shard remove 0004
    """
    with progress(f"removing shard {shard}") as on_progress:
        gone = remove_shard(Launcher(directory), shard, on_progress)
    if as_json:
        print_json({"shard": shard, "nodes": gone})
    else:
        click.echo(f"shard {shard} is gone, with {', '.join(gone)}")


@shard_group.command("accept-loss")
@click.argument("shard", metavar="SHARD", shell_complete=complete_shard)
@dir_option
@json_option
def accept_loss_command(shard: str, directory: Path, as_json: bool) -> None:
    """Let a shard that lost all its disks serve again, without its data.

    First check that no volume is merely unmounted: afterwards the old disks must never be used again. The
    command refuses unless every node of the shard answers and has no log. If the shard has already started
    again empty, the command only clears the warning of `azimuth status`.

    \b
    Example:
        azimuth shard accept-loss 0002
    """
    with progress(f"starting shard {shard} empty") as on_progress:
        formed = accept_loss(Launcher(directory), shard, on_progress)
    if as_json:
        print_json({"shard": shard, "formed": formed})
    else:
        click.echo(f"shard {shard} serves again, empty" if formed else f"shard {shard}: the loss is accepted")
