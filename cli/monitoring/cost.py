"""`azimuth cost`: estimates the cluster's monthly cost as a managed service."""

from dataclasses import asdict
from pathlib import Path

import click
from rich.table import Table

from azimuth.cli.options import GivenPath, dir_option, json_option
from azimuth.cli.output import make_console, print_json, progress
from azimuth.cluster.control.local.launcher import Launcher


@click.command()
@click.option(
    "--seconds",
    type=click.FloatRange(1, 3600),
    default=10,
    show_default=True,
    help="How long to measure the traffic.",
)
@click.option("--prices", type=GivenPath(dir_okay=False), help="A file with other prices.")
@dir_option
@json_option
def cost(seconds: float, prices: Path | None, directory: Path, as_json: bool) -> None:
    """Estimate this cluster's monthly cost on Amazon MemoryDB and on ElastiCache.

    It measures the traffic for some seconds, and assumes the same for the whole month. The prices are in a
    small file, which says where they come from and how old they are.

    \b
    Examples:
        azimuth cost
        azimuth cost --seconds 300
        azimuth cost --prices ours.toml --json
    """
    from azimuth.cluster.control.monitoring.cost import PRICES, bills, measure, read_prices

    known = read_prices(prices or PRICES)
    launcher = Launcher(directory)
    with launcher.admin() as admin, progress("measuring the traffic") as on_progress:
        usage = measure(launcher, admin, seconds, on_progress)
    found = bills(usage, known)
    price_info = known.as_json()
    if as_json:
        print_json(
            {"usage": asdict(usage), "bills": [bill.as_json() for bill in found], "prices": price_info}
        )
        return
    currency = price_info["currency"]
    for bill in found:
        table = Table(title=f"{bill.service}: {bill.month:,.2f} {currency} a month", title_justify="left")
        for column in ("for", "a month", "price", currency):
            table.add_column(column, justify="left" if column == "for" else "right")
        for line in bill.lines:
            table.add_row(
                line.what, f"{line.quantity:,.1f} {line.unit}", f"{line.price:g}", f"{line.month:,.2f}"
            )
        make_console().print(table)
        if bill.note:
            click.echo(bill.note)
    click.echo(f"prices: {price_info['source']}, {price_info['region']}, {price_info['date']}")
