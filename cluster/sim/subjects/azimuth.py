"""The product as a subject: `cluster/node/` and all other pure code, unchanged."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from azimuth.cluster.access.acl import Access
from azimuth.cluster.errors import NotLeader, ReplyError
from azimuth.cluster.front.protocol.resp import COMMAND_BYTES_MAX
from azimuth.cluster.front.session.native_client import Acceptor
from azimuth.cluster.node import Node, NodeSettings
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.sim.invariants.early_reads import EarlyReadCheck, EngineChanges
from azimuth.cluster.sim.machine.admin import SimAdmin
from azimuth.cluster.sim.machine.front_links import FrontLink
from azimuth.cluster.sim.machine.key_reader import ModelKeyReader
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.machine.process_engine import SimEngine
from azimuth.cluster.sim.machine.process_forks import SimForks
from azimuth.cluster.sim.machine.stored_state import SimLayout
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.sim.model.snapshot import stream_database
from azimuth.cluster.sim.subjects import ClientSession, ClientTransport
from azimuth.cluster.ticks import Ticks
from azimuth.cluster.types import Index, NodeId, Offset, ShardId, Slot

if TYPE_CHECKING:
    from azimuth.cluster.sim.native.data_loop import DataLoop

_SETTLED = frozenset({Serving.PRIMARY, Serving.REPLICA, Serving.JOURNAL})


def make_data_loop(process: SimProcess, command_bytes_max: int) -> DataLoop:
    from azimuth.cluster.sim.native.data_loop import DataLoop  # it needs the C extension and the gRPC codec

    return DataLoop(process, command_bytes_max)


def _draw_raft_config(process: SimProcess) -> RaftConfig:
    """Return the Raft settings of `process`. Each start draws again whether its file has a shorter lease."""
    config, raft = process.sim.config, process.sim.raft_config(process.spec)
    if config.short_lease_percent and process.rng.random() * 100 < config.short_lease_percent:
        return replace(
            raft, lease_ms=raft.heartbeat_ms + raft.tick_ms + 10, heartbeat_ms=raft.heartbeat_ms * 3 // 4
        )
    return raft


class _Timer:
    def __init__(self, process: SimProcess, delay_us: int, callback: Callable[[], None]) -> None:
        self._callback: Callable[[], None] | None = callback
        process.call_later(delay_us, self._fire)

    def _fire(self) -> None:
        if self._callback is not None:
            self._callback()

    def cancel(self) -> None:
        self._callback = None


class AzimuthNode:
    """An adapter that runs Azimuth's real `Node` in the simulator, behind the `SubjectNode` interface."""

    def __init__(self, process: SimProcess) -> None:
        config, spec = process.sim.config, process.spec
        assert process.wal is not None
        self._engine: SimEngine | None = None
        self._changes = EngineChanges(process)
        self._gather_bytes = config.gather_bytes
        self._process = process
        self._machines = process.machine.peers
        self._greeted: dict[NodeId, int] = {}  # the incarnation of each peer whose handshake has arrived
        command_bytes_max = config.command_bytes_max or COMMAND_BYTES_MAX

        def make_engine(node: Node) -> ModelEngine:
            self._engine = process.make_engine(node)
            self._changes.follow(self._engine)
            return self._engine

        def serving_engine() -> SimEngine:
            assert self._engine is not None, "a journal-only node has nothing to fork"
            return self._engine

        has_data_loop = config.uses_native_path and not spec.journal_only
        self.forks: SimForks | None = None
        setup = process.snapshot_setup and replace(
            process.snapshot_setup,
            key_decoder=ModelKeyReader,
            read_database=lambda file: stream_database(file.read(0, file.size())),
        )
        if setup is not None and config.forks:
            self.forks = SimForks(process, serving_engine)
            setup = replace(setup, forks=self.forks)
        self.data_loop = make_data_loop(process, command_bytes_max) if has_data_loop else None
        self.inner = Node(
            node_id=process.id,
            topology=process.machine.configured,
            settings=NodeSettings(
                raft=_draw_raft_config(process),
                use_lease=config.read_mode == "lease",
                unavailable_wait_us=config.unavailable_wait_us,
                stale_after_us=config.stale_after_us,
                primaries_return_after_us=config.primaries_return_after_us,
                auto_replace_after_us=config.auto_replace_after_us,
                clock_skew_ms_max=config.clock_skew_ms_max,
                command_bytes_max=command_bytes_max,
                node_token=process.id.encode().hex().encode(),
                incarnation=process.rng.getrandbits(52) + 1 if config.starts_empty else 0,
            ),
            storage=process.wal,
            make_engine=None if spec.journal_only else make_engine,
            host=process,
            rng=process.rng,
            log=process.log,
            snapshot_setup=setup,
            wall_ms=process.wall_ms,
            make_native_path=None if self.data_loop is None else self.data_loop.make_native_path,
            connect=partial(FrontLink, process) if config.plain else None,
            disk_totals=process.wal.totals,
        )
        layout = SimLayout(process, process.machine.configured)
        self.inner.restore_members(layout.load())
        self.inner.roster.on_records_changed.add(layout.save)
        self.admin = SimAdmin(process, self.inner, layout)
        self.refresh()
        self.start = self.inner.start
        self.on_tick: Callable[[], None] = self.inner.on_tick
        if config.has_extension:
            self._quiesce_between_ticks(process)
        self._clients: Acceptor[Any] = self.inner.clients
        self._receive: Callable[[NodeId, Any], None] = self._deliver
        if self.data_loop is not None:
            self._use_data_loop(process, self.data_loop)

    def _quiesce_between_ticks(self, process: SimProcess) -> None:
        """Replace the simulator's periodic Raft tick with the production timer (`Ticks`), which pauses while
        the node is idle.

        The simulator's own tick fires once more, to start that timer.
        """
        node, tick_us = self.inner, self.inner.raft.clock.tick_us
        ticks = Ticks(node, tick_us, process.now_us, partial(_Timer, process))
        process.ticks = ticks
        on_messages = node.on_peer_messages

        has_begun = False

        def begin() -> None:
            nonlocal has_begun
            if not has_begun:
                has_begun = True
                ticks.tick()

        def receive_messages(sender: NodeId, messages: Sequence[PeerMessage]) -> None:
            ticks.before_messages(messages)
            on_messages(sender, messages)

        self.on_tick = begin
        node.on_peer_messages = receive_messages  # type: ignore[method-assign]

    def _use_data_loop(self, process: SimProcess, data_loop: DataLoop) -> None:
        """Let clients and peers reach the node through the sockets of its data thread."""
        from azimuth.cluster.sim.invariants.native_state import NativeStateCheck  # it needs the C extension

        node, native_path = self.inner, self.inner.clients.native_path
        assert native_path is not None and self._engine is not None
        self._clients = data_loop.accept_for(native_path, node.clients)
        links = data_loop.enable_handoff(node, self._engine, self._deliver)
        process.transmit, self._receive = links.send, links.receive
        NativeStateCheck(process, node, data_loop.core)
        data_loop.after_turn.add(partial(self._check_changed_keys, data_loop))
        native_path.upstreams.accept_connections(node.identity_of(process.id), node.clients.tokens)
        if process.sim.config.plain:
            native_path.upstreams.enable_multiplexing(data_loop.dial, node.identity_of, node.clients.tokens)

    def _check_changed_keys(self, data_loop: DataLoop) -> None:
        if self._changes.has_unchecked and self.serves:  # before that, C may have an earlier effect stream
            self._changes.check_native_keys(data_loop.core.tapped_offset, data_loop.core.counts_as_changed)

    def _deliver(self, sender: NodeId, message: PeerMessage) -> None:
        if type(message) is Gossip:
            self._process.watcher.on_gossip(self._process, sender, message)
        self.inner.on_peer_messages(sender, (message,))

    def refresh(self) -> None:
        """Update this adapter's references to the node's `raft` and `replica` objects.

        The node replaces both objects when it installs a snapshot.
        """
        self.raft = self.inner.raft
        self.replica = self.inner.replica
        self.replica.batcher.gather_bytes = self._gather_bytes
        EarlyReadCheck(self._process, self.replica.gate, self._changes)

    def on_message(self, sender: NodeId, message: object) -> None:
        self._receive_handshake(sender)
        self._receive(sender, message)

    def _receive_handshake(self, sender: NodeId) -> None:
        """Pass the handshake of the sender's running process to the node, once. Simulated links have no
        connections, so it arrives with the first message."""
        machine = self._machines[sender]
        peer = machine.node
        if self._greeted.get(sender) != machine.incarnations and isinstance(peer, AzimuthNode):
            self._greeted[sender] = machine.incarnations
            self.inner.on_handshake(sender, peer.inner.handshake)
            assert machine.process is not None
            self._process.on_closed_by(machine.process, partial(self.inner.on_peer_disconnected, sender))

    @property
    def was_removed(self) -> bool:
        return self.inner.roster.was_removed

    @property
    def may_lack_users(self) -> bool:
        """Return whether the node has not applied its leader's log since it started."""
        return not self.inner.users.has_caught_up

    def open_session(self, transport: ClientTransport, address: str) -> ClientSession:
        session: ClientSession = self._clients.open_session(transport, address)
        return session

    def close_session(self, session: ClientSession) -> None:
        self._clients.close_session(session)

    @property
    def current_indexes(self) -> tuple[int, int]:
        """Return the last index and the commit index, including the progress in C that Python has not
        fetched."""
        last, _, committed = (0, 0, 0) if self.data_loop is None else self.data_loop.core.log_indexes
        return max(last, self.raft.last_index), max(committed, self.raft.commit_index)

    @property
    def serves(self) -> bool:
        return self.replica.serving is Serving.PRIMARY and self.raft.is_leader

    @property
    def settled(self) -> bool:
        return self.replica.serving in _SETTLED and not self.inner.moves.busy

    @property
    def leads(self) -> bool:
        return self.raft.is_leader

    @property
    def established(self) -> bool:
        raft = self.raft
        return raft.is_leader and raft.term_at(raft.commit_index) == raft.term

    @property
    def installing(self) -> bool:
        """Return whether the node is receiving a snapshot, or is waiting to retry after a corrupt one."""
        if self.inner.snapshots is None:
            return False
        receiver = self.inner.snapshots.receiver
        is_receiving = receiver.busy and not self.inner.snapshots.is_copying
        return self.inner.installing or is_receiving or receiver._refused_until_us > self._process.now_us()

    @property
    def outdated(self) -> bool:
        """Return whether the node's engine is too old for data that other nodes wrote."""
        return bool(self.replica.outdated)

    @property
    def position(self) -> tuple[int, ...]:
        return (self.raft.commit_index, self.replica.commit_offset)

    @property
    def engine(self) -> ModelEngine | None:
        return self._engine

    def flip(self) -> None:
        """Simulate memory corruption in the next committed log entry that the node applies.

        Flips one bit of the replication offset stored in that entry.
        """
        stream = self.replica.stream
        extend = stream.extend

        def flipped(index: Index, payload: bytes) -> Offset:
            stream.extend = extend  # type: ignore[method-assign]
            return extend(index, payload[:9] + bytes([payload[9] ^ 1]) + payload[10:])

        stream.extend = flipped  # type: ignore[method-assign]

    def move_slots(self, slots: Sequence[Slot], to: ShardId) -> None:
        """Start moving `slots` to the shard `to`. Does nothing if that is not possible now."""
        with suppress(ValueError):
            self.inner.moves.start(slots, to)

    def propose_access(self, access: Access) -> None:
        """Propose a log entry that sets the cluster's users and their permissions. Does nothing if this node
        is not the leader."""
        with suppress(NotLeader):
            self.inner.user_log.propose(access)

    def transfer(self, to: NodeId | None = None) -> bool:
        try:
            self.inner.transfers.start_on_request(to)
        except ValueError, ReplyError:
            return False
        return True


class AzimuthSubject:
    name = "azimuth"

    def make_node(self, process: SimProcess) -> AzimuthNode:
        return AzimuthNode(process)
