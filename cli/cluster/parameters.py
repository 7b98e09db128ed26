"""`azimuth parameters`: the engine settings that users may change."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import click
from rich.table import Table

from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import make_console, print_json
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.runtime.config import save
from azimuth.cluster.runtime.valkey.binary import parse_info
from azimuth.cluster.runtime.valkey.parameters import AUTO, PARAMETERS, checked


@click.group("parameters")
def parameters_group() -> None:
    """Show and change settings of the engines, the same on all nodes.

    They are stored in cluster.toml under [engine.parameters]. Nodes apply changes within a few seconds,
    without a restart. With nodes on several hosts, copy the file to all of them.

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

    If maxmemory is "auto", the running nodes are asked for the value that is in effect.

    \b
    Examples:
        azimuth parameters list
        azimuth parameters list --json
    """
    launcher = Launcher(directory)
    given = launcher.config.engine_parameters
    values = {name: given.get(name, known.default) for name, known in PARAMETERS.items()}
    is_automatic = values["maxmemory"] == AUTO
    by_shard = _maxmemory_by_shard(launcher) if is_automatic else {}
    if by_shard:
        values["maxmemory"] = str(min(by_shard.values()))
    if as_json:
        print_json({"parameters": values, "maxmemory_is_auto": is_automatic, "maxmemory_by_shard": by_shard})
        return
    table = Table("parameter", "value", "default", "meaning")
    for name, known in PARAMETERS.items():
        table.add_row(name, values[name], known.default, known.meaning)
    console = make_console()
    console.print(table)
    if by_shard:
        limits = ", ".join(f"{size >> 20} MB in shard {shard}" for shard, size in by_shard.items())
        console.print(f"maxmemory is not set in cluster.toml. In effect: {limits}")


def _maxmemory_by_shard(launcher: Launcher) -> dict[str, int]:
    """Return the `maxmemory` of each shard's primary, in bytes. Shards whose primary does not answer are left
    out."""
    found: dict[str, int] = {}
    with suppress(AzimuthError), launcher.admin(allow_expired_certificate=True) as admin:
        statuses = admin.statuses(launcher.node_ids())
        primaries = [node for node, status in statuses.items() if status.serving == "primary"]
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
    """Change a parameter. Nodes use the new value within a few seconds.

    \b
    Examples:
        azimuth parameters set maxmemory-policy allkeys-lru
        azimuth parameters set maxmemory auto
        azimuth parameters set slowlog-log-slower-than -- -1
    """
    launcher = Launcher(directory)
    config = launcher.config
    changed = {**config.engine_parameters, **checked({name: value}, "")}
    # "auto" is the default, and is left out of the file: nodes of release 0.2.0 would refuse it.
    written = {key: text for key, text in changed.items() if (key, text) != ("maxmemory", AUTO)}
    save(replace(config, engine_parameters=written), launcher.config_path)
    if as_json:
        print_json({"name": name, "value": changed[name]})
    else:
        click.echo(f"{name} = {changed[name]!r}; the nodes apply it within a few seconds")
