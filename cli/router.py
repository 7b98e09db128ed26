"""`azimuth router`."""

import re
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import click
from click.core import ParameterSource

from azimuth.cli.options import METRICS_HOST, GivenPath, dir_option, json_option, metrics_host_option
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.forwarder.caches.option import LOST_TRACKING_CHOICES, LostTracking
from azimuth.cluster.front.commands.routes import Address
from azimuth.cluster.front.native.zone import READ_LEASE_US
from azimuth.cluster.router.host import (
    PRIMARY_WAIT_US,
    CrossSlotMode,
    PipelineOrder,
    ReadFrom,
    RouterSettings,
    format_address,
)
from azimuth.cluster.router.process.main import Listening, RouterPorts, RouterTls, run_router
from azimuth.cluster.router.zone_reads import find_zone
from azimuth.cluster.system.config import ClusterConfig, Limits, is_loopback, load_cluster
from azimuth.cluster.system.security.tls import AUTHORITY

DEFAULT_PORT = 6379
PEM_FILE = GivenPath(exists=True, dir_okay=False, readable=True)


def _parse_addresses(context: click.Context, param: click.Parameter, texts: tuple[str, ...]) -> list[Address]:
    addresses, given = [], " ".join(texts)
    # A password may contain commas and spaces, so no part of such arguments is quoted.
    if re.search("[@/=]", given):
        raise click.BadParameter(
            "give each node as HOST:PORT, for example 10.0.0.1:7001, not as a URL; the router needs no "
            "password, because each client logs in by itself"
        )
    for text in given.replace(",", " ").split():
        try:
            parts = urlsplit(f"//{text}")
            host, port = parts.hostname, parts.port
        except ValueError:
            host = port = None
        if not host or not port:
            raise click.BadParameter(f"{text!r} is not a node's HOST:PORT, for example 10.0.0.1:7001")
        addresses.append((host, port))
    return addresses


def _parse_mode(context: click.Context, param: click.Parameter, text: str) -> int:
    if not re.fullmatch(r"0?[0-7]{3}", text):
        raise click.BadParameter(f"{text!r} is not a file mode in octal, for example 660")
    return int(text, 8)


@click.command()
@click.argument("nodes", metavar="[HOST:PORT]...", nargs=-1, callback=_parse_addresses)
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=DEFAULT_PORT,
    show_default=True,
    help="The port to listen on; 0 picks a free one.",
)
@click.option("--host", default="127.0.0.1", show_default=True, help="The address to listen on.")
@click.option(
    "--unix-socket",
    type=GivenPath(dir_okay=False, readable=False),
    metavar="PATH",
    help="Listen on this Unix socket, without TLS. TCP is then off, unless you also give an option for it.",
)
@click.option(
    "--unix-socket-mode",
    metavar="OCTAL",
    default="660",
    show_default=True,
    callback=_parse_mode,
    help="The permissions of that socket.",
)
@click.option(
    "--metrics-port",
    type=click.IntRange(0, 65_535),
    help="Serve Prometheus metrics at /metrics and a readiness check at /ready on this port.",
)
@metrics_host_option("--metrics-host", "--metrics-port")
@click.option(
    "--cluster-id",
    metavar="ID",
    help="Serve only the cluster with this cluster_id in its cluster.toml.  [default: as in --dir, or else "
    "the first cluster that answers]",
)
@click.option("--ca", type=PEM_FILE, help="Use TLS to the nodes, and trust this CA.  [default: as in --dir]")
@click.option("--certificate", type=PEM_FILE, help="Require TLS from clients, with this certificate (PEM).")
@click.option("--key", type=PEM_FILE, help="Its private key.")
@click.option(
    "--primary-wait-ms",
    type=click.IntRange(1),
    default=PRIMARY_WAIT_US // 1000,
    show_default=True,
    help="How long a command waits for a failover. Keep it below the clients' timeout.",
)
@click.option(
    "--pipeline-order",
    type=click.Choice([order.value for order in PipelineOrder]),
    default=PipelineOrder.TOTAL.value,
    show_default=True,
    help="With shards, run a client's commands one shard at a time (total), or send them to all shards at "
    "once and keep their order only within each slot (slot), which is much faster.",
)
@click.option(
    "--cross-slot",
    type=click.Choice([mode.value for mode in CrossSlotMode]),
    default=CrossSlotMode.AUTO.value,
    show_default=True,
    help="With shards, split MGET, MSET, DEL, UNLINK, EXISTS and TOUCH by slot (split), also transactions "
    "without WATCH (split-transactions), or reply CROSSSLOT (refuse). What is split is not atomic. The "
    "default (auto) is like split, but splits MSET only with --pipeline-order slot.",
)
@click.option(
    "--zone",
    envvar="AZIMUTH_ZONE",
    show_envvar=True,
    help="The zone in which the router runs, as `azimuth status` names it; with Helm, its pod's zone.",
)
@click.option(
    "--read-from",
    type=click.Choice([mode.value for mode in ReadFrom], case_sensitive=False),
    default=ReadFrom.PRIMARY.value,
    show_default=True,
    help="Send reads to the primaries (primary), or to a node in --zone. There they are never stale (zone), "
    f"or faster and see other routers' writes within {READ_LEASE_US // 1000} ms (zone-session).",
)
@click.option(
    "--lost-tracking",
    type=click.Choice(LOST_TRACKING_CHOICES),
    default="invalidate",
    show_default=True,
    help="When a failover interrupts CLIENT TRACKING, invalidate the client's cache (invalidate), or also "
    "close its connection as soon as no command is in flight (close).",
)
@click.option(
    "--in-doubt",
    type=click.Choice(["error", "close"]),
    default="error",
    show_default=True,
    help="If the outcome of a write cannot be found, reply with INDOUBT, which no library retries (error), "
    "or close the client's connection, after which many libraries repeat the write (close).",
)
@click.option(
    "--sessions-max",
    type=click.IntRange(1),
    help="The limit on client connections.  [default: as for a node]",
)
@click.option(
    "--client-memory-bytes-max",
    type=click.IntRange(1 << 20),
    help="The limit on all clients' unread replies and incomplete commands.  [default: as for a node]",
)
@dir_option
@json_option
@click.pass_context
def router(
    context: click.Context,
    nodes: list[Address],
    port: int,
    host: str,
    unix_socket: Path | None,
    unix_socket_mode: int,
    metrics_port: int | None,
    metrics_host: str | None,
    cluster_id: str | None,
    ca: Path | None,
    certificate: Path | None,
    key: Path | None,
    primary_wait_ms: int,
    pipeline_order: str,
    cross_slot: str,
    zone: str | None,
    read_from: str,
    lost_tracking: LostTracking,
    in_doubt: str,
    sessions_max: int | None,
    client_memory_bytes_max: int | None,
    directory: Path,
    as_json: bool,
) -> None:
    """Serve a cluster on one port like a single Redis, and hide its failovers from clients.

    Run it beside your application, until Ctrl-C or SIGTERM. It stores nothing, and needs no key or password:
    each client logs in as it would at a node. Give it the cluster's directory, or the client addresses of
    some nodes or of a load balancer; it learns the others from them. It prints its address when a node has
    answered, and exits with code 1 if another cluster has taken the place of its own.

    Only this machine reaches it. With another --host it needs --certificate and --key, and a cluster with
    users.

    \b
    Examples:
        azimuth router --port 6379 --dir ~/shop/.azimuth
        azimuth router 10.0.1.5:7001 10.0.2.5:7001 10.0.3.5:7001 --ca ca.crt --pipeline-order slot
        azimuth router --zone az-b --read-from zone
        azimuth router db.shop.svc:7001 --ca ca.crt --unix-socket /run/redis.sock --metrics-port 9122
    """
    given = {
        name for name in context.params if context.get_parameter_source(name) is not ParameterSource.DEFAULT
    }
    if nodes and context.get_parameter_source("directory") is ParameterSource.COMMANDLINE:
        raise click.UsageError("give either --dir or the nodes' addresses")
    if cluster_id is not None and not (nodes and cluster_id):
        raise click.UsageError(
            "--cluster-id needs an id and the nodes' addresses; a directory has its own id"
        )
    if "unix_socket_mode" in given and unix_socket is None:
        raise click.UsageError("--unix-socket-mode needs --unix-socket")
    if metrics_host is not None and metrics_port is None:
        raise click.UsageError("--metrics-host needs --metrics-port")
    if (certificate is None) != (key is None):
        raise click.UsageError("--certificate and --key need each other")
    if read_from != ReadFrom.PRIMARY and not zone:
        raise click.UsageError(f"--read-from {read_from} needs --zone, or AZIMUTH_ZONE in the environment")
    if not is_loopback(host) and certificate is None:
        raise ConfigError(f"--host {host}: other machines could reach it; give --certificate and --key")
    limits, read_seeds = Limits(), None
    if not nodes:
        config = _routable_config(directory)
        nodes, cluster_id, limits = _seeds(config), config.topology.cluster_id, config.limits
        read_seeds = partial(_read_seeds, directory, cluster_id)
        zone = zone and _known_zone(zone, config)
        if config.tls and ca is None:
            ca = config.tls_in(directory) / f"{AUTHORITY}.crt"
    settings = RouterSettings(
        seeds=tuple(nodes),
        address=(host, port),
        cluster_id=cluster_id or "",
        primary_wait_us=primary_wait_ms * 1000,
        pipeline_order=PipelineOrder(pipeline_order),
        cross_slot=CrossSlotMode(cross_slot),
        lost_tracking=lost_tracking,
        closes_in_doubt=in_doubt == "close",
        zone=zone or "",
        read_from=ReadFrom(read_from),
        sessions_max=sessions_max or limits.sessions_max,
        command_bytes_max=limits.command_bytes_max,
        client_memory_bytes_max=client_memory_bytes_max or limits.client_memory_bytes_max,
        keeps_memory_limit=client_memory_bytes_max is not None,
        needs_users=not is_loopback(host),
        contains_client_errors=True,
    )
    ports = RouterPorts(
        has_tcp=unix_socket is None or bool(given & {"port", "host", "certificate"}),
        unix_socket=unix_socket and unix_socket.absolute(),
        unix_socket_mode=unix_socket_mode,
        monitoring=None if metrics_port is None else (metrics_host or METRICS_HOST, metrics_port),
    )
    show = partial(_show_addresses, ports.unix_socket, has_tls=certificate is not None, as_json=as_json)
    run_router(settings, RouterTls(ca, certificate, key), ports, show, read_seeds)


def _show_addresses(unix_socket: Path | None, listening: Listening, *, has_tls: bool, as_json: bool) -> None:
    clients, monitoring = listening
    if as_json:
        host, port = clients or (None, None)
        from azimuth.cli.output import print_json

        print_json(
            {
                "host": host,
                "port": port,
                "tls": has_tls,
                "unix_socket": unix_socket and str(unix_socket),
                "metrics_port": monitoring and monitoring[1],
            }
        )
        return
    if clients is not None:
        click.echo(f"{'rediss' if has_tls else 'redis'}://{format_address(clients)}")
    if unix_socket is not None:
        click.echo(f"unix://{unix_socket}")
    if monitoring is not None:
        click.echo(f"http://{format_address(monitoring)}/metrics")


def _known_zone(zone: str, config: ClusterConfig) -> str:
    try:
        return find_zone(zone, {node.az for node in config.topology.nodes})
    except ValueError as error:
        raise ConfigError(f"--zone: {error}") from None


def _seeds(config: ClusterConfig) -> list[Address]:
    return [node.client_address for node in config.topology.nodes if not node.journal_only]


def _read_seeds(directory: Path, cluster_id: str) -> list[Address]:
    """Return the addresses of the nodes in `directory`, or [] if it cannot be read. Raises ConfigError if it
    now holds another cluster than `cluster_id`."""
    try:
        config = load_cluster(directory.absolute())
    except ConfigError, OSError:  # the cluster is being replaced
        return []
    if config.topology.cluster_id != cluster_id:
        raise ConfigError(f"{directory} now holds another cluster; start the router again to serve that one")
    return _seeds(config)


def _routable_config(directory: Path) -> ClusterConfig:
    """Read the cluster's configuration. Raises ConfigError if there is none, or a router cannot serve it."""
    config = load_cluster(directory.absolute())
    if config.durability == "async":
        raise ConfigError(f'the cluster in {directory} has durability = "async", which has no router')
    return config
