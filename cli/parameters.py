"""`azimuth parameters`: the engine settings that users may change."""

from dataclasses import replace
from pathlib import Path

import click
from rich.table import Table

from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import make_console, print_json
from azimuth.cluster.control.launcher import Launcher
from azimuth.cluster.runtime.config import save
from azimuth.cluster.runtime.parameters import PARAMETERS, checked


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

    \b
    Examples:
        azimuth parameters list
        azimuth parameters list --json
    """
    given = Launcher(directory).config.engine_parameters
    if as_json:
        rows = {name: given.get(name, known.default) for name, known in PARAMETERS.items()}
        print_json({"parameters": rows})
        return
    table = Table("parameter", "value", "default", "meaning")
    for name, known in PARAMETERS.items():
        table.add_row(name, given.get(name, known.default), known.default, known.meaning)
    make_console().print(table)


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
        azimuth parameters set slowlog-log-slower-than -- -1
    """
    launcher = Launcher(directory)
    config = launcher.config
    changed = {**config.engine_parameters, **checked({name: value}, "")}
    save(replace(config, engine_parameters=changed), launcher.config_path)
    if as_json:
        print_json({"name": name, "value": changed[name]})
    else:
        click.echo(f"{name} = {changed[name]!r}; the nodes apply it within a few seconds")
