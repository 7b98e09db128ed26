"""The table of all commands. A command is imported only when it is called or listed, because importing all of
them takes a second."""

import importlib
import sys
from collections.abc import Iterator, Mapping
from typing import Final

import click

from azimuth import __version__
from azimuth.cli.audit import audited
from azimuth.cli.pod_guard import refused_in_pods
from azimuth.cli.policies import POLICIES, Support
from azimuth.cli.supervised import with_current_layout

PLACES: Final = {  # "module:attribute"; for a group, the last module that adds commands to it
    "acl": "security.users:acl_group",
    "az": "cluster.operations:az",
    "bench": "testing.bench:bench",
    "certs": "security.certs:certs",
    "chaos": "testing.scenario_run:chaos",
    "check": "cluster.check:check",
    "commands": "allowed_commands:commands_group",
    "compile": "compile:compile_",
    "cost": "monitoring.cost:cost",
    "demo": "testing.demo:demo",
    "down": "cluster.lifecycle:down",
    "events": "cluster.operations:events",
    "example": "testing.example:example_group",
    "failover": "cluster.operations:failover",
    "iam": "security.iam:iam_group",
    "keys": "security.keys:keys_group",
    "kubernetes": "kubernetes:kubernetes_group",
    "logs": "monitoring.logs:logs",
    "metrics": "monitoring.metrics:metrics",
    "network": "security.network:network_group",
    "node": "cluster.nodes:node",
    "parameters": "cluster.parameters:parameters_group",
    "region": "cluster.regions:region_group",
    "replica": "cluster.operations:replica_group",
    "replication": "cluster.replication:replication_group",
    "scenario": "testing.scenario_run:scenario_group",
    "serve": "serve:serve",
    "shard": "cluster.shard:shard_group",
    "sim": "sim.commands:sim_group",
    "slots": "cluster.slots:slots_group",
    "snapshot": "snapshot.commands:snapshot_group",
    "status": "cluster.lifecycle:status",
    "up": "cluster.lifecycle:up",
    "upgrade": "cluster.operations:upgrade",
    "user": "security.users:user_group",
}
SECTIONS: Final = {  # of `azimuth --help`; every command that is not hidden is in one of them
    "Run a cluster": ("up", "status", "down", "serve"),
    "Test with faults": ("demo", "scenario", "example", "chaos", "sim", "bench"),
    "Fail and repair parts of a cluster": ("az", "node", "region", "failover"),
    "Scale and configure": ("shard", "replica", "slots", "parameters", "commands", "upgrade", "kubernetes"),
    "Back up and migrate": ("snapshot", "replication"),
    "Secure": ("user", "acl", "iam", "network", "certs", "keys"),
    "Monitor": ("events", "logs", "metrics", "check", "cost"),
}


def leaves(name: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    """Yield each command in or below `command` that is not a group, with its full name."""
    if isinstance(command, click.Group):
        for word, part in command.commands.items():
            yield from leaves(f"{name} {word}".strip(), part)
    else:
        yield name, command


def apply_policy(full_name: str, command: click.Command) -> None:
    """Wrap the callback of `command` as its row in `POLICIES` requires."""
    assert full_name in POLICIES, f"`azimuth {full_name}` needs a row in cli/policies.py"
    policy = POLICIES[full_name]
    if policy.support is Support.WORKS:
        command.callback = with_current_layout(full_name, command.callback)
    if policy.pod_alternatives:
        command.callback = refused_in_pods(full_name, policy.pod_alternatives, command.callback)
    if policy.is_audited:  # outermost, so that a refusal is logged too
        command.callback = audited(full_name, command.callback)


def keep_summaries_whole(command: click.Command) -> None:
    """Make help pages wrap the summaries of `command` and its subcommands. Click would cut them off."""
    command.short_help = command.get_short_help_str(limit=sys.maxsize)
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            keep_summaries_whole(subcommand)


class Commands(Mapping[str, click.Command]):
    def __init__(self) -> None:
        self._loaded: dict[str, click.Command] = {}

    def __getitem__(self, name: str) -> click.Command:
        if name not in self._loaded:
            module, _, what = PLACES[name].partition(":")
            command: click.Command = getattr(importlib.import_module(f"azimuth.cli.{module}"), what)
            for full_name, leaf in leaves(name, command):
                apply_policy(full_name, leaf)
            keep_summaries_whole(command)
            self._loaded[name] = command
        return self._loaded[name]

    def __iter__(self) -> Iterator[str]:
        return iter(PLACES)

    def __len__(self) -> int:
        return len(PLACES)


class GroupWithSections(click.Group):
    """A group whose help page lists its commands by task."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, PLACES))  # aligns the summaries of all sections
        for title, names in SECTIONS.items():
            rows = [(name.ljust(width), self.commands[name].get_short_help_str()) for name in names]
            with formatter.section(title):
                formatter.write_dl(rows)


CONTEXT = {"help_option_names": ["-h", "--help"], "max_content_width": 100}


@click.group(
    cls=GroupWithSections, commands=Commands(), context_settings=CONTEXT, invoke_without_command=True
)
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

    `azimuth demo` does all that by itself, and counts what was lost. To put your own program through a zone
    failure, use `azimuth scenario run az_loss --app 'COMMAND'`.
    """
    if context.invoked_subcommand is None:
        click.echo(context.get_help())
