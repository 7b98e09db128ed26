"""`azimuth logs`: one node's own log, or the slow, engine and audit logs of the whole cluster."""

import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from azimuth.cli.options import complete, dir_option
from azimuth.cli.output import print_json
from azimuth.cluster.control.audit import RECORDS_NAME
from azimuth.cluster.control.local.cluster_directory import SENT_NAME
from azimuth.cluster.control.local.launcher import Launcher, tail
from azimuth.cluster.operations.platform import unit_name

if TYPE_CHECKING:
    from azimuth.cluster.control.monitoring.log_forwarding import Forwarder
    from azimuth.cluster.control.monitoring.logs import ClusterLogs, Positions, ServiceLogs
    from azimuth.cluster.types import NodeId

    Reader = ClusterLogs | ServiceLogs

FOLLOW_INTERVAL_S = 0.2
CLUSTER_INTERVAL_S = 1.0
RETRY_S = 5.0


@click.command()
@click.argument(
    "node_id",
    metavar="[NODE]",
    required=False,
    shell_complete=complete(lambda topology: (node.id for node in topology.nodes)),
)
@click.option("--slow", is_flag=True, help="The slow commands of all nodes, with their keys.")
@click.option("--engine", is_flag=True, help="The engine logs of all nodes.")
@click.option("--audit", is_flag=True, help="Administrative commands and refused logins, of all nodes.")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines, until Ctrl-C.")
@click.option(
    "-n", "--lines", type=click.IntRange(min=0), default=50, show_default=True, help="How many lines."
)
@click.option(
    "--to",
    metavar="PLACE",
    help="Send them to a file (PATH), to syslog (syslog, syslog://HOST:PORT) or to CloudWatch Logs "
    "(cloudwatch:GROUP).",
)
@click.option(
    "--file-mb",
    type=click.IntRange(min=1),
    default=100,
    show_default=True,
    help="Rotate the file at this size; five older ones are kept.",
)
@click.option("--endpoint-url", metavar="URL", help="A compatible server in place of Amazon CloudWatch Logs.")
@dir_option
def logs(
    node_id: str | None,
    slow: bool,
    engine: bool,
    audit: bool,
    follow: bool,
    lines: int,
    to: str | None,
    file_mb: int,
    endpoint_url: str | None,
    directory: Path,
) -> None:
    """Print a log, one JSON object a line.

    With only NODE, it prints that node's own log. --slow, --engine and --audit cover the whole cluster, or
    NODE, and may be combined. --to sends all lines that it has not yet sent to that destination, without
    the keys of slow commands.

    \b
    Examples:
        azimuth logs 0001-001
        azimuth logs 0001-001 -f -n 0 | jq -c '[.event, .term]'
        azimuth logs --slow
        azimuth logs --slow --engine --audit --follow --to cloudwatch:azimuth
        azimuth logs --audit --dir ~/.local/share/azimuth       of `azimuth serve`
    """
    launcher = Launcher(directory)
    wanted = [name for name, given in (("slow", slow), ("engine", engine), ("audit", audit)) if given]
    is_service = (directory / RECORDS_NAME).is_file()
    if is_service and (wanted != ["audit"] or node_id is not None):
        raise click.UsageError(f"{directory} belongs to `azimuth serve`, which has only --audit")
    node = None if node_id is None else launcher.node(node_id).id
    if not wanted:
        if node is None:
            raise click.UsageError("say which log: a NODE, --slow, --engine or --audit")
        if to is not None:
            raise click.UsageError("--to sends --slow, --engine or --audit")
        show_node(launcher, node, follow=follow, lines=lines)
        return
    from azimuth.cluster.control.monitoring.logs import ClusterLogs, ServiceLogs

    def reader(positions: Positions | None = None) -> Reader:
        if is_service:
            return ServiceLogs(launcher.directory, positions)
        return ClusterLogs(launcher, wanted, None if node is None else [node], positions)

    if to is None:
        show(reader(), follow=follow, lines=lines)
        return
    from azimuth.cluster.control.monitoring.log_delivery import destination
    from azimuth.cluster.control.monitoring.log_forwarding import Checkpoint, Forwarder

    name = "serve" if is_service else launcher.topology.name
    place = destination(to, cluster=name, file_mb=file_mb, endpoint_url=endpoint_url)
    checkpoint = Checkpoint(launcher.directory / SENT_NAME, to)
    resumed = reader(checkpoint.positions)
    deliver(resumed, Forwarder(resumed, place.send, checkpoint), follow=follow)


def show_node(launcher: Launcher, node: str, *, follow: bool, lines: int) -> None:
    spec = launcher.node(node)
    path = launcher.log_path(spec.id)
    if not path.exists() and launcher.supervised([spec.id]):
        raise click.ClickException(
            f"a supervisor runs {node} and keeps its log: read it there, for example with "
            f"`ssh root@{spec.host} journalctl -u {unit_name(spec.id)}`"
        )
    position = path.stat().st_size if path.exists() else 0
    for line in tail(path, lines):
        click.echo(line)
    while follow:
        time.sleep(FOLLOW_INTERVAL_S)
        size = path.stat().st_size if path.exists() else 0
        if size < position:
            position = 0  # the file was replaced
        if size > position:
            with open(path, "rb") as file:
                file.seek(position)
                data = file.read(size - position)
            position = size
            click.echo(data.decode(errors="replace"), nl=False)


def show(reader: Reader, *, follow: bool, lines: int) -> None:
    found = reader.read()
    for line in found[-lines:] if lines else []:
        print_json(line)
    warn_about_silent_nodes(reader, set())
    while follow:
        time.sleep(CLUSTER_INTERVAL_S)
        known = reader.silent
        for line in reader.read():
            print_json(line)
        warn_about_silent_nodes(reader, known)


def warn_about_silent_nodes(reader: Reader, known: set[NodeId]) -> None:
    if new := sorted(reader.silent - known):
        click.echo(f"azimuth: without {', '.join(new)}, which does not answer", err=True)


def deliver(reader: Reader, forwarder: Forwarder, *, follow: bool) -> None:
    """Forward the new lines of `reader`, for `azimuth logs --to`.

    With `follow`, keep forwarding, and retry failed lines. A failure is then raised only if the first attempt
    delivers nothing, because that suggests wrong options.
    """
    from azimuth.cluster.control.monitoring.log_forwarding import LinesNotSent

    retry_at_s, is_first = 0.0, True
    while is_first or follow:
        try:
            forwarder.forward(retry=time.monotonic() >= retry_at_s)
        except LinesNotSent as error:
            if is_first and not (follow and (forwarder.lines_sent or error.is_transient)):
                error.add_note(f"{forwarder.lines_sent} lines were sent; the next run sends the others")
                raise
            click.echo(f"azimuth: {error}; trying again", err=True)
            retry_at_s = time.monotonic() + RETRY_S
        if is_first:
            click.echo(f"sent {forwarder.lines_sent} lines", err=True)
            warn_about_silent_nodes(reader, set())
            is_first = False
        if follow:
            time.sleep(CLUSTER_INTERVAL_S)
