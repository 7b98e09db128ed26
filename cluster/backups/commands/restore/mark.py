"""Marks the data of a running cluster as incomplete from before a restore's first write until it is verified.

The mark is the one of migration/completeness.py. It is in each shard's log, so it outlasts a killed
command and a failover, and status, snapshots and the archive all show it.

1. Every shard has the mark before any shard gets data.
2. Each restore has its own id, and removes only the mark with that id. A snapshot compares the ids to detect
   a restore that ran while it was taken (create.py).
3. A restore is refused while another runs from the same directory, because it would replace that one's mark.
4. An asynchronous cluster has neither a log nor backups, and gets no mark.
"""

import fcntl
import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.migration.commands.report import MARK_REMOVAL, incomplete_reason
from azimuth.cluster.migration.commands.target import open_target
from azimuth.cluster.migration.completeness import UNFINISHED_RESTORE, restored_record
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.system.directory import locked_directory

_STAYS: Final = f"Snapshots and the archive are marked as incomplete until {MARK_REMOVAL}."


@contextmanager
def as_only_restore(launcher: Launcher) -> Iterator[None]:
    """Keep other restores from the launcher's directory out. Raises AzimuthError if one is running."""
    with ExitStack() as stack:
        try:
            stack.enter_context(locked_directory(launcher.directory, fcntl.LOCK_NB))
        except BlockingIOError:
            raise AzimuthError(
                f"another restore or import is filling the cluster in {launcher.directory}, so this one has "
                "changed nothing: wait until it has ended"
            ) from None
        except OSError:  # NFS, for example, cannot lock directories
            pass
        yield


class RestoreMark:
    """The mark of incomplete data that one restore puts on a cluster."""

    def __init__(self, launcher: Launcher, final_reason: str) -> None:
        """Prepare the mark. `final_reason` is why the data stay incomplete after the restore, or ""."""
        self._launcher = launcher
        self._id = f"restore-{secrets.token_hex(8)}"
        self._final_reason = final_reason
        self._reason = ""  # of the mark that the shards may have
        self._previous_reason = ""

    @property
    def encoded(self) -> str:
        """The mark for the manifest of a data file. A shard that loads a file takes its mark from there."""
        return restored_record(self._id, self._reason).encode().hex() if self._reason else ""

    @contextmanager
    def while_restoring(self, may_have_left_data: Callable[[], bool]) -> Iterator[None]:
        """Keep the cluster marked during the `with` block.

        If the block fails, the mark stays if `may_have_left_data()` returns True. Otherwise the cluster gets
        back the mark that it had before, if any.
        """
        try:
            self._set()
            yield
        except BaseException as why:
            if self._reason and (may_have_left_data() or not self._try_undo()):
                why.add_note(_STAYS)
            raise
        try:
            self._replace(self._final_reason)
        except BaseException as why:
            why.add_note(f"All data are restored and verified, so do not repeat the restore. {_STAYS}")
            raise

    @contextmanager
    def until_success(self) -> Iterator[None]:
        """Mark a new cluster until the `with` block succeeds."""
        self._set()
        yield
        self._replace(self._final_reason)

    @contextmanager
    def after_failure(self) -> Iterator[None]:
        """Try to mark a new cluster if the `with` block fails. Such a cluster is kept if a client has
        written to it."""
        try:
            yield
        except BaseException:
            with suppress(AzimuthError), uninterrupted():
                self._set()
            raise

    def _set(self) -> None:
        """Mark every shard. Raises AzimuthError unless all confirm that."""
        if self._launcher.config.durability == "async":
            return
        with open_target(self._launcher) as target:
            statuses = target.statuses().values()
        reasons = (incomplete_reason(status.replication) for status in statuses if status.confirmed)
        self._previous_reason = next(filter(None, reasons), "")
        self._reason = UNFINISHED_RESTORE
        self._commit(self._reason)

    def _try_undo(self) -> bool:
        """Put back the mark from before the restore, and return whether all shards have confirmed that."""
        try:
            with uninterrupted():
                self._replace(self._previous_reason)
        except AzimuthError:
            return False
        return True

    def _replace(self, reason: str) -> None:
        """Replace this restore's mark with one for `reason`, or remove it if `reason` is empty."""
        if self._reason not in ("", reason):
            self._commit(reason)

    def _commit(self, reason: str) -> None:
        """Have every shard commit `reason`. Raises AzimuthError unless all confirm that."""
        action = "mark_incomplete" if reason else "accept_incomplete"
        request = admin_pb2.ReplicationRequest(action=action, id=self._id, reason=reason)
        with open_target(self._launcher) as target:
            for shard in self._launcher.topology.shards:
                target.change(shard.id, request)
