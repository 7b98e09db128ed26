"""`azimuth undo`."""

import base64
import os
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click

from azimuth.cli.changes.options import parse_until
from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import print_json
from azimuth.cli.snapshot.restore import login_options, read_login
from azimuth.cli.snapshot.stores import bar, open_store
from azimuth.cli.snapshot.to_time import choose_time
from azimuth.cluster.archive.catalog import list_cluster_ids
from azimuth.cluster.archive.commands.choose import POLL_S, RUNNING_LAG_MS, Choice, check_complete
from azimuth.cluster.archive.commands.idle_shards import request_flush
from azimuth.cluster.archive.commands.replayer import Replayer
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.commands.times import EXAMPLE, parse_time, time_text
from azimuth.cluster.changes.commands.undo import Undo
from azimuth.cluster.changes.commands.undo_writer import Action, Outcome
from azimuth.cluster.changes.reader import NOW
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import now_ms, slowness
from azimuth.cluster.errors import ConfigError, counted, shown
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules

_SUMMARIES: Final = {  # after a run, and after a dry run
    Action.RESTORE: ("restored", "to restore"),
    Action.DELETE: ("deleted", "to delete"),
    Action.EXPIRE: ("with an old value that has expired",) * 2,
    Action.UNCHANGED: ("already as before",) * 2,
    Action.SKIP: ("left alone", "to leave alone"),
}


@click.command()
@click.option("--from", "from_text", required=True, metavar="TIME", help=f"Before the damage, as {EXAMPLE}.")
@click.option(
    "--until", "until_text", default="now", metavar="TIME", help="After the damage.  [default: now]"
)
@click.option(
    "--keys",
    "patterns",
    required=True,
    multiple=True,
    metavar="PATTERN",
    help="The keys to undo. More patterns may follow.",
)
@click.argument("more_patterns", nargs=-1, metavar="[PATTERN]...")
@click.option("--dry-run", is_flag=True, help="List what would happen to each key, and change nothing.")
@click.option("--replace", is_flag=True, help="Also overwrite keys that were written after --until.")
@login_options("one who may follow it like a replica, and write the keys")
@dir_option
@json_option
def undo(
    from_text: str,
    until_text: str,
    patterns: tuple[str, ...],
    more_patterns: tuple[str, ...],
    dry_run: bool,
    replace: bool,
    user: str | None,
    password_file: Any,
    directory: Path,
    as_json: bool,
) -> None:
    """Give the keys that changed between two times their earlier values back, while clients work.

    Each key that matches and has changed gets its value and expiry time from --from, or is deleted if it did
    not exist then. The old values come from the log archive. `azimuth changes --summary` finds the times.

    A key that was written after --until, or during the command, is left alone and listed, and the exit code
    is then 1. After an interruption, repeat the command with the same --until.

    \b
    Examples:
        azimuth undo --from 2027-01-05T10:00Z --until 2027-01-05T10:05Z --keys 'cart:*' --dry-run
        azimuth undo --from 2027-01-05T10:00Z --keys '*'
    """
    start_ms = now_ms()
    from_ms, until = parse_time(from_text, "--from", "a change's time"), parse_until(until_text)
    if from_ms is None or from_ms >= start_ms:
        raise ConfigError(f"--from {shown(from_text)}: must be a time in the past")
    if until is not NOW and not from_ms < until <= start_ms:
        raise ConfigError(f"--until {shown(until_text)}: must be after --from, and not in the future")
    launcher, login = Launcher(directory), read_login(user, password_file)
    globs, outcomes = list(map(os.fsencode, patterns + more_patterns)), list[Outcome]()
    with Undo(launcher, login, globs, from_ms, is_dry_run=dry_run, replaces=replace) as work:
        # If this machine's clock is ahead, its time would include writes during the command.
        until_ms = max(from_ms, min(start_ms, work.cluster_time_ms() or start_ms)) if until is NOW else until
        if until is NOW and not dry_run:
            click.echo(f"To repeat this undo, add --until {time_text(until_ms)}", err=True)
        with bar() as report:
            uncertain = work.read_changes(until_ms, report)
        if uncertain:
            click.echo(
                f"azimuth: {counted(uncertain, 'change')} within a second of --until will not be "
                "undone. If that is part of the damage, repeat the command with a later --until",
                err=True,
            )
        if work.early_changes:
            click.echo(
                f"azimuth: {counted(work.early_changes, 'change')} within 100 ms of --from, on either side, "
                "will be undone",
                err=True,
            )
        if work.has_changes:
            old = _replayer_at(launcher, from_ms)
            if work.has_later_deletions:
                at_until = _replayer_at(launcher, until_ms)
                with bar() as report:
                    work.discount_expiries(at_until, report)
            with bar() as report:
                outcomes = work.write(old, report)
    counts = Counter(outcome.action for outcome in outcomes)
    if as_json:
        times = {"from": time_text(from_ms), "until": time_text(until_ms)}
        totals = {action.value: counts[action] for action in Action}
        keys = list(map(_as_json, outcomes))
        print_json(
            {"ok": not counts[Action.SKIP], "dry_run": dry_run, **times, "counts": totals, "keys": keys}
        )
    else:
        click.echo("\n".join(_lines(outcomes, counts, is_dry_run=dry_run)))
    if counts[Action.SKIP] and not dry_run:
        raise click.ClickException(
            f"later writes keep {counted(counts[Action.SKIP], 'key')} from being undone: look at each with "
            f"`azimuth changes --key KEY --from {time_text(from_ms)} --until now`, or discard those writes "
            "with --replace"
        )


def _replayer_at(launcher: Launcher, time_ms: int) -> Replayer:
    """Plan the replay of the cluster's own archive up to `time_ms`. Raises AzimuthError if it lacks data."""
    config, directory = launcher.config, launcher.directory

    def open_replayer(choice: Choice) -> Replayer:
        modules, providers = find_modules(config.modules, directory), [config.encryption]
        return Replayer(choice, find_engine(config.engine_path), modules, providers)

    store, cluster_id = open_store(None, directory), config.topology.cluster_id
    request_flush(launcher)
    waiter = Waiter(RUNNING_LAG_MS / 1000 * slowness(), poll_s=POLL_S, clock=time)
    while cluster_id not in list_cluster_ids(RepositoryStore(store)):  # it may have been turned on just now
        waiter.sleep_or_raise(
            f"the cluster to begin its log archive in {store.location}; see `azimuth status`"
        )
    choice = choose_time(store, time_text(time_ms), cluster_id, launcher, open_replayer)
    check_complete(choice)
    return open_replayer(choice)


def _lines(outcomes: Sequence[Outcome], counts: Counter[Action], *, is_dry_run: bool) -> list[str]:
    """Return a line for each key that the user must know about, and a summary."""
    if not outcomes:
        return ["no matching key changed between these times"]
    lines = []
    for (database, name), action, replaces_later_write in outcomes:
        note = "written later" if action is Action.SKIP else "replaces a later write" * replaces_later_write
        if note or (is_dry_run and action is not Action.UNCHANGED):
            text = name.decode(errors="backslashreplace")
            text = text if text and text.isprintable() and " " not in text else repr(text)
            lines.append(
                f"{action:8} {f'db {database}  ' * bool(database)}{text}{f'  ({note})' * bool(note)}"
            )
    parts = [f"{counts[it]:,} {_SUMMARIES[it][is_dry_run]}" for it in Action if counts[it]]
    end = "nothing was written" if is_dry_run else "every write is verified"
    return [*lines, f"{counted(len(outcomes), 'key')} changed: {', '.join(parts)}; {end}"]


def _as_json(outcome: Outcome) -> dict[str, object]:
    return {
        "database": outcome.key.database,
        "key": outcome.key.name.decode(errors="backslashreplace"),
        "key_base64": base64.b64encode(outcome.key.name).decode(),
        "action": outcome.action.value,
        "written_later": outcome.replaces_later_write or outcome.action is Action.SKIP,
    }
