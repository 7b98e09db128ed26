"""A small deterministic test cluster: whole nodes with model engines on virtual time, with a network and
disks that can fail.

It tests the node in milliseconds; `azimuth.cluster.sim` is the full simulator. Time is in microseconds, and
all randomness comes from one seed.
"""

import heapq
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import hiredis

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import Err
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.front.session.native_client import Acceptor
from azimuth.cluster.node import Node, NodeSettings, SnapshotSetup
from azimuth.cluster.node.host import Handshake
from azimuth.cluster.node.setting_names import SHARD_VERSION_PREFIX
from azimuth.cluster.raft import RaftConfig, invariants
from azimuth.cluster.raft.messages import Entry, HardState
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.ticks import Ticks
from azimuth.cluster.types import NodeId, NullLog
from azimuth.cluster.version import VERSION
from tests.support.memory_storage import MemoryStorage
from tests.support.topologies import make_topology


def inline_path(loop, command_bytes_max, host) -> NativePath:
    """Create a native path whose turns `loop` runs."""
    from azimuth.cluster.native.inline_io import inline_io  # it needs the C extension

    return NativePath(inline_io(command_bytes_max, loop), host)


def behind_native_path(owner) -> Acceptor:
    """Return what accepts the clients of a node's client manager, or of a router."""
    native_path = owner.native_path
    return owner if native_path is None else native_path.io.accept_for(native_path, owner)


def connection_of(session):
    """Return what gets the input of a session's client: the session, or its connection to the native path."""
    if not session.native_id:
        return session
    native_path = session._host.native_path
    return native_path.core.socket(native_path.clients[session.native_id]._socket).on_data.__self__


def transport_of(session):
    """Return the test's transport that gets the output of a session, and that of C for the same client."""
    connection = connection_of(session)
    return (session.output if connection is session else connection)._transport


class Client:
    """A client connection to one member. `call` sends a command, and `replies` holds the parsed replies."""

    def __init__(self, world: World, member: Member, protocol: int = 2, address: str = "test:1") -> None:
        self.world = world
        self.closed = False
        self.paused = False
        self.raw = b""
        self.replies: list[object] = []
        self._reader = hiredis.Reader()
        self._clients = member.clients
        self.connection = self._clients.open_session(self, address)  # it gets the client's input
        self._native_path = getattr(self._clients, "_native_path", None)
        if self._native_path is not None and not (self.connection.session or self.connection.client_in_c):
            raise Err(str(self.replies[0]))

    @property
    def session(self):
        """The client's session. A client that C has admitted without one gets it now."""
        if self._native_path is None:
            return self.connection
        if self.connection.session is None:
            self._native_path.sessionless.open_session(self.connection.client_in_c)
        return self.connection.session

    def write(self, data: bytes) -> None:
        self.raw += data
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            self.replies.append(reply)

    def close(self) -> None:
        self.closed = True

    def abort(self) -> None:
        self.closed = True

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self.paused = False

    def let_node_read(self) -> None:
        """Let the node read and start what the client has sent, before any other event of the world."""
        if (native_path := self._native_path) is not None:
            core = native_path.core
            while (has_input := core.poll()) or core.wakes_python:
                if has_input:
                    core.turn()
                    core.pass_news()
                native_path._turn()

    def hang_up(self) -> None:
        """Reset the connection, and let the node notice it."""
        self._clients.close_session(self.connection)
        if self._native_path is not None:
            self.connection.socket.reset()
            self.world.run(0)

    def send(self, *args: str | bytes | int) -> None:
        self.connection.receive(hiredis.pack_command(args))  # type: ignore[arg-type]  # its stub knows one-tuples only

    def call(self, *args: str | bytes | int, within_us: int = 5_000_000) -> object:
        """Send one command, run the world until its reply arrives, and return the reply."""
        had = len(self.replies)
        self.send(*args)
        self.world.run_until(lambda: len(self.replies) > had, within_us)
        return self.replies[-1]


@dataclass
class Member:
    """One node of the world, with the storage that survives its crashes."""

    id: NodeId
    storage: MemoryStorage = field(default_factory=MemoryStorage)
    node: Node = field(init=False)
    clients: Acceptor = field(init=False)  # the node's, behind the native path's sockets if it has any
    engine: ModelEngine = field(init=False)
    host: MemberHost = field(init=False)
    alive: bool = False
    paused: bool = False
    generation: int = 0
    version: int = VERSION  # in its handshakes, from its next start on
    raft_config: RaftConfig = field(default_factory=RaftConfig)  # likewise
    handshake: Handshake = field(init=False)
    greeted: dict[NodeId, Handshake] = field(init=False)
    held: list[Callable[[], None]] = field(default_factory=list)
    disk: list[tuple[HardState | None, Sequence[Entry], Callable[[], None]]] = field(default_factory=list)


class Timer:
    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback: Callable[[], None] | None = callback

    def __call__(self) -> None:
        if self._callback is not None:
            self._callback()

    def cancel(self) -> None:
        self._callback = None


class MemberHost:
    """The `Host` for one incarnation of a member. Callbacks of an earlier incarnation are dropped."""

    def __init__(self, world: World, member: Member) -> None:
        self.world = world
        self.member = member
        self.generation = member.generation
        self.ticks = Ticks(self, 10_000, self.now_us, self.start_timer)

    def on_tick(self, quiesced_us: int = 0) -> None:
        self.member.node.on_tick(quiesced_us)

    def quiesce_us(self) -> int:
        return self.member.node.quiesce_us()

    def start_timer(self, delay_us: int, callback: Callable[[], None]) -> Timer:
        timer = Timer(callback)
        self.after(delay_us, timer)
        return timer

    def now_us(self) -> int:
        return self.world.now

    def after(self, delay_us: int, callback: Callable[[], None]) -> None:
        def run() -> None:
            member = self.member
            if not member.alive or member.generation != self.generation:
                return
            if member.paused:
                member.held.append(run)
            else:
                callback()

        self.world.at(self.world.now + delay_us, run, [self.member])

    def send(self, to: NodeId, message: PeerMessage) -> None:
        self.world.deliver(self.member, to, message)

    def end_quiescence(self) -> None:
        self.ticks.end_quiescence()

    def on_topology(self, topology: Topology) -> None: ...

    def persist(
        self, hard_state: HardState | None, entries: Sequence[Entry], on_durable: Callable[[], None]
    ) -> None:
        self.ticks.end_quiescence()
        self.member.disk.append((hard_state, list(entries), on_durable))
        delay_us = self.world.rng.randint(50, 400)
        self.after(1_000_000 if self.member.id in self.world.slow_disks else delay_us, self._sync)

    def _sync(self) -> None:
        if self.member.disk:
            hard_state, entries, on_durable = self.member.disk.pop(0)
            self.member.storage.append(hard_state, entries)
            on_durable()

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.after(0, callback)

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        self.after(delay_us, callback)


class FrontLane:
    """A connection from one member's front to another's, which breaks if either member crashes."""

    def __init__(
        self, member: Member, to: Member, on_data: Callable[[bytes], None], on_closed: Callable[[], None]
    ) -> None:
        self.closed = False
        self._member, self._to, self._incarnation = member, to, to.generation
        self._on_data, self._on_closed = on_data, on_closed
        self._clients, self._session = to.clients, None
        member.host.after(10, self._look)

    def _look(self) -> None:
        """Close the lane if the remote member has crashed or restarted; otherwise check again in 1 ms."""
        if self.closed:
            return
        if not self._to.alive or self._to.generation != self._incarnation:
            self.closed = True
            self._on_closed()
        else:
            self._member.host.after(1_000, self._look)

    def write(self, data: bytes) -> None:
        self._to.host.after(50, lambda: self._arrive(data))

    def _arrive(self, data: bytes) -> None:
        if self._session is None:
            self._session = self._clients.open_session(FrontTransport(self), "front:1")
        if not self.closed:
            self._session.receive(data)

    def deliver_reply(self, data: bytes) -> None:
        def arrive() -> None:
            if not self.closed:
                self._on_data(data)

        self._member.host.after(50, arrive)

    def close(self) -> None:
        self.closed = True
        if self._session is not None:
            self._clients.close_session(self._session)


class FrontTransport:
    """The transport of the session at the remote end of a `FrontLane`."""

    def __init__(self, lane: FrontLane) -> None:
        self._lane = lane
        self.write = lane.deliver_reply

    def close(self) -> None:
        """Close the lane after the data already written has been delivered."""
        lane = self._lane

        def end() -> None:
            if not lane.closed:
                lane.closed = True
                lane._on_closed()

        lane._member.host.after(50, end)

    abort = close

    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...


class World:
    native = False  # simple commands take the native path
    command_bytes_max = 1 << 30  # of the native path
    plain = False  # clients see a single Redis server
    primaries_return_after_us = 0  # delay before primaries move back to a recovered zone; 0 means never

    def __init__(self, seed: int = 0, shards: int = 1, replicas: int = 2, read_mode: str = "lease") -> None:
        self.rng = random.Random(seed)
        self.now = 1_000_000
        self.topology: Topology = make_topology(shards=shards, replicas=replicas)
        self.use_lease = read_mode == "lease"
        self.cut: set[frozenset[NodeId]] = set()
        self.drop_percent = 0
        self.slow_disks: set[NodeId] = set()
        self._events: list[tuple[int, int, Callable[[], None], Sequence[Member] | None]] = []
        self._sequence = 0
        self.members = {node.id: Member(node.id) for node in self.topology.nodes}
        self.journal_only = {node.id for node in self.topology.nodes if node.journal_only}
        for member in self.members.values():
            self.start(member.id)

    # -- time ------------------------------------------------------------------------------------------

    def at(self, when: int, callback: Callable[[], None], only: Sequence[Member] | None = None) -> None:
        """Schedule `callback` for the time `when`. If `only` is given, the callback can change only those
        members, so only their invariants are checked afterwards."""
        self._sequence += 1
        heapq.heappush(self._events, (when, self._sequence, callback, only))

    def run(self, duration_us: int) -> None:
        end = self.now + duration_us
        while self._events and self._events[0][0] <= end:
            self._step()
        self.now = end
        self._check_logs()

    def run_until(self, condition: Callable[[], bool], within_us: int = 10_000_000) -> None:
        end = self.now + within_us
        while not condition():
            assert self._events and self._events[0][0] <= end, "the condition never came true"
            self._step()
        self._check_logs()

    def _step(self) -> None:
        when, _, callback, only = heapq.heappop(self._events)
        self.now = max(self.now, when)
        callback()
        for member in self.members.values() if only is None else only:
            if member.alive:
                invariants.check_roles(member.node.raft, member.node.raft._leadership)

    def _check_logs(self) -> None:
        """Check the invariants that scan the log, which would take too long after every step."""
        for member in self.members.values():
            if member.alive:
                member.node.raft.check_invariants()

    # -- nodes -----------------------------------------------------------------------------------------

    def new_incarnation(self) -> int:
        return 0

    def snapshot_setup(self, member: Member) -> SnapshotSetup | None:
        return None

    def start(self, node_id: NodeId | str) -> None:
        member = self.members[NodeId(node_id)]
        assert not member.alive
        member.alive = True
        member.paused = False
        member.generation += 1
        member.disk = []
        host = member.host = MemberHost(self, member)

        def make_engine(node: Node) -> ModelEngine:
            member.engine = ModelEngine(events=node, clock=host, defer=host.call_soon)
            return member.engine

        member.node = Node(
            node_id=member.id,
            topology=self.topology,
            settings=NodeSettings(
                raft=member.raft_config,
                use_lease=self.use_lease,
                primaries_return_after_us=self.primaries_return_after_us,
                node_token=f"token of {member.id}, run {member.generation}".encode(),
                incarnation=self.new_incarnation(),
            ),
            storage=member.storage,
            make_engine=None if member.id in self.journal_only else make_engine,
            host=host,
            rng=random.Random(self.rng.random()),
            log=NullLog(),
            snapshot_setup=self.snapshot_setup(member),
            make_native_path=partial(inline_path, host, self.command_bytes_max) if self.native else None,
            connect=(lambda to, *callbacks: FrontLane(member, self.members[to], *callbacks))
            if self.plain
            else None,
        )
        member.clients = behind_native_path(member.node.clients)
        member.handshake = replace(member.node.handshake, version=member.version)
        member.greeted = {}
        member.node.start()

        host.after(self.rng.randint(0, 10_000), host.ticks.tick)

        def tick_engine() -> None:
            member.engine.tick()
            host.after(10_000, tick_engine)

        if member.id not in self.journal_only:
            host.after(0, tick_engine)

    def crash(self, node_id: NodeId | str) -> None:
        """Crash a node as in a power cut, discarding writes that are not yet durable."""
        member = self.members[NodeId(node_id)]
        member.alive = False
        member.generation += 1
        member.disk = []
        member.held = []

    def pause(self, node_id: NodeId | str) -> None:
        self.members[NodeId(node_id)].paused = True

    def resume(self, node_id: NodeId | str) -> None:
        member = self.members[NodeId(node_id)]
        member.paused = False
        held, member.held = member.held, []
        for callback in held:
            self.at(self.now, callback)

    def deliver(self, sender: Member, to: NodeId, message: PeerMessage) -> None:
        target = self.members[to]
        if frozenset((sender.id, to)) in self.cut or self.rng.randrange(100) < self.drop_percent:
            return
        generation, handshake = target.generation, sender.handshake

        def arrive() -> None:
            if not target.alive or target.generation != generation:
                return
            if target.paused:
                target.held.append(arrive)
            elif frozenset((sender.id, to)) not in self.cut:
                if target.greeted.get(sender.id) != handshake:
                    target.greeted[sender.id] = handshake
                    target.node.on_handshake(sender.id, handshake)
                target.host.ticks.before_messages([message])
                target.node.on_peer_messages(sender.id, [message])

        self.at(self.now + self.rng.randint(100, 2_000), arrive, [self.members[to]])

    def isolate(self, node_id: NodeId | str) -> None:
        for other in self.members:
            if other != node_id:
                self.cut.add(frozenset((NodeId(node_id), other)))

    def heal(self) -> None:
        self.cut.clear()

    # -- inspection ----------------------------------------------------------------------------------------

    def primary(self, shard: str = "0001", within_us: int = 10_000_000, but: str = "") -> Member:
        """Run until a live, unpaused member of the shard other than `but` serves as primary, and return
        it."""

        def candidates() -> list[Member]:
            return [
                member
                for node_id, member in sorted(self.members.items())
                if node_id.startswith(shard)
                and node_id != but
                and member.alive
                and not member.paused
                and member.node.replica.serving is Serving.PRIMARY
                and member.node.raft.is_leader
            ]

        self.run_until(lambda: bool(candidates()), within_us)
        return max(candidates(), key=lambda member: member.node.raft.term)

    def client(self, member: Member, address: str = "test:1") -> Client:
        return Client(self, member, address=address)

    def digests(self, shard: str = "0001") -> set[tuple[int, str]]:
        """Return the distinct (offset, digest) pairs of the shard's live engines."""
        found: list[tuple[int, str]] = []
        asked = 0
        for node_id, member in sorted(self.members.items()):
            if node_id.startswith(shard) and member.alive and node_id not in self.journal_only:
                asked += 1
                member.engine.ask_digest(lambda offset, digest: found.append((offset, digest)))
        self.run_until(lambda: len(found) == asked)
        return set(found)

    def converge(self, shard: str = "0001", within_us: int = 20_000_000) -> None:
        """Run until every member of the shard serves and holds the same data at the same offset."""

        def settled() -> bool:
            members = [member for node_id, member in self.members.items() if node_id.startswith(shard)]
            states = {member.node.replica.serving for member in members}
            return states <= {Serving.PRIMARY, Serving.REPLICA, Serving.JOURNAL} and (
                len({member.node.replica.commit_offset for member in members}) == 1
            )

        end = self.now + within_us
        while self.now < end:
            self.run_until(settled, within_us)
            if len(self.digests(shard)) == 1:
                return
            self.run(50_000)
        raise AssertionError(f"replicas do not agree: {self.digests(shard)}")


def operator_settings(values: Mapping[str, str]) -> dict[str, str]:
    """Return the cluster-wide settings `values` without the record of the shards' versions."""
    return {name: value for name, value in values.items() if not name.startswith(SHARD_VERSION_PREFIX)}


def text(reply: object) -> str:
    assert isinstance(reply, hiredis.ReplyError), reply
    return str(reply)


def text_code(reply: object) -> str:
    return str(reply).split(" ")[0] if isinstance(reply, hiredis.ReplyError) else ""
