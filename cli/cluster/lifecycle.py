"""`azimuth up`, `down` and `status`."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from rich.live import Live

from azimuth.cli.options import (
    config_flags,
    dir_option,
    encrypt_option,
    json_option,
    module_option,
    region_options,
    split_timeout,
    split_zones,
)
from azimuth.cli.output import make_console, print_json, progress
from azimuth.cli.settings import warn_about_settings_without_effect
from azimuth.cli.snapshot.archive import absolute_store
from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.control.local.ending import delete_cluster, stop_cluster
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.layout_refresh import refresh_layout
from azimuth.cluster.control.local.status import (
    collect,
    has_caught_up,
    mixed_platform_warnings,
    shared_host_warnings,
)
from azimuth.cluster.control.local.stopped_settings import config_with
from azimuth.cluster.control.local.up import (
    DEFAULT_AZS,
    DEFAULT_PORT,
    DEFAULT_REPLICAS,
    DEFAULT_SHARDS,
    UpOptions,
    UpResult,
)
from azimuth.cluster.control.local.up import (
    up as bring_up,
)
from azimuth.cluster.errors import counted
from azimuth.cluster.operations.settings import effective_values
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.runtime.settings.stores import remembered_stores
from azimuth.cluster.system.config import RETENTION_DAYS_MAX

WATCH_INTERVAL_S = 0.5


@click.command()
@click.option(
    "--shards", type=int, help=f"How many shards share the 16,384 slots.  [default: {DEFAULT_SHARDS}]"
)
@click.option(
    "--replicas", type=int, help=f"Replicas per shard, besides its primary.  [default: {DEFAULT_REPLICAS}]"
)
@click.option(
    "--azs",
    callback=split_zones,
    help=f"Availability zones, comma-separated.  [default: {','.join(DEFAULT_AZS)}]",
)
@region_options
@dir_option
@click.option(
    "--port", type=int, help=f"First client port; nodes count up from it.  [default: {DEFAULT_PORT}]"
)
@click.option("--engine", help="Another Valkey or Redis server program.  [default: the bundled Valkey]")
@module_option
@click.option(
    "--allow-unsafe-placement", is_flag=True, help="Allow a zone or a region to hold a majority of a shard."
)
@click.option(
    "--election-timeout-ms",
    metavar="MIN,MAX",
    callback=split_timeout,
    help="How long replicas wait for a silent primary before an election.  [default: 150,300]",
)
@config_flags(
    "up", archive_days={"type": click.IntRange(0, RETENTION_DAYS_MAX)}, store={"callback": absolute_store}
)
@click.option(
    "--tls",
    is_flag=True,
    default=None,
    help="Encrypt all connections: clients, nodes, and this command line.",
)
@encrypt_option
@json_option
def up(directory: Path, as_json: bool, **options: Any) -> None:
    """Start a cluster on this machine and return when every shard serves.

    The nodes run in the background and listen on 127.0.0.1 only. After `down`, `up` starts the same cluster
    with all its data. On a running cluster it starts only what is missing.

    `--durability async` starts stock Valkey with asynchronous replicas, for comparison. It can lose
    acknowledged writes in a failover, and `down` deletes all its data.

    \b
    Examples:
        azimuth up
        azimuth up --durability async --dir loses
        azimuth up --shards 1 --port 8001 --dir small
        azimuth up --retention-days 7
        azimuth up --archive-days 7 --store s3://backups/azimuth
        azimuth up --tls --encrypt
        azimuth up --plain
        azimuth up --plain --module ./rejson.so --module ./redisearch.so
        azimuth up --azs eu-1,eu-2,eu-3 --election-timeout-ms 500,1000
        azimuth up --region east=e1,e2 --region west=w1,w2 --region north=n1 --preferred-region east
    """
    launcher = Launcher(directory)
    with progress("starting") as on_progress:
        result = bring_up(launcher, UpOptions.from_arguments(**options), on_progress)
    topology = launcher.topology
    if as_json:
        print_json(
            {
                "dir": str(launcher.directory),
                "durability": launcher.config.durability,
                "created": result.created,
                "started": result.started,
                "seconds": round(result.seconds, 3),
                "endpoints": [f"{host}:{port}" for host, port in topology.client_addresses],
                "warnings": result.warnings,
                "failed": result.failed,
            }
        )
    else:
        print_up_result(launcher, result)
    if result.failed:
        left = counted(len(topology.nodes) - len(result.failed), "other node")
        reasons = "; ".join(f"node {node} does not start: {why}" for node, why in result.failed.items())
        raise click.ClickException(f"{reasons} (the {left} serve all shards)")


def print_up_result(launcher: Launcher, result: UpResult) -> None:
    from azimuth.cli.views import endpoints_text

    for warning in result.warnings:
        click.echo(f"azimuth: unsafe, but allowed: {warning}", err=True)
    warn_about_settings_without_effect(launcher.config)
    engines = (sum(not node.journal_only for node in shard.nodes) for shard in launcher.topology.shards)
    if result.created and 1 in engines:
        text = "without a replica, a shard stops serving while its primary's zone is down"
        click.echo(f"azimuth: {text}; `azimuth replica add` adds one", err=True)
    nodes, directory = counted(len(result.started), "node"), launcher.directory
    is_async = launcher.config.durability == "async"
    if result.created:
        click.echo(f"{nodes} serve after {result.seconds:.1f} s")
    elif result.started and is_async:
        click.echo(f"started {nodes} in {directory} in {result.seconds:.1f} s")
    elif result.started:
        click.echo(f"started {nodes} on the data in {directory} in {result.seconds:.1f} s")
    elif not result.failed:
        click.echo(f"already running in {directory}: nothing changed")
    if is_async:
        click.echo("asynchronous: acknowledged writes are in memory only, and a failover can lose them")
    tls = launcher.config.tls
    certificates = launcher.config.tls_in(launcher.directory) if tls else None
    click.echo(endpoints_text(launcher.topology, certificates, plain=launcher.config.plain))


@click.command()
@click.option("--wipe", is_flag=True, help="Also delete the cluster and all its data.")
@click.option("--force", is_flag=True, help="With --wipe: do not complete the log archive first.")
@dir_option
@json_option
def down(wipe: bool, force: bool, directory: Path, as_json: bool) -> None:
    """Stop every node and keep the data. (An asynchronous cluster has none on disk.)

    A log archive is completed first. If that fails, the nodes stop anyway, and the exit code is 1.
    With --wipe it is also verified, and after a failure the cluster keeps its data and serves again.
    A stopped cluster is started for that.

    --wipe also deletes the certificates that were made for the cluster. It keeps backups, the master key
    and your own files, and names each of them.

    \b
    Examples:
        azimuth down
        azimuth down --wipe
    """
    if force and not wipe:
        raise click.UsageError("--force needs --wipe")
    launcher = Launcher(directory)
    result: dict[str, Any] = {"dir": str(launcher.directory), "stopped": [], "deleted": False, "kept": []}
    if wipe and not launcher.directory.exists():
        print_json(result) if as_json else click.echo(f"nothing in {directory}")
        return
    values = effective_values(launcher) if wipe else None  # only the nodes know the stores
    config = config_with(launcher.config, values) if wipe else None
    with progress("stopping") as on_progress:
        done = (
            delete_cluster(launcher, on_progress, force=force)
            if wipe
            else stop_cluster(launcher, on_progress)
        )
    ended = done.stopped
    if done.archived_ms:
        click.echo(f"the log archive is complete, up to {time_text(done.archived_ms)}", err=as_json)
    elif done.warning:
        click.echo(f"azimuth: {done.warning}", err=True)
    if ended and not as_json:
        click.echo(f"stopped {counted(len(ended), 'node')}")
    kept = []
    if config is None:
        launcher.check_unsupervised()
    else:
        from azimuth.cluster.control.local.leftovers import list_kept  # slow to import

        kept = list_kept(
            launcher.directory if as_json else directory, config, remembered_stores(values or {})
        )
    if as_json:
        print_json(result | {"stopped": ended, "deleted": wipe, "kept": [each._asdict() for each in kept]})
        return
    if not ended:
        click.echo("no node was running")
    if wipe:
        click.echo(f"deleted the cluster in {directory}")
    for each in kept:
        click.echo(f"kept the {each.what} in {each.path}: {each.reason}")


@click.command()
@click.option("--watch", is_flag=True, help="Refresh until Ctrl-C.")
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(min=0),
    is_flag=False,
    flag_value=60.0,
    metavar="[SECONDS]",
    help="Wait until the cluster is healthy; exit code 1 on timeout.  [60 s if no number is given]",
)
@dir_option
@json_option
def status(watch: bool, wait_s: float | None, directory: Path, as_json: bool) -> None:
    """Show the health of the cluster, and each node's role, term, offsets, lag, engine and address.

    The first line says `ok`, `degraded` (all shards serve, but something is missing) or `down` (a shard has
    no primary). The exit code reports the health only with --wait. With regions, the second line says whether
    the cluster would survive the loss of one now.

    \b
    Examples:
        azimuth status
        azimuth status --wait 0 && echo "all is well"
        azimuth status --watch
        azimuth status --json | jq '.shards[].primary'
    """
    from azimuth.cli.views import status_view

    launcher, console = Launcher(directory), make_console()
    if wait_s is not None and watch:
        raise click.UsageError("--wait cannot be used with --watch")
    for warning in shared_host_warnings(launcher.topology) if launcher.exists() else ():
        click.echo(f"azimuth: {warning}", err=True)
    with launcher.admin(allow_expired_certificate=True) as admin:

        def poll() -> dict[str, Any]:
            nonlocal launcher
            if launcher.exists():  # a deleted cluster is shown with its last layout
                launcher = refresh_layout(directory)
                admin.learn(launcher.topology.nodes)
            return collect(launcher, admin)

        if wait_s is not None:
            found, well = wait_until_healthy(poll, wait_s)
            print_json(found) if as_json else console.print(status_view(found, console))
            if not well:
                raise click.ClickException(f"the cluster is not healthy after {wait_s:g} s")
        elif as_json:
            print_json(collect(launcher, admin))
            while watch:
                time.sleep(WATCH_INTERVAL_S)
                print_json(poll())
        elif watch and console.is_terminal:
            view = status_view(collect(launcher, admin), console)
            with Live(view, console=console, auto_refresh=False) as live:
                while True:
                    time.sleep(WATCH_INTERVAL_S)
                    live.update(status_view(poll(), console), refresh=True)
        elif watch:  # to a file or pipe: print each table in full
            while True:
                console.print(status_view(poll(), console))
                time.sleep(WATCH_INTERVAL_S)
        else:
            found = collect(launcher, admin)
            console.print(status_view(found, console))
            warnings = mixed_platform_warnings(found["shards"])
            for problem in filter(None, (launcher.half_restored, launcher.ended_certificates(), *warnings)):
                click.echo(f"azimuth: {problem}", err=True)


def wait_until_healthy(poll: Callable[[], dict[str, Any]], wait_s: float) -> tuple[dict[str, Any], bool]:
    """Wait up to `wait_s` seconds for the cluster to be healthy and for its replicas to catch up.

    `poll` returns the cluster's status. The replicas must reach the commit offsets seen at the first poll.
    Returns the last status, and whether the wait succeeded.
    """
    targets: dict[str, int] = {}
    with progress("waiting") as on_progress:
        for _ in Waiter(wait_s, poll_s=WATCH_INTERVAL_S, clock=time).polls():
            found = poll()
            if found["verdict"] == "ok" and has_caught_up(found["shards"], targets):
                return found, True
            on_progress(f"waiting: {found['reason']}")
    return found, False
