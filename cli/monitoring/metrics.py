"""`azimuth metrics`: the cluster's metrics for Prometheus and CloudWatch."""

import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from azimuth.cli.options import METRICS_HOST, dir_option, metrics_host_option
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import AzimuthError

if TYPE_CHECKING:
    from azimuth.cluster.control.monitoring.poller import ClusterPoller

PERIOD_S = 60.0  # the same as MemoryDB's


@click.command()
@click.option(
    "--port",
    type=click.IntRange(1, 65_535),
    help="Serve them over HTTP until Ctrl-C.",
)
@metrics_host_option("--bind-host", "--port")
@click.option("--cloudwatch", is_flag=True, help="Send MemoryDB's metrics to CloudWatch until Ctrl-C.")
@click.option("--endpoint-url", metavar="URL", help="A compatible server in place of Amazon CloudWatch.")
@click.option("--namespace", help="The namespace in CloudWatch.  [default: MemoryDB]")
@click.option(
    "--period",
    "period_s",
    type=click.FloatRange(min=1),
    metavar="SECONDS",
    help="How often they are sent.  [default: 60]",
)
@click.option("--once", is_flag=True, help="Send them for one period, and end.")
@dir_option
def metrics(
    port: int | None,
    bind_host: str | None,
    cloudwatch: bool,
    endpoint_url: str | None,
    namespace: str | None,
    period_s: float | None,
    once: bool,
    directory: Path,
) -> None:
    """Print the metrics of all nodes and engines, in Prometheus' text format.

    MemoryDB's metrics are included under their own names, such as memorydb_CurrItems for each node and
    memorydb_cluster_CurrItems for the cluster.

    boto3 finds credentials and region for CloudWatch in its usual way.

    \b
    Examples:
        azimuth metrics | grep lag_bytes
        azimuth metrics --port 9121     # for Prometheus: http://127.0.0.1:9121/metrics
        azimuth metrics --cloudwatch
    """
    from azimuth.cluster.control.monitoring.poller import ClusterPoller

    only_cloudwatch = {
        "--endpoint-url": endpoint_url, "--namespace": namespace, "--period": period_s, "--once": once or None
    }  # fmt: skip
    if not cloudwatch and (given := [name for name, value in only_cloudwatch.items() if value is not None]):
        raise click.UsageError(f"{given[0]} needs --cloudwatch")
    if cloudwatch and port is not None:
        raise click.UsageError("--cloudwatch and --port do not go together: run two of them")
    if bind_host is not None and port is None:
        raise click.UsageError("--bind-host needs --port")
    _ = Launcher(directory).topology  # raises if there is no cluster
    watcher = ClusterPoller(directory)
    if cloudwatch:
        send(watcher, endpoint_url, namespace, period_s or PERIOD_S, once=once)
    else:
        show(watcher, bind_host or METRICS_HOST, port)


def show(watcher: ClusterPoller, host: str, port: int | None) -> None:
    from prometheus_client import CollectorRegistry, generate_latest, start_http_server

    from azimuth.cluster.control.monitoring.metrics import ClusterCollector

    registry = CollectorRegistry()
    registry.register(ClusterCollector(watcher))
    if port is None:
        click.echo(generate_latest(registry).decode(), nl=False)
        return
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    try:
        server, _thread = start_http_server(port, host, registry)
    except OSError as error:
        raise AzimuthError(f"cannot listen on {address}: {error.strerror}") from None
    click.echo(f"http://{address}/metrics", err=True)
    try:
        threading.Event().wait()
    finally:
        server.shutdown()


def send(
    watcher: ClusterPoller, endpoint_url: str | None, namespace: str | None, period_s: float, *, once: bool
) -> None:
    """Send metrics to CloudWatch every `period_s`, or for one period with `once`.

    A refusal of the first send is raised, because it suggests wrong options. With `once`, so is an outage.
    Other failures are only printed.
    """
    from azimuth.cluster.control.aws import NotSent
    from azimuth.cluster.control.monitoring.cloudwatch import NAMESPACE, CloudWatch

    service, has_sent = CloudWatch(endpoint_url, namespace or NAMESPACE), False
    watcher.poll()
    next_s = time.monotonic()
    while not (once and has_sent):
        next_s = max(next_s + period_s, time.monotonic())
        time.sleep(max(0.0, next_s - time.monotonic()))
        try:
            count = service.send(watcher.poll())
        except NotSent as error:
            if not has_sent and (once or not error.is_transient):
                raise
            click.echo(f"azimuth: {error}", err=True)
        else:
            if not has_sent:
                click.echo(
                    f"sent {count} metrics" + ("" if once else f", and again every {period_s:g} s"), err=True
                )
            has_sent = True
