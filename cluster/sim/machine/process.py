"""A simulated machine, and the successive node processes on it.

A **machine** holds what survives a process: the disk and the clocks. A **process** is one incarnation of a
node. It is the node's `Host` (in production, `cluster/runtime/node_process.py`), owns the engine, and ends by
a signal, a power cut or its own error. Callbacks of an ended process never run.

A turn of a real event loop takes time and batches what has arrived. So `call_soon` runs its callbacks in
order after a short random delay. The engine is a separate process and has its own turns.
"""

import random
import types
from collections.abc import Callable, Coroutine, Generator, Sequence
from enum import Enum
from functools import partial
from typing import Any, Protocol

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.engine.protocol import EngineEvents
from azimuth.cluster.errors import AzimuthError, WalCorrupt, WalFailed
from azimuth.cluster.node import SnapshotSetup
from azimuth.cluster.node.data_directory.files import RECOVERING_NAME, WAL_NAME, segment_names
from azimuth.cluster.node.data_directory.startup import (
    OpenedData,
    Startup,
    StartupSettings,
    finish_recovery,
    has_log,
    mark_log_incomplete,
)
from azimuth.cluster.node.host import HistoryStore
from azimuth.cluster.raft.messages import Entry, HardState
from azimuth.cluster.raft.recovery import VOTERS_MIN
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.shard.routing.gossip import Gossip, MembersRecord
from azimuth.cluster.shard.snapshot.manager import SnapshotPolicy
from azimuth.cluster.shard.stream import StreamDiverged
from azimuth.cluster.sim.kernel.clock import NodeClock, WallClock
from azimuth.cluster.sim.kernel.data_files import SimDataFiles
from azimuth.cluster.sim.kernel.disk import SimDisk
from azimuth.cluster.sim.kernel.environment import INVARIANT, Environment
from azimuth.cluster.sim.kernel.wal import SimWal
from azimuth.cluster.sim.machine.process_engine import SimEngine, SnapshotEngine
from azimuth.cluster.sim.machine.process_files import ProcessFiles
from azimuth.cluster.sim.model.engine import MODEL_VERSION
from azimuth.cluster.sim.subjects import ClientSession, ClientTransport, SubjectNode
from azimuth.cluster.ticks import Ticks
from azimuth.cluster.types import Index, NodeId, Offset, Subscribers
from azimuth.cluster.wal.encryption import KEY_BYTES, FileKeys
from azimuth.cluster.wal.writer import WalWriter, Written

Callback = Callable[[], object]

# Kill points: places between two steps of a protocol at which a process can be made to die.
SNAPSHOT_POINTS = ("snapshot", "mark", "compact")  # reached only where snapshots are made
KILL_POINTS = ("send", "persist", "durable", "reply", "promote", "demote", "feed", *SNAPSHOT_POINTS)
SLOW_TIMER_US = 100_000
ENGINE_HUNG_AFTER_US = 10_000_000  # matches the runtime's `hung_after_s`


class ProcessKilled(BaseException):
    """A simulated SIGKILL in the middle of a callback. It is a BaseException so that no code in the node
    catches it."""


class UndetectableDamage(Exception):
    """A checker's finding that an injected fault has erased the last synced batches of a log, and has left no
    trace of them."""


class Ending(Enum):
    STOPPED = "stopped"  # by SIGTERM
    KILLED = "killed"
    POWER = "power"
    DISK = "disk"  # exit code 74
    CORRUPT = "corrupt"  # WalCorrupt, at startup or later
    BUG = "bug"  # exit code 70
    MEMORY = "memory"  # exit code 70, but caused by an injected bit flip


class Machine:
    """The machine of one node: its disk, its clocks and its current process, if any."""

    def __init__(
        self,
        sim: Environment,
        spec: NodeSpec,
        clock: NodeClock,
        disk: SimDisk,
        subject: Subject,
        watcher: Watcher,
        peers: dict[NodeId, Machine],
    ) -> None:
        self.sim = sim
        self.subject = subject
        self.watcher = watcher
        self.peers = peers
        self.id = spec.id
        self.spec = spec
        self.az = spec.az
        self.shard = spec.shard
        self.clock = clock
        self.disk = disk
        self.data = SimDataFiles(disk)
        self.keys: FileKeys | None = None
        if sim.config.encrypted:
            chance = random.Random(f"keys {sim.config.seed} {spec.id}").randbytes
            self.keys = FileKeys(chance(KEY_BYTES), chance)
        self.process: SimProcess | None = None
        self.make_process: Callable[[Machine], SimProcess] = SimProcess
        self.incarnations = 0
        self.wanted = True  # whether the supervisor restarts a process that exits
        self.is_stopped = False  # by an operator, so the end of a fault does not start it
        self.down_since_us = sim.world.now  # the end of its last process
        self.layout: Sequence[MembersRecord] = ()  # see stored_state.py
        self.gone = False  # permanently lost, including the disk
        self.configured = sim.topology  # the cluster.toml with which it starts
        self.corrupt = False  # has refused to start with a corrupt log, so the supervisor has given up
        self.history_store: HistoryStore | None = None  # see stored_state.py
        voters = len(sim.topology.shard(spec.shard).nodes)
        self.keeps_snapshots = bool(sim.config.snapshot_bytes) and sim.is_azimuth and voters >= VOTERS_MIN
        self.kill_at: str | None = None  # a kill point at which its process will die
        self.kill_loses = False
        self.engine_version = MODEL_VERSION
        self.engine_slow_us = 0  # maximum extra delay of each engine turn
        self.startup_settings = StartupSettings(
            cluster_id=sim.topology.cluster_id,
            node=spec.id,
            shard=spec.shard,
            voters=voters if self.keeps_snapshots else 1,  # recovery needs snapshots
            segment_bytes=sim.config.segment_bytes,
            block_bytes=sim.config.chunk_bytes,
        )
        self.create_empty_log()

    def create_empty_log(self, hard_state: HardState | None = None) -> None:
        """Give the disk the empty log of a voter whose shard has just formed. A run in which the nodes form
        their shards themselves wipes it (sim/faults/first_start.py)."""
        settings = self.startup_settings
        with self.disk.instantly():
            directory = self.data.open_directory(WAL_NAME)
            writer = WalWriter.open(directory, settings.identity, settings.segment_bytes, keys=self.keys)
            if hard_state is not None:
                writer.write([(hard_state, ())])
            writer.close()

    @property
    def recovering(self) -> bool:
        """Return whether the disk has the marker `recovering` or no log. Only faults and checkers may read
        this."""
        return self.data.exists(RECOVERING_NAME) or not has_log(self.data)

    def log_paths(self) -> list[str]:
        """Return the names on the disk of the WAL's segments, oldest first."""
        return [f"{WAL_NAME}/{name}" for name in segment_names(self.data, WAL_NAME)]

    @property
    def alive(self) -> bool:
        return self.process is not None

    @property
    def node(self) -> SubjectNode | None:
        return self.process.node if self.process is not None else None

    def boot(self) -> None:
        if self.process is None and not (self.corrupt or self.gone or self.is_stopped):
            self.incarnations += 1
            self.process = self.make_process(self)
            self.process.boot()

    def free_disk(self) -> None:
        """Clear the full and stalled states of the disk."""
        self.disk.full = False
        self.disk.free()
        if self.process is not None:
            self.process.on_disk_freed()

    def wipe(self) -> None:
        """Replace the disk with an empty one. The process must have ended."""
        assert self.process is None
        self.disk.lose()
        self.layout = ()
        if self.history_store is not None:
            self.history_store = type(self.history_store)()
        self.disk.damages = self.disk.flips = self.disk.snapshot_flips = 0
        self.watcher.on_lost(self.id)

    def make_damage_detectable(self) -> None:
        """Kill the process, and extend an injected fault to the header of each segment, where the next start
        detects it."""
        segments = [self.disk.names[path] for path in self.log_paths()]  # the kill may undo their renaming
        self.end(Ending.KILLED)
        self.sim.trace.fault(f"{self.id}: the damage to the last batch spreads to the headers of its log")
        for segment in segments:
            segment.rot(0, 0)
            self.disk.damages += 1

    def end(self, ending: Ending) -> None:
        process, self.process = self.process, None
        if process is None:
            if ending is Ending.POWER:
                self.disk.on_power_cut()
            return
        process.end()
        self.down_since_us = self.sim.world.now
        if ending is Ending.POWER:
            self.disk.on_power_cut()
        else:
            self.disk.on_kill()
        # A node that can recover fails to start only if a fault also hits its new log, so it is restarted.
        self.corrupt = ending is Ending.CORRUPT and process.opened is None and not self.keeps_snapshots
        self.sim.trace.event(self.id, "process_ended", {"how": ending.value})
        reset_arrives = ending is not Ending.POWER and process.rng.random() < 0.8
        reset = reset_arrives or ending is Ending.STOPPED
        if reset:
            process.on_reset.notify()
        for transport, _ in process.sessions:
            transport.on_process_ended(reset=reset)  # type: ignore[attr-defined]  # all are client.Connection
        if self.wanted and (ending is not Ending.BUG or not self.sim.is_azimuth):
            self.sim.world.after(self.sim.config.restart_us, lambda: self.boot() if self.wanted else None)


class SimProcess:
    """A simulated process of a node, from its start to its exit. It provides the `Node` with timers,
    network and disk (the `Host` interface)."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.sim = machine.sim
        self.watcher = machine.watcher
        self.id = machine.id
        self.spec = machine.spec
        self.world = self.sim.world
        self.clock = machine.clock
        self.wall = WallClock(machine.clock)
        self.rng = random.Random(self.sim.incarnations_rng.getrandbits(64))
        self.log = self.sim.trace.of(machine.id)
        self.node: SubjectNode | None = None
        self.opened: OpenedData[SimWal] | None = None
        self.wal: SimWal | None = None
        self.alive = True
        self.is_listening = True
        self._started_us = self.world.now
        self.on_reset = Subscribers[[]]()  # it has ended, and its peers will see their connections close
        self.transmit: Callable[[NodeId, Any], None] = self._send_directly  # or through C, during a handoff
        self.paused = False
        self.flipped = False  # a bit flipped in memory, so stopping with StreamDiverged is not a bug
        self.sessions: list[tuple[ClientTransport, ClientSession]] = []
        self._held: list[Callback] = []
        self._awaits_disk: dict[Callback, None] = {}
        self._soon: list[Callback] = []
        self._engine_queue: list[Callback] = []
        self._engine_delay_us = 0
        self._engine_hung_until = self._engine_busy_until = 0
        self._tick_us = self.sim.raft_config(machine.spec).tick_ms * 1000
        self.ticks: Ticks | None = None  # set if the node skips ticks while it is idle
        self._ticks_left = 0
        self.files = ProcessFiles(
            machine.disk, machine.keys, self.sim.config.chunk_bytes, self.point, self.when_disk_done
        )
        self.snapshot_setup: SnapshotSetup | None = None
        self._observe: Callback | None = None  # checks the node after every event
        # Created once, because they are scheduled very often.
        self._next_tick = partial(self.guarded, self._tick)
        self._next_engine_turn = partial(self.guarded, self._run_engine)
        self.now_us = machine.clock.now_us
        self._turn_us = self.sim.config.turn_us

    # -- lifecycle --

    def boot(self) -> None:
        """Open the data directory, then start the node."""
        self.guarded(self._open_data)

    def _open_data(self) -> None:
        machine = self.machine
        machine.disk.begin()
        try:
            opened = Startup(
                machine.data, machine.startup_settings, machine.keys, self._open_wal, self.log
            ).run()
        except OSError as error:
            raise WalFailed(f"the data directory cannot be opened: {error}") from error
        self.opened, self.wal = opened, opened.wal
        self.watcher.on_recovered(self)
        self.when_disk_done(partial(self._on_data_opened, opened))

    def _open_wal(self) -> SimWal:
        settings = self.machine.startup_settings
        return SimWal(
            self.machine.disk,
            settings.identity,
            segment_bytes=settings.segment_bytes,
            cache_bytes=self.sim.config.wal_cache_bytes,
            at=self.at,
            on_failed=self._on_disk_failed,
            on_written=self._on_written,
            keys=self.machine.keys,
        )

    def _on_data_opened(self, opened: OpenedData[SimWal]) -> None:
        self.watcher.on_opened(self)
        if self.machine.keeps_snapshots:
            self.snapshot_setup = SnapshotSetup(
                self,
                self._snapshot_policy(),
                opened.found,
                opened.recovering,
                self.machine.history_store,
                is_log_incomplete=opened.is_log_incomplete,
                cut_end=opened.wal.writer.recovered.cut_end,
            )
        opened.align_log(self.mark_snapshot, self._start_node)

    def _snapshot_policy(self) -> SnapshotPolicy:
        config = self.sim.config
        return SnapshotPolicy(
            log_bytes=config.snapshot_bytes,
            size_fraction=0.5,
            age_us=1_000_000,
            retry_us=300_000,
            chunk_bytes=config.chunk_bytes,
            note_bytes=3 * config.chunk_bytes,
            reserve_bytes=2 * config.segment_bytes,
        )

    def _start_node(self) -> None:
        self.node = self.machine.subject.make_node(self)
        self.watcher.on_created(self)
        self._observe = self.watcher.observer(self)
        self.node.start()
        self.after(self.rng.randrange(self._tick_us), self._tick)
        self.sim.trace.event(self.id, "process_started", {"life": self.machine.incarnations})

    def _tick(self) -> None:
        node = self.node
        assert node is not None
        node.on_tick()
        self._ticks_left -= 1
        if self._ticks_left <= 0:
            self._periodic_work(node)
        self.world.after(self.clock.true_delay(self._tick_us), self._next_tick)

    def _periodic_work(self, node: SubjectNode) -> None:
        """Run the engine's periodic work, such as key expiry, and sometimes a step of the WAL's background
        work. Called every 100 ms."""
        self._ticks_left = SLOW_TIMER_US // self._tick_us
        engine = node.engine
        if engine is not None:
            engine.tick()
        if self.rng.random() < 0.2 and self.wal is not None:
            self.wal.idle_work()

    def end(self) -> None:
        self.alive = False
        self._held.clear()

    @property
    def uptime_ms(self) -> int:
        return (self.world.now - self._started_us) // 1000

    async def close_gently(self) -> None:
        """Refuse new clients, as the listener does during a graceful shutdown."""
        self.is_listening = False

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        """Resume a paused process and run the timers and messages that were held back, in order."""
        if self.paused:
            self.paused = False
            held, self._held = self._held, []
            for callback in held:  # data that arrive at this moment must not overtake earlier data
                self.world.before_due(partial(self.guarded, callback))

    # -- running callbacks -----------------------------------------------------------------------------

    def guarded(self, callback: Callback) -> None:
        """Run `callback` in this process, and end the process if it raises.

        The callback is dropped if the process has ended, and deferred if it is paused.
        """
        if not self.alive:
            return
        if self.paused:
            self._held.append(callback)
            return
        try:
            callback()
            observe = self._observe
            if observe is not None:
                observe()
        except ProcessKilled:
            self.machine.end(Ending.POWER if self.machine.kill_loses else Ending.KILLED)
        except UndetectableDamage:
            self.machine.make_damage_detectable()
        except WalCorrupt as error:
            self.log.error("wal_corrupt", error=str(error))
            if not self.machine.disk.damaged:
                text = f"{self.id} discarded an intact log: {error}"
                self.sim.violate(Violation(INVARIANT, self.id, text))
            self.machine.end(Ending.CORRUPT)
        except WalFailed as failure:
            self._on_disk_failed(failure)
        except Exception as bug:
            if isinstance(bug, StreamDiverged) and self.flipped:
                self.machine.end(Ending.MEMORY)
                return
            self.sim.on_bug(self.id, bug)
            self.machine.end(Ending.BUG)

    def run_task(self, task: Coroutine[Any, Any, Any], on_result: Callable[[Any], object]) -> None:
        """Run a coroutine that awaits only `sleep`. The caller must be a callback of this process."""
        try:
            delay_s = task.send(None)
        except StopIteration as end:
            on_result(end.value)
        else:
            self.after(int(delay_s * 1e6), partial(self.run_task, task, on_result))

    @types.coroutine
    def sleep(self, delay_s: float) -> Generator[float]:
        yield delay_s

    def at(self, when: int, callback: Callback) -> None:
        """Schedule `callback` in this process at the simulation time `when`, regardless of the machine's own
        clock."""
        self.world.at(when, partial(self.guarded, callback))

    def when_disk_done(self, callback: Callback) -> None:
        """Call `callback` when the disk has completed all operations issued so far. If a disk stall ends
        early, the call comes earlier too."""
        self._awaits_disk[callback] = None
        self.at(self.machine.disk.cursor, partial(self._on_disk_done, callback))

    def _on_disk_done(self, callback: Callback) -> None:
        if callback in self._awaits_disk:
            del self._awaits_disk[callback]
            callback()

    def on_disk_freed(self) -> None:
        for callback in list(self._awaits_disk):
            self.at(self.machine.disk.cursor, partial(self._on_disk_done, callback))
        if self.wal is not None:
            self.wal.on_disk_freed()

    def after(self, delay_us: int, callback: Callback) -> None:
        """Schedule `callback` in this process after a delay on the machine's own clock."""
        self.world.after(self.clock.true_delay(delay_us), partial(self.guarded, callback))

    def after_thread_wakes(self, callback: Callback) -> None:
        """Schedule `callback` after the short time that one of the C extension's threads needs to wake up."""
        self.world.after(1 + int(self._turn_us * self.rng.random() ** 2), partial(self.guarded, callback))

    def _on_disk_failed(self, error: BaseException) -> None:
        self.log.error("disk_failed", error=str(error))
        self.machine.end(Ending.DISK)

    def _on_written(self, written: Written) -> None:
        self.watcher.on_written(self, written)

    def point(self, name: str) -> None:
        """Mark a crash point named `name`, such as "send" or "persist", at which a fault can kill this
        process.

        Raises ProcessKilled if a fault has selected this crash point.
        """
        if self.machine.kill_at == name:
            self.machine.kill_at = None
            self.sim.trace.fault(f"{self.id} killed at {name}")
            raise ProcessKilled

    # -- Host ------------------------------------------------------------------------------------------

    def send(self, to: NodeId, message: object) -> None:
        self.point("send")
        self.transmit(to, message)

    def _send_directly(self, to: NodeId, message: object) -> None:
        self.sim.network.send(self.id, to, message)

    def on_closed_by(self, peer: SimProcess, callback: Callback) -> None:
        """Arrange a call of `callback` when this process sees that `peer` has ended and closed their
        connection. A link that is cut or congested at that time hides the end."""

        def on_reset() -> None:
            network = self.sim.network
            link = network.links[peer.id, self.id]
            if not (link.cuts or link.clogs):
                self.after(network.faults.delay_max_us + link.distance_us + link.slow_us, callback)

        peer.on_reset.add(on_reset)

    def on_topology(self, topology: Topology) -> None:
        """Do nothing, because all simulated nodes can already reach each other."""

    def end_quiescence(self) -> None:
        if self.ticks is not None:
            self.ticks.end_quiescence()

    def persist(self, hard_state: HardState | None, entries: Sequence[Entry], on_durable: Callback) -> None:
        self.end_quiescence()
        self.point("persist")
        self.watcher.on_persist(self, hard_state, entries)
        assert self.wal is not None
        self.wal.append(hard_state, entries, partial(self._durable, on_durable))

    def on_native_write(self, entries: Sequence[Entry]) -> None:
        """Notify the invariant checker of log entries that the C extension is about to write. A fault may
        kill the process here."""
        self.point("persist")
        self.watcher.on_native_write(self, entries)

    def on_native_written(self, written: Written) -> None:
        """Notify the invariant checker that a WAL batch written by the C extension is durable. A fault may
        kill the process here."""
        self._on_written(written)
        self.point("durable")

    def _durable(self, on_durable: Callback) -> None:
        self.point("durable")
        on_durable()

    def call_soon(self, callback: Callback) -> None:
        if not self._soon:
            self.world.after(int(self._turn_us * self.rng.random()), self._run_soon)
        self._soon.append(callback)

    def _run_soon(self) -> None:
        callbacks, self._soon = self._soon, []
        for callback in callbacks:
            self.guarded(callback)

    def call_later(self, delay_us: int, callback: Callback) -> None:
        self.after(delay_us, callback)

    # -- SnapshotShell ---------------------------------------------------------------------------------

    def wall_ms(self) -> int:
        return self.wall.now_us() // 1000

    def free_bytes(self) -> int:
        return self.machine.disk.free_bytes

    def make_snapshot_engine(self, events: EngineEvents) -> SimEngine:
        return SnapshotEngine(self, events, self.wall, self.files, self.machine.engine_version)

    def mark_snapshot(self, mark: SnapshotMark, on_durable: Callback) -> None:
        self.point("mark")
        assert self.wal is not None
        self.watcher.on_mark(self, mark)
        self.wal.mark_snapshot(mark, partial(self._durable, on_durable))

    def compact(self, up_to: Index) -> None:
        self.point("compact")
        assert self.wal is not None
        self.watcher.on_compact(self, up_to)
        self.wal.compact(up_to)

    def on_snapshot_installed(self) -> None:
        assert self.node is not None
        self.node.refresh()  # type: ignore[attr-defined]  # only Azimuth nodes install snapshots
        self._observe = self.watcher.observer(self)

    def on_recovery_finished(self) -> None:
        self.watcher.on_recovery_finished(self)  # first, because a kill may follow the marker's removal
        with self.machine.disk.instantly():
            finish_recovery(self.machine.data)

    def mark_log_incomplete(self, is_incomplete: bool) -> None:
        self.watcher.on_log_marked(self, is_incomplete)
        with self.machine.disk.instantly():
            mark_log_incomplete(self.machine.data, is_incomplete)

    # -- the engine ------------------------------------------------------------------------------------

    def make_engine(self, events: EngineEvents) -> SimEngine:
        return SimEngine(self, events, self.wall, self.files, self.machine.engine_version)

    def on_applied(self, offset: Offset) -> None:
        self.watcher.on_applied(self, offset)

    def engine_defer(self, callback: Callback) -> None:
        """Schedule `callback` for the next iteration of the simulated engine's own event loop.

        While the node's process is paused, the callback waits too. A real engine would keep running, but the
        paused node could not read its output.
        """
        if not self._engine_queue:
            delay_us = self._engine_delay_us + int(self._turn_us * self.rng.random())
            if self.machine.engine_slow_us:
                delay_us += self.rng.randrange(self.machine.engine_slow_us)
            self._engine_delay_us = 0
            self.world.at(max(self.world.now + delay_us, self._engine_hung_until), self._next_engine_turn)
        self._engine_queue.append(callback)

    def _run_engine(self) -> None:
        if (free_at := max(self._engine_hung_until, self._engine_busy_until)) > self.world.now:
            self.at(free_at, self._run_engine)
            return
        callbacks, self._engine_queue = self._engine_queue, []
        for callback in callbacks:
            if not self.alive:
                return
            callback()

    def occupy_engine(self, duration_us: int) -> None:
        """Delay the engine's next turn by the time that a command of its current turn takes."""
        self._engine_busy_until = max(self._engine_busy_until, self.world.now) + duration_us

    def boot_engine(self, delay_us: int) -> None:
        """Simulate an engine's startup time by delaying its first event loop iteration by `delay_us`. Also
        ends a hang of the previous engine."""
        self.wake_engine()
        self._engine_delay_us = delay_us

    def hang_engine(self, duration_us: int) -> None:
        """Make the engine unresponsive for `duration_us`. If the hang lasts `ENGINE_HUNG_AFTER_US`, the
        engine is killed, as in production."""
        engine = self.node.engine if self.node is not None else None
        if engine is None or not engine.is_running:
            return
        until = self.world.now + min(duration_us, ENGINE_HUNG_AFTER_US)
        self._engine_hung_until = max(self._engine_hung_until, until)
        if duration_us >= ENGINE_HUNG_AFTER_US:

            def give_up() -> None:
                if self._engine_hung_until == until and engine.is_running:
                    engine.crash("hung")

            self.at(until, give_up)

    @property
    def is_engine_hung(self) -> bool:
        return self._engine_hung_until > self.world.now

    def wake_engine(self) -> None:
        """End a hang of the engine."""
        if self.is_engine_hung:
            self._engine_hung_until = 0
            self.at(self.world.now, self._run_engine)

    # -- clients ---------------------------------------------------------------------------------------

    def connect(self, transport: ClientTransport, address: str) -> ClientSession | None:
        """Open a client session on the node. Returns None if the connection is refused."""
        if self.node is None or not (self.alive and self.is_listening):
            return None
        try:
            session = self.node.open_session(transport, address)
        except AzimuthError:
            return None
        self.sessions.append((transport, session))
        return session

    def disconnect(self, session: ClientSession) -> None:
        """Notify the node that a client's connection has ended."""
        assert self.node is not None
        self.sessions = [pair for pair in self.sessions if pair[1] is not session]
        self.node.close_session(session)


class Subject(Protocol):
    name: str

    def make_node(self, process: SimProcess) -> SubjectNode: ...


class LinkObserver:
    """An observer of one connection from a node to a leader's client port. This base class does nothing."""

    def on_request(self, data: bytes) -> None: ...
    def on_reply(self, data: bytes) -> None: ...
    def on_reply_reached_c(self, data: bytes) -> None: ...
    def on_closed(self) -> None: ...
    def on_closed_at_leader(self) -> None: ...


class Watcher:
    """An observer of a simulated node's events, such as log writes and votes.

    This base class ignores them. The subclass `Safety` checks them against Azimuth's invariants.
    """

    def on_recovered(self, process: SimProcess) -> None: ...
    def on_opened(self, process: SimProcess) -> None: ...
    def on_created(self, process: SimProcess) -> None: ...
    def on_recovery_finished(self, process: SimProcess) -> None: ...
    def on_log_marked(self, process: SimProcess, is_incomplete: bool) -> None: ...
    def on_mark(self, process: SimProcess, mark: SnapshotMark) -> None: ...
    def on_fork_written(self, process: SimProcess, data: bytes) -> None: ...
    def on_compact(self, process: SimProcess, up_to: Index) -> None: ...
    def on_lost(self, node: NodeId) -> None: ...
    def on_gossip(self, process: SimProcess, sender: NodeId, gossip: Gossip) -> None: ...
    def on_applied(self, process: SimProcess, offset: Offset) -> None: ...
    def on_persist(
        self, process: SimProcess, hard_state: HardState | None, entries: Sequence[Entry]
    ) -> None: ...
    def on_written(self, process: SimProcess, written: Written) -> None: ...
    def on_native_write(self, process: SimProcess, entries: Sequence[Entry]) -> None: ...
    def on_native_commit(self, process: SimProcess, index: Index) -> None: ...
    def observer(self, process: SimProcess) -> Callable[[], None] | None:
        return None

    def observe_link(self, process: SimProcess, leader: NodeId) -> LinkObserver:
        return LinkObserver()

    def committed_offset(self, process: SimProcess) -> int:
        """Return the offset up to which the shard of `process` is known to have committed its effects."""
        return 0
