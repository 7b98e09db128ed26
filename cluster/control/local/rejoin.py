"""Nodes that come back: what has to hold again before the cluster relies on them. A new process knows nothing
of links that are cut, and one that was stopped has missed what was cut or mended meanwhile.
"""

from collections.abc import Sequence

from azimuth.cluster.control.local.launcher import Launcher, Progress
from azimuth.cluster.types import NodeId


def await_serving(
    launcher: Launcher, nodes: Sequence[NodeId] | None = None, on_progress: Progress | None = None
) -> None:
    """Of nodes (default all) that were started. Raises as `Launcher.wait_serving`."""
    launcher.wait_serving(nodes, on_progress=on_progress)
    if launcher.state().isolated:
        launcher.apply_isolation()


def start(launcher: Launcher, nodes: Sequence[NodeId], on_progress: Progress | None = None) -> list[NodeId]:
    """Those that do not run, and return when they serve. Returns them."""
    started = launcher.start(nodes, on_progress)
    if started:
        await_serving(launcher, started, on_progress)
    return started


def resume(launcher: Launcher, nodes: Sequence[NodeId]) -> list[NodeId]:
    """Returns those that were paused."""
    resumed = launcher.resume(nodes)
    if resumed and launcher.config.durability != "async":
        launcher.apply_isolation()
    return resumed
