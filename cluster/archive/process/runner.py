"""Runs a node's archiver (archive/) with the settings in effect and a real store.

The store is accessed by a child process, cluster/archive/commands/worker.py. So the S3 client, the key
provider and encryption never hold the node's interpreter lock, and a store that hangs can be abandoned. The
child exits when its socket closes.
"""

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Final, NamedTuple

from azimuth.cluster.archive.layout import ClusterInfo
from azimuth.cluster.archive.replay import REPLAYED
from azimuth.cluster.archive.session import ArchiveSetup
from azimuth.cluster.archive.writer import ShardWriter
from azimuth.cluster.backups.process.store_watch import OnIdentity, StoreWatch
from azimuth.cluster.backups.profile import ClusterProfile
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.node import Node
from azimuth.cluster.node.psync.replication_id import loss_setting
from azimuth.cluster.node.setting_names import WRITE_STOP
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.runtime.settings.live import LiveSettings
from azimuth.cluster.runtime.settings.stores import store_setting
from azimuth.cluster.system.child_command import run_child
from azimuth.cluster.system.security.node_keys import NodeKeys
from azimuth.cluster.types import ShardId

DAY_MS: Final = 86_400_000
REQUEST_S: Final = 120.0
EXIT_S: Final = 5.0
LAST_FLUSH_S: Final = 2.0
RETRY_S: Final = 1.0
POLL_S: Final = 0.05
PAUSE_US: Final = 10_000_000  # how long one request to complete the archive holds the clients' writes
_Work = Callable[[ShardWriter], Any] | None  # None requests the store's identity
_Request = tuple[_Work, Callable[[Any], None]]


class WorkerConfig(NamedTuple):
    """The first message to a worker process."""

    store: str
    cluster: ClusterInfo
    shard: ShardId
    key_provider: str  # "" if the cluster is not encrypted
    store_identity: str = ""  # "" if the cluster does not remember the store yet


def _with_profile(
    profile: bytes, changed_ms: int, work: Callable[[ShardWriter], Any], writer: ShardWriter
) -> Any:
    writer.update_profile(profile, changed_ms)
    return work(writer)


class WorkerProcess:
    """An `ArchiveWorker` that passes its work to a child process through a thread. The child is started when
    it is needed, and again after it has ended or timed out."""

    def __init__(
        self,
        config: Callable[[], WorkerConfig],
        loop: asyncio.AbstractEventLoop,
        profile: Callable[[], tuple[bytes, int]] | None = None,
    ) -> None:
        """Start the thread. `profile()` returns the cluster's encoded profile, and when it has changed."""
        self._profile = profile
        self._config = config
        self._loop = loop
        self._queue: SimpleQueue[_Request | None] = SimpleQueue()
        self._child: tuple[subprocess.Popen[bytes], Connection, WorkerConfig] | None = None
        threading.Thread(target=self._serve, name="archive", daemon=True).start()

    def run[T](self, work: Callable[[ShardWriter], T], on_done: Callable[[T | Exception], None]) -> None:
        self._queue.put((work, on_done))

    def adopt_store(self, on_done: OnIdentity) -> None:
        """Pass the store's identity to `on_done`, after creating one if necessary."""
        self._queue.put((None, on_done))

    def close(self) -> None:
        self._queue.put(None)

    def _serve(self) -> None:
        while (request := self._queue.get()) is not None:
            work, on_done = request
            try:
                result = self._call(work)
            except (OSError, EOFError) as error:
                self._end_child()
                result = AzimuthError(str(error) or "the archive's worker process has ended")
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(on_done, result)
        self._end_child()

    def _is_outdated(self, used: WorkerConfig) -> bool:
        """Return whether the key provider or the store's identity differs from those of the child, which was
        started with `used`. A child is not replaced without need, because it can store a deleted key
        again."""
        wanted = self._config()
        if wanted.store_identity and not used.store_identity:  # the child has adopted the store itself
            used = used._replace(store_identity=str(self._call(None)))
        return used != wanted

    def _call(self, work: _Work) -> Any:
        if self._child is not None and work is ShardWriter.resume and self._is_outdated(self._child[2]):
            self._end_child()
        if self._child is None:
            ours, theirs = Pipe()
            with theirs:
                argv = [sys.executable, "-P", "-m", "azimuth.cluster.archive.commands.worker"]
                self._child = subprocess.Popen(argv, stdin=theirs.fileno()), ours, self._config()
            ours.send(self._child[2])
        if work is not None and self._profile is not None:
            work = partial(_with_profile, *self._profile(), work)
        process, connection, _ = self._child
        # Killing the child also ends a transfer that blocks because the child has stopped.
        deadline = threading.Timer(REQUEST_S, process.kill)
        deadline.daemon = True
        began_s = time.monotonic()
        deadline.start()
        try:
            connection.send(work)
            if connection.poll(REQUEST_S):
                return connection.recv()
        except OSError, EOFError:
            if time.monotonic() - began_s < REQUEST_S:
                raise
        finally:
            deadline.cancel()
        raise TimeoutError(f"the store has not responded for {REQUEST_S:g} s")

    def _end_child(self) -> None:
        if self._child is not None:
            (process, connection, _), self._child = self._child, None
            connection.close()
            try:
                process.wait(EXIT_S)
            except subprocess.TimeoutExpired:
                process.kill()


class ProcessArchive:
    """The link between a node's archiver and its process: settings, status and admin requests."""

    def __init__(self, node: Node, settings: LiveSettings, config_path: Path, keys: NodeKeys | None) -> None:
        """Apply the archive settings now and after each change."""
        self._node = node
        self._settings = settings
        self._config_path, self._directory = config_path, config_path.parent
        self._verifications: dict[int, asyncio.Task[str]] = {}  # by the time that each replays
        self._keys = keys
        self._loop = asyncio.get_running_loop()
        self._applied = (0, "")
        self._pauses_for_deletion = False
        self._profile = b"", 0  # encoded, with the time of its last change
        node.cluster_settings.observers.append(self._apply)
        node.user_log.on_changed.add(self._update_profile)
        self._apply()
        self._watch = StoreWatch(
            node.cluster_settings, lambda: settings.config, self._directory, self._adopt_bucket
        )
        self._loop.call_soon(self._watch.poll)

    def _adopt_bucket(self, store: str, on_done: OnIdentity) -> None:
        worker = WorkerProcess(partial(self._worker_config, store), self._loop)
        worker.adopt_store(on_done)
        worker.close()

    def _apply(self) -> None:
        if self._pauses_for_deletion and WRITE_STOP not in self._node.cluster_settings.values:
            self._pauses_for_deletion = False
            self._node.clients.unpause_clients()
        snapshots = self._settings.config.snapshots
        days = snapshots.archive_days
        self._update_profile()
        store = snapshots.store_in(self._directory) if days else ""
        if (days, store) != self._applied:
            self._applied = days, store
            open_worker = partial(
                WorkerProcess, partial(self._worker_config, store), self._loop, lambda: self._profile
            )
            self._node.archiver.configure(ArchiveSetup(open_worker, days * DAY_MS) if days else None)

    def _update_profile(self) -> None:
        config, node = self._settings.config, self._node
        if config.snapshots.archive_days:
            kind = bool(config.tls), config.plain, config.sentinel_master_name
            profile = ClusterProfile(node.users.access, node.cluster_settings.values, *kind).encode()
            if profile != self._profile[0]:
                self._profile = profile, node.wall_ms()

    def _worker_config(self, store: str) -> WorkerConfig:
        config = self._settings.config
        cluster = ClusterInfo(config.topology.cluster_id, config.topology.name, config.plain)
        identity = self._node.cluster_settings.values.get(store_setting(store), "")
        return WorkerConfig(
            store, cluster, self._node.shard.id, "" if self._keys is None else self._keys.provider, identity
        )

    def problems(self) -> list[str]:
        archiver, shard = self._node.archiver, self._node.shard.id
        found = [archiver.problem()]
        found += [problem for problem in self._watch.problems() if problem not in found[0]]
        if lost_ms := self._unaccepted_loss_ms():
            until = datetime.fromtimestamp(lost_ms // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            found.append(
                f"shard {shard} lost all its disks and has started again empty, and the log archive has its "
                f"data until {until}: check that its volumes are mounted; else run `azimuth snapshot restore "
                f"--to-time latest`, or `azimuth shard accept-loss {shard}`. This also follows a start "
                "from old disks, or a takeover of the archive from another copy of the cluster"
            )
        return [problem for problem in found if problem]

    def _unaccepted_loss_ms(self) -> int:
        """Return the last archived time of data that the shard has lost with all its disks, or 0 if there are
        none or an operator has accepted the loss."""
        node = self._node
        lost_ms, accepted_ms = (
            node.archiver.lost_ms(),
            node.cluster_settings.values.get(loss_setting(node.shard.id)),
        )
        return lost_ms if lost_ms > int(accepted_ms or 0) else 0

    def accept_loss(self) -> None:
        """Stop reporting the loss of all disks that the archive has shown, on all nodes."""
        if lost_ms := self._unaccepted_loss_ms():
            node = self._node
            accepted_ms = max(lost_ms, node.wall_ms())
            node.cluster_settings.set({loss_setting(node.shard.id): str(accepted_ms)})

    def counters(self) -> dict[str, int]:
        archiver = self._node.archiver
        return {
            **({"archive_failures": archiver.failures} if archiver.is_enabled else {}),
            **({"archive_lag_ms": archiver.lag_ms()} if archiver.is_active else {}),
            **({"archive_history_lost": 1} if self._unaccepted_loss_ms() else {}),
        }

    def answer(self, request: admin_pb2.ArchiveRequest) -> admin_pb2.ArchiveReply:
        """Make the archive catch up for the next seconds, and report how far it reaches."""
        if request.verify_ms:
            return self._poll_verification(request.verify_ms)
        node, archiver = self._node, self._node.archiver
        if archiver.is_enabled:
            if request.pause_writes:  # also while writes are refused, because only a pause stops expiry
                self._pauses_for_deletion = WRITE_STOP in node.cluster_settings.values
                node.clients.pause_clients(PAUSE_US, writes_only=True)
            archiver.hurry()
        # A migration's source cannot be held. Its writes that come later were not acknowledged here.
        settled_ms = archiver.hurried_ms if node.migration.record.is_active else archiver.marker.settled_ms
        return admin_pb2.ArchiveReply(
            enabled=archiver.is_enabled,
            active=archiver.is_active,
            archived_ms=archiver.marker.archived.time_ms,
            settled_ms=settled_ms,
            backlog_done=archiver.backlog_done,
            failures=archiver.failures,
            failure=archiver.failure or archiver.marker.failure,
        )

    def _poll_verification(self, time_ms: int) -> admin_pb2.ArchiveReply:
        """Return the result of the replay up to `time_ms` once, or start that replay. Only one runs at a
        time, because each needs the memory of a shard."""
        if not self._node.archiver.is_active:
            return admin_pb2.ArchiveReply()
        if time_ms in self._verifications and self._verifications[time_ms].done():
            done = self._verifications.pop(time_ms)
            if failure := done.exception():
                return admin_pb2.ArchiveReply(active=True, failure=str(failure))
            return admin_pb2.ArchiveReply(
                active=True, verified=True, checksums_only=done.result() != REPLAYED
            )
        if all(task.done() for task in self._verifications.values()):
            worker = self._worker_config(self._applied[1])
            argv = [sys.executable, "-P", "-m", "azimuth.cluster.archive.commands.deletion"]
            argv += [str(self._config_path), worker.store, worker.key_provider, worker.shard, str(time_ms)]
            self._verifications[time_ms] = self._loop.create_task(run_child(argv))
        return admin_pb2.ArchiveReply(active=True)

    async def flush(self) -> None:
        """Store the committed log before a primary without a successor exits. Gives up after a moment."""
        archiver, deadline = self._node.archiver, self._loop.time() + LAST_FLUSH_S
        if not archiver.is_active:
            return
        self._node.clients.pause_clients(PAUSE_US, writes_only=True)
        wanted_ms = archiver.marker.last_ms
        while archiver.is_active and archiver.marker.archived.time_ms < wanted_ms:
            if self._loop.time() > deadline or archiver.failure:
                return
            archiver.hurry()
            await asyncio.sleep(POLL_S)
