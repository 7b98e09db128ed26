"""Makes a command or a job of the service act on the real cluster, although cluster.toml may be outdated.

1. The shards, members and addresses that the nodes report replace those in the file.
2. A command that uses the master key is refused if the nodes have another one. Their key provider is not
   used silently, because it may name a file or a program on this machine.
3. A node refuses requests that are meant for another node or cluster (admin_client.py).
4. A command that changes the cluster is refused if any node is too old, even one that it would not contact.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from shlex import quote

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.operations.topology_refresh import refresh_topology, using_real_topology
from azimuth.cluster.operations.unfinished import ROTATION
from azimuth.cluster.system.security.master_keys import (
    FileProvider,
    KeyUnavailable,
    is_command,
    key_file,
    provider_of,
)
from azimuth.cluster.system.security.tls import caller
from azimuth.cluster.types import NodeId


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

    with using_real_topology(launcher, command, warn, is_read_only=is_read_only):
        if not is_read_only:
            launcher.check_releases(launcher.node_ids())
        if uses_master_key and (problem := _describe_other_key(launcher)):
            if not is_read_only:
                raise ConfigError(problem)
            warn(problem)
        known = launcher.node_ids()
        yield
        if not uses_master_key or is_read_only:
            return
        # The nodes that the command has added got their key from cluster.toml, so they cannot confirm it.
        after = Launcher(directory)
        if problem := _describe_other_key(after, ignored={*after.node_ids()} - {*known}):
            raise AzimuthError(
                f"the master key changed while the command ran, so check its result or repeat it: {problem}"
            )


def refresh_layout(directory: Path) -> Launcher:
    """Return a new `Launcher` for `directory` with the cluster's current shards and members."""
    launcher = Launcher(directory)
    refresh_topology(launcher)
    return launcher


def read_key_provider(launcher: Launcher, ignored: Collection[NodeId] = ()) -> str:
    """Return the key provider that cluster.toml should name: that of the nodes, unless an unfinished rotation
    in this directory is replacing it. The `ignored` nodes are not asked."""
    configured = launcher.config.encryption
    with launcher.admin(allow_expired_certificate=True) as admin:
        used = current_key_provider(admin, launcher.topology, configured, ignored)
    return configured if used in launcher.state().begun.get(ROTATION, ()) else used


def _describe_other_key(launcher: Launcher, ignored: Collection[NodeId] = ()) -> str:
    """Return an error message if cluster.toml names another master key than the cluster's, or else "". The
    provider of the `ignored` nodes does not count."""
    configured, used = launcher.config.encryption, read_key_provider(launcher, ignored)
    if used == configured:
        return _describe_outdated_key_file(launcher)
    rotation = f". If the file is right, run `azimuth keys rotate --to {quote(configured)}`"
    return (
        f"the nodes are encrypted with {used}, but {launcher.config_path} names {configured or 'no key'}: "
        f"`azimuth node sync` updates the file{rotation if configured else ''}"
    )


def _describe_outdated_key_file(launcher: Launcher) -> str:
    """Return an error message if the key file on this machine lacks the newest master key on a node's host,
    or else "". Such a copy would encrypt with a retired key, and rotating it would drop the newest one."""
    configured = launcher.config.encryption
    if (path := key_file(configured)) is None:
        return ""
    with launcher.admin(allow_expired_certificate=True) as admin:
        replies = admin.keys(sorted(admin.statuses(launcher.node_ids()))).values()
    used = {it.master_key for it in replies if it.provider == configured and not it.trouble} - {""}
    with suppress(KeyUnavailable):  # the command reports a missing file if it needs the key
        if missing := [name for name in sorted(used) if not FileProvider(path).has_key(name)]:
            return (
                f"the nodes use the master key {missing[0]}, which the key file {path} on this machine "
                "lacks: add it from the file on their hosts"
            )
    return ""


def _has_certificate(launcher: Launcher) -> bool:
    """Return whether a command could identify itself to the nodes. `azimuth certs` runs before it can."""
    identity = caller(launcher.config, launcher.directory)
    try:
        if identity is not None:
            identity.peer_caller()
    except ConfigError:
        return False
    return True


def current_key_provider(
    admin: AdminClient, topology: Topology, configured: str, ignored: Collection[NodeId] = ()
) -> str:
    """Return the key provider of most encrypted nodes; the others were down during a rotation.

    Returns `configured` if that is only another name for their master key, or if no encrypted node answers.
    The `ignored` nodes are not asked.
    """
    asked = [node.id for node in topology.nodes if node.id not in ignored]
    running = sorted(admin.statuses(asked))  # `keys` has a long timeout
    replies = [reply for reply in admin.keys(running).values() if reply.provider]
    # A node uses another key command than the stored one only if the stored one fails.
    counts = Counter(it.opened_by if is_command(it.opened_by) else it.provider for it in replies)
    used = max(counts, key=lambda provider: (counts[provider], provider == configured), default=configured)
    if configured not in ("", used):
        with suppress(KeyUnavailable):
            master_keys = {it.master_key for it in replies if it.provider == used and it.master_key}
            if provider_of(configured).current_master_key() in master_keys:
                return configured
    return used
