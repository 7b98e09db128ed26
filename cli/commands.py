"""The table of all commands.

A command is imported only when it is called, because importing all of them takes a second. `--version`,
`--help` and the completion of a command's name import nothing but click and this module.
"""

import importlib
import sys
from collections.abc import Iterator, Mapping
from typing import Final

import click
from click.shell_completion import CompletionItem

from azimuth import __version__

PLACES: Final = {  # "module:attribute"; for a group, the last module that adds commands to it
    "acl": "security.users:acl_group",
    "az": "cluster.operations:az",
    "bench": "testing.bench:bench",
    "certs": "security.certs:certs",
    "changes": "changes.feed:changes",
    "chaos": "testing.scenario_run:chaos",
    "check": "cluster.check:check",
    "commands": "allowed_commands:commands_group",
    "cost": "monitoring.cost:cost",
    "demo": "testing.demo:demo",
    "down": "cluster.lifecycle:down",
    "events": "cluster.operations:events",
    "example": "testing.example:example_group",
    "failover": "cluster.operations:failover",
    "iam": "security.iam:iam_group",
    "init": "cluster.hosts:init",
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
    "router": "router:router",
    "scenario": "testing.scenario_run:scenario_group",
    "serve": "serve:serve",
    "shard": "cluster.shard:shard_group",
    "sim": "sim.commands:sim_group",
    "slots": "cluster.slots:slots_group",
    "snapshot": "snapshot.commands:snapshot_group",
    "status": "cluster.lifecycle:status",
    "top": "monitoring.top:top",
    "undo": "changes.undo:undo",
    "up": "cluster.lifecycle:up",
    "upgrade": "cluster.operations:upgrade",
    "user": "security.users:user_group",
}
# The sections of `azimuth --help`, with every command. Each summary repeats the first
# sentence of the command's docstring, so that listing the commands imports none. A test compares them.
SECTIONS: Final = {
    "Run a cluster": {
        "up": "Start a cluster on this machine and return when every shard serves.",
        "init": "Form a new cluster whose nodes a supervisor runs, and return when every shard serves.",
        "status": "Show the health of the cluster, and each node's role, term, offsets, lag, engine and "
        "address.",
        "down": "Stop every node and keep the data.",
        "router": "Serve a cluster on one port like a single Redis, and hide its failovers from clients.",
        "serve": "Serve a console for the browser, and the API of Amazon MemoryDB, until Ctrl-C.",
    },
    "Test with faults": {
        "demo": "Kill zones while clients write, and count what was lost.",
        "scenario": "Run scenarios: files that say what breaks when, and what must hold.",
        "example": "Run example applications, and kill a zone while they work.",
        "chaos": "Break a real cluster at random, then check that nothing was lost.",
        "sim": "Run the cluster in a simulator, where a seed repeats every run exactly.",
        "bench": "Measure Azimuth and its alternatives on this machine, in turns; figures are medians.",
    },
    "Fail and repair parts of a cluster": {
        "az": "Kill, pause or isolate a whole availability zone, and bring it back.",
        "node": "Kill, pause, start or replace one node, or run it under a supervisor.",
        "region": "Kill or pause a whole region, bring it back, or move the primaries to it.",
        "failover": "Make another node the primary of a shard, without an error for any client.",
    },
    "Scale and configure": {
        "shard": "Add shards to a running cluster, or remove them.",
        "replica": "Add or remove replicas, while clients keep working.",
        "slots": "Show which shard owns which slots, and move them while clients work.",
        "parameters": "Show and change settings of the engines, the same on all nodes.",
        "commands": "Allow Redis commands that a newer engine or an unknown module adds.",
        "upgrade": "Restart the nodes one at a time with the installed version, while clients keep working.",
        "kubernetes": "The commands that Jobs run inside Kubernetes.",
    },
    "Back up and migrate": {
        "snapshot": "Save all data under a name, and restore them into a new cluster.",
        "replication": "Follow a running Redis, Valkey or Azimuth, and take over from it without losing a "
        "write.",
    },
    "Follow and undo changes": {
        "changes": "Print each committed change once, from now or from an earlier time.",
        "undo": "Give the keys that changed between two times their earlier values back, while clients work.",
    },
    "Secure": {
        "user": "Manage users, their passwords and their rights.",
        "acl": "Manage access control lists.",
        "iam": "Let programs log in as they do at Amazon MemoryDB: with a token instead of a password.",
        "network": "Choose the networks from which clients may connect.",
        "certs": "Create or renew the certificates of a cluster, and show when they expire.",
        "keys": "Encrypt the data on disk, and rotate the master key.",
    },
    "Monitor": {
        "top": "Show the hottest and biggest keys, the busiest and slowest clients, and the slow commands.",
        "events": "Show the cluster's history, oldest first: failovers, lost and recovered nodes and zones,"
        " changed members, moved slots, snapshots.",
        "logs": "Print a log, one JSON object a line.",
        "metrics": "Print the metrics of all nodes and engines, in Prometheus' text format.",
        "check": "Compare every key between each primary and its replicas, while clients work.",
        "cost": "Estimate this cluster's monthly cost on Amazon MemoryDB and on ElastiCache.",
    },
}
SUMMARIES: Final = {name: summary for section in SECTIONS.values() for name, summary in section.items()}


def leaves(name: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    """Yield each command in or below `command` that is not a group, with its full name."""
    if isinstance(command, click.Group):
        for word, part in command.commands.items():
            yield from leaves(f"{name} {word}".strip(), part)
    else:
        yield name, command


def apply_policy(full_name: str, command: click.Command) -> None:
    """Wrap the callback of `command` as its row in `POLICIES` requires."""
    from azimuth.cli.policies import POLICIES, Support

    assert full_name in POLICIES, f"`azimuth {full_name}` needs a row in cli/policies.py"
    policy = POLICIES[full_name]
    if policy.support is Support.WORKS:
        from azimuth.cli.supervised import with_current_layout

        command.callback = with_current_layout(full_name, command.callback)
    if policy.pod_alternatives:
        from azimuth.cli.pod_guard import refused_in_pods

        command.callback = refused_in_pods(full_name, policy.pod_alternatives, command.callback)
    if policy.is_audited:  # outermost, so that a refusal is logged too
        from azimuth.cli.audit import audited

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
    """A group whose help page lists its commands by task, and which lists them without importing them."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, PLACES))  # aligns the summaries of all sections
        for title, summaries in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in summaries.items()])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        names = sorted(name for name in SUMMARIES if name.startswith(incomplete))
        options = click.Command.shell_complete(self, ctx, incomplete)
        return [*(CompletionItem(name, help=SUMMARIES[name]) for name in names), *options]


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
