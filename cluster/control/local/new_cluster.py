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
            try:
                keep = has_writes() if has_writes else freeze_and_find_writes(launcher)
            finally:
                launcher.kill(launcher.node_ids())
            if keep:
                restored = " Restored data may be incomplete." if launcher.half_restored else ""
                (launcher.directory / RESTORING_NAME).unlink(missing_ok=True)
                error.add_note(
                    f"The new cluster in {launcher.directory} is stopped but not deleted, because a client "
                    f"may have written to it.{restored} `azimuth up` starts it, and `azimuth down --wipe` "
                    "deletes it."
                )
            else:
                launcher.wipe()
                if not made_directory:
                    launcher.directory.mkdir(mode=0o700, exist_ok=True)
        raise


def freeze_and_find_writes(launcher: Launcher) -> bool:
    """Cut all links between the zones of a new cluster, then return whether any client write has committed.

    The links are cut so that no write can commit after the check. They stay cut, so the caller must kill the
    nodes afterwards. Data that were restored from a snapshot before the nodes started do not count as a
    write.
    """
    running = sorted(launcher.running())
    if not running:
        return False
    with launcher.admin() as admin:
        answering = sorted(admin.statuses(running, STATUS_TIMEOUT_S))
        for node in answering:
            with suppress(AzimuthError):
                admin.isolate(node, launcher.topology.azs)
        answers = admin.statuses(answering, STATUS_TIMEOUT_S).values()
    return any(
        one.commit_offset > (one.counters["snapshot_offset"] if one.counters["snapshot_index"] <= 1 else 0)
        for one in answers
    )
