"""Takes a snapshot of a running cluster and writes it to a store (`azimuth snapshot create`).

All shards begin their snapshots at one consistent cut (consistent_cut.py), preferably on replicas. The files
are then fetched one at a time (the Admin service's `Snapshot`), and a node loads its file in further
engines to compute its digest. A node without memory for them sends a file without a digest. If a node fails,
all shards begin again at a new cut.

A single shard needs no cut, and nodes before `CUT_VERSION` cannot take one. Each shard is then asked for a
new snapshot, and if a node fails, the next node of its shard is asked.

The data is received into a file in the cluster's directory. It is stored only if it has the manifest's
SHA-256 and covers everything that the shard had committed when it was asked. Only a primary that a majority
follows knows that offset, so without one, for example in an isolated zone, no snapshot is taken.

If a restore or the copy of a followed source is unfinished at any time meanwhile, the snapshot is marked as
incomplete, and no older automatic snapshot is deleted.

The next command removes the leftovers of a killed one: its received files, and the files that it stored under
the same name.
"""

import fcntl
import hashlib
import os
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.backups.commands.catalog import (
    Piece,
    Report,
    SnapshotSet,
    check_any_name,
    check_free,
    check_pieces,
    claimed_attempt,
    publish,
    put_piece,
)
from azimuth.cluster.backups.commands.consistent_cut import CallsNodes, ConsistentCut, CutFailed
from azimuth.cluster.backups.commands.data_files import DataFile, make_key, writer
from azimuth.cluster.backups.commands.excluded_keys import only_own_slots, without_excluded_keys
from azimuth.cluster.backups.commands.rdb_records import Unknown
from azimuth.cluster.backups.commands.rewrap import follow_rotation
from azimuth.cluster.backups.commands.snapshot_profile import AsksProfile, capture_profile
from azimuth.cluster.backups.commands.store import SnapshotRepository, open_new
from azimuth.cluster.backups.consistent_cut import state_of
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError, ConfigError, SnapshotInvalid
from azimuth.cluster.migration.commands.report import incomplete_reason
from azimuth.cluster.migration.completeness import UNFINISHED_RESTORE
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.cluster_status import describe_states, primary_of
from azimuth.cluster.operations.node_status import ACTIVE, NodeStatus
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.snapshot.manifest import Snapshot, decode
from azimuth.cluster.system.config import SNAPSHOTS_NAME, ClusterConfig, load
from azimuth.cluster.system.directory import locked_directory, open_locked
from azimuth.cluster.types import NodeId
from azimuth.cluster.wal.encryption import FileKeys

STATUS_TIMEOUT_S: Final = 3.0
ELECTED_S: Final = 15.0  # how long to wait for a shard to elect a primary
CUT_VERSION: Final = 8  # of cluster/version.py
CUT_ATTEMPTS: Final = 10
CUT_RETRY_S: Final = 0.2  # grows with each attempt
_RECEIVING: Final = ".receiving-"
OnReply = Callable[[admin_pb2.SnapshotReply], None]


class Source(Protocol):
    """The cluster to take a snapshot of. `Launcher` implements this protocol."""

    @property
    def config(self) -> ClusterConfig: ...
    @property
    def config_path(self) -> Path: ...
    @property
    def directory(self) -> Path:
        """A directory with enough free space for the data of one shard."""
        ...

    @property
    def half_restored(self) -> str:
        """A warning if the restore that creates the cluster has not finished, otherwise ""."""
        ...


class AsksNodes(AsksProfile, CallsNodes, Protocol):
    """The methods of `AdminClient` that taking a snapshot needs."""

    def statuses(self, nodes: Sequence[NodeId], timeout_s: float = 1.0) -> dict[NodeId, NodeStatus]: ...

    def snapshot(self, node: NodeId, on_reply: OnReply, silent_s: float = 60.0, cut: int = 0) -> None: ...


def create_set(
    store: SnapshotRepository,
    name: str,
    source: Source,
    admin: AsksNodes,
    report: Report,
    now: datetime,
    encryption: str = "",
    commit_lineage: Callable[[], tuple[str, ...]] = tuple,
) -> SnapshotSet:
    """Take a snapshot of all shards, store it as `name` and return its manifest.

    `encryption` overrides the cluster's key provider. `commit_lineage` is called once all data are stored.
    Raises AzimuthError on failure, and then stores nothing.
    """
    check_any_name(name)
    config = source.config
    if config.durability == "async":
        raise ConfigError("an asynchronous cluster has no log, so it cannot make snapshots")
    check_free(store, name)
    pieces: dict[str, Piece] = {}
    incomplete = [UNFINISHED_RESTORE] if source.half_restored else []
    provider = encryption or config.encryption
    with claimed_attempt(store, name, config.topology.cluster_id) as attempt:
        keys, key = make_key(provider) if provider else (None, None)
        last_import = _last_import_id(config, admin)

        def put(snapshot: Snapshot, path: Path) -> None:
            piece = Piece(f"{attempt}/{snapshot.shard}.rdb", replace(snapshot, history=""), snapshot.history)
            if snapshot.shard in pieces:  # from an earlier cut
                store.delete(f"{name}/{piece.file}")
            put_piece(store, name, piece, path, report)
            pieces[snapshot.shard] = piece

        fetcher = _Fetcher(source, admin, keys, report, put)
        is_consistent_cut = fetcher.run()
        incomplete += fetcher.reasons
        if _last_import_id(config, admin) != last_import and not any(incomplete):
            incomplete.append("a restore or migration began while the snapshot was taken")
        topology = config.topology
        found = SnapshotSet(
            name,
            topology.name,
            topology.cluster_id,
            int(now.timestamp() * 1000),
            tuple(pieces.values()),
            key,
            join_reasons(incomplete),
            is_consistent_cut=is_consistent_cut,
        )
        check_whole(found)
        found = replace(found, profile=capture_profile(config, admin, keys), lineage=commit_lineage())
        publish(store, found)
        if not encryption and key is not None:
            found = follow_rotation(store, found, load(source.config_path).encryption)
    return found


def _last_import_id(config: ClusterConfig, admin: AsksNodes) -> str:
    """Return the id of the newest restore or migration, or "". The first shard records it before any shard
    gets data, and keeps it afterwards."""
    return _ask_primary(config.topology.shards[0], admin)[1].replication.id


def check_whole(found: SnapshotSet) -> None:
    """Raise SnapshotInvalid unless a new snapshot contains every slot exactly once.

    Without a consistent cut, a concurrent slot move can cause a slot to be duplicated or missed.
    """
    try:
        check_pieces(found)
    except SnapshotInvalid as error:
        raise SnapshotInvalid(f"{error}: if slots were moved meanwhile, make the snapshot again") from None


class _Fetcher:
    """The step that takes the snapshots of all shards, and passes each verified file to `put`."""

    def __init__(
        self,
        source: Source,
        admin: AsksNodes,
        keys: FileKeys | None,
        report: Report,
        put: Callable[[Snapshot, Path], None],
    ) -> None:
        self.reasons: list[str] = []  # why the data are incomplete
        self._source, self._config = source, source.config
        self._admin, self._keys, self._report, self._put = admin, keys, report, put
        self._failures = Counter[NodeId | None]()
        self._failed_downloads: set[NodeId] = set()

    def run(self) -> bool:
        """Fetch all shards, and return whether they form a consistent cut. Raises AzimuthError."""
        shards = self._config.topology.shards
        for attempt in range(CUT_ATTEMPTS):
            found = {shard: _ask_primary(shard, self._admin) for shard in shards}
            versions = (it.cluster_version for answers, _ in found.values() for it in answers.values())
            if len(shards) == 1 or min(versions) < CUT_VERSION:
                for shard in shards:
                    self._fetch(shard, partial(download_shard, self._config, shard, self._admin))
                return len(shards) == 1
            savers = {shard: self._saver(shard, answers) for shard, (answers, _) in found.items()}
            primaries = {savers[shard]: primary for shard, (_, primary) in found.items()}
            try:
                with closing(ConsistentCut(self._admin, primaries, attempt)) as cut:
                    cut.take(self._report)
                    for shard, saver in savers.items():
                        self._fetch(shard, partial(self._download, shard, saver, cut, primaries[saver]))
                return True
            except CutFailed as error:
                failure = error
                self._failures[error.saver] += 1
            self._report(f"starting again: {failure}", 0, 0)
            self._admin.clock.sleep(CUT_RETRY_S * (attempt + 1))
        raise Unreachable(
            f"the shards could not be saved at one instant in {CUT_ATTEMPTS} attempts ({failure}): "
            "see `azimuth status`, and try again"
        )

    def _saver(self, shard: ShardSpec, answers: dict[NodeId, NodeStatus]) -> NodeId:
        """Choose the node that has failed least often, and among those a replica. Even one that lags a little
        is better than the primary, whose fork would delay clients."""
        return min(preferred(shard, answers), key=lambda it: (self._failures[it], answers[it].is_primary))

    def _download(
        self,
        shard: ShardSpec,
        saver: NodeId,
        cut: ConsistentCut,
        primary: NodeStatus,
        file: DataFile,
        report: Report,
    ) -> tuple[Snapshot, str]:
        """Download the snapshot that `saver` has begun at `cut`, like `download_shard`. Raises CutFailed if
        the node fails for the first time."""
        try:
            snapshot = _receive(self._config, shard, saver, file, self._admin, report, cut.id)
            if state_of(snapshot) != cut.states[saver]:
                raise Unreachable(f"node {saver} was interrupted, and has saved a later state")
        except Unreachable as error:
            if saver in self._failed_downloads:
                raise
            self._failed_downloads.add(saver)
            raise CutFailed(str(error), saver) from None
        return snapshot, _why_incomplete(shard, self._admin, primary.replication)

    def _fetch(self, shard: ShardSpec, download: Callable[[DataFile, Report], tuple[Snapshot, str]]) -> None:
        with _receiving_directory(self._source.directory) as temporary:
            file = DataFile(temporary / f"{shard.id}.rdb", self._keys)
            snapshot, reason = download(file, self._report)
            self.reasons.append(reason)
            try:
                snapshot, path = without_excluded_keys(snapshot, file)
            except Unknown:
                directory = self._source.config_path.parent
                snapshot, path = only_own_slots(snapshot, file, self._config, directory, self._report)
            self._put(snapshot, path)


def download_shard(
    config: ClusterConfig, shard: ShardSpec, admin: AsksNodes, file: DataFile, report: Report
) -> tuple[Snapshot, str]:
    """Download a snapshot of everything that `shard` has committed to `file`. Returns its manifest, and why
    its data are incomplete or "". Raises AzimuthError on failure."""
    answers, primary = _ask_primary(shard, admin)
    failure = Unreachable(f"shard {shard.id}: no node with an engine serves")
    for node in preferred(shard, answers):
        try:
            snapshot = _receive(config, shard, node, file, admin, report)
        except Unreachable as error:
            failure = error
            continue
        if snapshot.offset >= primary.commit_offset:
            return snapshot, _why_incomplete(shard, admin, primary.replication)
        failure = Unreachable(f"node {node} has not yet applied all that shard {shard.id} has committed")
    raise failure


def _why_incomplete(shard: ShardSpec, admin: AsksNodes, before: admin_pb2.ReplicationStatus) -> str:
    """Return why the data of `shard` were incomplete at any time since its status was `before`, or ""."""
    if before.state not in ACTIVE:
        return incomplete_reason(before)
    after = _ask_primary(shard, admin)[1].replication
    has_copied = sum(it.copies for it in after.sources) > sum(it.copies for it in before.sources)
    return (
        incomplete_reason(before)
        or incomplete_reason(after)
        or ("the source was copied again while the snapshot was taken" if has_copied else "")
    )


def join_reasons(reasons: Iterable[str]) -> str:
    """Combine the reasons why the data of several shards are incomplete."""
    return "; ".join(dict.fromkeys(filter(None, reasons)))


def _ask_primary(shard: ShardSpec, admin: AsksNodes) -> tuple[dict[NodeId, NodeStatus], NodeStatus]:
    """Return the statuses of the shard's nodes and that of its primary, waiting for an election if
    necessary. Raises Unreachable if there is no confirmed primary."""
    members, advice = [node.id for node in shard.nodes], "what is committed is not known"
    waiter = Waiter(ELECTED_S * slowness(), poll_s=0.2, error=Unreachable, advice=advice, clock=time)
    while True:
        answers = admin.statuses(members, STATUS_TIMEOUT_S)
        if (primary := primary_of(answers.values(), confirmed=True)) is not None:
            return answers, primary
        if not answers:
            raise Unreachable(f"shard {shard.id}: no node answers; is the cluster up?")
        goal = f"a primary of shard {shard.id} that a majority follows"
        waiter.sleep_or_raise(goal, describe_states(members, answers))


@contextmanager
def _receiving_directory(directory: Path) -> Iterator[Path]:
    """Yield a temporary directory for downloading a snapshot, inside the cluster's directory.

    Also deletes the temporary directories that killed processes left behind. Raises AzimuthError if the
    directory cannot be created.
    """
    parent = directory / SNAPSHOTS_NAME
    try:
        parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with locked_directory(parent):
            for left in sorted(parent.glob(f"{_RECEIVING}*")):
                with suppress(BlockingIOError), locked_directory(left, fcntl.LOCK_NB):
                    shutil.rmtree(left)
            temporary = tempfile.TemporaryDirectory(prefix=_RECEIVING, dir=parent)
            lock = open_locked(Path(temporary.name))
    except OSError as error:
        raise AzimuthError(f"cannot write to {parent}: {error.strerror}") from None
    try:
        with temporary as name:
            yield Path(name)
    finally:
        os.close(lock)
        with suppress(OSError):
            parent.rmdir()  # succeeds only if the directory is empty


def preferred(shard: ShardSpec, answers: dict[NodeId, NodeStatus]) -> list[NodeId]:
    """Return the shard's serving nodes in the order in which to ask them for a snapshot.

    Up-to-date replicas come first, then the primary, then the other replicas with the most advanced first.
    While members are known to differ, only the primary is asked: a node's files hold what its engine holds,
    and clients have seen the primary's data.
    """
    engines = {node.id for node in shard.nodes if not node.journal_only}
    serving = {node: answers[node] for node in sorted(answers) if node in engines}
    primaries = [node for node, answer in serving.items() if answer.is_primary]
    if any(serving[node].has_mismatches for node in primaries):
        return primaries
    committed = max((serving[node].commit_offset for node in primaries), default=0)
    replicas = sorted(
        (node for node, answer in serving.items() if answer.is_replica),
        key=lambda node: (-serving[node].applied_offset, node),
    )
    current = [node for node in replicas if serving[node].applied_offset >= committed]
    return [*current, *primaries, *(node for node in replicas if node not in current)]


@dataclass(slots=True)
class _Receiver:
    """A handler that writes a snapshot streamed by a node to a file. The node sends progress reports first,
    then the manifest, then the data."""

    write: Callable[[bytes], None]
    label: str
    report: Report
    manifest: Snapshot | None = None
    size: int = 0
    sha256: hashlib._Hash = field(default_factory=hashlib.sha256)

    def on_reply(self, reply: admin_pb2.SnapshotReply) -> None:
        kind = reply.WhichOneof("body")
        if kind == "progress":
            self.report(f"{self.label}: {reply.progress.phase}", reply.progress.done, reply.progress.total)
        elif kind == "manifest":
            self.manifest = replace(decode(reply.manifest), history=reply.history)
        elif kind == "chunk":
            if self.manifest is None or self.size + len(reply.chunk) > self.manifest.size:
                raise SnapshotInvalid(f"{self.label}: the node sent more than its manifest says")
            self.write(reply.chunk)
            self.sha256.update(reply.chunk)
            self.size += len(reply.chunk)
            self.report(f"{self.label}: receiving", self.size, self.manifest.size)

    def checked(self) -> Snapshot:
        """Return the manifest. Raises SnapshotInvalid if it is missing or the received data does not match
        it."""
        if self.manifest is None:
            raise SnapshotInvalid(f"{self.label}: the node sent no manifest")
        if self.size != self.manifest.size:
            raise SnapshotInvalid(f"{self.label}: {self.size} bytes of {self.manifest.size} arrived")
        if self.sha256.hexdigest() != self.manifest.sha256:
            raise SnapshotInvalid(f"{self.label}: the data that arrived do not match the manifest's SHA-256")
        return self.manifest


def _receive(
    config: ClusterConfig,
    shard: ShardSpec,
    node: NodeId,
    file: DataFile,
    admin: AsksNodes,
    report: Report,
    cut: int = 0,
) -> Snapshot:
    path = file.path
    path.unlink(missing_ok=True)
    try:
        with open_new(path) as descriptor:
            receiver = _Receiver(writer(descriptor, file.keys), f"shard {shard.id}", report)
            admin.snapshot(node, receiver.on_reply, cut=cut)
            os.fsync(descriptor)
    except OSError as error:
        raise AzimuthError(f"shard {shard.id}: cannot be written to {path}: {error.strerror}") from None
    snapshot = receiver.checked()
    if snapshot.cluster_id != config.topology.cluster_id or snapshot.shard != shard.id:
        raise SnapshotInvalid(
            f"node {node} sent a snapshot of shard {snapshot.shard} of cluster {snapshot.cluster_id}"
        )
    return snapshot
