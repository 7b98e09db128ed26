"""The background jobs that can run on a cluster. Each wraps functions of `operations` or `control`.

Every job must be idempotent: run again after the service died midway, it finishes what was started.
Docstrings name a job's arguments, the keys of `Task.arguments`.
"""

import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NamedTuple

from azimuth.cluster.access.operations import read_access
from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.backups.commands.automatic import may_end_earlier_history
from azimuth.cluster.backups.commands.catalog import SnapshotSet, copy_set, delete_set, list_sets, load_set
from azimuth.cluster.backups.commands.create import create_set
from azimuth.cluster.backups.commands.known_stores import open_for_reading, open_for_writing
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.needed_modules import modules_in
from azimuth.cluster.backups.commands.restore.protection import options_with
from azimuth.cluster.backups.commands.restore.run import restore_set
from azimuth.cluster.backups.commands.store import SnapshotRepository
from azimuth.cluster.backups.commands.verify import verify_set
from azimuth.cluster.backups.profile import ClusterProfile
from azimuth.cluster.control import settings
from azimuth.cluster.control.local.ending import delete_cluster, stop_cluster
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.layout_refresh import using_real_cluster
from azimuth.cluster.control.local.leftovers import backups_and_keys_in
from azimuth.cluster.control.local.new_cluster import remove_unless_written
from azimuth.cluster.control.local.up import UpOptions, up
from azimuth.cluster.control.operations.upgrade import upgrade
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.commands.parameters import NO_DEFRAG, checked
from azimuth.cluster.node.setting_names import DAILY_LINEAGE
from azimuth.cluster.operations.drain import drain, undrain
from azimuth.cluster.operations.failover import fail_over
from azimuth.cluster.operations.scaling import scale_replicas, scale_shards
from azimuth.cluster.operations.settings import Settings, effective_values
from azimuth.cluster.service import source_settings
from azimuth.cluster.service.access import apply_acl, let_tokens_in, with_acl
from azimuth.cluster.service.registry import Registry
from azimuth.cluster.slot_moves.operations.move_slots import (
    MoveProgress,
    Report,
    move_slots,
    rebalance_slots,
)
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.trial import can_defragment
from azimuth.cluster.types import ShardId, Slot

MOVE_EVENT_INTERVAL_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class Task:
    """The arguments and context of a running job."""

    registry: Registry
    target: str  # a cluster's name, or SNAPSHOTS for a job that involves only snapshots
    arguments: Mapping[str, Any]
    on_progress: Callable[[str], None]
    begun_ms: int = 0  # wall clock time of the request

    def launcher(self) -> Launcher:
        return self.registry.cluster(self.target).launcher()

    def record_settings(self) -> None:
        """Record the cluster's users and settings for later restores of its snapshots."""
        source_settings.record(self.registry, self.registry.cluster(self.target))

    def report(self, what: str, done: int, total: int) -> None:
        self.on_progress(f"{what}: {done:,} of {total:,}" if total else what)

    def warn(self, message: str) -> None:
        """Add `message` to the cluster's events, unless it is empty."""
        if message:
            self.registry.records.add_event("cluster", self.target, message)

    def move_reporter(self) -> Report:
        """Return a callback that reports the progress of slot moves. It also logs events, because the API's
        description of a cluster has only a percentage."""
        next_event_s = 0.0

        def report(progress: MoveProgress) -> None:
            nonlocal next_event_s
            self.on_progress(text := str(progress.as_part()))
            if progress.copy.remaining_s and time.monotonic() >= next_event_s:
                next_event_s = time.monotonic() + MOVE_EVENT_INTERVAL_S
                self.registry.records.add_event("cluster", self.target, f"Resharding is {text}")

        return report


class Work(NamedTuple):
    title: str  # the job's name in events
    do: Callable[[Task], None]
    status: str = "updating"  # the cluster's status while the job runs
    is_update: bool = False  # after a failure, the cluster is "update-failed" until such a job succeeds
    command: str = (
        ""  # the start of the equivalent command's name, if the job needs the cluster's real layout
    )
    uses_master_key: bool = False

    def run(self, task: Task) -> None:
        """Run the job on the real cluster, although its cluster.toml may be outdated."""
        if not self.command:
            self.do(task)
            return
        directory, warn = task.launcher().directory, task.on_progress
        with using_real_cluster(
            self.command, directory, warn, is_read_only=False, uses_master_key=self.uses_master_key
        ):
            self.do(task)


SNAPSHOTS: Final = "/snapshots"  # not a valid cluster name


# -- lifecycle ---------------------------------------------------------------------------------------------


def options_of(arguments_given: Mapping[str, Any]) -> UpOptions:
    """Rebuild `UpOptions` from JSON, converting lists back to tuples."""
    fields: dict[str, Any] = {
        key: tuple(value) if isinstance(value, list) else value for key, value in arguments_given.items()
    }
    return UpOptions.from_arguments(**fields)


def create(task: Task) -> None:
    """Create a cluster as a background job.

    The task argument `options` holds the options of `azimuth up`. The other arguments are optional:
    `snapshot` (a snapshot to restore), `without` (the parts of its profile that are not kept), `days` (the
    snapshot retention), `parameters` (engine parameters) and `acl` (the ACL to apply).
    """
    launcher, registry = task.launcher(), task.registry
    options = options_of(task.arguments["options"])
    if launcher.exists() and launcher.half_restored and (kept := remove_unless_written(launcher)):
        raise ConfigError(f"the service ended during the restore. {kept}")
    if launcher.exists():
        up(launcher, options, task.on_progress)
    else:
        store, snapshot = open_repository(str(registry.snapshots)), task.arguments.get("snapshot")
        if not (store.folders("") or store.list("")):  # the new cluster must not adopt an empty mount point
            for other in registry.launchers():
                open_for_reading(other, store.location)
        if snapshot:
            profile = _profile_of(task, found := load_set(store, snapshot))
            options = options_with(options, profile, len(found.pieces))
        registry.prepare(launcher.directory, tls=bool(options.tls))
        options = replace(options, port=options.port or registry.free_port(options))
        if snapshot:
            restore_set(store, snapshot, launcher, options, task.report, profile=profile)
        else:
            up(launcher, options, task.on_progress)
    if task.arguments.get("snapshot") and any(it.by_token for it in read_access(launcher).users.values()):
        let_tokens_in(registry, launcher)
    if task.arguments.get("days"):
        set_retention(task)
    if task.arguments.get("parameters"):
        set_parameters(task)
    if task.arguments.get("acl"):
        set_access(task)


def _profile_of(task: Task, snapshot: SnapshotSet) -> ClusterProfile:
    """Return the profile for the cluster that `task` restores from `snapshot`. It has the task's ACL, so that
    no other user can log in before that is applied."""
    profile = source_settings.profile_to_restore(task.registry, snapshot)
    profile, acl = profile.without(task.arguments.get("without", ())), task.arguments.get("acl")
    return replace(profile, access=with_acl(task.registry, profile.access, acl)) if acl else profile


def start(task: Task) -> None:
    launcher = task.launcher()
    up(launcher, UpOptions(), task.on_progress)
    acl = task.registry.cluster(task.target).record.details.get("ACLName")
    if acl:  # users may have changed meanwhile
        apply_acl(task.registry, launcher, acl, ())
        task.registry.records.set_update_failure(task.target, "access", "")


def stop(task: Task) -> None:
    task.record_settings()
    task.warn(stop_cluster(task.launcher(), task.on_progress).warning)


def delete(task: Task) -> None:
    """Delete the task's cluster and its daily snapshots. If the task argument `snapshot` is given, first take
    a final snapshot of that name, and delete nothing if that fails."""
    cluster = task.registry.cluster(task.target)
    launcher = cluster.launcher()
    if launcher.exists():
        config = settings.effective_config(launcher)
        final = partial(make_final_snapshot, task) if task.arguments.get("snapshot") else None
        task.record_settings()
        history_ids = _read_history_ids(launcher)
        lineage = (effective_values(launcher) or {}).get(DAILY_LINEAGE, "").split()
        task.warn(delete_cluster(launcher, task.on_progress, final).warning)
        for name in delete_daily_snapshots(task.registry, config.topology.cluster_id, history_ids, lineage):
            task.warn(
                f"snapshot {name} was kept, because it may be the last one of a lost or removed shard, "
                "or of another copy of the cluster"
            )
        if kept := backups_and_keys_in(cluster.directory, config):
            task.warn(f"the directory was kept, because it has backups or a master key: {', '.join(kept)}")
        elif task.registry.is_ours(cluster.directory):
            shutil.rmtree(cluster.directory, ignore_errors=True)
    source_settings.forget_unused(task.registry)
    task.registry.forget(cluster)


def make_final_snapshot(task: Task, stopped_ms: int) -> None:
    """Take and verify the snapshot of a cluster whose writes have been stopped since `stopped_ms`.

    The snapshot gets that time. So a resumed job can tell whether clients could write after an earlier
    attempt.
    """
    name, directory = task.arguments["snapshot"], task.launcher().directory
    with using_real_cluster(
        "snapshot", directory, task.on_progress, is_read_only=False, uses_master_key=True
    ):
        launcher = task.launcher()
        store, config = open_for_writing(launcher, str(task.registry.snapshots), task.warn), launcher.config
        made = _own_snapshot(store, name, launcher)
        if made is None or made.created_ms != stopped_ms:
            if made is not None and made.created_ms >= task.begun_ms and launcher.running():
                delete_set(store, name)
            # Half a millisecond keeps the rounding of the float from changing the time.
            stopped = datetime.fromtimestamp((stopped_ms + 0.5) / 1000, UTC)
            with launcher.admin() as admin:
                create_set(store, name, launcher, admin, task.report, stopped)
        task.record_settings()
        verify_set(store, name, config.engine_path, task.report, [config.encryption], modules_in(directory))


def _own_snapshot(store: SnapshotRepository, name: str, launcher: Launcher) -> SnapshotSet | None:
    """Return the snapshot `name`, or None if it does not exist or is not of the launcher's cluster."""
    wanted = name, launcher.topology.cluster_id
    return next((each for each in list_sets(store).sets if (each.name, each.cluster_id) == wanted), None)


def _read_history_ids(launcher: Launcher) -> dict[str, int]:
    """Return the history id of each shard whose primary reports one."""
    if launcher.running() and launcher.config.durability != "async":
        # Unusable certificates must not prevent a deletion.
        with suppress(ConfigError), launcher.admin(allow_expired_certificate=True) as admin:
            statuses = admin.statuses(launcher.node_ids()).values()
            return {it.shard: it.history_id for it in statuses if it.is_primary and it.history_id}
    return {}


def delete_daily_snapshots(
    registry: Registry, cluster_id: str, history_ids: Mapping[str, int], lineage: Sequence[str]
) -> list[str]:
    """Delete a cluster's automatic snapshots, as MemoryDB does with a deleted cluster. Returns those that are
    kept because they may end another history than the shards' `history_ids`, or another `lineage`. Manual
    snapshots are kept too."""
    store = open_repository(str(registry.snapshots))
    sets = list_sets(store).sets if registry.snapshots.is_dir() else []
    own = [each for each in sets if each.cluster_id == cluster_id]
    kept = [
        each.name
        for each in own
        if each.automatic and may_end_earlier_history(each, own, history_ids, lineage)
    ]
    for each in own:
        if each.automatic and each.name not in kept:
            delete_set(store, each.name)
    return kept


# -- shards, slots, replicas -------------------------------------------------------------------------------


def failover(task: Task) -> None:
    """Fail over the shard named by the task argument `shard`. The optional argument `to` names the new
    primary."""
    launcher = task.launcher()
    with launcher.admin() as admin:
        fail_over(launcher, admin, task.arguments["shard"], task.on_progress, task.arguments.get("to"))


def shards(task: Task) -> None:
    """Add or remove shards until their number equals the task argument `count`, and balance the slots over
    them."""
    scale_shards(task.launcher(), task.arguments["count"], task.on_progress, task.move_reporter())


def balance(task: Task) -> None:
    """Balance the slots over all shards, except those listed in the task argument `without`."""
    without = [ShardId(shard) for shard in task.arguments.get("without", ())]
    rebalance_slots(task.launcher(), without, report=task.move_reporter())


def move(task: Task) -> None:
    """Move a range of slots to another shard. The task arguments `first` and `last` give the range, and `to`
    names the shard."""
    launcher = task.launcher()
    wanted = [SlotRange(Slot(task.arguments["first"]), Slot(task.arguments["last"]))]
    with launcher.admin() as admin:
        move_slots(launcher, admin, wanted, ShardId(task.arguments["to"]), report=task.move_reporter())


def replicas(task: Task) -> None:
    """Add or remove replicas until each shard has as many as the task argument `count` says. The optional
    argument `shard` limits the change to one shard."""
    launcher, count = task.launcher(), task.arguments["count"]
    only = task.arguments.get("shard")
    for shard in [only] if only else [shard.id for shard in launcher.topology.shards]:
        scale_replicas(launcher, shard, count, task.on_progress)


def replica_count(launcher: Launcher, shard_id: str) -> int:
    shard = next((shard for shard in launcher.topology.shards if shard.id == shard_id), None)
    if shard is None:
        raise ConfigError(f"there is no shard {shard_id!r}")
    return sum(not (node.journal_only or node.joining) for node in shard.nodes) - 1


# -- zones and versions ------------------------------------------------------------------------------------


def upgrade_all(task: Task) -> None:
    upgrade(task.launcher(), None, task.on_progress, all_nodes=False)


def drain_zone(task: Task) -> None:
    drain(task.launcher(), task.arguments["az"], task.on_progress)


def undrain_zone(task: Task) -> None:
    undrain(task.launcher(), task.arguments["az"], task.on_progress)


# -- settings ----------------------------------------------------------------------------------------------


def set_parameters(task: Task) -> None:
    """Make the task argument `parameters` the cluster's complete set of non-default engine parameters.

    `activedefrag` is left out if the engine would refuse it, because that would undo all other parameters.
    """
    launcher, values = task.launcher(), checked(task.arguments["parameters"], "")
    if values.get("activedefrag") == "yes" and not can_defragment(find_engine(launcher.config.engine_path)):
        del values["activedefrag"]
        task.registry.records.add_event("cluster", task.target, f"activedefrag has no effect: {NO_DEFRAG}")
    changed = settings.set_parameters(launcher, values, reset_others=True)
    _report_pending(task, changed)


def _report_pending(task: Task, changed: Settings) -> None:
    if changed.pending:
        task.on_progress(f"stored; not applied yet by {', '.join(changed.pending)}")


def set_access(task: Task) -> None:
    """Make the ACL named by the task argument `acl` the cluster's active ACL, and delete the users listed in
    the argument `gone`."""
    apply_acl(task.registry, task.launcher(), task.arguments["acl"], task.arguments.get("gone", ()))


def set_retention(task: Task) -> None:
    """Configure the cluster's daily snapshots.

    The task argument `daily_at` is the earliest time of day for the snapshot, and `days` is the retention
    period. An adopted cluster keeps its store if it has named one or makes backups already.
    """
    current = settings.effective_config(task.launcher()).snapshots
    has_store = current.store or current.archive_days or current.retention_days
    changed = settings.set_schedule(
        task.launcher(),
        daily_at=task.arguments["daily_at"],
        retention_days=task.arguments["days"],
        store=None if has_store else str(task.registry.snapshots),
    )
    _report_pending(task, changed)


# -- snapshots ---------------------------------------------------------------------------------------------


def make_snapshot(task: Task) -> None:
    """Take a snapshot of the cluster, named by the task argument `snapshot`. The optional argument
    `encryption` names a master key to use instead of the cluster's."""
    launcher, name = task.launcher(), task.arguments["snapshot"]
    store = open_for_writing(launcher, str(task.registry.snapshots), task.warn)
    made = _own_snapshot(store, name, launcher)
    if made is not None and made.created_ms >= task.begun_ms:
        return  # the snapshot finished, but the service died before recording that
    with launcher.admin() as admin:
        encryption = task.arguments.get("encryption") or ""
        made = create_set(store, name, launcher, admin, task.report, datetime.now(UTC), encryption)
    if not made.is_consistent_cut:
        task.warn(f"Snapshot {name} is not a consistent cut, because some nodes run an earlier release.")
    task.record_settings()


def copy_snapshot(task: Task) -> None:
    """Copy a snapshot. The task argument `source` names the original, and `snapshot` names the copy. The
    optional argument `to` names another store to export the copy to, and `encryption` a master key for it."""
    store = open_repository(str(task.registry.snapshots))
    target = open_repository(task.arguments["to"]) if task.arguments.get("to") else store
    source = load_set(store, task.arguments["source"])
    for launcher in task.registry.launchers():
        if launcher.topology.cluster_id == source.cluster_id:
            target = open_for_writing(launcher, target.location, task.on_progress)
    wanted = task.arguments["snapshot"], source.cluster_id, source.created_ms
    if any((each.name, each.cluster_id, each.created_ms) == wanted for each in list_sets(target).sets):
        return  # the copy finished, but the service died before recording that
    copy_set(
        store,
        task.arguments["source"],
        target,
        task.arguments["snapshot"],
        task.report,
        encryption=task.arguments.get("encryption") or "",
        is_export=bool(task.arguments.get("to")),
    )


WORK: Final[dict[str, Work]] = {
    "create": Work("Cluster creation", create, "creating"),
    "delete": Work("Cluster deletion", delete, "deleting"),
    "start": Work("Start", start),
    "stop": Work("Stop", stop),
    "failover": Work("Failover", failover, command="failover"),
    "shards": Work("Change of shards", shards, is_update=True, command="shard", uses_master_key=True),
    "replicas": Work("Change of replicas", replicas, is_update=True, command="replica", uses_master_key=True),
    "balance": Work("Rebalancing of slots", balance, command="slots"),
    "move": Work("Move of slots", move, command="slots"),
    "upgrade": Work("Upgrade", upgrade_all, is_update=True, command="upgrade", uses_master_key=True),
    "drain": Work("Draining of a zone", drain_zone, command="az"),
    "undrain": Work("Return of a zone", undrain_zone, command="az"),
    "parameters": Work("Change of parameters", set_parameters, is_update=True, command="parameters"),
    "access": Work("Change of users", set_access, is_update=True, command="acl"),
    "retention": Work("Change of snapshot retention", set_retention, is_update=True, command="snapshot"),
    "snapshot": Work("Snapshot", make_snapshot, "snapshotting", command="snapshot", uses_master_key=True),
    "copy": Work("Copy of a snapshot", copy_snapshot),
}
