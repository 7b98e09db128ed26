"""Stops or deletes a cluster on this machine, for `azimuth down` and for the service.

A deletion stops all writes through the logs, completes the backups, verifies them, and only then deletes. If
a step fails, nothing is deleted and the cluster accepts writes again. After a killed deletion, `azimuth up`
resumes the writes. It needs the directory's lock, which a running deletion holds. A stopped cluster is
started for its deletion, because its logs may have writes that its archive lacks.

A stop keeps the logs, so it only completes the archive, and stops the nodes even if that fails.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from azimuth.cluster.archive.operations import (
    ArchiveIncomplete,
    complete_and_verify,
    complete_archive,
)
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.control.local.stopped_settings import config_with
from azimuth.cluster.control.local.up import UpOptions, down, up
from azimuth.cluster.errors import AzimuthError, ConfigError, UnsupportedRelease
from azimuth.cluster.node.setting_names import WRITE_STOP
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.layout import current_topology
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.settings import effective_values
from azimuth.cluster.operations.stop_writes import await_primaries, resume_writes, stop_writes
from azimuth.cluster.system.config import SnapshotSettings
from azimuth.cluster.types import NodeId

# Takes and verifies a final snapshot. It gets the time at which the writes were stopped, in Unix ms.
FinalSnapshot = Callable[[int], None]


class Ended(NamedTuple):
    """The result of stopping or deleting a cluster."""

    stopped: list[NodeId]
    archived_ms: int | None  # the time that restores all writes; 0 without an archive, None if it is unknown

    @property
    def warning(self) -> str:
        if self.archived_ms is not None:
            return ""
        return (
            "the log archive was not completed now, because of --force or because no node could be asked. It "
            "may lack the last writes, unless an earlier `azimuth down` has completed it"
        )


def stop_cluster(launcher: Launcher, on_progress: Progress) -> Ended:
    """Complete the log archive and stop all nodes. Raises ArchiveIncomplete after the nodes have stopped."""
    if launcher.config.durability == "async" or launcher.supervised():
        return Ended(down(launcher), 0)
    with launcher.locked(on_progress):
        archived_ms = None
        try:
            # Neither unusable certificates nor an old release may keep the nodes running.
            with (
                suppress(ConfigError, UnsupportedRelease),
                launcher.admin(allow_expired_certificate=True) as admin,
            ):
                if launcher.running():
                    archived_ms = complete_archive(admin, launcher.topology.shards, on_progress)
        except ArchiveIncomplete as error:
            down(launcher)
            raise ArchiveIncomplete(
                f"the nodes are stopped, but the log archive is incomplete ({error}). The missing writes are "
                "still in the nodes' logs, and are archived after `azimuth up`."
            ) from None
        stopped = down(launcher)
        if archived_ms is None and not _backup_settings(launcher).archive_days:
            archived_ms = 0
        return Ended(stopped, archived_ms)


def delete_cluster(
    launcher: Launcher, on_progress: Progress, final: FinalSnapshot | None = None, *, force: bool = False
) -> Ended:
    """Delete a cluster once its log archive and its `final` snapshot, if it has them, are verified to have
    every acknowledged write. With `force`, the archive stays as it is. Raises AzimuthError."""
    launcher.startable()
    with launcher.locked(on_progress):
        archives = launcher.config.durability != "async" and _backup_settings(launcher).archive_days > 0
        archived_ms = None if archives else 0
        is_running = bool(launcher.running() or launcher.unrecorded_nodes())
        must_start = archives and not (force or is_running) and _may_have_unarchived_writes(launcher)
        if must_start or (is_running and ((archives and not force) or final)):
            launcher.check_unsupervised(launcher.answering_elsewhere())
            try:
                if must_start:
                    on_progress("starting the nodes, to complete the log archive")
                    up(launcher, UpOptions(), on_progress)
                with launcher.admin(allow_expired_certificate=True) as admin:
                    archived_ms = _back_up(launcher, admin, on_progress, final)
            except (AzimuthError, OSError) as error:
                if must_start:
                    down(launcher)
                notes = "".join(f" {note}" for note in getattr(error, "__notes__", ()))
                raise AzimuthError(
                    f"nothing was deleted, because the last backup failed: {error}.{notes} To delete the "
                    "cluster without that backup, run `azimuth down --wipe --force`"
                ) from None
        elif final:  # an earlier attempt may have stopped the nodes
            if (stopped_ms := launcher.stored_settings().get(WRITE_STOP)) is None:
                raise ConfigError("nothing was deleted, because a final snapshot needs a running cluster")
            final(int(stopped_ms))
        return Ended(down(launcher, wipe=True), archived_ms)


def _may_have_unarchived_writes(launcher: Launcher) -> bool:
    """Return whether the logs of a stopped cluster may have acknowledged writes that its archive lacks."""
    exist = [launcher.node_directory(node).exists() for node in launcher.node_ids()]
    is_half_deleted = not all(exist) and WRITE_STOP in launcher.stored_settings()  # after its backup
    return any(exist) and not (is_half_deleted or launcher.half_restored)


def _back_up(launcher: Launcher, admin: Admin, on_progress: Progress, final: FinalSnapshot | None) -> int:
    """Stop the writes, and complete and verify the backups. Returns the last time of the archive, or 0."""
    shards = current_topology(admin, launcher.topology).shards
    statuses = admin.statuses([node.id for shard in shards for node in shard.nodes])
    if elsewhere := sorted(statuses.keys() - set(launcher.node_ids())):
        raise ConfigError(f"cluster.toml lacks {', '.join(elsewhere)}: run `azimuth node sync`")
    if down_shards := sorted({shard.id for shard in shards} - set(launcher.electable_shards(statuses))):
        raise ConfigError(f"too few nodes of shard {', '.join(down_shards)} answer: run `azimuth up`")
    await_primaries(admin, shards)
    verify = partial(_verify_archive, launcher, on_progress)
    try:
        on_progress("stopping the writes")
        stopped_ms = stop_writes(launcher, admin, shards, time.time_ns() // 1_000_000)
        archived_ms = complete_and_verify(admin, shards, verify, on_progress)
        if final:
            final(stopped_ms)
    except BaseException as error:
        with uninterrupted():
            try:
                resume_writes(launcher, admin)
            except AzimuthError:
                error.add_note("The cluster may refuse writes until you run `azimuth up`.")
        raise
    return archived_ms


def _backup_settings(launcher: Launcher) -> SnapshotSettings:
    return config_with(launcher.config, effective_values(launcher)).snapshots


def _verify_archive(launcher: Launcher, on_progress: Progress, time_ms: int) -> None:
    """Rehearse the restore of `time_ms`. Raises AzimuthError."""
    # These are slow to import.
    from azimuth.cluster.archive.commands.choose import choose_plan
    from azimuth.cluster.archive.commands.replayer import Replayer
    from azimuth.cluster.archive.commands.store import RepositoryStore
    from azimuth.cluster.backups.commands.known_stores import open_for_reading
    from azimuth.cluster.system.valkey.binary import find_engine
    from azimuth.cluster.system.valkey.modules import find_modules

    def report(what: str, done: int, total: int) -> None:
        on_progress(f"verifying the log archive: {what}")

    config, directory = launcher.config, launcher.directory
    store = open_for_reading(launcher, _backup_settings(launcher).store_in(directory))
    choice = choose_plan(RepositoryStore(store), config.topology.cluster_id, time_ms, report)
    modules = find_modules(config.modules, directory)
    Replayer(choice, find_engine(config.engine_path), modules, [config.encryption]).rehearse(report)
