"""The table of all commands. A command is imported only when it is called or listed, because importing all of
them takes a second."""

import importlib
from collections.abc import Iterator, Mapping
from typing import Final

import click

from azimuth import __version__
from azimuth.cli.audit import note_acts

PLACES: Final = {  # module and name there; the last module that adds something to a group
    "acl": "access:acl_group",
    "az": "operations:az",
    "bench": "bench:bench",
    "certs": "certs:certs",
    "chaos": "live:chaos",
    "check": "check:check",
    "compile": "compile:compile_",
    "cost": "cost:cost",
    "demo": "demo:demo",
    "down": "cluster:down",
    "events": "operations:events",
    "example": "example:example_group",
    "failover": "operations:failover",
    "iam": "iam:iam_group",
    "keys": "keys:keys_group",
    "logs": "logs:logs",
    "metrics": "metrics:metrics",
    "network": "network:network_group",
    "node": "nodes:node",
    "parameters": "parameters:parameters_group",
    "replica": "operations:replica_group",
    "scenario": "live:scenario_group",
    "serve": "serve:serve",
    "shard": "shard:shard_group",
    "sim": "sim:sim_group",
    "slots": "slots:slots_group",
    "snapshot": "snapshot:snapshot_group",
    "status": "cluster:status",
    "up": "cluster:up",
    "upgrade": "operations:upgrade",
    "user": "access:user_group",
}


class Commands(Mapping[str, click.Command]):
    def __init__(self) -> None:
        self._loaded: dict[str, click.Command] = {}

    def __getitem__(self, name: str) -> click.Command:
        if name not in self._loaded:
            module, _, what = PLACES[name].partition(":")
            command: click.Command = getattr(importlib.import_module(f"azimuth.cli.{module}"), what)
            note_acts(name, command)
            self._loaded[name] = command
        return self._loaded[name]

    def __iter__(self) -> Iterator[str]:
        return iter(PLACES)

    def __len__(self) -> int:
        return len(PLACES)


CONTEXT = {"help_option_names": ["-h", "--help"], "max_content_width": 100}


@click.group(commands=Commands(), context_settings=CONTEXT, invoke_without_command=True)
@click.version_option(__version__, prog_name="azimuth", message="%(prog)s %(version)s")
@click.pass_context
def cli(context: click.Context) -> None:
    """A Redis-compatible cluster that loses no acknowledged write when a whole availability zone dies.

    \b
    Start one, write, kill a zone, and see:
        azimuth up
        redis-cli -c -p 7001 set hello world
        azimuth az kill az-a
        redis-cli -c -p 7002 get hello
        azimuth az start az-a
        azimuth status
        azimuth down

    `azimuth demo` does all that by itself, and counts what was lost.
    """
    if context.invoked_subcommand is None:
        click.echo(context.get_help())
