"""`azimuth certs`: the certificates of a cluster with TLS."""

from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path

import click
from rich.table import Table

from azimuth.cli.cluster.host_steps import copy_steps, print_last_steps
from azimuth.cli.options import GivenPath, dir_option, json_option
from azimuth.cli.output import make_console, print_json
from azimuth.cli.settings import EXIT_PENDING
from azimuth.cluster.control.certificates import ensure_certificates, expiries
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.operations.plan_hosts import pack
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.system.config import load
from azimuth.cluster.types import NodeId


@click.command("certs")
@click.option("--renew", is_flag=True, help="Renew all certificates, not only those that expire soon.")
@click.option(
    "--config",
    type=GivenPath(),
    help="The cluster's configuration file.  [default: cluster.toml in --dir]",
)
@dir_option
@json_option
def certs(renew: bool, config: Path | None, directory: Path, as_json: bool) -> None:
    """Create or renew the certificates of a cluster, and show when they expire.

    It creates the certificates that are missing, are unusable, or expire within 30 days. Nodes use new files
    within a few seconds, without a restart. Where a supervisor runs the nodes, it names those that still have
    another certificate, prints the commands that copy the new ones, and exits with 3. Run it again afterwards
    to check. Keep ca.key where it is.

    \b
    Examples:
        azimuth certs
        azimuth certs --renew
        azimuth certs --config /etc/azimuth/cluster.toml
    """
    path = config or directory / "cluster.toml"
    launcher = Launcher(directory)
    cluster_config = load(path) if config or not launcher.exists() else launcher.config
    if not cluster_config.tls:
        raise ConfigError(f'{path}: has no TLS; add [tls] with directory = "tls"')
    where = cluster_config.tls_in(path.absolute().parent)
    made = ensure_certificates(where, cluster_config.topology, renew=renew)
    ends = expiries(where, cluster_config.topology)
    outdated = {} if config else find_outdated(launcher, ends)
    then = [] if not outdated else steps_to_install(launcher, outdated)
    if as_json:
        rows = {name: end.isoformat() for name, end in ends.items()}
        print_json(
            {"directory": str(where), "made": made, "expires": rows, "not_installed": outdated, "then": then}
        )
    else:
        _print_table(where, ends, made)
        for node, why in outdated.items():
            click.echo(f"{node} {why}")
        print_last_steps(then)
    if outdated:
        raise click.exceptions.Exit(EXIT_PENDING)


def _print_table(where: Path, ends: Mapping[str, datetime], made: Collection[str]) -> None:
    table = Table(caption=str(where))
    for column in ("certificate", "ends", "days left", ""):
        table.add_column(column)
    for name, end in ends.items():
        left = (end - datetime.now(UTC)).days
        table.add_row(name, end.date().isoformat(), str(left), "new" if name in made else "")
    make_console().print(table)


def find_outdated(launcher: Launcher, ends: Mapping[str, datetime]) -> dict[NodeId, str]:
    """Return the supervised nodes that are not known to have the certificates that expire at `ends`, each
    with the reason."""
    nodes = [node for node in launcher.node_ids() if launcher.is_supervised(node)]
    with launcher.admin() as admin:
        answers = ask(launcher.topology, admin, nodes)
    outdated = {}
    for node in nodes:
        if node not in answers or answers[node].tls_expires is None:
            outdated[node] = "does not report its certificate, so it may have another one"
        elif answers[node].tls_expires != int(ends[node].timestamp()):
            outdated[node] = "still has another certificate"
    return outdated


def steps_to_install(launcher: Launcher, nodes: Iterable[NodeId]) -> list[str]:
    """Collect the files for the hosts of `nodes`, and return the commands that copy them there."""
    with launcher.locked():
        if launcher.config != load(launcher.config_path):  # the file is older than the cluster
            launcher.change(launcher.config)
        hosts = sorted({launcher.node(node).host for node in nodes})
        return copy_steps(pack(launcher.config_path, host) for host in hosts)
