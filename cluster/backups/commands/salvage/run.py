"""Chooses a copy of each shard, and stores them as one user snapshot (`azimuth snapshot salvage`).

| shard | its copy |
|---|---|
| the user has named directories of it | the most up-to-date of those |
| it has a primary | a new snapshot, as for `azimuth snapshot create` |
| its nodes have directories in the cluster's directory | the most up-to-date of those |
| otherwise | none: an error, unless the user accepts a partial snapshot |
"""

import os
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import reduce
from pathlib import Path

from azimuth.cluster.access import acl
from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.backups.commands import catalog
from azimuth.cluster.backups.commands.catalog import Piece, Report, SnapshotSet
from azimuth.cluster.backups.commands.create import STATUS_TIMEOUT_S, download_shard, join_reasons
from azimuth.cluster.backups.commands.data_files import DataFile, make_key, seal
from azimuth.cluster.backups.commands.salvage.history import History
from azimuth.cluster.backups.commands.salvage.node_directory import (
    Copy,
    NothingToSalvage,
    is_data_directory,
    locked,
    read_copy,
)
from azimuth.cluster.backups.commands.salvage.shard_file import Replayer, with_more_slots
from azimuth.cluster.backups.commands.salvage.slots import SlotPlan, plan_slots
from azimuth.cluster.backups.commands.snapshot_profile import profile_from
from azimuth.cluster.backups.commands.store import DirectoryRepository, SnapshotRepository
from azimuth.cluster.backups.profile import ClusterProfile
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.operations.cluster_status import primaries_by_shard
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.shard.settings import SettingsRecord, decode_record
from azimuth.cluster.system.scratch_directory import scratch_directory
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules
from azimuth.cluster.system.valkey.trial import identify_modules
from azimuth.cluster.types import NodeId
from azimuth.cluster.wal.encryption import KEY_BYTES, FileKeys


@dataclass(frozen=True, slots=True)
class SalvageOptions:
    places: Sequence[str] = ()  # data directories, or the names of nodes
    partial: bool = False  # leave out the shards and slots that have no copy
    key_provider: str = ""
    engine: str | None = None
    modules: Sequence[str] = ()


@dataclass(slots=True)
class Salvaged:
    """A salvaged snapshot, and where its data came from."""

    snapshot: SnapshotSet
    copies: list[Copy]  # by shard
    keys: dict[str, int]  # by shard
    slots: SlotPlan
    missing_shards: list[str]
    knows_layout: bool  # False without cluster.toml: the cluster may have had more shards
    unused: list[str] = field(default_factory=list)  # why directories were not used


def salvage(
    store: SnapshotRepository, name: str, launcher: Launcher, options: SalvageOptions, report: Report
) -> Salvaged:
    """Store the surviving data of the launcher's cluster as the snapshot `name`. The cluster's directory may
    be missing if `options` name a directory of one shard. Raises AzimuthError, and then stores nothing."""
    catalog.check_name(name)
    catalog.check_free(store, name)
    with ExitStack() as stack:
        temporary = stack.enter_context(scratch_directory("salvage"))
        try:
            return _Salvage(store, launcher, options, stack, temporary, report).run(name)
        except OSError as error:
            advice = (
                "; set TMPDIR to another directory"
                if str(temporary) in str(error.filename or temporary)
                else ""
            )
            raise AzimuthError(f"{error.filename or temporary}: {error.strerror}{advice}") from None


class _Salvage:
    def __init__(
        self,
        store: SnapshotRepository,
        launcher: Launcher,
        options: SalvageOptions,
        stack: ExitStack,
        temporary: Path,
        report: Report,
    ) -> None:
        self._store = store
        self._launcher = launcher
        self._options = options
        self._stack = stack
        self._temporary = temporary
        self._report = report
        self._config = launcher.config if launcher.exists() else None
        self._admin: AdminClient | None = None
        self._statuses: dict[NodeId, NodeStatus] = {}
        self._copies: dict[str, Copy] = {}
        self._unused: list[str] = []

    def run(self, name: str) -> Salvaged:
        config = self._config
        if config is None and not self._options.places:
            raise ConfigError(
                f"there is no cluster in {self._launcher.directory}: give its directory with --dir, or a "
                "node's data directory with --from"
            )
        if config is not None and config.durability == "async":
            raise ConfigError("an asynchronous cluster has no log, so there is nothing to salvage")
        self._ask_nodes()
        for place in self._options.places:
            self._add(self._read(self._path_of(place)))
        missing = [] if config is None else self._add_other_shards(config.topology.shards)
        # The first file supplies the functions, and a shard that serves has the newest.
        copies = sorted(self._copies.values(), key=lambda copy: (copy.path is not None, copy.shard))
        records = {copy.shard: copy.history.slots for copy in copies}
        slots = plan_slots(records, config.topology if config else None, partial=self._options.partial)
        snapshot, keys = self._store_copies(name, copies, slots)
        copies.sort(key=lambda copy: copy.shard)
        return Salvaged(snapshot, copies, keys, slots, missing, config is not None, self._unused)

    # -- choosing the copies --

    def _ask_nodes(self) -> None:
        if self._config is None:
            return
        try:
            self._admin = self._stack.enter_context(self._launcher.admin())
        except ConfigError:
            return  # without certificates no node can be asked, and only directories are used
        self._statuses = self._admin.statuses(self._launcher.node_ids(), STATUS_TIMEOUT_S)

    def _serves(self, shard: str) -> bool:
        return shard in primaries_by_shard(self._statuses.values(), confirmed=True)

    def _path_of(self, place: str) -> Path:
        is_node = self._config is not None and place in self._launcher.node_ids() and not os.path.isdir(place)
        path = self._launcher.node_directory(NodeId(place)) if is_node else Path(place)
        if not place or not path.is_dir():
            raise ConfigError(f"--from {place}: {path} is not a directory")
        if not is_data_directory(path):
            raise ConfigError(f"--from {place}: not a node's data directory: {path} has no log or snapshot")
        return path

    def _read(self, path: Path) -> Copy:
        store = self._store
        if isinstance(store, DirectoryRepository) and Path(store.location).resolve().is_relative_to(
            path.resolve()
        ):
            raise ConfigError(f"the store {store.location} is inside {path}: choose another with --store")
        is_stopped = self._stack.enter_context(locked(path))
        providers = [self._options.key_provider, self._config.encryption if self._config else ""]
        copy = read_copy(path, providers, self._report)
        # The log of a node that waits for its lost majority does not change, so that node may keep running.
        if not is_stopped and (copy.node not in self._statuses or self._serves(copy.shard)):
            raise ConfigError(
                f"{path} is in use by a running node: stop it first, or use `azimuth snapshot create` if its "
                "shard serves"
            )
        return copy

    def _add(self, copy: Copy) -> None:
        """Keep `copy` if it is the most up-to-date of its shard. Raises ConfigError if it does not belong
        with the others."""
        if self._config is None:
            if any(
                (it.cluster_id, it.shard) != (copy.cluster_id, copy.shard) for it in self._copies.values()
            ):
                raise ConfigError("directories of several shards need the cluster's cluster.toml: give --dir")
        elif copy.cluster_id != self._config.topology.cluster_id:
            raise ConfigError(
                f"{copy.path} belongs to cluster {copy.cluster_id}, not to that in "
                f"{self._launcher.directory}: give the right --dir"
            )
        elif copy.shard not in [shard.id for shard in self._config.topology.shards]:
            raise ConfigError(
                f"{copy.path} belongs to shard {copy.shard}, which {self._launcher.config_path} does not list"
            )
        other = self._copies.setdefault(copy.shard, copy)
        if other is not copy:
            self._copies[copy.shard], older = (copy, other) if copy.rank > other.rank else (other, copy)
            self._unused.append(f"{older.path}: its log is not newer; it ends at entry {older.history.index}")

    def _add_other_shards(self, shards: Sequence[ShardSpec]) -> list[str]:
        """Find a copy of each shard that the user has not named, and return the shards without one."""
        others = [shard for shard in shards if shard.id not in self._copies]
        if len(others) == len(shards) and all(self._serves(shard.id) for shard in shards):
            raise ConfigError("every shard has a primary, so nothing is lost: use `azimuth snapshot create`")
        serving = [shard for shard in others if self._serves(shard.id)]
        for node in (node for shard in others if shard not in serving for node in shard.nodes):
            if is_data_directory(path := self._launcher.node_directory(node.id)):
                try:
                    self._add(self._read(path))
                except NothingToSalvage as error:
                    self._unused.append(str(error))
        missing = [str(shard.id) for shard in others if shard not in serving and shard.id not in self._copies]
        if missing and not (self._options.partial and (self._copies or serving)):
            raise ConfigError(
                f"shard {', '.join(missing)} has no primary, and no surviving data in "
                f"{self._launcher.directory}: name a node's data directory with --from, or leave the shard's "
                "keys out with --partial" + "".join(f" ({reason})" for reason in self._unused)
            )
        for shard in serving:
            self._copies[shard.id] = self._download(shard)
        return missing

    def _download(self, shard: ShardSpec) -> Copy:
        assert self._config is not None and self._admin is not None, "the shard's primary has answered"
        file = DataFile(self._temporary / f"{shard.id}.live", FileKeys(os.urandom(KEY_BYTES), os.urandom))
        manifest, incomplete = download_shard(self._config, shard, self._admin, file, self._report)
        history = History(reported_incomplete=incomplete)
        history.start_from(manifest, file.pieces)
        return Copy(manifest.cluster_id, shard.id, history, written_ms=time.time_ns() // 1_000_000)

    # -- storing the snapshot --

    def _profile(self, copies: Sequence[Copy]) -> ClusterProfile:
        """Return the profile with the newest users and settings of the `copies` and the nodes that answer."""
        users, records = [it.history.access for it in copies], [it.settings for it in copies]
        if self._admin is not None:
            for node, reply in self._admin.settings(sorted(self._statuses), STATUS_TIMEOUT_S).items():
                users.append(acl.decode(self._admin.access(node).record))
                records.append(decode_record(reply.record))
        access = max(users, key=lambda it: it.version)
        values = reduce(SettingsRecord.merged, records).values
        return profile_from(self._config, access, values) if self._config else ClusterProfile(access, values)

    def _make_replayer(self) -> Replayer:
        config, options = self._config, self._options
        binary = find_engine(options.engine or (config.engine_path if config else None))
        if options.modules or config is None:
            files = find_modules(options.modules)
        else:
            files = find_modules(config.modules, self._launcher.directory)
        return Replayer(binary, identify_modules(binary, files) if files else (), self._temporary)

    def _store_copies(
        self, name: str, copies: Sequence[Copy], slots: SlotPlan
    ) -> tuple[SnapshotSet, dict[str, int]]:
        """Store the snapshot. Returns its manifest, and the number of keys of each shard."""
        config, store, replayer = self._config, self._store, self._make_replayer()
        for copy in copies:
            replayer.check(copy)
        providers = [*(copy.key_provider for copy in copies), config.encryption if config else ""]
        provider = next(filter(None, providers), "")
        keys, wrapped = make_key(provider) if provider else (None, None)
        pieces, counts = list[Piece](), {}
        incomplete = []
        with catalog.claimed_attempt(store, name, copies[0].cluster_id) as attempt:
            for copy in copies:
                file, own = DataFile(self._temporary / f"{copy.shard}.rdb", keys), slots.supplied[copy.shard]
                manifest, counts[copy.shard] = replayer.write(copy, own, file, self._report)
                incomplete.append(copy.history.incomplete_reason(manifest.slots))
                if not pieces:  # a snapshot must cover all slots
                    manifest = with_more_slots(manifest, own, slots.uncovered)
                pieces.append(Piece(f"{attempt}/{copy.shard}.rdb", replace(manifest, history="")))
                catalog.put_piece(store, name, pieces[-1], file.path, self._report)
                file.path.unlink()
            pieces.sort(key=lambda piece: piece.snapshot.shard)
            cluster_name, now_ms = config.topology.name if config else "unknown", time.time_ns() // 1_000_000
            found = SnapshotSet(
                name,
                cluster_name,
                copies[0].cluster_id,
                now_ms,
                tuple(pieces),
                wrapped,
                join_reasons(incomplete),
                profile=catalog.StoredProfile(seal(self._profile(copies).encode(), keys)),
            )
            catalog.check_pieces(found)
            catalog.publish(store, found)
        return found, counts
