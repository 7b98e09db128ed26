"""The client side of the `async` subject: the product's sessions and lanes, without the gate.

The engine's replies are sent immediately. Routing follows Redis Cluster: it first checks that the cluster is
up, then which shard owns the slot. Commands wait for a primary only between its election and its promotion,
and during a planned failover.
"""

from collections import Counter
from collections.abc import Callable
from typing import Protocol

from azimuth.cluster.access.acl import Access
from azimuth.cluster.access.engine_users import DEFAULT
from azimuth.cluster.az.topology import ShardSpec, Topology
from azimuth.cluster.errors import ClusterDown, Err, Moved, ReadOnly
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.memory_meter import FlowControl
from azimuth.cluster.front.clients.work_budget import Turns
from azimuth.cluster.front.commands.info import Replication
from azimuth.cluster.front.commands.monitor import Monitors
from azimuth.cluster.front.commands.routes import NodeReport
from azimuth.cluster.front.lanes.lane import Blocking, ClientLane, Receiver
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.resp import Command, encode_integer
from azimuth.cluster.front.session.host import Route, SharedServerState, Transport
from azimuth.cluster.front.session.local_commands import ANSWERS
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.session.slow_log import SlowClients
from azimuth.cluster.front.settlement.protocol import UNBOUND
from azimuth.cluster.node.parameters import Parameters
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.sim.subjects.async_messages import Role
from azimuth.cluster.types import NodeId, Slot


class NodeState(Protocol):
    """The part of an `AsyncNode`'s state that its client-facing code (`AsyncFront`) reads."""

    node_id: NodeId
    topology: Topology
    shard: ShardSpec
    shard_map: ShardMap
    role: Role
    down: bool

    @property
    def hands_over(self) -> bool: ...
    @property
    def engine(self) -> ModelEngine | None: ...
    def replicas_in_step(self) -> int: ...


class AsyncFront:
    """The client sessions and command routing of a node in the asynchronously replicated comparison system.

    Implements `EngineHost` and `NodeView`, and also the services that they name, such as `Users`.
    """

    may_lack_users = has_users = is_leader = is_unblocking = logs_all = False

    def __init__(self, node: NodeState, process: SimProcess) -> None:
        self.native_path: NativePath | None = None
        self.table: CommandTable | None = None
        self.is_paused = self.holds_all = False  # there is no CLIENT PAUSE
        self.is_failing_over = False
        self.blocks_writes_to_any_key = self.holds_scripts = False  # slots never move
        self.holds_functions = False
        self.write_refusal = self.read_refusal = ""  # it never follows another server
        self.is_forwarding, self.cluster_enabled = False, True  # no plain cluster
        self.engine_mark = 0  # its clients get Valkey's own cursors
        self.engine_version, self.may_be_busy = "", False  # no long-running scripts
        self.parameters = Parameters(None)
        self.users = self.lanes = self.cross_shard = self.replicas = self
        self.engine_host = self.info = self.psync = self.memory_budget = self
        self.flow = FlowControl()
        self.slow_clients = SlowClients()
        self.server_state = SharedServerState(is_unavailable=lambda: False, routes_to_shards=lambda: False)
        self.errors = Counter[str]()
        self.sessions: dict[int, Session] = {}
        self.monitors = Monitors(lambda: self.now_us() // 1000)
        self.node_id = node.node_id
        self.topology = node.topology
        self.zone = node.topology.node(node.node_id).az
        self.shard_map = node.shard_map
        self.access = Access()  # no users: every client is Redis' `default`
        self.now_us = process.now_us
        self._node = node
        self._process = process
        self.turns = Turns(process.call_soon, expect=lambda size: None)
        self._lanes: dict[tuple[Route, int], ClientLane] = {}
        self._waiting: list[Client] = []
        self._session_count = 0

    def maybe_admit_write(self, client_id: int, slot: Slot | None) -> bool:
        return True

    def open_session(self, transport: Transport, address: str) -> Session:
        self._session_count += 1
        session = Session(self._session_count, self, transport, address)
        self.sessions[session.id] = session
        return session

    def close_session(self, session: Session) -> None:
        session.connection_lost()
        self.sessions.pop(session.id, None)

    def first_user(self) -> str:
        return DEFAULT

    def by_token(self, name: str) -> bool:
        return False

    def log_in(self, name: str, password: bytes) -> bool:
        return name == DEFAULT

    def may_have_user(self, name: str) -> bool:
        return name == DEFAULT

    def memory_check(self) -> None:
        """Return None, because this front has no memory limit."""

    def count_fallback(self, client: Client, command: Command) -> None:
        """Do nothing, because this front has no native path."""

    def review_functions(self) -> None:
        """Do nothing, because this front does not copy functions between shards."""

    def monitor(self, session: Session) -> None:
        self.monitors.add(session)

    def configure(self, session: Session, args: list[bytes]) -> bytes:
        raise Err("this subject has no PSYNC clients")

    def start(self, session: Session, spec: CommandSpec, args: list[bytes]) -> None:
        raise Err("this subject has no PSYNC clients")

    def bind(self, session: Session, key: bytes) -> bytes:
        return UNBOUND

    def introduce(self, session: Session, words: list[bytes]) -> bool:
        return False

    def serves_layout(self, layout_id: bytes) -> bool:
        return False

    def report_to_router(self, known_layout_id: bytes) -> NodeReport:
        raise Err("this subject has no routers")

    def may(self, user: str, spec: CommandSpec) -> bool:
        return True

    def wait_deadline_us(self, so_far_us: int | None) -> int:
        return so_far_us or self.now_us() + self._process.sim.config.unavailable_wait_us

    def add_waiting(self, session: Client) -> None:
        self._waiting.append(session)

    def retry_waiting(self) -> None:
        if self._waiting:
            waiting, self._waiting = self._waiting, []
            for session in waiting:
                session.retry()  # a session that must keep waiting adds itself again

    def on_growth(self, session: Session) -> None:
        """Do nothing, because this front has no memory budget."""

    def evict_if_overrun(self) -> None:
        """Do nothing, because this front has no memory budget."""

    def maybe_reserve(self, session: Session, size: int) -> bool:
        return True

    def answer(self, session: Session, spec: CommandSpec, args: list[bytes]) -> bytes:
        return ANSWERS[spec.name](session, args, self)

    @property
    def is_primary(self) -> bool:
        return self._node.role is Role.PRIMARY

    def route(self, slot: Slot | None, *, write: bool, readonly: bool) -> Route:
        """Return whether a command on `slot` runs on the primary, runs on a replica, or must wait. Raises
        ReplyError to redirect or reject it."""
        node = self._node
        if slot is not None and node.down:
            raise ClusterDown("The cluster is down")
        owner = node.shard if slot is None else self.topology.shard_of_slot(slot)
        if owner.id == node.shard.id and node.role is not Role.REPLICA:
            ready = node.role is Role.PRIMARY and not node.hands_over
            return Route.PRIMARY if ready else Route.WAIT
        if owner.id == node.shard.id and not write and (slot is None or readonly):
            return Route.REPLICA
        if slot is None:
            raise ReadOnly("You can't write against a read only replica.")
        primary = self.shard_map.last_leader(owner.id)
        if primary is None or primary.id == self.node_id:
            raise ClusterDown("Hash slot not served")
        raise Moved(f"{slot} {primary.host}:{primary.port}")

    def owns(self, slot: Slot) -> bool:
        return self.topology.shard_of_slot(slot).id == self._node.shard.id

    databases = 1

    def engine_user(self, user: str) -> None:
        """Return None, meaning that commands run on the engine without a login, whichever `user` the client
        is."""

    def shared_lane(self, route: Route, protocol: int, user: str, database: int) -> ClientLane:
        lane = self._lanes.get((route, protocol))
        if lane is None:
            lane = self._lanes[route, protocol] = self._open_lane(route, protocol, self.lose_lanes)
        return lane

    def open_own(
        self, session: Client, route: Route, on_lost: Callable[[], None], pushes_to: Blocking | None
    ) -> ClientLane:
        return self._open_lane(route, session.protocol, on_lost)

    def engine_for_link(self, session: Client) -> tuple[ModelEngine, None]:
        assert self._node.engine is not None
        return self._node.engine, None

    def abandon(self, lane: ClientLane) -> None:
        lane.close()

    def open_relay(self, route: Route, relay: Blocking, on_lost: Callable[[], None]) -> ClientLane:
        raise Err("no workload redirects invalidations")

    def renew_subscriptions(self, session: Client) -> None: ...
    def publish_from_replica(
        self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]
    ) -> None: ...
    def ping_engine(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None: ...
    def publisher_receiver(self, receiver: Receiver, *unused: object) -> Receiver:
        return receiver

    def script_receiver(self, receiver: Receiver, client: Client | None = None) -> Receiver:
        return receiver

    def replication(self) -> Replication:
        return Replication()

    def wait_for(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        self._process.call_soon(lambda: on_done(encode_integer(self._node.replicas_in_step())))

    def ask_leader_too(self, session: Client, args: list[bytes]) -> tuple[bytes, Rewrite]:
        raise Err("this is no plain cluster")

    def change_functions(
        self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]
    ) -> None: ...
    def describe(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None: ...
    def unblock(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None: ...
    def engine_client(self, session_id: int) -> int:
        return 0

    @property
    def address(self) -> str:
        return self.topology.node(self.node_id).host

    def note_refused(self, session: Session, name: str) -> None: ...

    def record_audit_event(self, what: str, given: list[str], user: str, address: str) -> None: ...

    def rewrite_acl_log(self, reply: bytes, args: list[bytes], protocol: int) -> bytes:
        return reply

    def facts(self) -> dict[str, object]:
        return {}

    def reset(self) -> None: ...
    def reply_now(self, words: list[bytes]) -> bytes:
        raise Err("no workload waits for replicas")

    def unpause_clients(self) -> None: ...
    def pause_clients(self, pause_us: int, *, writes_only: bool) -> None:
        raise Err("no workload pauses others")

    def _open_lane(self, route: Route, protocol: int, on_lost: Callable[[], None]) -> ClientLane:
        engine = self._node.engine
        assert engine is not None and route is not Route.WAIT
        return ClientLane(
            engine=engine,
            protocol=protocol,
            gate=None,
            on_boundary=lambda offset: None,
            on_lost=on_lost,
            call_soon=self._process.call_soon,
            turns=self.turns,
        )

    def lanes_busy(self) -> bool:
        return any(lane.busy for lane in self._lanes.values())

    def lose_lanes(self) -> None:
        """Close all connections to the engine. Pending commands get `INDOUBT` or `TRYAGAIN`, whereas Redis
        would close the client's connection."""
        lanes = [self._lanes[key] for key in sorted(self._lanes, key=lambda key: (key[0].value, key[1]))]
        self._lanes.clear()
        for lane in lanes:
            lane.close()
        for session_id in sorted(self.sessions):
            self.sessions[session_id].lanes_lost()
