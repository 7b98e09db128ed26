"""Starts and resumes nodes, and applies the cluster's AZ isolation to them again.

A new process does not know which links are cut, and a paused one has missed changes.
"""

from collections.abc import Sequence

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.platform import await_serving
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.shard_members import has_left
from azimuth.cluster.types import NodeId


def start(launcher: Launcher, nodes: Sequence[NodeId], on_progress: Progress | None = None) -> list[NodeId]:
    """Start those of `nodes` that are not running, wait until they serve, and return them. Leaves out the
    nodes that are only listed or cancelled, and raises ConfigError if there are no others."""
    members = [node for node in nodes if not _is_cancelled(launcher, launcher.node(node))]
    if nodes and launcher.only_listed().issuperset(members):
        what = "is unfinished" if members else "was cancelled, and ids are not used again"
        raise ConfigError(
            f"the addition of {', '.join(nodes)} {what}: repeat the command that added it, or run that "
            "command with --undo"
        )
    launcher.check_releases(launcher.running())
    started = launcher.start(members, on_progress)
    if started:
        await_serving(launcher, started, on_progress)
    return started


def _is_cancelled(launcher: Launcher, node: NodeSpec) -> bool:
    """Return whether cluster.toml lists `node` as joining, although its shard has removed it."""
    if not node.joining:
        return False
    with launcher.admin() as admin:
        answers = admin.statuses([it.id for it in launcher.topology.shard(node.shard).nodes])
    return has_left(launcher.topology, node, answers)


def resume(launcher: Launcher, nodes: Sequence[NodeId]) -> list[NodeId]:
    """Resume the paused ones among `nodes` and return them. Also send the nodes the current list of isolated
    zones, which may have changed during the pause."""
    resumed = launcher.resume(nodes)
    if resumed and launcher.config.durability != "async":
        launcher.apply_isolation()
    return resumed
