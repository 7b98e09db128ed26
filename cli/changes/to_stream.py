"""The options and the output of `azimuth changes --to-stream`."""

from collections.abc import Callable
from typing import Any, Final

import click
from click.core import ParameterSource

from azimuth.cli.options import METRICS_HOST, metrics_host_option
from azimuth.cluster.changes.commands.to_stream import StreamFeed
from azimuth.cluster.errors import counted
from azimuth.cluster.router.host import format_address

_NEEDS: Final = {
    "max_length": "stream",
    "max_memory_mb": "stream",
    "metrics_port": "stream",
    "metrics_host": "metrics_port",
}


def stream_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add `stream`, `max_length`, `max_memory_mb`, `metrics_port` and `metrics_host`."""
    options = (
        click.option(
            "--to-stream",
            "stream",
            metavar="NAME",
            help="Append to the stream azimuth:changes:{NAME} instead of printing, after its last change.",
        ),
        click.option(
            "--max-length",
            type=click.IntRange(1),
            default=1_000_000,
            show_default=True,
            help="Trim the stream to this many entries, or wait for a consumer group that still needs them.",
        ),
        click.option(
            "--max-memory-mb",
            type=click.IntRange(4),
            default=256,
            show_default=True,
            help="The same limit for the stream's size.",
        ),
        click.option(
            "--metrics-port",
            type=click.IntRange(0, 65_535),
            help="Serve Prometheus metrics at /metrics and a readiness check at /ready on this port.",
        ),
        metrics_host_option("--metrics-host", "--metrics-port"),
    )
    for option in reversed(options):
        command = option(command)
    return command


def check_stream_options(context: click.Context) -> None:
    """Raise UsageError if the options of `stream_options` do not fit the others."""
    values, flags = context.params, {option.name: option.opts[0] for option in context.command.params}
    for name, needed in _NEEDS.items():
        if context.get_parameter_source(name) is not ParameterSource.DEFAULT and values[needed] is None:
            raise click.UsageError(f"{flags[name]} needs {flags[needed]}")
    if (name := values["stream"]) is None:
        return
    if values["summary"] or values["as_json"]:
        raise click.UsageError("--to-stream prints no changes, so it takes neither --summary nor --json")
    if not name or not name.isprintable() or "{" in name or "}" in name:
        raise click.UsageError("--to-stream takes a name without braces, such as orders")


def append_to_stream(feed: StreamFeed, metrics_host: str | None, metrics_port: int | None) -> None:
    """Run `feed`, and print each change of its state."""
    if metrics_port is not None:
        from azimuth.cluster.changes.commands.stream_metrics import serve_metrics  # slow to import

        host = metrics_host or METRICS_HOST
        click.echo(f"http://{format_address((host, serve_metrics(feed, host, metrics_port)))}/metrics")
    feed.run(lambda state: click.echo(state, err=True))
    click.echo(f"appended {counted(feed.writer.appended, 'change')} to {feed.key}", err=True)
