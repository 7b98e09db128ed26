"""`azimuth node plan`, `run` and `ready`: a cluster over several hosts, where a supervisor runs each node."""

import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from shlex import quote

import click

from azimuth.cli.options import GivenPath, json_option
from azimuth.cli.output import print_json
from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.ports import node_here
from azimuth.cluster.control.local.status import SERVING_ROLES
from azimuth.cluster.control.local.up import DEFAULT_PORT
from azimuth.cluster.control.operations.plan_hosts import (
    DATA,
    pack,
    plan_hosts,
    unit_name,
    write_out,
    write_out_seeded,
)
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.config import ClusterConfig, load, render
from azimuth.cluster.runtime.security.tls import caller
from azimuth.cluster.types import Az, NodeId

READY_TIMEOUT_S = 3.0
# Shell commands to run as root. The systemd unit is enabled where it was copied.
PREPARE = "useradd --system azimuth; chown -R azimuth /etc/azimuth"
START = f"{PREPARE}; systemctl enable --now /etc/azimuth/azimuth*.service"
START_RESTORED = START.replace(PREPARE, f"{PREPARE} {DATA}")


def hosts_by_zone(places: Iterable[str]) -> dict[Az, list[str]]:
    hosts: dict[Az, list[str]] = {}
    for place in places:
        az, equals, host = place.partition("=")
        if not (az and equals and host):
            raise ConfigError(f"{place!r} is not AZ=HOST, such as az-a=10.0.1.5")
        hosts.setdefault(Az(az), []).append(host)
    return hosts


def print_how_to_start(launcher: Launcher, node: NodeSpec) -> None:
    """Print the commands with which the operator starts the new `node` on another host.

    Also marks the node as run by a supervisor such as systemd, and collects the files to copy to that host.
    """
    launcher.mark_supervised(node.id)
    packed = pack(launcher.config_path, node.host)
    start = f"{PREPARE}; systemctl enable --now /etc/azimuth/{unit_name(node.id)}"
    print(  # not click.echo: the progress bar has replaced stderr, and would overwrite these lines
        f"{node.id} is to run on {node.host}. Without systemd, start it with `azimuth node run "
        f"--node {node.id}`. With systemd, type in another terminal:\n"
        f"    ssh root@{node.host} mkdir -p /etc/azimuth\n"
        f"    scp -r {quote(str(packed))}/* root@{node.host}:/etc/azimuth/\n"
        f"    ssh root@{node.host} {quote(start)}",
        file=sys.stderr,
    )


def last_steps(launcher: Launcher, gone: Iterable[NodeSpec]) -> list[str]:
    """Return the shell commands that complete a membership change on hosts that use systemd.

    The operator runs the commands. They stop the removed nodes `gone`, and copy the new cluster.toml to all
    hosts.
    """
    described = quote(str(launcher.config_path))
    hosts = sorted({node.host for node in launcher.topology.nodes})
    return [
        *(f"ssh root@{node.host} systemctl disable --now {unit_name(node.id)}" for node in gone),
        *(f"scp {described} root@{host}:/etc/azimuth/" for host in hosts),
    ]


def print_last_steps(lines: Sequence[str]) -> None:
    if lines:
        click.echo("\n    ".join(["To apply this change on the hosts, run:", *lines]))


@click.command("plan")
@click.argument("places", metavar="AZ=HOST...", nargs=-1, required=True)
@click.option("--shards", type=click.IntRange(1), help="[default: as many as a zone has hosts]")
@click.option(
    "--port",
    type=int,
    default=DEFAULT_PORT,
    help=f"Each host's first client port.  [default: {DEFAULT_PORT}]",
)
@click.option("--plain", is_flag=True, help="Act as a single Redis, for clients without cluster support.")
@click.option(
    "--encrypt", metavar="KEY", help="Encrypt all files, with a key that every host has: see `azimuth keys`."
)
@click.option("--no-tls", is_flag=True, help="Neither encryption nor users: only for a network of your own.")
@click.option(
    "--out", type=GivenPath(), help="Write all files to this directory, with one folder to copy to each host."
)
@click.option("--restore", metavar="SNAPSHOT", help="Start with the data of this snapshot.")
@click.option(
    "--store", envvar="AZIMUTH_STORE", help="The snapshot's store: a directory or s3://BUCKET/PREFIX."
)
@json_option
def plan(
    places: tuple[str, ...],
    shards: int | None,
    port: int,
    plain: bool,
    encrypt: str | None,
    no_tls: bool,
    out: Path | None,
    restore: str | None,
    store: str | None,
    as_json: bool,
) -> None:
    """Plan a new cluster on several hosts: every shard gets a node in each zone.

    Without --out it prints only cluster.toml. A shard forms when all its nodes have started, however late
    that is.

    With --restore each host also gets a directory of data. Copy it once, before the first start, and delete
    it here afterwards.

    \b
    Example:
        azimuth node plan az-a=10.0.1.5 az-b=10.0.2.5 az-c=10.0.3.5 --out demo
        scp -r demo/hosts/10.0.1.5 root@10.0.1.5:/etc/azimuth       likewise to the others
    """
    hosts = hosts_by_zone(places)
    config = plan_hosts(hosts, shards, port=port, tls=not no_tls, plain=plain, encryption=encrypt or "")
    if restore is None:
        packed, data, then = [] if out is None else write_out(config, out), list[Path](), START
    elif out is None or store is None:
        raise click.UsageError("--restore needs --out and --store")
    else:
        (packed, data), then = write_restored(config, out, restore, store), START_RESTORED
        config = Launcher(out).config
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
    click.echo(f"then, on each: {then}")


def write_restored(config: ClusterConfig, out: Path, name: str, store: str) -> tuple[list[Path], list[Path]]:
    from azimuth.cli.snapshot.stores import bar, open_store
    from azimuth.cluster.control.snapshots.restore.run import seed_set

    source = open_store(store, out)
    with bar() as report:
        return write_out_seeded(config, out, lambda launcher: seed_set(source, name, launcher, report))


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
@click.option("--new", is_flag=True, help="Ignored. A new shard forms by itself when all its nodes run.")
def run_node(config: Path, node_id: str | None, data: Path | None, new: bool) -> None:
    """Run one node in the foreground, under a supervisor. It logs to stderr and ends on SIGTERM, after a
    primary has handed over.

    A node that finds no log asks the other nodes of its shard. If none of them ever had a log, they form the
    shard. Otherwise the node recovers from them before it votes.

    \b
    Example:
        azimuth node run --config cluster.toml --node 0001-001
    """
    cluster_config = load(config)
    node_id = node_id or node_here(cluster_config.topology)
    if cluster_config.durability == "async":
        from azimuth.cluster.runtime.async_node import main as run_main
    else:
        from azimuth.cluster.runtime.main import main as run_main

    arguments = ["--config", str(config), "--node", node_id]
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
@json_option
def ready(config: Path, node_id: str | None, as_json: bool) -> None:
    """Check whether a node has all data and serves. Exits with 0 or 1, for use as a readiness probe.

    It uses the node's own certificate, so it needs only the files that the node has.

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
    with AdminClient([spec], identity) as admin:
        answer = admin.statuses([asked], READY_TIMEOUT_S).get(asked)
    role = "silent" if answer is None else answer.serving
    is_ready = role in SERVING_ROLES
    if as_json:
        print_json({"node": asked, "role": role, "ready": is_ready})
    else:
        click.echo(f"{asked} is {role}")
    if not is_ready:
        sys.exit(1)
