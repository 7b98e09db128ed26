"""`azimuth az` and `azimuth node`: kill, pause, start, isolate, replace and run nodes.

Supervised nodes (`node run`) can be isolated and replaced from here, but only their supervisor starts and
stops them. A command that would do so fails with exit code 1.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import click

from azimuth.cli.cluster.host_steps import last_steps, print_how_to_start, print_last_steps, stop_steps
from azimuth.cli.cluster.hosts import plan, ready, run_node, sync
from azimuth.cli.options import dir_option, json_option, node_argument, zone_argument
from azimuth.cli.output import print_json, progress
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.rejoin import resume, start
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.types import NodeId


@click.group(context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
def az() -> None:
    """Kill, pause or isolate a whole availability zone, and bring it back.

    \b
    Examples:
        azimuth az kill az-a        kill every process of the zone
        azimuth az start az-a       start them again; they catch up
        azimuth az isolate az-b     cut its links to the other zones, both ways
        azimuth az heal az-b
    """


@click.group(context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
def node() -> None:
    """Kill, pause, start or replace one node, or run it under a supervisor.

    \b
    Examples:
        azimuth node kill 0001-001
        azimuth node start 0001-001
        azimuth node replace 0001-001
        azimuth node run --config cluster.toml --node 0001-001
    """


@dataclass(frozen=True, slots=True)
class Acted:
    """The result of killing, starting, pausing or resuming nodes.

    `not_ours` lists nodes to check after the result is printed. The command fails if a supervisor such as
    systemd runs any of them.
    """

    did: str
    nodes: Sequence[NodeId]
    nothing: str  # the message if `nodes` is empty
    not_ours: Sequence[NodeId] = ()
    held: Sequence[NodeId] = ()  # paused, so they cannot start


def kill_nodes(launcher: Launcher, what: str, nodes: Sequence[NodeId]) -> Acted:
    with progress(f"killing {what}"):
        return Acted("killed", launcher.kill(nodes), "dead already", not_ours=nodes)


def start_nodes(launcher: Launcher, what: str, nodes: Sequence[NodeId]) -> Acted:
    with progress(f"starting {what}") as on_progress:
        started = start(launcher, nodes, on_progress)
        return Acted("started", started, "running already", held=sorted(set(nodes) & launcher.paused()))


def pause_nodes(launcher: Launcher, what: str, nodes: Sequence[NodeId]) -> Acted:
    paused = launcher.pause(nodes)
    is_running = bool(set(nodes) & set(launcher.running()))
    return Acted("paused", paused, "paused already" if is_running else "not running", not_ours=nodes)


def resume_nodes(launcher: Launcher, what: str, nodes: Sequence[NodeId]) -> Acted:
    return Acted("resumed", resume(launcher, nodes), "not paused", not_ours=nodes)


def act_on(name: str, launcher: Launcher, what: str, nodes: Sequence[NodeId], as_json: bool) -> None:
    acted = NODE_ACTIONS[name][0](launcher, what, nodes)
    if as_json:
        print_json({"did": acted.did, "nodes": acted.nodes, "paused": acted.held})
    elif acted.nodes:
        click.echo(f"{what}: {acted.did} {names(acted.nodes)}")
    launcher.check_unsupervised(acted.not_ours)
    if not (as_json or acted.nodes or acted.held):
        click.echo(f"{what}: {acted.nothing}, nothing to do")
    if acted.held and not as_json:
        click.echo(f"{what}: {names(acted.held)} paused; use resume")


def names(nodes: Sequence[NodeId]) -> str:
    return ", ".join(nodes)


NODE_ACTIONS: dict[str, tuple[Callable[[Launcher, str, Sequence[NodeId]], Acted], str]] = {
    "kill": (kill_nodes, "Kill {} at once, with SIGKILL. Nothing is flushed."),
    "start": (start_nodes, "Start {}, and wait until it serves. Running nodes are left alone."),
    "pause": (pause_nodes, "Stop {} with SIGSTOP. All connections stay open."),
    "resume": (resume_nodes, "Resume {} after `pause`."),
}


def add_node_action(name: str) -> None:
    """Register the subcommand `name`, such as "kill", under both `azimuth az` and `azimuth node`."""
    text = NODE_ACTIONS[name][1]

    @az.command(
        name, help=text.format("all processes of a zone") + f"\n\n\b\nExample:\n    azimuth az {name} az-a"
    )
    @zone_argument
    @dir_option
    @json_option
    def of_az(zone: str, directory: Path, as_json: bool) -> None:
        launcher = Launcher(directory)
        act_on(name, launcher, zone, launcher.nodes_of_az(zone), as_json)

    @node.command(name, help=text.format("a node") + f"\n\n\b\nExample:\n    azimuth node {name} 0001-001")
    @node_argument
    @dir_option
    @json_option
    def of_node(node_id: str, directory: Path, as_json: bool) -> None:
        launcher = Launcher(directory)
        act_on(name, launcher, node_id, [launcher.node(node_id).id], as_json)


for action in NODE_ACTIONS:
    add_node_action(action)


def set_isolation(launcher: Launcher, zone: str, *, cut: bool) -> bool:
    """Cut or heal the links of `zone`, and return whether that changed anything.

    A supervised node that does not answer may still be running, with its links as they were. Such nodes are
    named in a warning. Raises ConfigError if no node can be reached.
    """
    launcher.nodes_of_az(zone)
    supervised = launcher.supervised()
    silent = sorted({*supervised} - {*launcher.answering_elsewhere(supervised)})
    if silent == launcher.node_ids():
        raise ConfigError(f"no node of the cluster in {launcher.directory} answers")
    changed = launcher.isolate(zone, cut=cut)
    if silent:
        click.echo(f"azimuth: not applied on {names(silent)}; run it again when they answer", err=True)
    return changed


@az.command()
@zone_argument
@dir_option
@json_option
def isolate(zone: str, directory: Path, as_json: bool) -> None:
    """Cut all links between a zone and the others. Its processes keep running, and clients still reach them.

    \b
    Example:
        azimuth az isolate az-a
    """
    changed = set_isolation(Launcher(directory), zone, cut=True)
    if as_json:
        print_json({"az": zone, "isolated": True, "changed": changed})
    else:
        click.echo(f"{zone}: isolated" if changed else f"{zone}: isolated already, nothing to do")


@az.command()
@zone_argument
@dir_option
@json_option
def heal(zone: str, directory: Path, as_json: bool) -> None:
    """Restore the links of an isolated zone.

    \b
    Example:
        azimuth az heal az-a
    """
    changed = set_isolation(Launcher(directory), zone, cut=False)
    if as_json:
        print_json({"az": zone, "isolated": False, "changed": changed})
    else:
        click.echo(f"{zone}: healed" if changed else f"{zone}: not isolated, nothing to do")


@node.command("replace")
@node_argument
@click.option(
    "--undo", is_flag=True, help="Cancel an interrupted replacement: delete the new node, keep NODE."
)
@click.option(
    "--host",
    metavar="HOST[,KEY=VALUE]",
    help="The host on which you start the new node, under a supervisor.  [default: it is started here]",
)
@click.option("--dry-run", is_flag=True, help="Only show which node would be added.")
@dir_option
@json_option
def replace_command(
    node_id: str, undo: bool, host: str | None, dry_run: bool, directory: Path, as_json: bool
) -> None:
    """Replace a node by a new one at a new address, while clients keep working.

    The old node may run, be dead, or have lost its disk. The new one first copies all data. Then the old one
    leaves its shard and is deleted. If the command is interrupted, run it again.

    With --host the command adds the new node to cluster.toml, prints how to start it there, and waits for it.
    Then it prints the commands that stop the old node and give all hosts the new cluster.toml. The host must
    not run nodes of another zone. It takes the same keys as in `azimuth node plan`.

    \b
    Examples:
        azimuth node replace 0001-003
        azimuth node replace 0001-003 --host 10.0.0.7
    """
    from azimuth.cluster.operations.replace_node import (
        old_node,
        plan_replacement,
        replace_node,
        undo_replacement,
    )

    launcher = Launcher(directory)
    if dry_run and undo:
        raise click.UsageError("--undo has no --dry-run")
    if dry_run:
        gone, comes = plan_replacement(launcher, node_id, host)
        address = None if comes.journal_only else "{}:{}".format(*comes.client_address)
        if as_json:
            print_json({"done": False, "gone": gone.id, "node": comes.id, "az": comes.az, "address": address})
        else:
            click.echo(f"{comes.id} ({address or 'no clients'}) in {comes.az} would replace {gone.id}")
        return
    if undo:
        supervised = launcher.supervised()
        with progress(f"keeping {node_id}") as on_progress:
            given_up = undo_replacement(launcher, node_id, on_progress)
        then = stop_steps([given_up]) if given_up.id in supervised else []
        if as_json:
            print_json({"gone": given_up.id, "node": node_id, **({"then": then} if then else {})})
        else:
            click.echo(f"{given_up.id} is gone, and {node_id} keeps its place")
            print_last_steps(then)
        return
    old = old_node(launcher, node_id)
    with progress(f"replacing {node_id}") as on_progress:
        done = replace_node(
            launcher, node_id, on_progress, host, lambda spec: print_how_to_start(launcher, spec)
        )
    then = last_steps(launcher, [old]) if done.supervised else []
    address = "no clients" if done.node.journal_only else "{}:{}".format(*done.node.client_address)
    if as_json:
        print_json(
            {
                "gone": done.gone,
                "node": done.node.id,
                "az": done.node.az,
                "address": None if done.node.journal_only else address,
                "seconds": round(done.seconds, 3),
                "then": then,
            }
        )
    else:
        click.echo(f"{done.node.id} ({address}) has replaced {done.gone} in {done.seconds:.1f} s")
        print_last_steps(then)


for command in (plan, run_node, ready, sync):
    node.add_command(command)
