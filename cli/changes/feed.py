"""`azimuth changes`."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click

from azimuth.cli.changes.options import key_filter_of, parse_start, parse_until
from azimuth.cli.changes.printing import print_for_terminal, print_lines, print_summary
from azimuth.cli.changes.to_stream import append_to_stream, check_stream_options, stream_options
from azimuth.cli.options import dir_option
from azimuth.cli.snapshot.restore import login_options, read_login
from azimuth.cluster.changes.commands.feed import Feed
from azimuth.cluster.changes.commands.to_stream import StreamFeed, StreamOptions
from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.reader import NOW, FeedGone, Now
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import now_ms

SUMMARY_MS: Final = 3_600_000


@click.command()
@click.option(
    "--keys", "patterns", multiple=True, metavar="PATTERN", help="Only keys that match. Repeatable."
)
@click.option("--key", "names", multiple=True, metavar="KEY", help="Only this key. Repeatable.")
@click.option("--from", "start_text", metavar="now|TIME|TOKEN", help="Where to begin.  [default: now]")
@click.option("--until", "until_text", metavar="now|TIME", help="Where to end, instead of following.")
@click.option(
    "--summary", is_flag=True, help="Count the changes by minute and command; by default, of the last hour."
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON lines also on a terminal.")
@stream_options
@login_options("one who may follow it like a replica")
@dir_option
def changes(
    patterns: tuple[str, ...],
    names: tuple[str, ...],
    start_text: str | None,
    until_text: str | None,
    summary: bool,
    as_json: bool,
    stream: str | None,
    max_length: int,
    max_memory_mb: int,
    metrics_port: int | None,
    metrics_host: str | None,
    user: str | None,
    password_file: Any,
    directory: Path,
) -> None:
    """Print each committed change once, from now or from an earlier time.

    The changes of a key come in commit order, also through failovers and while slots move. A pipe gets JSON
    lines, and after each batch a line with a token, from which --from continues exactly.

    The nodes' logs reach back at least 64 MB for each shard, and the log archive as many days as it keeps.
    An earlier position is an error, which names the earliest time.

    \b
    Examples:
        azimuth changes --keys 'order:*'
        azimuth changes --key cart:42 --from 2027-01-05T10:00Z --until now
        azimuth changes --summary
        azimuth changes --keys 'order:*' --to-stream orders
    """
    check_stream_options(click.get_current_context())
    start = parse_start(start_text or "now")
    until = parse_until(until_text or "now") if until_text is not None or summary else None
    if isinstance(start, int) and isinstance(until, int) and until < start:
        raise click.UsageError("--until is before --from")
    if is_last_hour := summary and start_text is None:
        start = min(until if isinstance(until, int) else now_ms(), now_ms()) - SUMMARY_MS
    elif start is NOW and stream is None and isinstance(until, int) and until < now_ms():
        raise click.UsageError("--until is in the past, so --from must name an earlier time")
    as_json, login = as_json or not sys.stdout.isatty(), read_login(user, password_file)
    launcher, key_filter = Launcher(directory), key_filter_of(patterns, names)
    if stream is not None:
        first = start if start_text else None
        options = StreamOptions(stream, key_filter, first, until, max_length, max_memory_mb << 20)
        append_to_stream(StreamFeed(launcher, login, options), metrics_host, metrics_port)
        return
    with Feed(launcher, login, key_filter, start) as feed:
        if summary:
            try:
                print_summary(feed, reported_batches(feed, until), as_json=as_json)
            except FeedGone as gone:
                if not is_last_hour or gone.earliest_ms is None:
                    raise
                click.echo(
                    "azimuth: the logs do not reach back an hour, so the summary begins later", err=True
                )
                feed.restart(gone.earliest_ms)
                print_summary(feed, reported_batches(feed, until), as_json=as_json)
        elif as_json:
            print_lines(feed, reported_batches(feed, until))
        else:
            print_for_terminal(feed, reported_batches(feed, until), follows=until is None)


def reported_batches(feed: Feed, until: Now | int | None) -> Iterator[list[Change]]:
    """Yield the feed's batches, and report when the cluster stops answering, and when it answers again."""
    was_reachable = True
    for batch in feed.batches(until):
        if was_reachable and (reason := feed.unreachable):
            click.echo(f"azimuth: waiting, because no node of the cluster answers ({reason})", err=True)
        elif not was_reachable and not feed.unreachable:
            click.echo("azimuth: the cluster answers again", err=True)
        was_reachable = not feed.unreachable
        yield batch
