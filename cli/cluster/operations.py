"""Commands for a running cluster: `azimuth failover`, `az drain`, `az undrain`, `replica`, `upgrade` and
`events`."""

import re
import time
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Literal

import click

from azimuth.cli.cluster.host_steps import last_steps, print_how_to_start, print_last_steps
from azimuth.cli.cluster.nodes import az
from azimuth.cli.options import complete, complete_shard, dir_option, json_option, zone_argument
from azimuth.cli.output import print_json, progress
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import counted
from azimuth.cluster.operations.failover import FailedOver, fail_over
from azimuth.cluster.operations.placement import hosts_by_zone
from azimuth.cluster.operations.settings import effective_topology

FOLLOW_INTERVAL_S = 0.5
SETTLED = timedelta(seconds=1)
complete_node = complete(lambda topology: (node.id for node in topology.nodes if not node.journal_only))


@click.command()
@click.argument("shard", metavar="SHARD", shell_complete=complete_shard)
@click.option(
    "--to",
    metavar="NODE",
    shell_complete=complete_node,
    help="The new primary.  [default: the replica that has most of the data]",
)
@dir_option
@json_option
def failover(shard: str, to: str | None, directory: Path, as_json: bool) -> None:
    """Make another node the primary of a shard, without an error for any client.

    The old primary holds new writes back until all before them are safe, and then hands over. The command
    prints an upper bound of the write pause. If the new node cannot take over, the old one stays primary.

    \b
    Examples:
        azimuth failover 0001
        azimuth failover 0001 --to 0001-002
    """
    launcher = Launcher(directory)
    with launcher.admin() as admin, progress(f"shard {shard}") as on_progress:
        done = fail_over(launcher, admin, shard, on_progress, to)
    if as_json:
        print_json(described(done))
    elif done.old == done.new:
        click.echo(f"{done.new} is the primary of shard {done.shard} already, nothing to do")
    else:
        print_failover(done)
    regions, delay_s = effective_topology(launcher).regions, launcher.config.primaries_return_after_s
    if regions.preferred and delay_s and not regions.is_preferred(launcher.node(done.new).az):
        click.echo(
            f"azimuth: primaries return to region {regions.preferred} after {delay_s} s; "
            "`azimuth region prefer` changes that",
            err=True,
        )


def described(done: FailedOver) -> dict[str, object]:
    return {
        "shard": done.shard,
        "from": done.old,
        "primary": done.new,
        "writes_stopped_ms": round(done.stopped_ms, 1),
    }


def print_failover(done: FailedOver) -> None:
    click.echo(
        f"{done.new} is the primary of shard {done.shard} now, in place of {done.old}; "
        f"writes paused for {done.stopped_ms:.0f} ms at most"
    )


@az.command()
@zone_argument
@dir_option
@json_option
def drain(zone: str, directory: Path, as_json: bool) -> None:
    """Stop a whole zone for maintenance, without an error for writing clients.

    First every shard must be able to serve without the zone. Then primaries move to other zones, and the
    zone's nodes stop, one shard after another. If the command is interrupted, run it again.

    Supervised nodes are not stopped: their primaries move away, and you stop the nodes on their hosts. The
    zone then counts as down for other drains and for upgrades, until you undrain it.

    \b
    Example:
        azimuth az drain az-a       and after the maintenance: azimuth az undrain az-a
    """
    from azimuth.cluster.operations import drain as zones

    with progress(f"draining {zone}") as on_progress:
        done = zones.drain(Launcher(directory), zone, on_progress)
    if as_json:
        moved = [described(each) for each in done.moved]
        print_json({"az": zone, "moved": moved, "stopped": done.nodes, "supervised": done.left})
        return
    for each in done.moved:
        print_failover(each)
    if done.nodes:
        click.echo(f"{zone}: stopped {', '.join(done.nodes)}")
    if done.left:
        click.echo(f"{zone}: no primary is left there; now stop {', '.join(done.left)} on their hosts")
    elif not done.nodes:
        click.echo(f"{zone}: nothing runs there, nothing to do")


@az.command()
@zone_argument
@click.option("--force", is_flag=True, help="Also end the claims of commands in other directories.")
@dir_option
@json_option
def undrain(zone: str, force: bool, directory: Path, as_json: bool) -> None:
    """Start a drained zone again, and give it its share of the primaries.

    It returns when the zone's nodes have caught up, and the zones that serve have equally many primaries.
    Start supervised nodes on their hosts first. It fails while a drain, an upgrade or a rollout from another
    directory has a claim in the zone. Use --force only if you know that this command was killed.

    \b
    Example:
        azimuth az undrain az-a
    """
    from azimuth.cluster.operations import drain as zones

    with progress(f"starting {zone}") as on_progress:
        done = zones.undrain(Launcher(directory), zone, on_progress, force=force)
    if as_json:
        print_json({"az": zone, "started": done.nodes, "moved": [described(each) for each in done.moved]})
        return
    click.echo(f"{zone}: started {', '.join(done.nodes)}" if done.nodes else f"{zone}: running already")
    for each in done.moved:
        print_failover(each)


class Since(click.ParamType[str]):
    """A command line option type for an age such as `15m` or a time such as `2026-05-04T10:00`. A time
    without a UTC offset is local. The value is converted to an ISO 8601 time in UTC, like the timestamps of
    events."""

    name = "time"
    _ago = re.compile(r"(\d+)([smhd])")
    _units: ClassVar = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days"}

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            if ago := self._ago.fullmatch(value.strip().lower()):
                when = datetime.now(UTC) - timedelta(**{self._units[ago[2]]: int(ago[1])})
            else:
                when = datetime.fromisoformat(value.strip()).astimezone(UTC)
            return when.isoformat()
        except ValueError, OverflowError:
            self.fail(f"{value!r} is neither like 15m, 2h or 3d, nor like 2026-05-04T10:00", param, ctx)


@click.command()
@click.option("-f", "--follow", is_flag=True, help="Keep printing new events, until Ctrl-C.")
@click.option("--since", type=Since(), metavar="TIME", help="Only newer events: 15m, 2h, 2026-05-04T10:00.")
@dir_option
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object a line instead.")
def events(follow: bool, since: str | None, directory: Path, as_json: bool) -> None:
    """Show the cluster's history, oldest first: failovers, lost and recovered nodes and zones, changed
    members, moved slots, snapshots.

    Every node keeps its last few thousand events, also across restarts. The events of an
    unreachable node on another host are missing until it returns. Only --json lists a flush that
    follows the same user's last one within a minute.

    \b
    Examples:
        azimuth events --since 1h
        azimuth events --follow --json | jq -r .message
    """
    from azimuth.cluster.control.local.layout_refresh import refresh_layout
    from azimuth.cluster.control.monitoring.events import Event, read_history

    launcher = Launcher(directory)
    printed: set[Event] = set()
    has_noted_repetitions = False
    warn_about_missing_events(launcher, follow=follow)
    while True:
        history = read_history(launcher)
        # Hold back the newest events: nodes that were polled earlier may not have reported them yet.
        settled = (datetime.now(UTC) - SETTLED).isoformat() if follow else "9"
        fresh = [
            it for it in dict.fromkeys(history) if it not in printed and (since or "") <= it.at < settled
        ]
        printed.update(fresh)
        for event in fresh:
            if as_json:
                print_json(event.as_json())
            elif not event.is_repetition:
                click.echo(f"{event.at[:19]}Z  {event.message}")
        if not (as_json or has_noted_repetitions) and any(event.is_repetition for event in fresh):
            has_noted_repetitions = True
            click.echo("azimuth: repeated flushes are left out; --json lists each of them", err=True)
        if not follow:
            return
        time.sleep(FOLLOW_INTERVAL_S)
        launcher = refresh_layout(directory)


def warn_about_missing_events(launcher: Launcher, *, follow: bool) -> None:
    """Name the supervised nodes whose events cannot be read. Raises ClickException if that is all nodes,
    unless the command will `follow` the events."""
    elsewhere = [node for node in launcher.supervised() if not launcher.node_directory(node).exists()]
    silent = sorted({*elsewhere} - {*launcher.answering_elsewhere(elsewhere)})
    if silent == launcher.node_ids() and not follow:
        raise click.ClickException(f"no node of the cluster in {launcher.directory} answers")
    if silent:
        click.echo(f"azimuth: without the events of {', '.join(silent)}: no answer", err=True)


@click.group("replica")
def replica_group() -> None:
    """Add or remove replicas, while clients keep working.

    \b
    Examples:
        azimuth replica add 0001
        azimuth replica remove --all
    """


def replica_command(name: str, by: Literal[1, -1], text: str) -> None:
    """Register `replica add` (`by` = 1) or `replica remove` (-1), with the help `text`."""

    @replica_group.command(name, help=text)
    @click.argument("shard", metavar="[SHARD]", required=False, shell_complete=complete_shard)
    @click.option("--all", "every", is_flag=True, help="Every shard, one after another.")
    @click.option("--az", "zone", metavar="AZ", help="In this zone.  [default: the best one for the balance]")
    @click.option(
        "--host",
        "places",
        metavar="AZ=HOST",
        multiple=True,
        help="Under a supervisor: the host for a new member in that zone.  [default: one that the zone has]",
    )
    @click.option("--dry-run", is_flag=True, help="Only show which members would join and leave.")
    @click.option(
        "--undo", is_flag=True, help="Cancel this command after an interruption: delete its new nodes."
    )
    @dir_option
    @json_option
    def command(
        shard: str | None,
        every: bool,
        zone: str | None,
        places: tuple[str, ...],
        dry_run: bool,
        undo: bool,
        directory: Path,
        as_json: bool,
    ) -> None:
        from azimuth.cluster.operations.replicas import Supervised, change_each, plan_change, undo_each

        if (shard is None) != every:
            raise click.UsageError("name a shard, or give --all")
        if dry_run and undo:
            raise click.UsageError("--undo has no --dry-run")
        launcher = Launcher(directory)
        shards = [shard] if shard else [each.id for each in launcher.topology.shards]
        hosts, before, supervised = hosts_by_zone(places), launcher.topology.nodes, None
        for named in hosts:
            launcher.nodes_of_az(named)
        if not dry_run and (hosts or launcher.supervised()):
            supervised = Supervised(hosts, partial(print_how_to_start, launcher))
        changes: list[dict[str, Any]] = []
        came: list[dict[str, Any]]
        if dry_run:
            for each in shards:
                plan = plan_change(launcher, each, by, zone, hosts)
                came = [{"node": None, "az": p.az, "journal_only": p.journal_only} for p in plan.comes]
                changes.append({"shard": each, "came": came, "gone": list(plan.goes)})
        else:
            with progress("changing replicas") as on_progress:
                results = (
                    undo_each(launcher, shards, by, on_progress)
                    if undo
                    else change_each(launcher, shards, by, zone, on_progress, supervised)
                )
                for done in results:
                    came = [{"node": n.id, "az": n.az, "journal_only": n.journal_only} for n in done.came]
                    now = {"replicas": done.replicas, "seconds": round(done.seconds, 3)}
                    changes.append(
                        {"shard": done.shard, "came": came, "gone": [n.id for n in done.gone], **now}
                    )
        gone = [node for node in before if node.id not in launcher.node_ids()]
        then = last_steps(launcher, gone) if supervised else []
        if as_json:
            print_json({"done": not dry_run, "shards": changes, "then": then})
            return
        for change in changes:
            print_replica_change(change, dry_run=dry_run)
        print_last_steps(then)


def print_replica_change(change: dict[str, Any], *, dry_run: bool) -> None:
    came = [
        f"{node['node'] or 'a node'} in {node['az']}{' (journal only)' if node['journal_only'] else ''}"
        for node in change["came"]
    ]
    words = [f"{'would come' if dry_run else 'came'}: {', '.join(came)}"] if came else []
    words += [f"{'would go' if dry_run else 'gone'}: {', '.join(change['gone'])}"] if change["gone"] else []
    has = "" if dry_run else f" has {counted(change['replicas'], 'replica')}"
    click.echo("; ".join([f"shard {change['shard']}{has}", *words]))


replica_command(
    "add",
    1,
    """Add a replica to a shard, up to 5.

    The new node copies all data first. Journal-only nodes are added and removed automatically, so that the
    shard always survives the loss of a zone. If the command is interrupted, run it again: it finishes.

    Where a supervisor runs the nodes, it prints the commands that start each new member, and waits for it.

    \b
    Examples:
        azimuth replica add 0001
        azimuth replica add --all
        azimuth replica add 0001 --az az-b --dry-run""",
)
replica_command(
    "remove",
    -1,
    """Remove one replica from a shard, and delete its node. The primary always stays.

    A shard without replicas loses nothing either: two members in other zones keep its log. But its clients
    wait until its only engine is back when that is lost.

    \b
    Examples:
        azimuth replica remove 0001
        azimuth replica remove 0001 --az az-b""",
)


@click.command()
@click.option("--engine", metavar="PATH", help="From now on use this Valkey.  [default: the one in use]")
@click.option(
    "--module",
    "modules",
    metavar="PATH",
    multiple=True,
    help="Add this engine module, or replace the one with the same name. Repeatable; as for `azimuth up`.",
)
@click.option("--all", "all_nodes", is_flag=True, help="Also restart nodes that run this version already.")
@click.option(
    "--restart",
    metavar="COMMAND",
    help="Under a supervisor: the shell command that restarts one node. {node} and {host} are filled in.",
)
@dir_option
@json_option
def upgrade(
    engine: str | None,
    modules: tuple[str, ...],
    all_nodes: bool,
    restart: str | None,
    directory: Path,
    as_json: bool,
) -> None:
    """Restart the nodes one at a time with the installed version, while clients keep working.

    Install the new version first. Replicas restart first. Each primary hands over before its turn. If the
    command is interrupted, run it again: it continues with the remaining nodes. A downgrade to an older
    version or engine is refused. A new engine is first tried on a snapshot of each shard.

    \b
    Examples:
        pip install . && azimuth upgrade       in a newer checkout
        azimuth upgrade --engine /opt/valkey-9.1/bin/valkey-server
        azimuth upgrade --module /opt/modules/rejson.so
        azimuth upgrade --all       restart everything, one node at a time
        azimuth upgrade --restart 'ssh root@{host} systemctl restart azimuth-{node}'
    """
    from azimuth.cluster.control.operations.upgrade import upgrade as upgrade_cluster

    with progress("upgrading") as on_progress:
        done = upgrade_cluster(
            Launcher(directory), engine, on_progress, all_nodes=all_nodes, restart=restart, modules=modules
        )
    if as_json:
        moved = [described(each) for each in done.moved]
        print_json(
            {
                "version": done.version,
                "engine": done.engine,
                "modules": done.modules,
                "restarted": done.restarted,
                "moved": moved,
            }
        )
        return
    for each in done.moved:
        print_failover(each)
    what = f"version {done.version} with {done.engine}"
    if done.modules:
        what += f" and the modules {', '.join(sorted(done.modules))}"
    if done.restarted:
        click.echo(f"restarted {', '.join(done.restarted)}; every node runs {what}")
    else:
        click.echo(f"every node runs {what} already, nothing to do")
