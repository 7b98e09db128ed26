"""`azimuth node replace`: replaces a node with a new one at a new address, while the shard serves.

The steps are in change_members.py. Repeating an interrupted command, in any directory, resumes it.

A new node that can never start would block the shard's changes forever. So until it votes, the replacement
can be cancelled with `--undo`, which restores the old membership.

With `--host`, the operator starts the new node on that host under a supervisor, and the command waits for it.
Supervised nodes are never stopped or deleted from here.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace

from azimuth.cluster.az.replicas import Goal
from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.change_members import (
    begin_change,
    cancel_change,
    check_newcomers,
    finish_change,
    newcomer,
    read_members,
)
from azimuth.cluster.operations.placement import Host, parse_host
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.shard_members import ShardMembers
from azimuth.cluster.operations.topology_refresh import refresh_topology
from azimuth.cluster.shard.routing.member_change import Change
from azimuth.cluster.types import Az, NodeId

COMMAND = "node replace"  # as recorded in state.json while it is unfinished


@dataclass(frozen=True, slots=True)
class Replaced:
    gone: NodeId
    node: NodeSpec  # the replacement
    seconds: float
    supervised: bool = False  # a supervisor runs the new node


def replace_node(
    platform: Platform,
    node_id: str,
    on_progress: Progress,
    host: str | None = None,
    on_added: Callable[[NodeSpec], None] = lambda node: None,
) -> Replaced:
    """Replace the node `node_id` with a new node, and wait until the old node has been removed.

    By default the new node is started on this machine. If `host` is given, the caller must have the node
    started on that host; the callback `on_added` receives the node's spec for that purpose. Raises
    ConfigError or LaunchError.
    """
    begin = platform.clock.monotonic()
    with platform.locked(on_progress):
        gone, members, change = _plan(platform, node_id, host)
        (comes,) = change.comes
        supervised = (
            host is not None
            or comes.host != gone.host
            or any(map(platform.is_supervised, (comes.id, gone.id)))
        )
        platform.note_begun(COMMAND, {gone.shard: 0})
        started = list[NodeId]()
        if comes.joining:
            change, started = begin_change(
                platform, members, change, on_progress, on_added if supervised else None
            )
            (comes,) = change.comes
    finish_change(platform, gone.shard, change, on_progress, started)
    platform.note_begun(COMMAND, {})
    return Replaced(gone.id, replace(comes, joining=False), platform.clock.monotonic() - begin, supervised)


def plan_replacement(platform: Platform, node_id: str, host: str | None) -> tuple[NodeSpec, NodeSpec]:
    """Return the node to remove and the node to add, without changing anything. Raises ConfigError if the
    replacement could not succeed now."""
    gone, _, change = _plan(platform, node_id, host)
    return gone, change.comes[0]


def _plan(platform: Platform, node_id: str, host: str | None) -> tuple[NodeSpec, ShardMembers, Change]:
    """Return the node `node_id`, the members of its shard, and the request that replaces the node."""
    if platform.config.durability == "async":
        raise ConfigError("nodes of an asynchronous cluster cannot be replaced")
    gone = old_node(platform, node_id)
    wanted = None if host is None else _host_in(gone.az, host)
    lacks_host = wanted is None and gone in platform.topology.nodes and bool(platform.supervised([gone.id]))
    host_advice = f"a supervisor runs {gone.id}: give --host, the address at which you start the new node"
    try:
        members = read_members(platform, gone.shard)
    except ConfigError as error:
        raise ConfigError(f"{error}; {host_advice}" if lacks_host else str(error)) from None
    if members.was_removed(gone.id):
        return (
            gone,
            members,
            Change([_successor(platform, members, gone)], [gone.id], members.membership.voters),
        )
    if gone.id not in members.membership.voters:
        raise ConfigError(f"{gone.id} is still joining its shard")
    if goal := members.goal_to_resume(lambda goal: goal.replaced == gone.id):
        (comes,) = goal.comes
        if wanted is not None and wanted.name != comes.host:
            raise ConfigError(
                f"{comes.id} is to join on {comes.host}: finish that first, or give it up with --undo"
            )
    elif lacks_host:
        raise ConfigError(host_advice)
    else:
        comes = newcomer(
            platform.hosts, members.cluster_nodes, gone, members.numbers_used, wanted or Host(gone.host)
        )
        check_newcomers(platform, members, [comes], [gone])
    return (
        gone,
        members,
        members.request([comes], [gone], allow_unsafe=platform.config.allow_unsafe_placement),
    )


def old_node(platform: Platform, node_id: str) -> NodeSpec:
    """Return the node to replace. If its replacement was interrupted after the commit, only cluster.toml
    still lists the node. Raises ConfigError if it is unknown."""
    saved = platform.saved_topology.find(NodeId(node_id))
    has_left = node_id not in platform.node_ids()
    if saved is not None and has_left and any(shard.id == saved.shard for shard in platform.topology.shards):
        return saved
    if has_left:  # after an unfinished replacement, the command has kept that shard as cluster.toml has it
        refresh_topology(platform)
    return platform.node(node_id)


def _successor(platform: Platform, members: ShardMembers, gone: NodeSpec) -> NodeSpec:
    """Return the voter that has replaced the removed node `gone`, which cluster.toml still lists. Raises
    ConfigError if there is none."""
    saved = {node.id for node in platform.saved_topology.nodes if not node.joining}
    for node in members.voters:
        if node.id not in saved and Goal((node,), (gone,)).replaced is not None:
            return node
    raise ConfigError(f"{gone.id} has left its shard already: `azimuth node sync` updates cluster.toml")


def _host_in(az: Az, text: str) -> Host:
    """Parse the value of `--host` for a node in the zone `az`. It may have the form `AZ=HOST`, as in other
    commands. Raises ConfigError if it names another zone."""
    named, equals, rest = text.partition("=")
    if not equals or "," in named:
        return parse_host(text)
    if named.strip() != az:
        raise ConfigError(f"the new node stays in zone {az}, so give a host there, not in {named}")
    return parse_host(rest)


def undo_replacement(platform: Platform, node_id: str, on_progress: Progress) -> NodeSpec:
    """Cancel the replacement of `node_id`, delete the joining node and return it. Raises ConfigError or
    LaunchError."""
    with platform.locked(on_progress):
        stays = old_node(platform, node_id)
        members = read_members(platform, stays.shard)
        if members.was_removed(stays.id):
            successor = _successor(platform, members, stays)
            raise ConfigError(f"{successor.id} has replaced it already: run the command again without --undo")
        cancelled = cancel_change(platform, members, lambda goal: goal.replaced == stays.id, on_progress)
        if not cancelled:
            raise ConfigError(f"{stays.id} is not being replaced: there is nothing to undo")
        platform.note_begun(COMMAND, {})
    return cancelled[0]
