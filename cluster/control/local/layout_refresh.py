"""Makes a command or a job of the service act on the real cluster, although cluster.toml may be outdated.

1. The shards, members and addresses that the nodes report replace those in the file.
2. A command that uses the master key is refused if the nodes have another one. Their key provider is not
   used silently, because it may name a file or a program on this machine.
3. A node refuses requests that are meant for another node or cluster (admin_client.py).
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from shlex import quote
from typing import Final

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.layout import LayoutReplies, current_key_provider, current_topology
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.unfinished import ROTATION
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.runtime.security.tls import caller

_COPY_AGAIN: Final = "copy cluster.toml from a running node's host, and run `azimuth node sync`"


@contextmanager
def using_real_cluster(
    command: str, directory: Path, warn: Callable[[str], None], *, is_read_only: bool, uses_master_key: bool
) -> Iterator[None]:
    """Apply this module's rules to `directory` while the command with the full name `command` runs.

    A command that keeps running calls `refresh_layout` before each poll, to follow later changes. Raises
    ConfigError to refuse the command; a read-only command only gets a warning. Raises AzimuthError after the
    command if it has missed some nodes or a change of the master key.
    """
    launcher = Launcher(directory)
    if not launcher.exists() or launcher.config.durability == "async" or not _has_certificate(launcher):
        yield
        return

    def refuse_or_warn(problem: str) -> None:
        if not is_read_only:
            raise ConfigError(problem)
        warn(problem)

    # An interrupted command resumes from what it has written to cluster.toml.
    begun = launcher.state().begun
    unfinished = {shard for words in begun if words.startswith(command) for shard in begun[words]}
    with launcher.admin(allow_expired_certificate=True) as admin:
        replies = _request_layouts(launcher, admin)
        topology = current_topology(admin, launcher.topology, unfinished, replies)
        # A removed shard whose files are still here has an unfinished removal too.
        here = {node.shard for node in launcher.topology.nodes if launcher.node_directory(node.id).is_dir()}
        if command.startswith("shard") and (removed := here - {shard.id for shard in topology.shards}):
            topology = current_topology(admin, launcher.topology, unfinished | removed, replies)
    # A directory with the nodes' data needs no answer: its cluster may just be stopped.
    is_unverified = not replies and not (launcher.directory / "nodes").is_dir()
    for node in topology.nodes:
        other = admin.foreign_replies.get(f"{node.host}:{node.peer_port}")
        if other is not None and (is_unverified or not other.node):  # before 0.7.0, nodes refuse no request
            refuse_or_warn(
                f"{other.node or 'a node'} of cluster {other.cluster_id} has the address that "
                f"{launcher.config_path} gives to {node.id} of cluster {topology.cluster_id}: {_COPY_AGAIN}"
            )
            break
    if topology != launcher.topology and command != "node sync":
        warn(
            f"{launcher.config_path} is older than the cluster, so the nodes' list of shards and members is "
            "used; `azimuth node sync` updates the file"
        )
    with launcher.using_topology(topology):
        if uses_master_key and (problem := _describe_other_key(launcher)):
            refuse_or_warn(problem)
        try:
            yield
        except AzimuthError as error:
            if is_unverified and "answer" in str(error):
                error.add_note(f"If the nodes run at other addresses, {_COPY_AGAIN}")
            raise
        if not replies and command != "status":  # `status` reports unknown shards in its verdict
            _check_no_node_was_missed(directory)
        if uses_master_key and not is_read_only and (problem := _describe_other_key(Launcher(directory))):
            raise AzimuthError(
                f"the master key changed while the command ran, so check its result or repeat it: {problem}"
            )


def refresh_layout(directory: Path) -> Launcher:
    """Return a new `Launcher` for `directory` with the cluster's current shards and members.

    It reloads cluster.toml. Inside `ClusterDirectory.using_topology`, where that file may be outdated, it
    also asks the nodes. The last known layout stays in use if no node answers or their replies are
    inconsistent.
    """
    launcher = Launcher(directory)
    if launcher.uses_reported_topology:
        with suppress(ConfigError), launcher.admin(allow_expired_certificate=True) as admin:
            replies = _request_layouts(launcher, admin)
            launcher.update_topology(current_topology(admin, launcher.topology, replies=replies))
    return launcher


def _request_layouts(launcher: Launcher, admin: AdminClient) -> LayoutReplies:
    """Request the layout from all nodes but the paused ones, which would only delay the command."""
    return admin.layouts(sorted({*launcher.node_ids()} - launcher.paused()))


def read_key_provider(launcher: Launcher) -> str:
    """Return the key provider that cluster.toml should name: that of the nodes, unless an unfinished rotation
    in this directory is replacing it."""
    configured = launcher.config.encryption
    with launcher.admin(allow_expired_certificate=True) as admin:
        used = current_key_provider(admin, launcher.topology, configured)
    return configured if used in launcher.state().begun.get(ROTATION, ()) else used


def _describe_other_key(launcher: Launcher) -> str:
    """Return an error message if cluster.toml names another master key than the cluster's, or else ""."""
    configured, used = launcher.config.encryption, read_key_provider(launcher)
    if used == configured:
        return ""
    rotation = f". If the file is right, run `azimuth keys rotate --to {quote(configured)}`"
    return (
        f"the nodes are encrypted with {used}, but {launcher.config_path} names {configured or 'no key'}: "
        f"`azimuth node sync` updates the file{rotation if configured else ''}"
    )


def _check_no_node_was_missed(directory: Path) -> None:
    """Raise AzimuthError if the cluster now reports nodes that the finished command did not know."""
    known = Launcher(directory).node_ids()
    if missed := sorted({*refresh_layout(directory).node_ids()} - {*known}):
        raise AzimuthError(
            f"the result is incomplete: it leaves out {', '.join(missed)}, because cluster.toml is "
            "outdated and no node answered at first. Run `azimuth node sync`, then check the result or "
            "repeat the command"
        )


def _has_certificate(launcher: Launcher) -> bool:
    """Return whether a command could identify itself to the nodes. `azimuth certs` runs before it can."""
    identity = caller(launcher.config, launcher.directory)
    try:
        if identity is not None:
            identity.peer_caller()
    except ConfigError:
        return False
    return True
