"""`azimuth bench`: parses the options, and shows the results as a table and a page."""

import shlex
import sys
from pathlib import Path
from typing import Any

import click

from azimuth.cli.options import GivenPath, json_option
from azimuth.cli.output import make_console, print_json
from azimuth.cli.testing.run_options import NumberRange, spinner
from azimuth.cli.testing.scenario_run import make_report_directory

PAGE_NAME = "bench.html"


@click.command()
@click.option("--only", help="Which measurements, comma-separated.  [default: P1,P3,P6,P9]")
@click.option(
    "--rounds", type=click.IntRange(min=1), default=5, show_default=True, help="Alternating rounds."
)
@click.option(
    "--seconds", type=NumberRange(min=0.2), default=3.0, show_default=True, help="Length of a round."
)
@click.option(
    "--kills", type=click.IntRange(min=1), default=10, show_default=True, help="P6: how many zone kills."
)
@click.option(
    "--data-mb", type=click.IntRange(min=1), default=1000, show_default=True, help="P10: how much data."
)
@click.option(
    "--report",
    type=GivenPath(file_okay=False),
    metavar="DIR",
    help="Also measure 1 to 200 connections, and write bench.html (one self-contained page) there.",
)
@json_option
def bench(
    only: str | None,
    rounds: int,
    seconds: float,
    kills: int,
    data_mb: int,
    report: Path | None,
    as_json: bool,
) -> None:
    """Measure Azimuth and its alternatives on this machine, in turns; figures are medians.

    \b
    P1  SET, 50 connections, every write on disk in two zones before its answer; Valkey with WAITAOF 1 1,
        and Redis Cluster with WAIT 1
    P2  the same with one connection: how long a write takes; also beside etcd, if it is installed
    P3  GET, 50 connections, linearizable; the same Valkey by itself
    P4  SET, 50 connections, pipeline 16; Valkey fsyncs, too, but awaits no replica
    P5  four GETs for each SET, 50 connections, as P1
    P6  write gap that a client sees when the primary's zone is killed, and at a planned failover
    P7  virtual seconds that the simulator gets out of a second
    P8  what a node costs that does nothing, with 1, 3 and 9 shards
    P9  time of `azimuth up` for 3 shards × 3 zones
    P10 restart of a node with --data-mb of data, how fast one catches up, GET beside a snapshot being made
    P11 P1 with encryption at rest, beside the same without
    P12 P1 with TLS, beside the same without
    \b
    Examples:
        azimuth bench
        azimuth bench --only P1,P3 --rounds 7 --json
        azimuth bench --only P1,P3,P5 --report out/
    """
    from azimuth.cli.views import bench_table
    from azimuth.cluster.live.bench.catalog import run_bench
    from azimuth.cluster.live.bench.generator import BenchError
    from azimuth.cluster.live.bench.machine import describe
    from azimuth.cluster.live.bench.report import write_page
    from azimuth.cluster.live.bench.run import BenchSettings

    wanted = None if only is None else [name.strip().upper() for name in only.split(",")]
    make_report_directory(report)
    settings = BenchSettings(rounds, seconds, kills, data_mb, curves=report is not None)
    machine = describe()
    try:
        with spinner("measuring") as status:
            results, comparisons = run_bench(settings, wanted, status.set_text)
    except BenchError as error:
        raise click.ClickException(f"the measurement failed: {error}") from None
    results_json: dict[str, Any] = {
        "results": [result.as_json() for result in results],
        "comparisons": [comparison.as_json() for comparison in comparisons],
        "machine": machine,
        "command": shlex.join(["azimuth", *sys.argv[1:]]),
    }
    if report is not None:
        write_page(results_json, report / PAGE_NAME)
    if as_json:
        print_json(results_json)
        return
    console = make_console()
    console.print(bench_table(results_json["results"]))
    for row in results_json["results"]:
        if row["note"]:
            console.print(f"{row['id']}: {row['note']}", style="dim", markup=False)
    if report is not None:
        console.print(f"The page: {report / PAGE_NAME}", markup=False)
