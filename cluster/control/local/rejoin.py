"""Starts and resumes nodes, and applies the cluster's AZ isolation to them again.

A new process does not know which links are cut, and a paused one has missed changes.
"""

from collections.abc import Sequence

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.operations.platform import await_serving
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.types import NodeId


def start(launcher: Launcher, nodes: Sequence[NodeId], on_progress: Progress | None = None) -> list[NodeId]:
    """Start those of `nodes` that are not running, wait until they serve, and return them."""
    started = launcher.start(nodes, on_progress)
    if started:
        await_serving(launcher, started, on_progress)
    return started


def resume(launcher: Launcher, nodes: Sequence[NodeId]) -> list[NodeId]:
    """Resume the paused ones among `nodes` and return them. Also send the nodes the current list of isolated
    zones, which may have changed during the pause."""
    resumed = launcher.resume(nodes)
    if resumed and launcher.config.durability != "async":
        launcher.apply_isolation()
    return resumed
