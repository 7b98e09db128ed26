"""Makes a command act on the topology that the nodes report, although cluster.toml may be outdated."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from azimuth.cluster.errors import AzimuthError, ConfigError, LaunchError
from azimuth.cluster.operations.address_claims import read_reserved_nodes
from azimuth.cluster.operations.admin import Admin, ask
from azimuth.cluster.operations.layout import LayoutReplies, current_topology
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.types import NodeId

_COPY_AGAIN: Final = "copy cluster.toml from a running node's host, and run `azimuth node sync`"


@contextmanager
def using_real_topology(
    platform: Platform, command: str, warn: Callable[[str], None], *, is_read_only: bool = False
) -> Iterator[None]:
    """Use the nodes' shards, members and addresses while the command with the full name `command` runs.

    Raises ConfigError if another cluster has the addresses; a read-only command only gets a warning. Raises
    UnsupportedRelease if nodes that are too old have them, and AzimuthError after the command if it has
    missed some nodes.
    """

    def refuse_or_warn(problem: str) -> None:
        if not is_read_only:
            raise ConfigError(problem)
        warn(problem)

    path, with_files = f"{platform.directory}/cluster.toml", platform.nodes_with_files()
    # An interrupted command resumes from what it has written to cluster.toml.
    begun = platform.load_notes()
    unfinished = {shard for words in begun if words.startswith(command) for shard in begun[words]}
    with platform.admin(allow_expired_certificate=True) as admin:
        replies = _request_layouts(platform, admin)
        if admin.foreign_replies and not with_files:  # they may be from our own nodes, if those are too old
            admin.statuses(platform.node_ids())
        topology = current_topology(admin, platform.topology, replies=replies)
        removed = {it.id for it in platform.topology.shards} - {it.id for it in topology.shards}
        unfinished &= {it.id for it in platform.topology.shards}
        if command == "shard remove":  # it is also unfinished while a removed shard has files here
            unfinished |= removed & {node.shard for node in platform.topology.nodes if node.id in with_files}
        else:
            unfinished -= removed
        if command.startswith("shard "):  # it changes no members, so other members mean an outdated file
            changed = {*platform.node_ids()} ^ {it.id for it in topology.nodes}
            unfinished -= {*map(shard_of, changed)} - removed
        if unfinished:
            with suppress(ConfigError):  # newer nodes may have the ports that the file gives to former ones
                topology = current_topology(admin, platform.topology, unfinished, replies)
    # A directory with the nodes' data needs no answer: its cluster may just be stopped.
    is_unverified = not replies and not with_files
    for node in topology.nodes:
        other = admin.foreign_replies.get(f"{node.host}:{node.peer_port}")
        if other is not None and is_unverified:
            refuse_or_warn(
                f"{other.node} of cluster {other.cluster_id} has the address that "
                f"{path} gives to {node.id} of cluster {topology.cluster_id}: {_COPY_AGAIN}"
            )
            break
    if topology != platform.topology and command != "node sync":
        warn(
            f"{path} is older than the cluster, so the nodes' list of shards and members is "
            "used; `azimuth node sync` updates the file"
        )
    with platform.using_topology(topology):
        try:
            yield
        except AzimuthError as error:
            if is_unverified and "answer" in str(error):
                error.add_note(f"If the nodes run at other addresses, {_COPY_AGAIN}")
            raise
        if not replies and command != "status":  # `status` reports unknown shards in its verdict
            _check_no_node_was_missed(platform)


def refresh_topology(platform: Platform) -> None:
    """Reload cluster.toml, and inside `using_real_topology` also ask the nodes again. The last known topology
    stays in use if no node answers or their replies are inconsistent."""
    platform.reload()
    if platform.uses_reported_topology:
        with suppress(ConfigError), platform.admin(allow_expired_certificate=True) as admin:
            replies = _request_layouts(platform, admin)
            platform.update_topology(current_topology(admin, platform.topology, replies=replies))


def check_no_node_was_added(platform: Platform, handled: Collection[NodeId], az: str | None = None) -> None:
    """Raise LaunchError if the cluster, or its zone `az`, now has a node that is not in `handled`, or if
    `shard add` has reserved such a node.

    A command that acts on all those nodes calls this before it reports success, because the directory's lock
    does not exclude the commands of other directories.
    """
    with platform.admin() as admin:
        reserved = read_reserved_nodes(admin, platform.topology)
    for node in reserved:
        if node.id not in handled and az in (None, node.az):
            raise LaunchError(
                f"shard {node.shard} is still being added, and this command has left out its nodes: repeat "
                f"it after `azimuth shard add --id {node.shard}` or `azimuth shard remove {node.shard}`"
            )
    refresh_topology(platform)
    nodes = platform.node_ids() if az is None else platform.nodes_of_az(az)
    if added := ", ".join(node for node in nodes if node not in handled):
        raise LaunchError(f"another command has added {added} to {az or 'the cluster'}: repeat this command")


def sync_topology(platform: Platform, sync_options: Callable[[], bool] = lambda: False) -> bool:
    """Write the nodes' topology to cluster.toml, and return whether the file has changed.

    The caller must be inside `using_real_topology`. `sync_options` is called first, under the lock, and
    returns whether it has changed the file. Raises ConfigError if no node answers.
    """
    with platform.admin() as admin:
        if not ask(platform.topology, admin, platform.node_ids()):
            raise ConfigError(f"no node of the cluster in {platform.directory} answers")
    refresh_topology(platform)  # the nodes may have started since the first layout request
    with platform.locked():
        has_changed = sync_options()
        if is_outdated := platform.topology != platform.saved_topology:
            platform.change_shards(platform.topology.shards)
    return has_changed or is_outdated


def _request_layouts(platform: Platform, admin: Admin) -> LayoutReplies:
    """Request the layout from all nodes but the paused ones, which would only delay the command."""
    return admin.layouts(sorted({*platform.node_ids()} - platform.paused()))


def _check_no_node_was_missed(platform: Platform) -> None:
    """Raise AzimuthError if the cluster now reports nodes that the finished command did not know."""
    platform.reload()
    known = platform.node_ids()
    refresh_topology(platform)
    if missed := sorted({*platform.node_ids()} - {*known}):
        raise AzimuthError(
            f"the result is incomplete: it leaves out {', '.join(missed)}, because cluster.toml is "
            "outdated and no node answered at first. Run `azimuth node sync`, then check the result or "
            "repeat the command"
        )
