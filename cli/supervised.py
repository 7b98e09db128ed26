"""Makes the commands that contact nodes work when a supervisor, such as systemd, runs the nodes.

Such commands (`Support.WORKS` in policies.py) use the cluster's current shards and members, even if
cluster.toml is older.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import Any

import click

from azimuth.cluster.control.layout import current_topology
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.layout_refresh import refresh_layout
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.runtime.security.tls import caller


def with_current_layout(name: str, callback: Any) -> Any:
    """Wrap the callback of the command `name`, so that it uses the cluster's current layout."""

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
