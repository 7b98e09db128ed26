"""`azimuth example`: runs example applications while a zone fails."""

import click
from rich.table import Table

from azimuth.cli.main import EXIT_FAILED
from azimuth.cli.options import json_option, module_option
from azimuth.cli.output import make_console, print_json, progress


@click.group("example", context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
def example_group() -> None:
    """Run example applications, and kill a zone while they work.

    \b
    Examples:
        azimuth example list
        azimuth example run payments --kill-az
    """


@example_group.command("list")
@json_option
def list_examples(as_json: bool) -> None:
    """Show all examples. Each has a page of its own in the folder `examples`.

    \b
    Example:
        azimuth example list
    """
    from azimuth.cluster.live.example import names

    if as_json:
        print_json({"examples": [{"name": name, "title": title} for name, title in names().items()]})
        return
    table = Table(box=None, padding=(0, 2, 0, 0), show_header=False)
    for name, title in names().items():
        table.add_row(name, title)
    make_console().print(table)


@example_group.command()
@click.argument("name")
@click.option(
    "--kill-az",
    "zone",
    is_flag=False,
    flag_value="",
    metavar="[AZ]",
    help="Kill a zone during the run, and start it again.  [if none is named: the one that affects the "
    "application most]",
)
@module_option
@json_option
@click.pass_context
def run(context: click.Context, name: str, zone: str | None, modules: tuple[str, ...], as_json: bool) -> None:
    """Start a cluster and an example application, simulate its users, and report what they saw.

    At the end the command checks the application's guarantee, such as "no payment is doubled" or "no job is
    lost". The exit code is 1 if it was broken. The cluster is temporary. Needs `pip install
    'azimuth-db[examples]'`.

    \b
    Examples:
        azimuth example run payments
        azimuth example run payments --kill-az
        azimuth example run jobs --kill-az az-b --json
        azimuth example run memory --kill-az --module rejson.so --module redisearch.so
    """
    from azimuth.cluster.live.example import run_example

    with progress(name) as on_progress:
        result = run_example(name, zone, on_progress, modules)
    if as_json:
        print_json(result.as_json())
    else:
        table = Table(box=None, padding=(0, 2, 0, 0), show_header=False)
        table.add_row("zone killed", result.killed or "none")
        table.add_row("requests served", f"{result.requests:,}")
        errors = ", ".join(f"{count} {kind}" for kind, count in sorted(result.errors.items()))
        table.add_row("errors seen by users", errors or "none")
        table.add_row("longest wait", f"{result.longest_wait_ms:,} ms")
        make_console().print(table)
        click.echo(f"{'BROKEN' if result.broken else 'kept'}: {result.promise}")
        for text in result.broken:
            click.echo(f"  {text}")
    if result.broken:
        context.exit(EXIT_FAILED)
