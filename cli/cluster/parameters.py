"""`azimuth parameters`: the engine settings that users may change."""

from contextlib import suppress
from pathlib import Path

import click
from rich.table import Table

from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import make_console, progress
from azimuth.cli.settings import show_change, show_settings
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import parameters_in, set_parameters
from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.front.commands.parameters import AUTO, PARAMETERS, checked, without_effect
from azimuth.cluster.operations.cluster_status import primaries_by_shard
from azimuth.cluster.operations.settings import read_settings
from azimuth.cluster.runtime.settings.schema import PARAMETER


@click.group("parameters")
def parameters_group() -> None:
    """Show and change settings of the engines, the same on all nodes.

    They are stored in the cluster's replicated log. A change needs no restart, and a node that is down
    applies it when it is back.

    \b
    Examples:
        azimuth parameters list
        azimuth parameters set notify-keyspace-events Ex
    """


@parameters_group.command("list")
@dir_option
@json_option
def parameters_list(directory: Path, as_json: bool) -> None:
    """Show every parameter, its value and its default.

    The values are those of the running nodes. Nodes that do not have them in effect are named. Parameters
    that exist only for compatibility with MemoryDB are marked NO EFFECT.

    \b
    Examples:
        azimuth parameters list
        azimuth parameters list --json
    """
    launcher = Launcher(directory)
    settings = read_settings(launcher, PARAMETER)
    values = {name: settings.values.get(PARAMETER + name, it.default) for name, it in PARAMETERS.items()}
    is_automatic = values["maxmemory"] == AUTO
    by_shard = _maxmemory_by_shard(launcher) if is_automatic else {}
    if by_shard:
        values["maxmemory"] = str(min(by_shard.values()))
    no_effect = without_effect(values)
    if not as_json:
        table = Table("parameter", "value", "default", "meaning")
        for name, known in PARAMETERS.items():
            meaning = f"NO EFFECT: {no_effect[name]}" if name in no_effect else known.meaning
            table.add_row(name, values[name], known.default, meaning)
        make_console().print(table)
    limits = ", ".join(f"{size >> 20} MB in shard {shard}" for shard, size in by_shard.items())
    show_settings(
        settings,
        {
            "parameters": values,
            "maxmemory_is_auto": is_automatic,
            "maxmemory_by_shard": by_shard,
            "no_effect": no_effect,
        },
        limits and f"maxmemory is auto. In effect: {limits}",
        as_json=as_json,
    )


def _maxmemory_by_shard(launcher: Launcher) -> dict[str, int]:
    """Return the `maxmemory` of each shard's primary, in bytes. Shards whose primary does not answer are left
    out."""
    found: dict[str, int] = {}
    with suppress(AzimuthError), launcher.admin(allow_expired_certificate=True) as admin:
        statuses = admin.statuses(launcher.node_ids())
        primaries = [primary.node for primary in primaries_by_shard(statuses.values()).values()]
        for node, report in sorted(admin.engine_reports(primaries).items()):
            if (size := parse_info(report.info).get("maxmemory")) is not None:
                found[statuses[node].shard] = int(size)
    return found


@parameters_group.command("set")
@click.argument("name")
@click.argument("value")
@dir_option
@json_option
def parameters_set(name: str, value: str, directory: Path, as_json: bool) -> None:
    """Change a parameter.

    Returns when the nodes have applied the value. Exit code 3 means that some have not; they are named. A
    value that an engine refuses is undone. Names and values may be written as for CONFIG SET.

    \b
    Examples:
        azimuth parameters set maxmemory-policy allkeys-lru
        azimuth parameters set maxmemory 2gb
        azimuth parameters set maxmemory auto
        azimuth parameters set slowlog-log-slower-than -- -1
    """
    [(name, value)] = checked({name: value}, "").items()
    with progress("waiting for the nodes"):
        settings = set_parameters(Launcher(directory), {name: value})
    reason = without_effect(parameters_in(settings.values)).get(name)
    text = f"{name} = {value!r}" + (f" is stored, but has no effect: {reason}" if reason else "")
    show_change(settings, {"name": name, "value": value, "no_effect": reason}, text, as_json=as_json)
