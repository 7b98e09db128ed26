"""`azimuth replication`: follows a running Redis, Valkey or Azimuth, and takes over from it."""

import os
import time
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, TextIO

import click
from rich.table import Table

from azimuth.cli.options import GivenFile, GivenPath, dir_option, json_option
from azimuth.cli.output import make_console, print_json, progress
from azimuth.cli.password_file import read_first_password
from azimuth.cli.settings import EXIT_PENDING
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError, clipped, counted
from azimuth.cluster.migration.commands import start as starting
from azimuth.cluster.migration.commands.progress import CatchUpWaiter, read_report, wait_until_caught_up
from azimuth.cluster.migration.commands.promote import ALLOW_WRITES, Promotion, promote, promote_by_force
from azimuth.cluster.migration.commands.report import (
    Report,
    incomplete_data_notice,
    lag_text,
    omission_warnings,
    summary,
)
from azimuth.cluster.migration.commands.target import open_target
from azimuth.cluster.migration.commands.url import parse_url
from azimuth.cluster.migration.process.config import SourceConfig
from azimuth.cluster.operations.settings import effective_values, record_unfinished
from azimuth.cluster.operations.unfinished import PROMOTION
from azimuth.cluster.system.security.pem import read_pem_text

PASSWORD_VARIABLE: Final = "AZIMUTH_SOURCE_PASSWORD"
PAUSE_S: Final = 600
WATCH_INTERVAL_S: Final = 1.0
PEM_BYTES_MAX: Final = 512 << 10  # all files together; they are stored in each shard's log


class SecretUrl:
    """A URL that may contain a password. Its `str`, which the audit log stores, has no credentials."""

    def __init__(self, text: str) -> None:
        self.text = text

    def __str__(self) -> str:
        try:
            return parse_url(self.text).url
        except ConfigError:
            return "(invalid)"


timeout_option = click.option(
    "--timeout",
    "timeout_s",
    type=click.IntRange(min=1),
    default=60,
    show_default=True,
    metavar="SECONDS",
    help="Stop waiting after this long without progress.",
)
wait_option = click.option(
    "--wait", is_flag=True, help="Wait until the cluster has caught up; exit with 1 if it does not."
)


@click.group("replication")
def replication_group() -> None:
    """Follow a running Redis, Valkey or Azimuth, and take over from it without losing a write.

    The cluster copies the source's data and then applies its writes. Meanwhile it serves reads and refuses
    writes. It resumes after a failover, a restart or a broken link, and applies nothing twice.

    \b
    Example:
        azimuth replication start redis://10.0.0.5:6379
        azimuth replication status --wait
        azimuth replication promote --pause-source
    """


@replication_group.command("start")
@click.argument("url", type=SecretUrl, metavar="URL")
@click.option("--user", metavar="NAME", help="The user on the source, instead of one in the URL.")
@click.option(
    "--password-file",
    type=GivenFile("r"),
    help=f"The password on the source; - reads the standard input. Or set {PASSWORD_VARIABLE}.",
)
@click.option("--cacert", type=GivenPath(), help="rediss: the source's CA.  [default: the nodes' system CAs]")
@click.option("--cert", type=GivenPath(), help="rediss: a client certificate, if the source requires one.")
@click.option("--key", type=GivenPath(), help="rediss: the key of --cert, unless it is in the same file.")
@click.option(
    "--server-name", metavar="NAME", help="rediss: the name in the source's certificate.  [default: its host]"
)
@click.option("--dry-run", is_flag=True, help="Only check the cluster and the source.")
@wait_option
@timeout_option
@dir_option
@json_option
def start(
    url: SecretUrl, dry_run: bool, wait: bool, timeout_s: int, directory: Path, as_json: bool, **login: Any
) -> None:
    """Make this empty cluster follow the server or cluster at URL.

    URL is redis://[USER@]HOST[:PORT], or rediss:// for TLS. For a source in cluster mode, give any of its
    nodes. This cluster's nodes connect to the source, so they must be able to reach it. The user there needs
    `+psync +replconf +info +cluster|nodes`, and `~*` if the source is an Azimuth cluster. A password in the
    URL works too, but shows in the process list.

    The command returns once the source has accepted the links, and the nodes carry on. Run it again to change
    the address or the password, or to resume a migration that has stopped.

    \b
    Examples:
        azimuth replication start redis://10.0.0.5:6379 --dry-run
        azimuth replication start redis://10.0.0.5:6379 --wait
        azimuth replication start rediss://sync@redis.example.com --cacert ca.crt --password-file pw
    """
    config = _source_config(url.text, **login)
    with open_target(Launcher(directory)) as target:
        with progress("checking the source"):
            plan = starting.plan_start(target, config)
        _warn(*plan.warnings)
        keys = sum(sum(server.keys.values()) for server in plan.servers)
        found = {"version": plan.servers[0].version, "shards": len(plan.servers), "keys": keys}
        extra = {"source_info": found, "warnings": plan.warnings}
        described = f"{config.url} is {found['version']} with {keys:,} key{'' if keys == 1 else 's'}"
        if plan.servers[0].is_cluster:
            described += f" in {counted(len(plan.servers), 'shard')}"
        if dry_run:
            result = {"done": False, "source": config.url, **extra}
            print_json(result) if as_json else click.echo(f"{described}, and can be followed")
            return
        with progress("starting") as on_progress:
            report = starting.start(target, plan, on_progress)
            if wait or plan.was_stopped:  # it may stop again at the same command
                report = wait_until_caught_up(target, CatchUpWaiter(timeout_s, on_progress))
    _warn(*omission_warnings(report))
    if as_json:
        print_json({"done": True, **report, **extra})
        return
    click.echo(f"{described}\n{summary(report)}")
    click.echo(
        "writes are refused until `azimuth replication promote`; `azimuth replication status` shows the lag"
    )


def _source_config(
    url: str,
    *,
    user: str | None,
    password_file: TextIO | None,
    cacert: Path | None,
    cert: Path | None,
    key: Path | None,
    server_name: str | None,
) -> SourceConfig:
    """Combine the URL and the options into the source's configuration. Raises UsageError or ConfigError."""
    password = os.environ.get(PASSWORD_VARIABLE, "")
    if password_file is not None and not (password := read_first_password(password_file)):
        raise ConfigError("--password-file: the file has no password")
    try:
        config = parse_url(url, has_password=bool(password))
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    if config.password and password_file is not None:
        raise click.UsageError("give the password in the URL or with --password-file, not both")
    if config.user and user not in (None, config.user):
        raise click.UsageError("the URL and --user name different users")
    if not config.tls and (cacert or cert or key or server_name):
        raise click.UsageError("--cacert, --cert, --key and --server-name need a URL with rediss://")
    if key and not cert:
        raise click.UsageError("--key needs --cert")
    ca, certificate, private_key = (_pem_text(path) for path in (cacert, cert, key or cert))
    if len(ca) + len(certificate) + len(private_key) > PEM_BYTES_MAX:
        raise ConfigError(
            f"the certificates take more than {PEM_BYTES_MAX >> 10} kB: pass only the source's CA"
        )
    config = replace(
        config,
        user=user or config.user,
        password=config.password or password,
        ca=ca,
        certificate=certificate,
        key=private_key,
        server_name=server_name or "",
    )
    if config.tls:
        config.check_certificates()
    return config


def _pem_text(path: Path | None) -> str:
    if path is None:
        return ""
    text = read_pem_text(path)
    if "-----BEGIN " not in text:
        raise ConfigError(f"{path}: is not a certificate or key in PEM form")
    return text


@replication_group.command("status")
@wait_option
@timeout_option
@click.option("--watch", is_flag=True, help="Print the state every second, until Ctrl-C.")
@dir_option
@json_option
def status(wait: bool, timeout_s: int, watch: bool, directory: Path, as_json: bool) -> None:
    """Show the progress of the copy, or how far the cluster is behind its source.

    The first word is the state: copying, following, interrupted (the nodes retry), stopped (something cannot
    be applied), incomplete (repeat the interrupted command), promoted or cancelled. The exit code reports the
    state only with --wait.

    \b
    Examples:
        azimuth replication status
        azimuth replication status --wait && echo "caught up"
        azimuth replication status --json | jq .lag_bytes
    """
    if wait and watch:
        raise click.UsageError("--wait cannot be used with --watch")
    with open_target(Launcher(directory)) as target:
        while watch:
            report = read_report(target)
            print_json(report) if as_json else click.echo(summary(report))
            time.sleep(WATCH_INTERVAL_S)
        if wait:
            with progress("waiting") as on_progress:
                report = wait_until_caught_up(target, CatchUpWaiter(timeout_s, on_progress))
        else:
            report = read_report(target)
    _warn(*omission_warnings(report))
    if as_json:
        print_json(report)
        return
    click.echo(summary(report))
    if report["state"] not in ("none", "promoted", "cancelled"):
        make_console().print(_links_table(report))


def _links_table(report: Report) -> Table:
    """Build a table with a row for each link between a shard of this cluster and a shard of the source."""
    table = Table(box=None, padding=(0, 2, 0, 0))
    for name in ("shard", "primary", "source", "slots", "state", "offset", "progress", "full copies"):
        table.add_column(name, justify="right" if name == "offset" else "left")
    for shard in report["shards"]:
        if not shard["sources"]:
            table.add_row(shard["id"], shard["primary"] or "none", "–", "–", shard["state"] or "–")
        for source in shard["sources"]:
            table.add_row(
                shard["id"],
                shard["primary"],
                source["address"] or source["name"],
                clipped(",".join(source["slots"]), 24),
                source["phase"] or shard["state"],
                "–" if source["offset"] is None else str(source["offset"]),
                f"{int(100 * source['copied'])} % copied" if source["copied"] < 1 else lag_text(source),
                f"{source['copies']} ({source['copy_reason']})"
                if source["copy_reason"]
                else str(source["copies"]),
            )
    return table


@replication_group.command("promote")
@click.option(
    "--pause-source",
    "pause_s",
    type=click.IntRange(5, 86_400),
    is_flag=False,
    flag_value=PAUSE_S,
    metavar="[SECONDS]",
    help=f"Pause the source's writes (CLIENT PAUSE), and leave them paused this long.  [default: {PAUSE_S}]",
)
@click.option(
    "--allow-writable-source",
    is_flag=True,
    help="Promote even if the source cannot be made to refuse writes. Shut it down afterwards.",
)
@click.option(
    "--force", is_flag=True, help="Do not wait for the source; lose the writes that have not arrived."
)
@timeout_option
@dir_option
@json_option
def promote_command(
    pause_s: int | None,
    allow_writable_source: bool,
    force: bool,
    timeout_s: int,
    directory: Path,
    as_json: bool,
) -> None:
    """Catch up with the source, stop following it, and take writes.

    Stop the source's clients first, or pass --pause-source. The command refuses while the source takes
    writes. It then makes the source refuse them with `min-replicas-to-write`, and promotes nothing if that
    fails. It exits with 1 also if the source took writes during the promotion, and with 3 if it has promoted
    the cluster but could not check that. If it is interrupted, run it again.

    \b
    Examples:
        azimuth replication promote
        azimuth replication promote --pause-source
        azimuth replication promote --allow-writable-source   # it has no CONFIG SET
        azimuth replication promote --force                   # it is lost
    """
    if force and pause_s:
        raise click.UsageError(
            "--force does not wait for the source, so it cannot be used with --pause-source"
        )
    launcher = Launcher(directory)
    with open_target(launcher) as target, progress("promoting") as on_progress:
        if force:
            result = promote_by_force(target, on_progress)
        else:
            on_cutover = partial(record_unfinished, launcher, PROMOTION, "")
            result = promote(
                target,
                pause_s=pause_s or 0,
                timeout_s=timeout_s,
                on_progress=on_progress,
                on_cutover=on_cutover,
                allow_writable_source=allow_writable_source,
            )
    if force or result.is_verified:
        record_unfinished(launcher, PROMOTION, None)
        is_unverified = False
    else:  # a repeated command must not turn the failed check into a success
        is_unverified = result.was_needed or PROMOTION in (effective_values(launcher) or {})
    _warn(*result.warnings)
    _print_promotion(result, as_json=as_json)
    if result.missed_writes:
        raise click.ClickException(
            "the cluster is promoted, but a client wrote to the source meanwhile, and that write may be "
            "missing here: stop the source's clients"
        )
    if is_unverified:
        _warn("promoted, but not verified to have every write of the source; --force accepts that")
        raise click.exceptions.Exit(EXIT_PENDING)


def _print_promotion(result: Promotion, *, as_json: bool) -> None:
    until = None
    if result.paused_until is not None:
        until = datetime.fromtimestamp(int(result.paused_until), UTC).isoformat().replace("+00:00", "Z")
    if as_json:
        outcome = {"changed": result.was_needed, "verified": result.is_verified, "source_paused_until": until}
        outcome["source_refuses_writes"] = result.source_refuses_writes
        print_json({**result.report, **outcome, "warnings": result.warnings})
        return
    source = result.report["source"]
    if not result.was_needed:
        click.echo("the cluster was promoted before, and takes writes")
    elif result.is_verified:
        click.echo(f"promoted: the cluster has every write of {source}, and takes writes")
    else:
        click.echo(summary(result.report))
    if result.source_refuses_writes:
        click.echo(f"the source now refuses writes; {ALLOW_WRITES}")
    elif until is not None:
        click.echo(
            f"the source holds back writes until {until}. Move its clients here and shut it down before "
            "then, or it executes their waiting writes, which do not reach this cluster"
        )


@replication_group.command("cancel")
@click.option(
    "--discard", is_flag=True, help="Also delete the copied data, so that the cluster is empty again."
)
@click.option(
    "--accept-incomplete",
    is_flag=True,
    help="Remove the mark of incomplete data. Also works after the migration has ended.",
)
@dir_option
@json_option
def cancel(discard: bool, accept_incomplete: bool, directory: Path, as_json: bool) -> None:
    """Give up the migration: stop following the source, and take writes.

    The source is not changed. The data copied so far stay. If they are incomplete, `status`, snapshots and
    the archive show that until you pass --accept-incomplete.

    \b
    Examples:
        azimuth replication cancel
        azimuth replication cancel --discard
        azimuth replication cancel --accept-incomplete
    """
    with open_target(Launcher(directory)) as target, progress("cancelling"):
        report, was_running = starting.cancel(target, discard=discard)
        report, was_marked = starting.accept_incomplete(target) if accept_incomplete else (report, False)
    if report["incomplete_data"]:
        _warn(incomplete_data_notice(report))
    if as_json:
        print_json({**report, "changed": was_running or was_marked})
    elif was_marked and not was_running:
        click.echo("accepted: new snapshots and archived times are no longer marked as incomplete")
    elif not was_running:
        click.echo("no migration is running" + (", so nothing was deleted" if discard else ""))
    else:
        data = "the copied data were deleted" if discard else "the copied data stay, and may be incomplete"
        click.echo(f"cancelled: the cluster takes writes; {data}")


def _warn(*warnings: str) -> None:
    for warning in warnings:
        click.echo(f"azimuth: {warning}", err=True)
