"""What each command does when a supervisor, such as systemd, runs the nodes.

Every command must be listed in `SUPPORT`; a test fails otherwise, and a nightly test runs the commands
against supervised nodes. Commands that contact the nodes are wrapped here, so that they use the cluster's
current shards and members even if cluster.toml is older.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from functools import wraps
from pathlib import Path
from typing import Any, Final

import click

from azimuth.cli.audit import leaves
from azimuth.cluster.control.layout import current_topology
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.layout_refresh import refresh_layout
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.runtime.security.tls import caller


class Support(Enum):
    WORKS = "contacts the nodes, wherever they run"
    REFUSES = "would start, stop or signal a node, so it fails and says how to do that on the host"
    OFFLINE = "does not act on the cluster's running nodes"


_COMMANDS: Final = {
    Support.WORKS: """
        acl apply, acl create, acl delete, acl list, acl update, az drain, az heal, az isolate, az undrain,
        commands allow, commands deny, commands list,
        certs, check, cost, events, failover, iam key create, iam key delete, iam key list, keys enable,
        keys rotate, keys status, logs, metrics, network allow, network deny, network list, network reset,
        node replace, node sync, parameters list, parameters set, region prefer, replica add, replica remove,
        replication cancel, replication promote, replication start, replication status,
        shard accept-loss, shard add, shard remove, slots list, slots move, slots rebalance, snapshot create,
        snapshot import, snapshot restore, snapshot salvage,
        snapshot schedule, status, upgrade, user create, user delete,
        user list, user update""",
    Support.REFUSES: """
        az kill, az pause, az resume, az start, down, node kill, node pause, node resume, node start,
        region kill, region pause, region resume, region start, up""",
    Support.OFFLINE: """
        bench, chaos, compile, demo, example list, example run, node plan, node ready, node run,
        kubernetes finish, kubernetes prepare, kubernetes renew, kubernetes rollout,
        scenario check, scenario list, scenario run, scenario show, serve, sim determinism, sim run,
        sim shrink, sim sweep, snapshot copy, snapshot delete, snapshot describe, snapshot export,
        snapshot list, snapshot verify""",
}
SUPPORT: Final = {name.strip(): kind for kind, names in _COMMANDS.items() for name in names.split(",")}


def use_current_layout(name: str, command: click.Command) -> None:
    """Make the commands in the group `command` that contact nodes use the cluster's current layout."""
    for full_name, leaf in leaves(name, command):
        if SUPPORT.get(full_name) is Support.WORKS and leaf.callback is not None:
            leaf.callback = _with_current_layout(full_name, leaf.callback)


def _with_current_layout(name: str, callback: Any) -> Any:
    @wraps(callback)
    def call(*args: Any, **options: Any) -> Any:
        if options.get("config") is not None:  # `certs --config` is about that file, perhaps before any start
            return callback(*args, **options)
        with current_layout(name, options["directory"]):
            return callback(*args, **options)

    return call


@contextmanager
def current_layout(command: str, directory: Path) -> Iterator[None]:
    """Use the shards and members that the nodes report in place of those in the cluster.toml in `directory`,
    while the command with the full name `command` runs.

    A command that keeps running calls `refresh_layout` before each poll, to follow later changes.
    Raises AzimuthError after the command if no node answered at first and the command missed some nodes.

    Does nothing if this directory's own commands start the nodes, because its file is then the only one.
    """
    launcher = Launcher(directory)
    if not launcher.exists() or not _has_copies(launcher) or not _has_certificate(launcher):
        yield
        return
    # An interrupted command resumes from what it has written to cluster.toml.
    begun = launcher.state().begun
    unfinished = {shard for words in begun if words.startswith(command) for shard in begun[words]}
    with launcher.admin(allow_expired_certificate=True) as admin:
        replies = admin.layouts(launcher.node_ids())
        topology = current_topology(admin, launcher.topology, unfinished, replies)
    if topology != launcher.topology and command != "node sync":
        click.echo(
            f"azimuth: {launcher.config_path} is older than the cluster, so the nodes' list of shards and "
            "members is used; `azimuth node sync` updates the file",
            err=True,
        )
    with launcher.using_topology(topology):
        yield
        if not replies and command != "status":  # `status` reports unknown shards in its verdict
            _check_no_node_was_missed(directory)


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


def _has_copies(launcher: Launcher) -> bool:
    """Return whether the nodes run from other copies of cluster.toml, so that this one may be outdated."""
    nodes = launcher.topology.nodes
    if launcher.config.durability == "async" or launcher.running():
        return False
    return len({node.host for node in nodes}) > 1 or any(launcher.is_supervised(node.id) for node in nodes)
