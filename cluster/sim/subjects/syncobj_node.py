"""The unmodified PySyncObj library as a subject, with one `SyncObj` for each member of a shard.

Only its system interfaces are replaced, and only while its code runs (`_inside`): the names `monotonicTime`,
`random`, `os`, `open`, `mmap`, `shutil`, `gzip` and `logger` in its modules then refer to this process's
clock, random generator, disk and trace. The transport is in syncobj_links.py and the file system in
syncobj_files.py.

How the library is used, and why:

* **Settings** are the library's defaults, with the following exceptions.
* There is no thread (`autoTick=False`). Like that thread, `_turn` ticks after any input and at least twice
  per heartbeat, and logs and survives exceptions.
* Election timeouts and heartbeat are the run's, as for every subject. The library's own (0.4 to 1.4 s) would
  make it wait longer for a leader. `connectionRetryTime` is 0.5 s instead of 5 s, also in its favour.
* A journal and a full dump are kept. The dump is written without a fork, which gives the same bytes.
* The log is compacted after fewer entries (one per `ENTRY_BYTES` of the run's `segment_bytes`, which swarms
  draw tiny) and dumps are sent in smaller chunks, so that short runs exercise both.
* **Reads** are replicated commands. The library has no linearizable read and recommends reading the local
  copy, which may be stale on any node. `reads="local"` does that, on any node that claims to lead.
* There are **two replicated methods**, `execute` and `multi`, instead of an equivalent one per command.
* A follower replies MOVED to the leader that it knows of.
* If the library cannot open its journal (its constructor raises), the machine is out permanently, as with a
  corrupt log in the product.
* A member that the topology calls journal-only is a full member here.

Import this module only where it is needed, because it imports the library.
"""

import _socket
import builtins
import socket
import struct
import sys
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Literal

import pysyncobj.journal
import pysyncobj.serializer
import pysyncobj.syncobj
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from pysyncobj.node import Node as LibraryNode

from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.machine.process import ProcessKilled, SimProcess
from azimuth.cluster.sim.subjects import ClientSession, ClientTransport
from azimuth.cluster.sim.subjects.syncobj_files import BusError, Files
from azimuth.cluster.sim.subjects.syncobj_links import RawLinks, TcpLinks
from azimuth.cluster.sim.subjects.syncobj_session import Command, Done, SyncObjSession
from azimuth.cluster.sim.subjects.syncobj_store import READS, Data, run
from azimuth.cluster.types import NodeId

socket.inet_ntop = _socket.inet_ntop  # importing the library installs its Windows version on every system

JOURNAL = "pysyncobj.journal"
DUMP = "pysyncobj.dump"
TICK_US = 50_000  # the library's autoTickPeriod, the maximum interval between ticks
ENTRY_BYTES = 256
CHUNK_BYTES = 256  # dump bytes per message
WRITE_BACK_EVERY_US = 500_000
STATES = ("follower", "candidate", "leader")
DIE_ODDS = 0.25  # chance that each write triggers a pending "persist" kill point

_MODULES: tuple[tuple[dict[str, Any], tuple[str, ...]], ...] = (
    (vars(pysyncobj.syncobj), ("monotonicTime", "random", "os", "createPoller", "logger")),
    (vars(pysyncobj.journal), ("open", "os", "mmap", "shutil")),
    (vars(pysyncobj.serializer), ("open", "os", "gzip", "atomicReplace", "logger")),
)
_ORIGINALS = [
    (namespace, {name: namespace.get(name, vars(builtins).get(name)) for name in names})
    for namespace, names in _MODULES
]


class Member(LibraryNode):  # type: ignore[misc]  # the library has no types
    """A PySyncObj cluster member with a deterministic hash. PySyncObj keeps members in sets, whose order must
    be the same in every run."""

    def __hash__(self) -> int:
        return zlib.crc32(str(self.id).encode())


class Store(SyncObj):  # type: ignore[misc]
    """The key-value store that PySyncObj replicates."""

    def __init__(self, member: Member, others: Sequence[Member], conf: Any, links: Any) -> None:
        super().__init__(member, others, conf, transportClass=links)
        self.data: Data = {}  # the library's dumps include every attribute that it did not create

    @replicated  # type: ignore[untyped-decorator]
    def execute(self, words: Command) -> object:
        return run(self.data, words)

    @replicated  # type: ignore[untyped-decorator]
    def multi(self, commands: Sequence[Command]) -> object:
        return [run(self.data, words) for words in commands]


class _NoPoller:
    """A poller that does nothing, because there are no sockets."""

    def poll(self, timeout: float) -> None: ...


class _Logger:
    """A logger that turns PySyncObj's log lines into events of the simulator's trace."""

    def __init__(self, process: SimProcess) -> None:
        self._log = process.log

    def _note(self, event: str, text: str, *args: object) -> None:
        self._log.info(event, text=text % args if args else text)

    def __getattr__(self, level: str) -> Callable[..., None]:
        return partial(self._note, f"library_{level}")

    def exception(self, text: str) -> None:
        error = sys.exc_info()[1]
        self._note("library_exception", f"{text}: {type(error).__name__}: {error}".replace("%", "%%"))


class PySyncObjNode:
    """An adapter that runs one node of the PySyncObj Raft library in the simulator, behind the `SubjectNode`
    interface."""

    engine = None

    def __init__(self, process: SimProcess, subject: PySyncObjSubject) -> None:
        process.wal = None  # the library keeps its own journal
        self._process = process
        self._subject = subject
        self.id = process.id
        self.incarnation = process.machine.incarnations
        self.files = Files(process.machine.disk, self)
        self._ahead_us = 0  # time that the library has spent within its turns
        self._last_us = 0
        self._dead = False
        self._turn_asked = False
        self._last_tick_us = 0
        self._raft = process.sim.raft_config(process.spec)
        self._tick_us = min(TICK_US, self._raft.heartbeat_ms * 500)
        self._next_write_back_us = 0
        self._done: list[Callable[[], None]] = []
        self._views = self._make_views(process)
        self.store: Store | None = None
        # Only the product has members without an engine. Here every member may lead.
        members = process.sim.topology.shard(process.spec.shard).nodes
        process.sim.serving_nodes[process.spec.shard] = [node.id for node in members]

    def _make_views(self, process: SimProcess) -> list[tuple[dict[str, Any], dict[str, Any]]]:
        logger, files = _Logger(process), self.files
        names: dict[str, Any] = {
            "monotonicTime": self._monotonic,
            "random": process.rng,
            "createPoller": lambda kind: _NoPoller(),
            "logger": logger,
            "open": files.open,
            "os": files.os,
            "mmap": files.mmap,
            "shutil": files.shutil,
            "gzip": files.gzip,
            "atomicReplace": files.rename,
        }
        return [(namespace, {name: names[name] for name in wanted}) for namespace, wanted in _MODULES]

    # -- services for the library --

    @contextmanager
    def _inside(self) -> Iterator[None]:
        """Patch PySyncObj's modules to use this process's simulated clock, disk and logger during the `with`
        block."""
        for namespace, view in self._views:
            namespace.update(view)
        try:
            yield
        finally:
            for namespace, originals in _ORIGINALS:
                namespace.update(originals)
            if self._dead:  # a bare `except:` in the library may have swallowed ProcessKilled
                raise ProcessKilled

    def now_us(self) -> int:
        """Return the process's clock plus the simulated time that PySyncObj's code has spent working. The
        result never decreases."""
        now = max(self._process.now_us() + self._ahead_us, self._last_us)
        self._ahead_us = now - self._process.now_us()
        self._last_us = now
        return now

    def spend(self, us: int) -> None:
        self._ahead_us += us

    def _monotonic(self) -> float:
        return self.now_us() / 1_000_000

    def touch_disk(self) -> None:
        if self._process.machine.kill_at == "persist" and self._process.rng.random() < DIE_ODDS:
            self._dead = True
        if self._dead:
            self._process.machine.kill_at = None
            raise ProcessKilled

    def send(self, to: NodeId, message: object) -> None:
        if self._dead:
            raise ProcessKilled
        self._process.send(to, message)

    # -- lifecycle --

    def start(self) -> None:
        process = self._process
        members = process.sim.topology.shard(process.spec.shard).nodes
        conf = self._subject.make_conf(self._raft, process.sim.config.segment_bytes)
        conf.onStateChanged = self._on_state_changed
        links = partial(RawLinks if self._subject.raw else TcpLinks, self)
        others = [Member(node.id) for node in members if node.id != self.id]
        with self._inside():
            try:
                self.store = Store(Member(self.id), others, conf, links)
            except (struct.error, ValueError, IndexError, OSError) as error:
                raise WalCorrupt(
                    f"the library cannot open its journal: {type(error).__name__}: {error}"
                ) from None
        self._links = self.store._SyncObj__transport

    def _on_state_changed(self, old: int, new: int) -> None:
        self._process.log.info(f"became_{STATES[new]}")

    def on_tick(self) -> None:
        now = self._process.now_us()
        if now >= self._next_write_back_us:
            self._next_write_back_us = now + WRITE_BACK_EVERY_US
            self.files.write_back()
        self._survive(self._links.on_timer)
        if now - self._last_tick_us >= self._tick_us:
            self._turn()

    def on_message(self, sender: NodeId, message: object) -> None:
        """Handle a network message and schedule an immediate tick, as PySyncObj's own poller does."""
        self._survive(partial(self._links.receive, sender, message))
        if not self._turn_asked:
            self._turn_asked = True
            self._process.call_soon(self._turn)

    def _turn(self) -> None:
        assert self.store is not None
        self._turn_asked = False
        self._last_tick_us = self._process.now_us()
        self._survive(self.store.doTick)

    def _survive(self, call: Callable[[], object]) -> None:
        """Run `call`, which enters PySyncObj's code. Exceptions are logged and ignored, as in PySyncObj's own
        thread."""
        with self._inside():
            try:
                call()
            except BusError:
                raise ProcessKilled from None
            except Exception as error:
                text = f"{type(error).__name__}: {error}"
                self._process.log.error("library_tick_failed", error=text)
            self._links.flush()
        self._run_callbacks()

    def _run_callbacks(self) -> None:
        """Run the queued callbacks of finished commands. They are queued so that replies are not sent from
        inside PySyncObj's code."""
        while self._done:
            done, self._done = self._done, []
            for each in done:
                each()

    # -- clients ---------------------------------------------------------------------------------------

    def open_session(self, transport: ClientTransport, address: str) -> ClientSession:
        return SyncObjSession(self, transport)

    def close_session(self, session: ClientSession) -> None:
        assert isinstance(session, SyncObjSession)
        session.close()

    def refusal(self, key: str) -> bytes | None:
        topology, store = self._process.sim.topology, self.store
        assert store is not None
        slot = key_slot(key.encode("latin-1"))
        shard = topology.shard_of_slot(slot)
        if shard.id != self._process.spec.shard:
            target = shard.nodes[0]
        elif store._isLeader():
            return None
        else:
            leader = store._getLeader()
            if leader is None or leader.id == self.id:
                return b"-CLUSTERDOWN no leader\r\n"
            target = topology.node(leader.id)
        return f"-MOVED {slot} {target.host}:{target.port}\r\n".encode()

    def execute(self, commands: Sequence[Command], done: Done, *, multi: bool) -> None:
        """Submit `commands` to PySyncObj, as one transaction if `multi` is true.

        `done` is called with the result and a FAIL_REASON code, never from inside PySyncObj's code.
        """
        store = self.store
        assert store is not None
        if self._subject.reads == "local" and all(words[0] in READS for words in commands):
            results = [run(store.data, words) for words in commands]
            done(results if multi else results[0], FAIL_REASON.SUCCESS)
            return

        def on_result(result: object, reason: int) -> None:
            self._done.append(partial(done, result, reason))

        with self._inside():
            if multi:
                store.multi(commands, callback=on_result)
            else:
                store.execute(commands[0], callback=on_result)
        self._run_callbacks()

    # -- state for the simulator --

    @property
    def leads(self) -> bool:
        return self.store is not None and bool(self.store._isLeader())

    @property
    def established(self) -> bool:
        """Whether the node is leader and its initial NO_OP is committed."""
        store = self.store
        return self.leads and store is not None and store.raftCommitIndex >= store._SyncObj__noopIDx

    @property
    def serves(self) -> bool:
        return self.leads

    @property
    def settled(self) -> bool:
        """Whether the node knows a leader and has applied everything that it knows to be committed."""
        store = self.store
        return (
            store is not None
            and store.raftLastApplied >= store.raftCommitIndex
            and store._getLeader() is not None
            and store.isReady()
        )

    @property
    def installing(self) -> bool:
        return False

    @property
    def position(self) -> tuple[int, ...]:
        store = self.store
        return (0, 0) if store is None else (store.raftCurrentTerm, store.raftCommitIndex)

    def transfer(self, to: NodeId | None = None) -> bool:
        return False


class PySyncObjSubject:
    """The PySyncObj Raft library as a system under test, for comparison with Azimuth.

    If `raw` is true, nodes exchange datagrams instead of using TCP. `compact_after` overrides the number of
    entries after which the log is compacted.
    """

    name = "pysyncobj"

    def __init__(
        self,
        *,
        raw: bool = False,
        reads: Literal["replicated", "local"] = "replicated",
        compact_after: int | None = None,
    ) -> None:
        self.raw = raw
        self.reads = reads
        self._compact_after = compact_after

    def make_conf(self, raft: RaftConfig, segment_bytes: int) -> Any:
        return SyncObjConf(
            autoTick=False,
            raftMinTimeout=raft.election_timeout_min_ms / 1_000,
            raftMaxTimeout=raft.election_timeout_max_ms / 1_000,
            appendEntriesPeriod=min(raft.heartbeat_ms, raft.election_timeout_min_ms / 3.1) / 1_000,
            journalFile=JOURNAL,
            fullDumpFile=DUMP,
            useFork=False,
            logCompactionMinEntries=self._compact_after or max(2, segment_bytes // ENTRY_BYTES),
            logCompactionBatchSize=CHUNK_BYTES,
            connectionRetryTime=0.5,
        )

    def make_node(self, process: SimProcess) -> PySyncObjNode:
        return PySyncObjNode(process, self)
