"""Deletes a new cluster when the command that makes it fails, unless clients have already written to it.

Shards serve as soon as they have a primary, which can be long before the command ends.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from azimuth.cluster.control.local.cluster_directory import RESTORING_NAME
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.system.markers import FORMED, is_marked
from azimuth.cluster.types import NodeId

STATUS_TIMEOUT_S: Final = 2.0


@contextmanager
def removed_on_error(
    launcher: Launcher, *, made_directory: bool, has_writes: Callable[[], bool] | None = None
) -> Iterator[None]:
    """Stop and delete a newly created cluster if the `with` block fails or is interrupted.

    A cluster that a client may have written to is stopped but not deleted. The optional callback `has_writes`
    decides whether that is the case; by default the nodes are asked. `made_directory` says whether the caller
    created the cluster's directory, which is removed only then.
    """
    try:
        yield
    except BaseException as error:
        with uninterrupted():
            if kept := remove_unless_written(launcher, has_writes):
                error.add_note(kept)
            elif not made_directory:
                launcher.directory.mkdir(mode=0o700, exist_ok=True)
        raise


def remove_unless_written(launcher: Launcher, has_writes: Callable[[], bool] | None = None) -> str:
    """Stop a new cluster, and delete it unless a client may have written to it. Returns a message if it is
    kept, and otherwise "". `has_writes` is as for `removed_on_error`."""
    try:
        keep = has_writes() if has_writes else freeze_and_find_writes(launcher)
    finally:
        launcher.kill(launcher.node_ids())
    if not keep:
        launcher.wipe()
        return ""
    restored = " Restored data may be incomplete." if launcher.half_restored else ""
    (launcher.directory / RESTORING_NAME).unlink(missing_ok=True)
    return (
        f"The new cluster in {launcher.directory} is stopped but not deleted, because a client may have "
        f"written to it.{restored} `azimuth up` starts it, and `azimuth down --wipe` deletes it."
    )


def freeze_and_find_writes(launcher: Launcher) -> bool:
    """Cut all links between the zones of a new cluster, then return whether a client write may have
    committed.

    The links are cut so that no write can commit after the check. They stay cut, so the caller must kill the
    nodes afterwards. Data that were restored from a snapshot before the nodes started do not count as a
    write.

    A node that has exited or does not answer may be the only one that knows of a commit. Its shard therefore
    counts as written, unless the shard has never had a leader.
    """
    if not launcher.exists():
        return False
    answers = _isolate_and_read_statuses(launcher)
    return any(one.commit_offset > _restored_offset(one) for one in answers.values()) or any(
        any(node.id not in answers for node in shard.nodes)
        and any(is_marked(launcher.node_directory(node.id), FORMED) for node in shard.nodes)
        for shard in launcher.topology.shards
    )


def _restored_offset(status: NodeStatus) -> int:
    """Return the offset of the snapshot that a node was started with, or 0 if it has none or a later one."""
    return (status.snapshot_offset or 0) if (status.snapshot_index or 0) <= 1 else 0


def _isolate_and_read_statuses(launcher: Launcher) -> dict[NodeId, NodeStatus]:
    """Cut each running node off from the other zones, and return the status of those that confirmed it."""
    running = sorted(launcher.running())
    if not running:
        return {}
    isolated = []
    with launcher.admin() as admin:
        for node in sorted(admin.statuses(running, STATUS_TIMEOUT_S)):
            with suppress(AzimuthError):
                admin.isolate(node, launcher.topology.azs)
                isolated.append(node)
        return admin.statuses(isolated, STATUS_TIMEOUT_S)
