"""`azimuth init`, and `azimuth node plan`, `run`, `ready` and `sync`: a cluster over several hosts, where a
supervisor runs each node."""

import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from shlex import quote
from typing import Any

import click

from azimuth.cli.cluster.host_steps import START, START_RESTORED, copy_steps, print_last_steps, with_store
from azimuth.cli.options import (
    GivenPath,
    config_flags,
    dir_option,
    json_option,
    region_options,
    without_option,
)
from azimuth.cli.output import print_json, progress
from azimuth.cluster.az.regions import Region, Regions
from azimuth.cluster.az.topology import PORT_MAX
from azimuth.cluster.backups.profile import ClusterProfile
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.cluster_directory import HOSTS_NAME
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.layout_refresh import read_key_provider
from azimuth.cluster.control.local.ports import WILDCARDS, node_here
from azimuth.cluster.control.local.up import DEFAULT_PORT
from azimuth.cluster.control.operations.plan_hosts import (
    pack_all,
    plan_hosts,
    write_out,
    write_out_seeded,
)
from azimuth.cluster.control.operations.systemd_unit import DATA, shared_directory
from azimuth.cluster.errors import ConfigError, counted
from azimuth.cluster.operations.init import init_cluster
from azimuth.cluster.operations.node_status import SERVING_ROLES
from azimuth.cluster.operations.placement import hosts_by_zone
from azimuth.cluster.operations.topology_refresh import sync_topology
from azimuth.cluster.runtime.readiness import why_not_ready
from azimuth.cluster.runtime.settings.schema import with_changes
from azimuth.cluster.system.config import RETENTION_DAYS_MAX, ClusterConfig, flag_values, load, render
from azimuth.cluster.system.security.master_keys import is_command
from azimuth.cluster.system.security.tls import caller
from azimuth.cluster.types import NodeId

READY_TIMEOUT_S = 3.0
ADDRESS_HELP = {
    "bind-host": "The local address to listen on, such as 0.0.0.0.",
    "bind-port": "The local port for clients.",
    "bind-peer-port": "The local port for other nodes and commands.",
    "announce-host": "The host that clients are given. With TLS, the node's certificate must name it.",
    "announce-port": "The port that clients are given.",
}


def address_options[Command: Callable[..., Any]](*names: str) -> Callable[[Command], Command]:
    """Return a decorator that adds options which override a node's bind and announce settings."""

    def decorate(command: Command) -> Command:
        for name in reversed(names):
            is_port = name.endswith("port")
            command = click.option(
                f"--{name}",
                type=click.IntRange(1, PORT_MAX) if is_port else str,
                metavar="PORT" if is_port else "HOST",
                help=f"{ADDRESS_HELP[name]}  [default: as in the configuration]",
            )(command)
        return command

    return decorate


@click.command("plan")
@click.argument("places", metavar="AZ=HOST...", nargs=-1, required=True)
@click.option("--shards", type=click.IntRange(1), help="[default: as many as a zone has hosts]")
@click.option(
    "--port",
    type=int,
    default=DEFAULT_PORT,
    help=f"Each host's first client port.  [default: {DEFAULT_PORT}]",
)
@click.option(
    "--encrypt", metavar="KEY", help="Encrypt all files, with a key that every host has: see `azimuth keys`."
)
@click.option(
    "--module",
    "modules",
    metavar="PATH",
    multiple=True,
    help="Load an engine module; repeatable. An absolute path must exist on every host. With --out, a file "
    "with a relative path is copied into each host's folder.",
)
@click.option("--no-tls", is_flag=True, help="Neither encryption nor users: only for a network of your own.")
@click.option(
    "--out", type=GivenPath(), help="Write all files to this directory, with one folder to copy to each host."
)
@click.option(
    "--restore", metavar="SNAPSHOT", help="Start with the data, users and settings of this snapshot."
)
@without_option
@click.option(
    "--store",
    envvar="AZIMUTH_STORE",
    help="The store of --restore and of --archive-days: a directory or s3://BUCKET/PREFIX.",
)
@config_flags(
    "node plan",
    archive_days={
        "type": click.IntRange(0, RETENTION_DAYS_MAX),
        "help": "Archive the log to --store, which all hosts must reach, and keep it for this many days.",
    },
)
@region_options
@json_option
def plan(
    places: tuple[str, ...],
    shards: int | None,
    port: int,
    encrypt: str | None,
    modules: tuple[str, ...],
    no_tls: bool,
    out: Path | None,
    restore: str | None,
    without: tuple[str, ...],
    store: str | None,
    regions: tuple[Region, ...],
    preferred_region: str | None,
    round_trip_ms: int | None,
    as_json: bool,
    **flags: Any,
) -> None:
    """Plan a new cluster on several hosts: every shard gets a node in each zone.

    Without --out it prints only cluster.toml. Once all nodes run, `azimuth init` forms the cluster.

    For NAT, port mapping and tunnels, add keys to a host: HOST,KEY=VALUE,... The keys are port, peer_port,
    bind_host, bind_port, bind_peer_port, announce_host and announce_port. Ports count up for each further
    node on the host.

    With --restore each host also gets a directory of data. Copy it once, before the first start, and delete
    it here afterwards.

    \b
    Examples:
        azimuth node plan az-a=10.0.1.5 az-b=10.0.2.5 az-c=10.0.3.5 --out demo
        scp -r demo/hosts/10.0.1.5 root@10.0.1.5:/etc/azimuth       likewise to the others
        azimuth node plan az-a=10.0.1.5,announce_host=a.example.com az-b=...
    """
    hosts, profile = hosts_by_zone(places), None
    if restore is not None:
        if out is None or store is None:
            raise click.UsageError("--restore needs --out and --store")
        profile = read_profile(out, restore, store, encrypt).without(without)
        encrypt = encrypt or profile.key_provider
        if profile.plain and shards in (None, 1):
            name = flags["sentinel_master_name"] or profile.sentinel_master_name or None
            flags |= {"plain": True, "sentinel_master_name": name}
    elif without:
        raise click.UsageError("--without needs --restore")
    config = plan_hosts(
        hosts,
        shards,
        port=port,
        tls=not no_tls,
        plain=bool(flags["plain"]),
        encryption=encrypt or "",
        regions=Regions(regions, preferred_region or ""),
        round_trip_ms=round_trip_ms,
        modules=modules,
    ).with_values(flag_values(flags))
    if config.snapshots.archive_days:
        if not store or not store.startswith(("s3://", "/")):
            raise click.UsageError(
                "--archive-days needs a --store that all hosts share: s3://BUCKET/PREFIX, or the absolute "
                "path of a network file system"
            )
        config = replace(config, snapshots=replace(config.snapshots, store=store))
    if len({node.host for node in config.topology.nodes}) == 1:
        click.echo("azimuth: all zones are on one host, so the cluster does not survive its loss", err=True)
    if restore is None or out is None or store is None or profile is None:
        packed, data, then = [] if out is None else write_out(config, out), list[Path](), START
    else:
        (packed, data), then = write_restored(config, out, restore, store, profile), START_RESTORED
    if out is not None:
        config = Launcher(out).config
    then = with_store(then, config)
    if as_json:
        by_host = [{path.name: str(path) for path in paths} for paths in (packed, data)]
        print_json({"config": render(config), "hosts": by_host[0], "data": by_host[1], "then": then})
        return
    if out is None:
        click.echo(render(config), nl=False)
        return
    for path in packed:
        click.echo(f"copy {path} to {path.name}, as /etc/azimuth")
    for path in data:
        click.echo(f"move {path} to {path.name}, as {DATA}; never give a node these files a second time")
    if directory := shared_directory(config):
        click.echo(
            f"the user azimuth must have the same id on all hosts, and be able to write to {directory}"
        )
    click.echo(f"then, on each: {then}")
    click.echo(f"then, once: azimuth init --dir {quote(str(out))}")


def read_profile(out: Path, name: str, store: str, encrypt: str | None) -> ClusterProfile:
    from azimuth.cli.snapshot.master_key import key_providers, suggesting_key_option
    from azimuth.cli.snapshot.profile import warn_if_missing
    from azimuth.cli.snapshot.stores import open_store
    from azimuth.cluster.backups.commands.catalog import load_set
    from azimuth.cluster.backups.commands.snapshot_profile import open_profile

    with suggesting_key_option("--encrypt"):
        profile = open_profile(load_set(open_store(store, out), name), *key_providers(encrypt))
    warn_if_missing(f"snapshot {name}", profile)
    return profile


def write_restored(
    config: ClusterConfig, out: Path, name: str, store: str, profile: ClusterProfile
) -> tuple[list[Path], list[Path]]:
    from azimuth.cli.snapshot.stores import bar, open_store
    from azimuth.cluster.backups.commands.restore.run import seed_set

    source, config = open_store(store, out), with_changes(config, profile.settings)
    with bar() as report:
        return write_out_seeded(
            config, out, lambda launcher: seed_set(source, name, launcher, report, profile)
        )


@click.command()
@click.option(
    "--timeout",
    "timeout_s",
    type=click.FloatRange(min=0),
    default=300.0,
    metavar="SECONDS",
    help="How long to wait for the nodes.  [default: 300]",
)
@click.option(
    "--confirm", "code", default="", metavar="CODE", help="The code that the command has asked for."
)
@dir_option
@json_option
def init(timeout_s: float, code: str, directory: Path, as_json: bool) -> None:
    """Form a new cluster whose nodes a supervisor runs, and return when every shard serves.

    Nodes without data wait for this command, because they cannot tell a first start from lost or unmounted
    volumes. `azimuth up`, `azimuth shard add` and the Helm chart do not need it.

    The command may be repeated after an interruption. It records each shard that it has formed in the
    directory, and never forms that shard again. A read-only directory, as in a container, keeps no record.
    There the command first fails with a confirmation code, which is valid only until a node restarts.

    \b
    Examples:
        azimuth init --dir demo
        docker compose exec az-a azimuth init --dir /etc/azimuth --confirm 5d41402a
    """
    with progress("forming the cluster") as on_progress:
        formed = init_cluster(Launcher(directory), timeout_s, on_progress, code)
    if as_json:
        print_json({"formed": formed})
    elif formed:
        click.echo(f"formed {counted(len(formed), 'shard')}, and every shard serves")
    else:
        click.echo("the cluster has formed already: nothing changed")


@click.command("run")
@click.option("--config", type=GivenPath(), required=True, help="The cluster's configuration file (TOML).")
@click.option(
    "--node",
    "node_id",
    metavar="ID",
    help="Which node of the cluster this is.  [default: the one whose host is this machine]",
)
@click.option(
    "--data",
    type=GivenPath(),
    help="The node's data directory.  [default: nodes/ID beside the config]",
)
@address_options(*ADDRESS_HELP)
@click.option(
    "--ready-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Answer HTTP requests on this port with 200 while `azimuth node ready` would succeed, else 503.",
)
def run_node(
    config: Path, node_id: str | None, data: Path | None, ready_port: int | None, **addresses: Any
) -> None:
    """Run one node in the foreground, under a supervisor. It logs to stderr and ends on SIGTERM, after a
    primary has handed over.

    A node that finds no log recovers from the other nodes of its shard before it votes. If none of them has a
    log, they wait: for `azimuth init` in a new cluster, and otherwise for their volumes.

    \b
    Examples:
        azimuth node run --config cluster.toml --node 0001-001
        azimuth node run --config cluster.toml --node 0001-001 --bind-host 0.0.0.0 --announce-port 6379
    """
    cluster_config = load(config)
    node_id = node_id or node_here(cluster_config.topology)
    given = {**addresses, "ready_port": ready_port}
    overrides = [f"--{key.replace('_', '-')}={it}" for key, it in given.items() if it is not None]
    if cluster_config.durability == "async":
        if overrides:
            raise ConfigError(f'{overrides[0].partition("=")[0]} cannot be used with durability = "async"')
        from azimuth.cluster.runtime.async_node import main as run_main
    else:
        from azimuth.cluster.runtime.main import main as run_main

    arguments = ["--config", str(config), "--node", node_id, *overrides]
    if data is not None:
        arguments += ["--data", str(data)]
        _record_supervised(config, NodeId(node_id), data)
    sys.exit(run_main(arguments))


def _record_supervised(config: Path, node: NodeId, data: Path) -> None:
    """Record in the cluster's files that a supervisor such as systemd runs `node`.

    This applies only if the node's data directory `data` is not the default one. Without the record, another
    `azimuth` command could start the node in the default directory, where its data are missing.
    """
    launcher = Launcher(config.parent)
    if config.name == launcher.config_path.name and data.resolve() != launcher.node_directory(node).resolve():
        with suppress(OSError):  # no command can start a node in a read-only directory either
            if launcher.topology.find(node) is not None and not launcher.log_path(node).exists():
                launcher.mark_supervised(node)


@click.command("ready")
@click.option("--config", type=GivenPath(), required=True, help="The cluster's configuration file (TOML).")
@click.option(
    "--node",
    "node_id",
    metavar="ID",
    help="The node to check.  [default: the one whose host is this machine]",
)
@address_options("bind-host", "bind-peer-port")
@json_option
def ready(
    config: Path, node_id: str | None, bind_host: str | None, bind_peer_port: int | None, as_json: bool
) -> None:
    """Check whether a node has all data, serves and can vote. Exits with 0 or 1, for use as a readiness
    probe.

    It uses the node's own certificate, so it needs only the files that the node has. If the node has a bind
    address, it is asked there first, because a host often cannot reach its own address behind NAT.

    \b
    Example:
        azimuth node ready --config /etc/azimuth/cluster.toml
    """
    cluster_config = load(config)
    topology = cluster_config.topology
    asked = NodeId(node_id) if node_id else node_here(topology)
    spec = topology.find(asked)
    if spec is None:
        raise ConfigError(f"no node {asked} in {config}")
    identity = caller(cluster_config, config.absolute().parent, asked)
    host, port = bind_host or spec.peer_listener[0], bind_peer_port or spec.peer_listener[1]
    answer = None
    for address in dict.fromkeys([replace(spec, host=WILDCARDS.get(host, host), peer_port=port), spec]):
        with AdminClient([address], identity) as admin:
            answer = admin.statuses([asked], READY_TIMEOUT_S).get(asked)
        if answer is not None and (answer.cluster_id, answer.node) == (topology.cluster_id, asked):
            break
        answer = None
    role = "silent" if answer is None else answer.serving.value
    reason = "it does not answer" if answer is None else why_not_ready(answer)
    if answer is not None and cluster_config.durability == "async" and role in SERVING_ROLES:
        reason = ""  # such a node has no Raft state
    is_ready = not reason
    if as_json:
        print_json({"node": asked, "role": role, "ready": is_ready})
    else:
        click.echo(f"{asked} is {role}" + (f", but {reason}" if reason and role in SERVING_ROLES else ""))
    if not is_ready:
        sys.exit(1)


@click.command("sync")
@dir_option
@json_option
def sync(directory: Path, as_json: bool) -> None:
    """Update cluster.toml with the running nodes' shards, members, addresses and key provider.

    Use it on a copy that has missed a change, or after you have edited the file. In a directory from
    `azimuth node plan` it also updates the folder of each host, and prints the commands that copy them.

    \b
    Example:
        azimuth node sync --dir demo
    """
    launcher = Launcher(directory)
    changed = sync_topology(launcher, lambda: sync_key_provider(launcher))
    with launcher.locked():
        then = (
            copy_steps(pack_all(launcher.config_path)) if (launcher.directory / HOSTS_NAME).is_dir() else []
        )
    topology = launcher.topology
    if as_json:
        print_json({"changed": changed, "nodes": launcher.node_ids(), "then": then})
        return
    has = f"{counted(len(topology.nodes), 'node')} in {counted(len(topology.shards), 'shard')}"
    click.echo(f"{launcher.config_path} {'is updated' if changed else 'was up to date'}: {has}")
    print_last_steps(then)


def sync_key_provider(launcher: Launcher) -> bool:
    """Write the nodes' key provider to cluster.toml, and return whether the file named another one. Raises
    ConfigError if the new provider is a program."""
    provider = read_key_provider(launcher)
    if provider == launcher.config.encryption:
        return False
    if is_command(provider):  # a node must not choose a program for this machine to run
        raise ConfigError(
            f"the nodes are encrypted with {provider}. If you trust that program, set it as "
            f"`key` under [encryption] in {launcher.config_path}, and run the command again"
        )
    click.echo(f"azimuth: the master key is now {provider}", err=True)
    launcher.change(replace(launcher.config, encryption=provider))
    return True
