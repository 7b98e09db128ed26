"""Starts and resumes nodes, and applies the cluster's AZ isolation to them again.

A new process does not know which links are cut, and a paused one has missed changes.
"""

from collections.abc import Sequence

from azimuth.cluster.control.local.launcher import Launcher, Progress
from azimuth.cluster.types import NodeId


def await_serving(
    launcher: Launcher, nodes: Sequence[NodeId] | None = None, on_progress: Progress | None = None
) -> None:
    """Wait until the newly started `nodes` (default all) serve.

    Also reapplies any partition set up by `azimuth az isolate`, because a new process does not know about it.
    Raises LaunchError if a node exits, engines crash repeatedly, or the wait times out.
    """
    launcher.wait_serving(nodes, on_progress=on_progress)
    if launcher.state().isolated:
        launcher.apply_isolation()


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
