"""`azimuth check`."""

import base64
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import click

from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import print_json, progress
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.operations.check import ShardCheck, check_cluster
from azimuth.cluster.errors import counted
from azimuth.cluster.runtime.consistency.compare import LIBRARY, Mismatch

# By `Mismatch.is_definition`.
_REMEDIES = {
    False: "write each one again before a failover (SET and DEL remove one everywhere)",
    True: "replace the replicas whose definitions differ (`azimuth node replace`)",
}


@click.command()
@click.option("--shard", "shards", multiple=True, metavar="ID", help="Check only this shard. Repeatable.")
@dir_option
@json_option
def check(shards: tuple[str, ...], directory: Path, as_json: bool) -> None:
    """Compare every key between each primary and its replicas, while clients work.

    Functions and search index definitions are compared too. The members are read at the same log offset,
    so writes during the check cause no false alarm. The exit code is 1 if anything differs, or if a member
    could not be compared.

    Primaries run the same check slowly in the background; `azimuth status` shows what they have found.

    \b
    Examples:
        azimuth check
        azimuth check --shard 0002
        azimuth check --json | jq '.shards[].mismatches'
    """
    with progress("checking", in_pipe=True) as on_progress:
        results = check_cluster(Launcher(directory), shards, on_progress)
    differing = [mismatch for result in results for mismatch in result.mismatches]
    incomplete = [result.shard for result in results if not result.is_complete]
    if as_json:
        print_json({"ok": not differing and not incomplete, "shards": [_as_json(each) for each in results]})
    else:
        for result in results:
            click.echo("\n".join(_lines(result)))
    if differing:
        remedies = dict.fromkeys(_REMEDIES[mismatch.is_definition] for mismatch in differing)
        raise click.ClickException(
            f"the members disagree on {_counted(differing)}: {'; '.join(remedies)}, then check again"
        )
    if incomplete:
        raise click.ClickException(f"not every member of shard {', '.join(incomplete)} could be compared")


def _counted(mismatches: Sequence[Mismatch]) -> str:
    """Return text such as "2 keys and 1 index definition"."""
    counts = Counter(map(_noun, mismatches))
    return " and ".join(counted(count, noun) for noun, count in counts.items())


def _noun(mismatch: Mismatch) -> str:
    if not mismatch.is_definition:
        return "key"
    return "function definition" if mismatch.what == LIBRARY else "index definition"


def _lines(result: ShardCheck) -> list[str]:
    """Format one shard's result of `azimuth check`: a summary, then a line per mismatch and per skipped
    replica."""
    if result.error:
        summary = f"not checked: {result.error}"
    elif result.mismatches:
        more = "; stopped there, so there may be more" if result.stopped_early else ""
        summary = f"mismatches in {_counted(result.mismatches)}{more}"
    elif result.compared:
        members = ", ".join(sorted([str(result.primary), *result.compared]))
        summary = f"{counted(result.keys, 'key')} compared, no mismatch between {members}"
    else:
        summary = "nothing compared" + ("" if result.skipped else ": it has no replica")
    return [
        f"shard {result.shard}: {summary}",
        *(f"  {mismatch}" for mismatch in result.mismatches),
        *(f"  {node} was not compared: {reason}" for node, reason in sorted(result.skipped.items())),
    ]


def _as_json(result: ShardCheck) -> dict[str, object]:
    mismatches = [
        {
            "database": each.database,
            "key": each.key.decode(errors="backslashreplace"),
            "key_base64": base64.b64encode(each.key).decode(),
            "what": each.what,
            "replicas": each.replicas,
        }
        for each in result.mismatches
    ]
    return {
        "id": result.shard,
        "primary": result.primary,
        "keys": result.keys,
        "complete": result.is_complete,
        "compared": result.compared,
        "skipped": result.skipped,
        "mismatches": mismatches,
        "error": result.error or None,
    }
