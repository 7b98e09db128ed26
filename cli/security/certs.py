"""`azimuth certs`: the certificates of a cluster with TLS."""

from datetime import UTC, datetime
from pathlib import Path

import click
from rich.table import Table

from azimuth.cli.options import GivenPath, dir_option, json_option
from azimuth.cli.output import make_console, print_json
from azimuth.cluster.control.certificates import ensure_certificates, expiries
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.config import load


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
    within a few seconds, without a restart. With nodes on several hosts, run it on one of them. Then copy
    ca.crt, and each node's own .crt and .key, to the node's host. Keep ca.key where it is.

    \b
    Examples:
        azimuth certs
        azimuth certs --renew
        azimuth certs --config /etc/azimuth/cluster.toml
    """
    path = config or directory / "cluster.toml"
    cluster_config = load(path)
    if not cluster_config.tls:
        raise ConfigError(f'{path}: has no TLS; add [tls] with directory = "tls"')
    where = cluster_config.tls_in(path.absolute().parent)
    made = ensure_certificates(where, cluster_config.topology, renew=renew)
    ends = expiries(where, cluster_config.topology)
    if as_json:
        rows = {name: end.isoformat() for name, end in ends.items()}
        print_json({"directory": str(where), "made": made, "expires": rows})
        return
    table = Table(caption=str(where))
    for column in ("certificate", "ends", "days left", ""):
        table.add_column(column)
    for name, end in ends.items():
        left = (end - datetime.now(UTC)).days
        table.add_row(name, end.date().isoformat(), str(left), "new" if name in made else "")
    make_console().print(table)
