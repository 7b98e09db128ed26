"""The console's faults, as in `azimuth az` and `azimuth node`: kill, pause, isolate, and their reversals.

Faults bypass the cluster's job queue, because a real zone can fail at any time.
"""

from collections.abc import Callable, Sequence
from typing import Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.rejoin import resume, start
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.types import NodeId


def strike(launcher: Launcher, what: str, az: str | None, node: str | None) -> str:
    """Inject or undo a fault in the zone `az` or on `node`, and return a one-line summary. `what` is kill,
    start, pause or resume; for a zone it may also be isolate or heal. Raises AzimuthError."""
    if what in LINKS and az is not None:
        changed = launcher.isolate(az, cut=LINKS[what])
        return f"{az}: {'isolated' if LINKS[what] else 'healed'}" + ("" if changed else " already")
    if what not in NODES or (az is None) == (node is None):
        raise ConfigError(f"cannot {what[:20]!r} that")
    nodes = launcher.nodes_of_az(az) if az is not None else [launcher.node(str(node)).id]
    done = NODES[what](launcher, nodes)
    return f"{az or node}: {what} {', '.join(done)}" if done else f"{az or node}: nothing to {what}"


def kill(launcher: Launcher, nodes: Sequence[NodeId]) -> list[NodeId]:
    killed = launcher.kill(nodes)
    launcher.check_unsupervised(nodes)
    return killed


def pause(launcher: Launcher, nodes: Sequence[NodeId]) -> list[NodeId]:
    paused = launcher.pause(nodes)
    launcher.check_unsupervised(nodes)
    return paused


LINKS: Final = {"isolate": True, "heal": False}
NODES: Final[dict[str, Callable[[Launcher, Sequence[NodeId]], list[NodeId]]]] = {
    "kill": kill,
    "start": start,
    "pause": pause,
    "resume": resume,
}
