"""Restores into an empty running cluster by sending each shard a data file (shard/snapshot/bulk_load.py).

This is faster than writing keys, but the nodes restart their engines and clients wait meanwhile. So it is
used only for large data sets.

1. The files are built and verified like those of a new cluster (new_cluster.py).
2. All shards receive their whole file before the first is told to load it. Until then nothing needs to be
   undone.
3. Whatever the reply was, a shard has loaded its file if that is a member's snapshot by the time a primary
   serves.
4. A shard that has not loaded its file, because it failed over or was written to, gets the keys as ordinary
   writes.
5. A shard that has loaded its file counts as restored, and clients may change it. Its keys are not counted,
   and an undo leaves the shard alone once a client has written to it (undo.py).
"""

import os
import shutil
import tempfile
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import zip_longest
from pathlib import Path
from typing import Final

from azimuth.cluster.backups.commands.catalog import Report, no_report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.restore.disk_space import DiskSpace, memory_bytes, memory_limits
from azimuth.cluster.backups.commands.restore.key_writer import STATUS_TIMEOUT_S, RestoreFailed, Target
from azimuth.cluster.backups.commands.restore.mark import RestoreMark
from azimuth.cluster.backups.commands.restore.new_cluster import (
    Inspect,
    Seeding,
    ShardFile,
    Source,
    can_seed,
    checked_pieces,
    destination_of,
)
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.cluster_status import extend_while_loading, primaries_by_shard, primary_of
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.shard.engine_version import can_apply, major_minor_of
from azimuth.cluster.shard.snapshot.bulk_load import load_timeout_us
from azimuth.cluster.slot_moves.operations.move_slots import known_owners
from azimuth.cluster.system.valkey.binary import check_engine, find_engine
from azimuth.cluster.types import ShardId
from azimuth.cluster.wal.encryption import KEY_BYTES, FileKeys

LOAD_BYTES_MIN: Final = 16 << 20  # for less data, writing keys is faster than restarting the engines
MEMORY_FACTOR: Final = 10  # an engine may need this multiple of its file's size
DISK_FACTOR: Final = 3  # space for a node's log, its snapshot, and the undo
POLL_S: Final = 0.2  # frequent status requests slow down nodes that are loading


def plan(launcher: Launcher, size: int) -> dict[ShardId, NodeStatus]:
    """Decide whether to restore `size` bytes by bulk load, which sends each shard a whole data file.

    Returns each shard's primary status if so, and an empty dict if not. The caller must check afterwards that
    the cluster is empty.
    """
    if size < LOAD_BYTES_MIN or not can_seed(launcher) or not _has_space(launcher, size):
        return {}
    ours, nodes = major_minor_of(check_engine(find_engine(launcher.config.engine_path))), launcher.node_ids()
    with launcher.admin() as admin:
        answers = admin.statuses(nodes, STATUS_TIMEOUT_S)
    primaries = primaries_by_shard(answers.values(), confirmed=True)
    members = {node for status in primaries.values() for node in (*status.voters, *status.learners)}
    able = {
        node
        for node, status in answers.items()
        if status.load_bytes_max >= size and can_apply(major_minor_of(status.engine_version), ours)
    }
    return primaries if members <= able and len(primaries) == len(launcher.topology.shards) else {}


def _has_space(launcher: Launcher, size: int) -> bool:
    try:
        DiskSpace(launcher).check(DISK_FACTOR * size)
    except ConfigError:
        return False
    for_files = shutil.disk_usage(tempfile.gettempdir()).free
    return DISK_FACTOR * size <= for_files and MEMORY_FACTOR * size <= memory_bytes()


class Loading:
    """A bulk load: a restore that sends each shard of a running cluster a whole data file.

    After `run`, `taken` holds the shards that loaded their file. `left` holds the files that were not loaded,
    which the caller must restore key by key. After a failure, `in_doubt` holds the shards that may have
    loaded their file without the target's knowledge.
    """

    def __init__(
        self,
        launcher: Launcher,
        target: Target,
        primaries: dict[ShardId, NodeStatus],
        directory: Path,
        mark: RestoreMark,
    ) -> None:
        """Prepare a restore that sends each shard a whole data file.

        The files are built in `directory`. The caller must keep that directory until the restore ends,
        because the fallback to a key-by-key restore reads the same files.
        """
        self.taken: dict[ShardId, ShardFile] = {}
        self.left: list[Source] = []
        self.in_doubt: set[ShardId] = set()
        self._mark = mark
        self._launcher = launcher
        self._target = target
        self._primaries = primaries
        self._start_offsets = {shard: status.commit_offset for shard, status in primaries.items()}
        self._directory = directory
        self._files: dict[ShardId, ShardFile] = {}
        self._awaited: list[ShardId] = []  # shards that were told to load and are not serving yet

    def run(
        self, sources: Sequence[Source], inspect: Inspect, functions: dict[str, bytes], report: Report
    ) -> None:
        """Build a file for each shard, upload the files and wait until the shards serve again. Raises
        AzimuthError on failure."""
        keys = FileKeys(os.urandom(KEY_BYTES), os.urandom) if self._launcher.config.encryption else None
        places = {shard: [DataFile(self._directory / shard, keys)] for shard in self._primaries}
        seeding = Seeding(destination_of(self._launcher, known_owners(self._launcher)), places, inspect)
        self._files = seeding.run(sources, report, self._mark.encoded)
        functions |= seeding.functions
        self._target.check_libraries(functions)
        self._target.before_undo.add(self._await_quietly)
        limits = memory_limits(self._launcher)
        fits = all(made.memory <= limits.get(shard, 0) for shard, made in self._files.items())
        with self._launcher.admin() as admin:
            if fits and self._upload(admin, report):
                answers = list(admin.statuses(self._launcher.node_ids(), STATUS_TIMEOUT_S).values())
                self._update_start_offsets(answers)
                if self._nodes_have_space(answers):
                    self._finish(admin)
            self._await(admin, report)
        self.left = [_source(made) for shard, made in self._files.items() if shard not in self.taken]

    def _upload(self, admin: AdminClient, report: Report) -> bool:
        """Upload the files to all shards round-robin, so that they work in parallel. Returns False if a shard
        refuses its file."""
        done, total = 0, sum(made.manifest.size for made in self._files.values())
        for shard, made in self._files.items():
            seen = self._primaries[shard].commit_offset
            if not self._step(admin, shard, manifest=made.manifest.encode(), offset=seen):
                return False
        for pieces in zip_longest(*(made.file.pieces() for made in self._files.values()), fillvalue=b""):
            for shard, piece in zip(self._files, pieces, strict=True):
                if piece and not self._step(admin, shard, piece=piece):
                    return False
                done += len(piece)
            report("sending the data", done, total)
        return True

    def _update_start_offsets(self, answers: Sequence[NodeStatus]) -> None:
        """Record the offset at which each shard's upload began, from statuses taken after the upload.

        The time marks of a log archive advance the offset until the upload begins. Any later effect makes
        the load fail.
        """
        for shard, known in self._start_offsets.items():
            offsets = [one.commit_offset for one in answers if one.shard == shard]
            self._start_offsets[shard] = max([known, *offsets])

    def _nodes_have_space(self, answers: Sequence[NodeStatus]) -> bool:
        """Return whether every node has the disk space to save the uploaded restore file as a snapshot. A
        node without that space would stop."""
        sizes = {shard: made.manifest.size for shard, made in self._files.items()}
        return all(2 * one.load_bytes_max >= sizes[one.shard] for one in answers)

    def _finish(self, admin: AdminClient) -> None:
        with uninterrupted():  # otherwise the call might arrive after its outcome was checked
            for shard in self._files:
                self._awaited.append(shard)
                self.in_doubt.add(shard)
                self._step(admin, shard, finish=True)

    def _step(self, admin: AdminClient, shard: ShardId, **step: bytes | int) -> bool:
        return admin.load(self._primaries[shard].node, step)

    def _await(self, admin: AdminClient, report: Report) -> None:
        """Wait until the shards serve again after a bulk load, and record which of them loaded their file.

        Raises RestoreFailed if a shard has no primary after the timeout. Replicas that are not ready by then
        are ignored.
        """
        nodes, size = self._launcher.node_ids(), sum(made.manifest.size for made in self._files.values())
        advice = "see `azimuth status`"
        waiter = Waiter(
            2 * load_timeout_us(size) / 1e6 * slowness(), poll_s=POLL_S, advice=advice, clock=time
        )
        while self._awaited:
            answers = list(admin.statuses(nodes, STATUS_TIMEOUT_S).values())
            self.taken |= {
                shard: self._files[shard] for shard in self._awaited if self._is_loaded(shard, answers)
            }
            report("the nodes load the data", sum(map(self._is_ready, answers)), len(nodes))
            extend_while_loading(waiter.deadline, answers)
            is_late = waiter.deadline.has_passed
            for shard in list(self._awaited):
                members = [one for one in answers if one.shard == shard]
                is_done = shard not in self.taken or is_late or all(map(self._is_ready, members))
                primary = primary_of(members, confirmed=True)
                if is_done and primary is not None and not primary.handing_over:
                    if shard in self.taken:
                        self._note_loaded(shard, primary)
                    self._awaited.remove(shard)
                    self.in_doubt.remove(shard)
            if is_late or not self._awaited:
                break
            waiter.sleep()
        if self._awaited:
            silent, self._awaited = self._awaited[0], []
            raise RestoreFailed(
                waiter.timeout_message(f"shard {silent} to serve again", "it may have its data")
            )

    def _end_of(self, shard: ShardId) -> int:
        """Return the replication offset that `shard` will have after a successful bulk load."""
        return self._start_offsets[shard] + self._files[shard].manifest.size

    def _is_loaded(self, shard: ShardId, answers: Sequence[NodeStatus]) -> bool:
        wanted = shard, self._end_of(shard), self._files[shard].manifest.size
        return any((one.shard, one.snapshot_offset, one.snapshot_bytes) == wanted for one in answers)

    def _is_ready(self, status: NodeStatus) -> bool:
        return status.is_serving and status.commit_offset >= self._end_of(status.shard)

    def _note_loaded(self, shard: ShardId, primary: NodeStatus) -> None:
        self._target.note_loaded(shard, counts_from_file=self._is_loaded(shard, [primary]))
        for database, (keys, expiring) in self._files[shard].counts.items():
            self._target.expect(database, shard, keys, expiring)

    def _await_quietly(self) -> None:
        with self._launcher.admin() as admin:
            self._await(admin, no_report)


def _source(made: ShardFile) -> Source:
    """Wrap a shard's data file as a `Source`, so that it can be restored key by key. The file was verified
    when it was built, so opening it only rechecks the checksum."""

    def opened(report: Report) -> AbstractContextManager[DataFile]:
        for _ in checked_pieces(made.file, made.manifest.crc32c):
            pass
        return nullcontext(made.file)

    return Source(made.label, made.manifest.size, opened)
