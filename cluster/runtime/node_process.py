"""The shell of one node. It provides `Node` (cluster/node) with a clock, a WAL, gRPC links to peers, an
engine process and client connections, and makes no decisions itself.

Rules:
1. An exception that reaches the event loop kills the engine and then ends the process. A node with a failed
   assertion must not acknowledge anything more. A bug in handling one client does not reach the loop
   (front/clients/client_errors.py).
2. A failed write or fsync ends the process (exit code 74). A lost or corrupt WAL is never used: the node
   recovers from its peers or refuses to start (exit code 65). See node/data_directory/startup.py.
3. The clock is CLOCK_BOOTTIME, which keeps running while the process is stopped or the machine is suspended,
   so a lease expires during either. Outside Linux it is the monotonic clock.
4. SIGTERM, SIGINT and SIGHUP stop the engine, write a sync marker to the WAL and exit with code 0. On SIGTERM
   a primary first transfers leadership (node/shutdown.py).
"""

import asyncio
import hashlib
import os
import platform
import random
import secrets
import socket
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from azimuth import __version__
from azimuth.cluster import native
from azimuth.cluster.archive.process.runner import ProcessArchive
from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.backups.process.daily_snapshot import DailySnapshots
from azimuth.cluster.errors import (
    ConfigError,
    EngineError,
    Err,
    NewerFormat,
    WalCorrupt,
    WalFailed,
)
from azimuth.cluster.front.clients.client_errors import ClientErrors
from azimuth.cluster.front.clients.memory_meter import CLIENT_MEMORY_BYTES_MAX, log_share_bytes, spare_bytes
from azimuth.cluster.front.forwarding.multiplexing import ROUTERS_MAX
from azimuth.cluster.front.native.path import NativePath, NativePathHost
from azimuth.cluster.front.protocol.lua import place_text
from azimuth.cluster.front.rules.key_guard import RANGES_MAX, slots_for_scripts, slots_text
from azimuth.cluster.front.session.host import Transport
from azimuth.cluster.front.session.native_client import Acceptor, SessionOwner
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.migration.process.admin import MigrationAdmin
from azimuth.cluster.migration.process.links import SourceLinks
from azimuth.cluster.migration.process.spool_file import TemporarySpoolFile
from azimuth.cluster.node import Node, NodeSettings, SnapshotSetup
from azimuth.cluster.node.data_directory.files import LOG_TIMES_NAME, SNAPSHOTS_NAME
from azimuth.cluster.node.native_handoff import enable_handoff
from azimuth.cluster.node.shutdown import leave
from azimuth.cluster.raft.messages import Entry, HardState
from azimuth.cluster.rdb.engine_format import DEFAULT_FORMAT
from azimuth.cluster.runtime.auto_replace import AutoReplacer
from azimuth.cluster.runtime.consistency.checker import ConsistencyChecker
from azimuth.cluster.runtime.delayed_start import DelayedStartHandler
from azimuth.cluster.runtime.health import (
    CrashLoop,
    engine_problems,
    gray_failure_problems,
    snapshot_problems,
)
from azimuth.cluster.runtime.info_fields import process_facts
from azimuth.cluster.runtime.logs.background_writer import flush_writers
from azimuth.cluster.runtime.logs.events import History
from azimuth.cluster.runtime.logs.slow_log_watcher import SlowLogWatcher
from azimuth.cluster.runtime.memory.clients import (
    SESSION_WORK_BYTES,
    default_node_budget,
    kept_bytes,
    release_client_memory,
)
from azimuth.cluster.runtime.memory.connections import NODE, ConnectionMemory
from azimuth.cluster.runtime.memory.headroom import HeadroomMonitor
from azimuth.cluster.runtime.memory.limits import memory_pools
from azimuth.cluster.runtime.memory.node import NodeMemory, share_bytes
from azimuth.cluster.runtime.net.admin_proxy import AdminPort
from azimuth.cluster.runtime.net.client_connection import ClientConnection
from azimuth.cluster.runtime.net.forwarding import FrontLinks
from azimuth.cluster.runtime.net.listener import Listener, bind, listen
from azimuth.cluster.runtime.net.native_sockets import ThreadAcceptor, ThreadIo, adopt_socket
from azimuth.cluster.runtime.net.peer_transport import CONNECTIONS_A_PEER, PeerTransport
from azimuth.cluster.runtime.process_setup import (
    BOOTTIME,
    EXIT_BUG,
    EXIT_DISK,
    EXIT_USAGE,
    JsonLog,
    keep_memory,
    leave_no_core,
    limit_heaps,
    log_dropped_lines,
    now_us,
    process_age_us,
    raise_descriptors,
)
from azimuth.cluster.runtime.settings.files import SettingsFiles
from azimuth.cluster.runtime.settings.live import LiveSettings
from azimuth.cluster.runtime.settings.stores import store_checksum
from azimuth.cluster.runtime.startup import listen_address, retry_while_unavailable
from azimuth.cluster.runtime.storage.data_directory import OpenedDataDirectory, RealDataFiles, open_data
from azimuth.cluster.runtime.storage.layout_file import LayoutFile
from azimuth.cluster.runtime.storage.shard_history import HistoryFiles
from azimuth.cluster.runtime.storage.snapshot_files import SnapshotWorker
from azimuth.cluster.runtime.storage.snapshot_io import ProcessSnapshots
from azimuth.cluster.runtime.storage.timeout_marker import wait_for_earlier_leases
from azimuth.cluster.runtime.storage.times_file import TimesFileWriter
from azimuth.cluster.runtime.storage.wal_thread import Wal
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.runtime.valkey.forks import ValkeyForks
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.snapshot.manager import SnapshotPolicy
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX
from azimuth.cluster.system.config import (
    ClusterConfig,
    SnapshotSettings,
    load,
)
from azimuth.cluster.system.security.node_keys import NodeKeys
from azimuth.cluster.system.security.tls import Reloaded, caller
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules, versions_of
from azimuth.cluster.system.valkey.trial import identify_modules
from azimuth.cluster.ticks import Ticks
from azimuth.cluster.types import NodeId
from azimuth.cluster.wal.encryption import FileKeys

TICK_LATE_WARNING_US = 200_000
# An idle WAL records that its last batch was synced, so that corruption can be told from a torn write.
SYNC_MARKER_INTERVAL_US = 500_000
ADMIN_DIRECTORY = "admin"
ZONE_VARIABLE = "AZIMUTH_NODE_ZONE"  # the Helm chart sets it
NEVER = 1 << 62  # an unreachable threshold, in bytes or microseconds
DESCRIPTORS_BESIDE = 250  # for files, administration, the engine and the process itself
ROUTERS_WITH_FEW_DESCRIPTORS = 16  # their multiplexed connections, which count among those
DESCRIPTORS_A_PEER = CONNECTIONS_A_PEER + 1
ENGINE_CLIENTS_BESIDE = 1_000  # the node's shared lanes: one per user, protocol and role
SERVES = (Serving.PRIMARY, Serving.REPLICA, Serving.JOURNAL)


def _peers_in(topology: Topology, node_id: NodeId) -> dict[NodeId, str]:
    return {node.id: f"{node.host}:{node.peer_port}" for node in topology.nodes if node.id != node_id}


class _AdmittedClients:
    """A stand-in for a client manager that checks the allowlist for each session. A follower's multiplexed
    connection opens sessions long after the listener has admitted it."""

    def __init__(self, clients: SessionOwner, admits: Callable[[str], bool]) -> None:
        self._clients, self._admits = clients, admits
        self.close_session = clients.close_session

    def open_session(self, transport: Transport, address: str) -> Session:
        if not self._admits(address.rpartition(":")[0]):
            raise Err("the network of this address is not allowed")
        return self._clients.open_session(transport, address)


class NodeProcess:
    """The runtime of one node, which provides its clock, log storage, network and engine on an asyncio loop.

    Construction leaves nothing behind. `start` binds the ports before it opens the WAL, so a node that cannot
    listen leaves no data behind. `close` releases all resources.
    """

    def __init__(self, config: ClusterConfig, config_path: Path, node_id: NodeId, data: Path) -> None:
        self.config = config
        self.topology = config.topology
        self.spec = self.topology.node(node_id)
        self.history = History(data)
        self.history.on_dropped.add(log_dropped_lines)
        self.log = JsonLog(self.history, node=node_id, shard=self.spec.shard, az=self.spec.az)
        self.loop = asyncio.get_running_loop()
        self.started_us = now_us()
        self.stopped = asyncio.Event()
        self.exit_code = 0
        self.isolated_from: tuple[str, ...] = ()
        self.engine: ValkeyEngine | None = None
        self.checker: ConsistencyChecker | None = None  # None without an engine
        self._crash_loop: CrashLoop | None = None
        self._checking: asyncio.Task[None] | None = None
        self.data = data
        self._process_age_us = process_age_us()
        self._serving_after_us = 0  # from the start of the process until it first served
        self._last_tick_us = self.started_us
        self._late_ticks = 0
        self._ticks = Ticks(
            self,
            config.raft_config(node_id).tick_ms * 1000,
            self.now_us,
            lambda delay_us, callback: self.loop.call_later(delay_us / 1e6, callback),
        )
        self._next_sync_marker_us = 0
        self._client_budget_bytes = _client_budget_bytes(config, self.spec, self.topology)
        limit_heaps(kept_bytes(self._client_budget_bytes))
        self._log_cache_bytes = min(config.raft.cache_bytes_max, spare_bytes(self._client_budget_bytes))
        self._identity = caller(config, config_path.parent, node_id)
        self._binary = find_engine(config.engine_path)  # a journal-only node needs it too, for its snapshots
        self.modules = identify_modules(self._binary, find_modules(config.modules, config_path.parent))
        self._listener: Listener | None = None
        # Set if the event loop runs the native path, whose sockets then lie between clients and sessions.
        self._accept_inline: Callable[[SessionOwner], Acceptor[Any]] | None = None
        self._client_tls: Reloaded | None = None  # the listener's TLS context
        self._config_path = config_path.absolute()
        self._opened: OpenedDataDirectory | None = None
        self._delayed_start: DelayedStartHandler | None = None
        self.keys: NodeKeys | None = None  # None: the data is not encrypted
        self._node_created = False  # `node` exists
        self._daily = DailySnapshots(
            lambda: self.settings.config.snapshots,
            config_path.absolute(),
            data.absolute() / "daily",
            node_id,
            self._leads_first_shard,
            self.log,
            lambda: self.node.cluster_settings.values,
        )
        self._daily_run: asyncio.Task[None] | None = None
        self._admitting: asyncio.Task[None] | None = None
        self._keys_watched: asyncio.Task[None] | None = None
        self._leaving: asyncio.Task[None] | None = None
        self._commands = self._commands_before = 0  # client commands counted at the last two checks
        self._replaces = config.auto_replace_after_s > 0
        self._auto_replace_task: asyncio.Task[None] | None = None
        self._peer_errors = ClientErrors(self.log, contains=True)
        self.transport = PeerTransport(
            node_id=node_id,
            cluster_id=self.topology.cluster_id,
            listen=self.spec.peer_listener,
            peers=_peers_in(self.topology, node_id),
            on_messages=self._on_peer_messages,
            founder_id=lambda: self._history_files.founder_id,
            check_founder=lambda peer, founder_id: self._history_files.check_member(peer, founder_id),
            log=self.log,
            identity=self._identity,
            errors=self._peer_errors,
            queue_bytes_max=log_share_bytes(self._client_budget_bytes),
        )
        self._resolver = self.transport.resolver
        self._fronts = FrontLinks(lambda: self.topology, self._identity, self._resolver, self.loop, self.log)

    async def _open(self) -> None:
        """Open the WAL and the snapshots, and create the node. Raises ConfigError, WalCorrupt or
        WalFailed."""
        settings = self.config.snapshots
        opened = self._opened = open_data(
            self.data,
            cluster_id=self.topology.cluster_id,
            node=self.spec.id,
            shard=self.spec.shard,
            voters=len(self.topology.shard(self.spec.shard).nodes),
            segment_bytes=settings.segment_bytes,
            log=self.log,
            key_provider=self.config.encryption,
            cache_bytes=self._log_cache_bytes,
        )
        in_thread = partial(self.loop.run_in_executor, None)
        self._history_files = HistoryFiles(
            self.config,
            self.spec.shard,
            self.data,
            self.log,
            in_thread,
            has_log=not opened.recovering,
        )
        self.wal: Wal = opened.wal
        self.keys = opened.keys
        if self.keys is not None:
            leave_no_core()
        self.snapshots = ProcessSnapshots(
            data=self.data,
            files=SnapshotWorker(opened.directory, self.loop.call_soon_threadsafe, self.file_keys),
            wal=self.wal,
            keys=self.file_keys,
            binary=self._binary,
            modules=self.modules,
            replication_id=replication_id(self.topology.cluster_id, self.spec.shard),
            recovering=opened.recovering,
            log=self.log,
            loop=self.loop,
            forks=ValkeyForks(lambda: self.engine),
        )
        self.wal.start(self.loop.call_soon_threadsafe, self._on_disk_failed)
        aligned = asyncio.Event()
        opened.align_log(self.wal.mark_snapshot, aligned.set)
        await aligned.wait()
        start = opened.found.start
        self.log.info(
            "data_opened",
            snapshot=0 if start is None else start.index,
            installed=opened.found.install,
            recovering=opened.recovering,
        )
        timeout_ms = self.config.raft.election_timeout_min_ms
        await wait_for_earlier_leases(RealDataFiles(self.data), timeout_ms, self.stopped, self.log)
        self._make_node(opened)
        self.layout = LayoutFile(self.data, self.config.topology, self.spec, self.log, in_thread)
        self.node.restore_members(self.layout.load())
        self.node.roster.on_records_changed.add(self.layout.save)
        self.transport.platform = (
            "" if self.spec.journal_only else f"{platform.system()} {platform.machine()}"
        )
        self.transport.announced = self.spec.announce_host, self.spec.announce_port
        self.transport.on_announced.add(self.node.on_announced)
        self.transport.handshake_owner = self.node

    @property
    def file_keys(self) -> FileKeys | None:
        return None if self.keys is None else self.keys.files

    def _make_node(self, opened: OpenedDataDirectory) -> None:
        config, node_id = self.config, self.spec.id

        beside = DESCRIPTORS_BESIDE + DESCRIPTORS_A_PEER * (len(self.topology.nodes) - 1)
        fitting = raise_descriptors(config.limits.sessions_max, beside + ROUTERS_MAX)
        routers_max = ROUTERS_MAX if fitting == config.limits.sessions_max else ROUTERS_WITH_FEW_DESCRIPTORS
        sessions_max = raise_descriptors(config.limits.sessions_max, beside)
        if sessions_max < config.limits.sessions_max:
            self.log.warning("clients_limited", sessions_max=sessions_max, reason="open files (ulimit -Hn)")

        memory = NodeMemory(self.spec, lambda: self.topology)

        def make_engine(node: Node) -> ValkeyEngine:
            self.engine = ValkeyEngine(
                binary=self._binary,
                installed_modules=self.modules,
                on_modules_loaded=node.on_modules_loaded,
                directory=self.data / "engine",
                replication_id=replication_id(self.topology.cluster_id, self.spec.shard),
                events=node,
                log=self.log,
                loop=self.loop,
                snapshot_directory=self.data / SNAPSHOTS_NAME,
                maxclients=sessions_max + ENGINE_CLIENTS_BESIDE,
                crc32c_of=self._crc32c_of,
                refused_writers=self.snapshots.refused_writers,
                memory=memory,
                disk_reserve_bytes=self.snapshots.reserve_bytes,
                keys=self.file_keys,
            )
            return self.engine

        def make_native_path(host: NativePathHost) -> NativePath:
            from azimuth.cluster.native.inline_io import inline_io  # it needs the C extension

            command_bytes_max = config.limits.command_bytes_max
            assert self.engine is not None, "it is made before"
            if self._identity is None or native.HAS_TLS:
                try:
                    core = native.make_core(command_bytes_max)
                    return NativePath(ThreadIo(core, self.engine.connect, self.loop), host)
                except OSError as error:  # no epoll
                    self.log.info("no_client_thread", reason=str(error))
            else:
                self.log.warning(
                    "no_client_thread", reason="the C extension cannot use this Python's OpenSSL"
                )
            io = inline_io(command_bytes_max, self)
            native_path = NativePath(io, host)
            self._accept_inline = partial(io.accept_for, native_path)
            return native_path

        self._times_file = TimesFileWriter(self.data / LOG_TIMES_NAME)
        self.node = Node(
            node_id=node_id,
            topology=self.topology,
            settings=NodeSettings(
                raft=replace(config.raft_config(node_id), cache_bytes_max=self._log_cache_bytes),
                use_lease=config.read_mode == "lease",
                unavailable_wait_us=config.limits.unavailable_wait_ms * 1000,
                sessions_max=sessions_max,
                command_bytes_max=config.limits.command_bytes_max,
                client_memory_bytes_max=config.limits.client_memory_bytes_max or CLIENT_MEMORY_BYTES_MAX,
                client_budget_bytes=self._client_budget_bytes,
                primaries_return_after_us=config.primaries_return_after_s * 1_000_000,
                auto_replace_after_us=config.auto_replace_after_s * 1_000_000,
                allow_unsafe_placement=config.allow_unsafe_placement,
                sentinel_master_name=config.sentinel_master_name,
                lost_tracking=config.lost_tracking,
                real_zone=os.environ.get(ZONE_VARIABLE, ""),
                needs_users=config.needs_users,
                contains_client_errors=True,
                node_token=secrets.token_hex(32).encode(),
                incarnation=secrets.randbits(52) + 1,  # exact as a number in JSON
                ticket_seed=secrets.token_bytes(32),
            ),
            storage=self.wal,
            make_engine=None if self.spec.journal_only else make_engine,
            host=self,
            rng=random.Random(f"{node_id}{os.getpid()}{self.started_us}{time.time_ns()}"),
            log=self.log,
            snapshot_setup=SnapshotSetup(
                self.snapshots,
                snapshot_policy(config.snapshots),
                opened.found,
                opened.recovering,
                self._history_files,
                forks=self.snapshots.forks,
                check_copy=self.snapshots.check_copy,
                missing_log_bytes=self.wal.missing_bytes,
                times_file=self._times_file,
                is_log_incomplete=opened.is_log_incomplete,
                cut_end=self.wal.writer.recovered.cut_end,
            ),
            make_native_path=None if native.core is None else make_native_path,
            connect=self._fronts.connect if config.plain else None,
            verify_token=lambda user, token: self.settings.verify_token(user, token),
            process_facts=lambda: process_facts(self.node, self._config_path, self._client_tls),
            disk_totals=self.wal.totals,
        )
        self.node.modules.install(versions_of(self.modules), self.engine)
        self.slow_log = None if self.engine is None else SlowLogWatcher(self.node, self.engine, self)
        native_path = self.node.clients.native_path
        if native_path is not None and isinstance(native_path.io, ThreadIo):
            assert self.engine is not None
            engine = self.engine
            enable_handoff(self.node, self.wal, self.transport, lambda: engine.tap)
            upstreams, tokens = native_path.upstreams, self.node.clients.tokens
            upstreams.accept_connections(self.node.identity_of(node_id), tokens, routers_max)
            if config.plain:
                self._fronts.enable_multiplexing(upstreams, self.node.identity_of, tokens)
        self.transport.on_part.add(lambda peer: self.node.raft.extend_election_timeout(peer))
        self.transport.on_unlinked.add(self.node.on_peer_disconnected)
        self.wal.reader.before_read.add(self.node.grace.expect)
        self._update_engine_place()
        self.node.shard_map.on_slots_moved.add(self._update_engine_place)
        self._settings_files = SettingsFiles(
            config, self._config_path, self.node.cluster_settings, self.log, self._on_config_reloaded
        )
        self.settings = LiveSettings(config, self.node, self.engine, self._resolver)
        memory.start(self.node.parameters.memory, self.loop)
        keep_memory(kept_bytes(self.node.clients.memory_budget.bytes_max))
        headroom = HeadroomMonitor(
            lambda pools: share_bytes(self.spec, self.topology.nodes, pools), lambda: self.engine_pid
        )
        self.node.clients.memory_budget.use_headroom(headroom.measure)
        release_client_memory(self.node.clients.memory_budget, self.loop, self._expect_collection)
        self.snapshots.follow(self.node)
        self.node.disk_guard.on_refusal_changed.add(memory.refuse_writes)
        self.node.disk_guard.enable(None if self.engine is None else self.engine.ask_info)
        links = self.node.migration.links = SourceLinks(
            lambda: self.topology,
            self._binary,
            [one.file for one in self.modules],
            self.node.migration,
            lambda: TemporarySpoolFile(
                self.data, lambda: self.snapshots.free_bytes() - self.snapshots.reserve_bytes()
            ),
            lambda: DEFAULT_FORMAT if self.engine is None else self.engine.format,
        )
        self.replication = MigrationAdmin(self.node, links)
        self.archive = ProcessArchive(self.node, self.settings, self._config_path, self.keys)
        if self.engine is not None:
            self._crash_loop = CrashLoop(self.engine)
            self.checker = ConsistencyChecker(
                self.node, self.engine, self._identity, self.log, logs_keys=self.keys is None
            )
            self.checker.enabled = config.consistency_check
        self._node_created = True

    def _crc32c_of(self, snapshot_file: str) -> int:
        assert self.node.snapshots is not None
        snapshot = self.node.snapshots.kept_as(snapshot_file.removesuffix(DATA_SUFFIX))
        if snapshot is None:
            raise EngineError("this node no longer has the snapshot")
        return snapshot.crc32c

    # -- Host ------------------------------------------------------------------------------------------

    def now_us(self) -> int:
        return time.clock_gettime_ns(BOOTTIME) // 1000

    def send(self, to: NodeId, message: PeerMessage) -> None:
        self.transport.send(to, message)

    def end_quiescence(self) -> None:
        self._ticks.end_quiescence()

    def persist(
        self, hard_state: HardState | None, entries: Sequence[Entry], on_durable: Callable[[], None]
    ) -> None:
        self._ticks.end_quiescence()
        self.wal.append(hard_state, entries, on_durable)

    def on_topology(self, topology: Topology) -> None:
        self.topology = topology
        self.transport.set_peers(_peers_in(topology, self.spec.id))
        if self.isolated_from:
            self.isolate(self.isolated_from)

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.loop.call_soon(callback)

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        self.loop.call_later(delay_us / 1e6, callback)

    # -- lifecycle ---------------------------------------------------------------------------------------

    async def start(self, register_admin: Callable[[grpc.aio.Server], None]) -> None:
        """Bind the ports, open the data and start the node. Raises ConfigError, WalCorrupt or WalFailed. The
        caller must call `close` even after an error."""
        self.loop.set_exception_handler(self._on_loop_exception)
        retry = partial(retry_while_unavailable, log=self.log, stopped=self.stopped)
        address = await retry(partial(listen_address, self.spec, self.topology, self._resolver))
        # Bind without listening, so that clients try other nodes while the WAL is being opened.
        clients = None if self.spec.journal_only else bind(address, self.spec.client_listener[1])
        try:
            self.transport.bind(address)
            await retry(self._open, on_delay=self._report_start_delay)
            if clients is not None:
                self._listener = self._listen(clients)
                self._listener.on_accept_failed.add(self.node.health.on_accept_failed)
                self._listener.pause()  # until the network rules are current
        except BaseException:
            if clients is not None:
                clients.close()
            raise
        await self.transport.start(AdminPort(self.data / ADMIN_DIRECTORY, register_admin))
        self.node.start()
        self._ticks.tick()
        if self._listener is not None:
            self._admitting = self.loop.create_task(self.settings.network.run(self._listener))
            self._admitting.add_done_callback(self._on_task_ended)
        self._daily_run = self.loop.create_task(self._daily.run())
        self._daily_run.add_done_callback(self._on_task_ended)
        if self.keys is not None:
            self._keys_watched = self.loop.create_task(self.keys.watch(self.log))
            self._keys_watched.add_done_callback(self._on_task_ended)
        if self.checker is not None:
            self._checking = self.loop.create_task(self.checker.run_in_background())
            self._checking.add_done_callback(self._on_task_ended)
        if self._replaces:
            replacer = AutoReplacer(self._config_path.parent, lambda: self.node.auto_replace.lost, self.log)
            self._auto_replace_task = self.loop.create_task(replacer.run())
            self._auto_replace_task.add_done_callback(self._on_task_ended)
        self.log.info(
            "node_started",
            port=self.spec.port,
            peer_port=self.spec.peer_port,
            pid=os.getpid(),
            native=native.core is not None,
            version=__version__,
        )

    async def _report_start_delay(self, reason: str) -> None:
        """Answer every administrative call with `reason` until the node has started."""
        if self._delayed_start is not None:
            self._delayed_start.reason = reason
            return
        self._delayed_start = DelayedStartHandler(reason)
        await self.transport.listen(AdminPort(self.data / ADMIN_DIRECTORY, self._delayed_start.register))

    def _leads_first_shard(self) -> bool:
        return self.spec.shard == self.topology.shards[0].id and self.node.replica.serving is Serving.PRIMARY

    def _on_task_ended(self, run: asyncio.Task[None]) -> None:
        if not run.cancelled() and (error := run.exception()) is not None:
            raise error  # reaches the loop's exception handler, which ends the process

    def _listen(self, bound: socket.socket) -> Listener:
        own = self._identity
        context = self._client_tls = None if own is None else Reloaded(own, own.client_port, self.log)
        listen(bound)
        clients = self.node.clients
        native_path, adopt, acceptor = clients.native_path, None, None
        if native_path is not None and isinstance(native_path.io, ThreadIo):
            adopt = partial(
                adopt_socket, native_path, _AdmittedClients(clients, self.settings.network.admits)
            )
            acceptor = ThreadAcceptor(native_path)
        make = partial(ClientConnection, self._accept_inline(clients) if self._accept_inline else clients)
        check, admits = clients.connection_limit.check_handshake, self.settings.network.admits
        listener = Listener(bound, make, check, context, self.log, adopt, admits, acceptor)
        ConnectionMemory(
            NODE,
            clients.connection_limit,
            clients.memory_budget,
            native_path,
            self.log,
            clients_use_tls=own is not None,
            links_use_tls=own is not None,
            is_forwarding=None if clients.forwarder is None else lambda: clients.is_forwarding,
        ).listeners.append(listener)
        return listener

    # -- time ------------------------------------------------------------------------------------------

    def on_tick(self, quiesced_us: int = 0) -> None:
        if self.stopped.is_set():
            return
        now = self.now_us()
        late_us = now - self._last_tick_us - quiesced_us
        if late_us > TICK_LATE_WARNING_US:
            self._late_ticks += 1
            self.log.warning("tick_late", late_ms=late_us // 1000)
        self._last_tick_us = now
        self.node.on_tick(quiesced_us)
        if not self._serving_after_us and self.node.replica.serving in SERVES:
            self._note_serving(now)
        if now >= self._next_sync_marker_us:
            self._next_sync_marker_us = now + SYNC_MARKER_INTERVAL_US
            self._commands_before, self._commands = self._commands, self.node.clients.info.commands_seen()
            self.wal.write_sync_marker()
            self._settings_files.poll()
            if self._crash_loop is not None:
                self._crash_loop.update(self.node.replica.serving, now)
            if not self.history.is_synced:
                self.loop.run_in_executor(None, self.history.sync)

    def quiesce_us(self) -> int:
        return self.node.quiesce_us()

    def _on_peer_messages(self, peer: NodeId, messages: Sequence[PeerMessage]) -> None:
        self._ticks.before_messages(messages)
        self.node.on_peer_messages(peer, messages)

    def _on_config_reloaded(self, config: ClusterConfig) -> None:
        """Apply the settings of an edited cluster.toml that are local to this node and need no restart."""
        if self.checker is not None:
            self.checker.enabled = config.consistency_check

    def _expect_collection(self, closed_clients: int) -> None:
        """Ask the peers to tolerate the late heartbeats of a garbage collection of many sessions."""
        self.node.grace.expect((len(self.node.clients.sessions) + closed_clients) * SESSION_WORK_BYTES)

    def _update_engine_place(self) -> None:
        if self.engine is not None:
            clients = self.node.clients
            slots = clients.shard_map.slots_of(self.spec.shard)
            place = {**clients.info.place(), "slots": slots_text(slots)}
            if len(slots) > RANGES_MAX:  # a library that an earlier release has stored reads only `slots`
                place["slot_bitmap"] = slots_for_scripts(slots)
            self.engine.set_place(place_text(place))

    def _note_serving(self, now: int) -> None:
        self._serving_after_us = now - self.started_us + self._process_age_us
        self.log.info("serves", role=self.node.replica.serving.value, after_ms=self._serving_after_us // 1000)

    def configured_key_provider(self) -> str:
        """Reread cluster.toml and return its encryption key provider. Returns "" if there is none or the file
        is unreadable."""
        try:
            return load(self._config_path).encryption
        except ConfigError:
            return ""

    def isolate(self, azs: Sequence[str]) -> None:
        """Cut the links to and from the nodes in `azs`, for fault injection."""
        self.isolated_from = tuple(sorted(azs))
        blocked = {node.id for node in self.topology.nodes if node.az in azs and node.id != self.spec.id}
        self.transport.set_blocked(blocked)
        self._fronts.block(blocked)
        self.log.warning("links_cut" if blocked else "links_healed", azs=list(self.isolated_from))

    def leave(self) -> None:
        """Shut down gracefully, after transferring leadership if possible. A second call stops the node at
        once."""
        if self._leaving is not None or not self._node_created:
            self.stop()
            return
        self._leaving = self.loop.create_task(
            leave(
                self.node,
                asyncio.sleep,
                self._listener,
                has_active_clients=self.node.clients.info.commands_seen() != self._commands_before,
            )
        )
        self._leaving.add_done_callback(lambda _: self.stop())

    def stop(self, exit_code: int = 0) -> None:
        if not self.stopped.is_set():
            self.exit_code = exit_code
            self.stopped.set()

    async def close(self) -> None:
        if self._node_created:
            await self.archive.flush()
        self._end_engines()
        if self._listener is not None:
            self._listener.close()
        tasks = [
            task
            for task in (
                self._admitting,
                self._daily_run,
                self._auto_replace_task,
                self._keys_watched,
                self._checking,
            )
            if task
        ]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        await self.transport.close()
        if self._opened is not None:
            self.snapshots.files.close()
            self.wal.close()
        self.log.info("node_stopped", exit_code=self.exit_code)

    @property
    def engine_pid(self) -> int:
        """The engine's process id, or 0 if no engine is running."""
        return self.engine.pid or 0 if self.engine is not None else 0

    def _end_engines(self) -> None:
        """Stop the node, and kill its engine and any engine that is taking a snapshot."""
        try:
            if self._node_created:
                self.node.stop()
        finally:
            for engine in (self.engine, self.snapshots.engine if self._node_created else None):
                if engine is not None:
                    engine.kill()
            if self._node_created:
                self._times_file.close()

    def problems(self) -> list[str]:
        """Describe what is broken on this node, one phrase for each cause."""
        found = [
            *self.node.disk_guard.problems(),
            *self.node.write_stop.problems(),
            *snapshot_problems(self.node),
            *self.node.first_slots.problems(),
            *self.node.moves.problems(),
            *self.node.roster.problems,
            *self.node.contradictions.problems(),
            *self.node.disk_states.problems(),
            *self.node.functions.problems(),
            *gray_failure_problems(self.node.health),
            *self._resolver.problems(),
            *self._daily.problems(),
            *self.replication.problems(),
            *self.archive.problems(),
            *self.settings.problems(),
            *self._settings_files.problems(),
            *self._history_files.problems([spec.id for spec in self.node.shard.nodes]),
        ]
        if self.engine is not None and self._crash_loop is not None:
            found += engine_problems(self.node, self.engine, self._crash_loop)
        elif self.node.replica.outdated:
            found.append(f"it cannot take snapshots, because it {self.node.replica.outdated}")
        if self.keys is not None and self.keys.lost:
            found.append(f"it could not restart, because it cannot get its master key ({self.keys.lost})")
        if self.checker is not None:
            found += self.checker.problems()
        return found

    def counters(self) -> dict[str, int]:
        """Return the counters and gauges of this process for the Status reply."""
        clients = self.node.clients
        native_path = clients.native_path
        _, waited, waited_us = (0, 0, 0) if native_path is None else native_path.core.counters()
        return {
            "sessions_opened": clients.info.connections_received(),
            "client_memory_bytes": clients.memory_budget.held_bytes,
            "clients_evicted": clients.memory_budget.evicted + clients.open_sessions.pending_logins.evicted,
            "commands": self.node.clients.info.commands_seen(),
            "client_bytes": clients.info.bytes_seen(),
            "client_errors_contained": clients.server_state.client_errors.count + self._peer_errors.count,
            **self.node.clients.info.fallbacks.counters(),
            "replies_waited": self.node.replica.gate.waited + waited,
            "replies_waited_us": self.node.replica.gate.waited_us + waited_us,
            "native": int(native.core is not None),
            "late_ticks": self._late_ticks,
            "logins_refused": self.node.users.logins_refused,
            **({} if self._identity is None else self._identity.counters()),
            **{f"wal_{name}": value for name, value in self.wal.counters.items()},
            **{f"peer_{name}": value for name, value in self.transport.counters.items()},
            "daily_snapshots_failed": self._daily.failed,
            "serving_after_ms": self._serving_after_us // 1000,
            **({} if self.keys is None else {"key_lost": int(bool(self.keys.lost))}),
            "store_at_start": store_checksum(self.config.snapshots.store),
            **self.snapshots.counters(),
            **self.archive.counters(),
            **({} if self.engine is None else {"engine_deaths": self.engine.deaths}),
            **({} if self.engine is None else {"engine_loaded_bytes": self.engine.loaded_bytes}),
            **({} if self.checker is None else self.checker.counters()),
            **self.replication.counters(),
            **self.node.psync.counters(),
            **self._history_files.counters(),
        }

    # -- failures --------------------------------------------------------------------------------------

    def _on_disk_failed(self, error: BaseException) -> None:
        self.log.error("disk_failed", error=str(error))
        self._die(EXIT_DISK)

    def _on_loop_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
        error = context.get("exception")
        if isinstance(error, (ConnectionError, TimeoutError)):
            self.log.debug("connection_error", error=str(error))
            return
        if self.stopped.is_set():
            return
        if isinstance(error, WalFailed):
            self._on_disk_failed(error)
        if isinstance(error, NewerFormat):
            self.log.error("newer_format", reason=str(error))
            self._die(EXIT_USAGE)
        if isinstance(error, WalCorrupt):  # the next start handles the corrupt WAL
            self.log.error("log_lost", reason=str(error))
            self._die(EXIT_BUG)
        self.log.error(
            "bug",
            message=str(context.get("message")),
            exception="".join(traceback.format_exception(error)) if isinstance(error, BaseException) else "",
        )
        self._die(EXIT_BUG)

    def _die(self, exit_code: int) -> None:
        """Kill the engines and exit immediately, so that nothing more is acknowledged."""
        try:
            self._end_engines()
        finally:
            flush_writers()
            os._exit(exit_code)


def snapshot_policy(settings: SnapshotSettings) -> SnapshotPolicy:
    """Convert `settings` to the policy that decides when a node takes snapshots. If `settings.enabled` is
    False, automatic snapshots are off. The node then still takes requested snapshots and installs snapshots
    from peers."""
    return SnapshotPolicy(
        log_bytes=settings.log_bytes if settings.enabled else NEVER,
        size_fraction=settings.size_fraction,
        age_us=settings.age_s * 1_000_000 if settings.enabled else NEVER,
        retries_failed=settings.enabled,
        is_automatic=settings.enabled,
        rate_bytes_s=settings.rate_mb_s << 20,
        reserve_bytes=settings.reserve_bytes,
    )


def replication_id(cluster_id: str, shard: str) -> str:
    """Return the 40 hex digits that all engines of a shard use as their Redis replication id."""
    return hashlib.sha1(f"{cluster_id}/{shard}".encode()).hexdigest()


def _client_budget_bytes(config: ClusterConfig, node: NodeSpec, topology: Topology) -> int:
    """Return the budget for the memory of the node's clients: the configured one, or else the default."""
    limits, memory_bytes = config.limits, share_bytes(node, topology.nodes, memory_pools())
    return limits.client_memory_bytes_max or default_node_budget(memory_bytes, limits.command_bytes_max)
