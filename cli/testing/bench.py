"""`azimuth bench`: parses the options, and shows the results as a table and a page."""

import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click
from rich.table import Table
from rich.text import Text

from azimuth.cli.options import GivenPath, json_option, module_option
from azimuth.cli.output import make_console, print_json
from azimuth.cli.testing.run_options import NumberRange, spinner
from azimuth.cli.testing.scenario_run import make_report_directory

PAGE_NAME = "bench.html"


@click.command()
@click.option("--only", help="Which measurements, comma-separated.  [default: set,get,failover,startup]")
@click.option(
    "--rounds", type=click.IntRange(min=1), default=5, show_default=True, help="Alternating rounds."
)
@click.option(
    "--seconds", type=NumberRange(min=0.2), default=3.0, show_default=True, help="Length of a round."
)
@click.option(
    "--kills",
    type=click.IntRange(min=1),
    default=10,
    show_default=True,
    help="failover: how many zone kills.",
)
@click.option(
    "--data-mb", type=click.IntRange(min=1), default=1000, show_default=True, help="recovery: how much data."
)
@click.option(
    "--sustained-mb",
    type=click.IntRange(min=1),
    default=500,
    show_default=True,
    help="sustained: how much data.",
)
@click.option(
    "--sustained-seconds",
    type=NumberRange(min=0.2),
    default=60.0,
    show_default=True,
    help="sustained: how long each side is measured.",
)
@click.option(
    "--report",
    type=GivenPath(file_okay=False),
    metavar="DIR",
    help="Also measure 1 to 200 connections, and write bench.html (one self-contained page) there.",
)
@module_option
@json_option
def bench(
    only: str | None,
    rounds: int,
    seconds: float,
    kills: int,
    data_mb: int,
    sustained_mb: int,
    sustained_seconds: float,
    report: Path | None,
    modules: tuple[str, ...],
    as_json: bool,
) -> None:
    """Measure Azimuth and its alternatives on this machine, in turns; figures are medians.

    Writes are compared with three Valkeys that sync every write and confirm it with WAITAOF 1 1. The column
    "native" is the share of commands that Azimuth handled in C. `--only` takes these names or ids:

    \b
    set            P1   SET on 50 connections; also beside Redis Cluster with WAIT 1
    get            P3   linearizable GET, beside a single Valkey
    pipelined-set  P4   SET in pipelines of 16; Valkey syncs, but waits for no replica
    mixed          P5   four GETs for each SET
    script              EVALSHA of a rate limiter
    transaction         MULTI, HSET, EXPIRE, EXEC
    watch               WATCH and GET, then a transaction
    queue               LPUSH, then BRPOP
    stream              XADD, then XREADGROUP BLOCK
    publish             PUBLISH without subscribers
    subscribers         deliveries to 50 subscribers
    replica-get         GET on a replica
    follower-set        SET at a follower of a plain cluster
    follower-get        GET at a follower of a plain cluster
    router-set          SET through a router in front of a plain cluster
    router-get          GET through that router
    mixed-sizes         SET of 1 kB, INCR and EXPIRE on one connection; Valkey waits for no replica
    ping-get            PING before each GET, as connection pools check
    connect-get         a new connection for each GET, as PHP makes
    tracking-get        GET with CLIENT TRACKING
    bullmq              BullMQ jobs; needs Node.js and `npm install bullmq ioredis`
    rq                  RQ jobs; needs `pip install rq`
    workloads           all of the above

    \b
    router-plain        six workloads through a router, beside a direct connection and twemproxy
    router-tls          the same with TLS and a user
    router-shards       the same with TLS, a user and 3 shards
    routers             all three; twemproxy is used if it is installed (Debian: nutcracker)
    zones               bytes between zones, median read and throughput of each --read-from mode

    \b
    many-writers        p99 of SET on 1,000 connections
    large-get           GET of 100 kB
    connections         time and memory of 5,000 connections to a router with TLS and a user
    fan-out             messages to 500 subscribers of such a router
    reconnects          5,000 TLS logins after a failover, at a primary, a follower and a router
    quiet-client        p99 of one of its clients beside new connections, large values or messages
    clients             all six

    \b
    sustained           a minute of 1 kB writes on 500 MB, and the peak memory; one round
    set-latency    P2   SET on one connection; also beside etcd, if it is installed
    failover       P6   the write gap when the primary's zone is killed, and at a planned failover
    simulator      P7   virtual seconds per CPU second
    idle           P8   CPU and memory of an idle node, with 1, 3 and 9 shards
    startup        P9   time of `azimuth up` for 3 shards × 3 zones
    resharding          time and slowest write of a slot move; throughput of other slots meanwhile
    recovery       P10  restart and catch-up of a node with --data-mb of data; GET during a snapshot
    encryption     P11  SET with and without encryption at rest
    tls            P12  SET with and without TLS
    following           writes of a stock Valkey that `azimuth replication` keeps up with
    changes             rates, delay and memory of `azimuth changes`, and its cost for writers
    history             one key's changes from an archive of a quarter of --data-mb
    archiving           SET with and without the log archive of --archive-days

    \b
    json-set            JSON.SET on 50 connections; needs --module
    knn                 latency and recall of a vector search on 3 shards and on 1; needs --module
    modules             both; the default with --module

    \b
    Examples:
        azimuth bench
        azimuth bench --only workloads --seconds 1
        azimuth bench --only script,queue --rounds 7 --json
        azimuth bench --only set,get,mixed --report out/
        azimuth bench --only sustained --sustained-mb 2000
        azimuth bench --module rejson.so --module redisearch.so
    """
    from azimuth.cluster.live.bench.catalog import run_bench
    from azimuth.cluster.live.bench.errors import BenchError
    from azimuth.cluster.live.bench.machine import describe
    from azimuth.cluster.live.bench.report import write_page
    from azimuth.cluster.live.bench.run import BenchSettings

    wanted = None if only is None else [name.strip() for name in only.split(",")]
    make_report_directory(report)
    settings = BenchSettings(
        rounds,
        seconds,
        kills,
        data_mb,
        curves=report is not None,
        modules=modules,
        sustained_mb=sustained_mb,
        sustained_seconds=sustained_seconds,
    )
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
            console.print(f"{row['name']}: {row['note']}", style="dim", markup=False)
    if report is not None:
        console.print(f"The page: {report / PAGE_NAME}", markup=False)


def measured(figure: float, unit: str) -> str:
    return f"{figure:,.4g} {unit}" if figure < 1000 else f"{figure:,.0f} {unit}"


def bench_table(results: Sequence[Mapping[str, Any]]) -> Table:
    table = Table(title="Azimuth beside Valkey, medians", title_justify="left")
    table.add_column("name", no_wrap=True)
    table.add_column("work")
    for name in ("ours", "peer", "ratio", "native", "to reach"):
        table.add_column(name, justify="right")
    table.add_column("reached")
    verdicts = {True: Text("yes", style="green"), False: Text("no", style="yellow"), None: Text("–")}
    for row in results:
        table.add_row(
            row["name"],
            row["work"],
            measured(row["ours"], row["unit"]),
            "–" if row["peer"] is None else f"{measured(row['peer'], row['unit'])} ({row['peer_name']})",
            "–" if row["ratio"] is None else f"{row['ratio']:.2f}",
            "–" if row["native_share"] is None else f"{100 * row['native_share']:.1f} %",
            row["reach"] or "–",
            verdicts[row["reached"]],
        )
    return table
