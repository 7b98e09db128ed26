"""Drives the native path (cluster/native), which handles clients' data commands in C.

C does the work of session, lane and gate, by the same rules, on its own lanes to the engine. This module
passes the node's state to C, supplies the lanes' connections, and handles C's output. C owns the
clients' sockets and input. At the first command that C cannot handle, the client's session borrows a run of
commands, and gets the open transaction and the watched keys (front/session/native_client.py).

Before anything leaves this node, C is given the committed offset, the end of the lease, and the shard's
slots. So C never releases a reply that Python would have held back.

The sockets and the turns of C's data thread come from a `NativeIo` (io.py).
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Protocol

from azimuth.cluster.access.engine_users import DEFAULT
from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.errors import ClientRefused, Err, InDoubt, NotLeader, TryAgain
from azimuth.cluster.front.clients.work_budget import BatchSize
from azimuth.cluster.front.forwarding.multiplexing import MultiplexedUpstreams
from azimuth.cluster.front.lanes.lane import SILENT_US
from azimuth.cluster.front.native.commands import native_commands
from azimuth.cluster.front.native.core import (
    ClientState,
    Core,
    Kind,
    LostReplies,
    MemoryLimits,
    NativeCommand,
    NativeRoute,
    NativeState,
    Policy,
    SlowCommand,
    WantedLane,
)
from azimuth.cluster.front.native.io import NativeIo
from azimuth.cluster.front.protocol.command_sets import SCRIPTS
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.shard.routing.slots import bitmap_of, key_slot, ranges_of
from azimuth.cluster.types import SLOT_COUNT, Offset, Slot, Subscribers

HOLDS_SHARED_STATE = True

# Python handles larger commands and transactions, because the data thread serves nobody while it copies one.
NATIVE_COMMAND_BYTES_MAX = 8 << 20
RESTORED_COMMAND_BYTES = 128  # restoring one queued command takes as long as copying this many bytes
RECONNECT_US = 100_000
CLOSED_SOCKETS_MAX = 256  # in one iteration of the event loop, which takes about 4 ms
LEASE_STEP_US = 20_000  # smaller extensions of the lease are not passed to the core
CONNECTION_CLOSING = "This connection is being closed; the write may or may not have happened"
SCRIPTED = frozenset({"eval", "eval_ro", "evalsha", "evalsha_ro", "fcall", "fcall_ro"})


class NativeEngineHost(Protocol):
    """The callbacks for the events on lanes to an engine, which only a node has."""

    def on_boundary(self, offset: Offset, *, is_awaited: bool) -> None:
        """Record that a complete command ends at `offset` of the replication stream, so that a log entry may
        end there. With `is_awaited`, also wake the native path when that offset is committed."""
        ...

    def on_ledger_events(self) -> None:
        """Send the probe that the ledger needs, or use its new cut (shard/ledger.py)."""
        ...

    def on_native_path_lost(self) -> None:
        """Handle the loss of a shared lane of the native path, which indicates an engine failure."""
        ...

    def on_slow(self, commands: list[SlowCommand]) -> None:
        """Record the commands of slow batches, so that SLOWLOG can name their clients."""
        ...

    def expect(self, size: int) -> None:
        """Announce that `size` bytes may be processed at once (node/grace.py)."""
        ...

    def on_stray_keys(self, keys: Sequence[bytes]) -> None:
        """Delete keys of other shards that a script has written."""
        ...

    def check_engine_links(self, is_shared: bool = False) -> None:
        """Count a new lane against the limit on engine connections. Raises Err at the limit."""
        ...

    def on_settings_lost(self, session: object) -> None:
        """Handle the loss of the lane with CLIENT TRACKING or NO-TOUCH that `session` has passed to C."""
        ...


class NativeBudget(Protocol):
    """The memory budget of the clients (front/clients/memory_budget.py)."""

    on_measured: Subscribers[[]]  # notified when `native_limits` may have changed other than by C's growth
    native_core: Core | None  # whose `pending_bytes` count against the budget

    @property
    def native_limits(self) -> MemoryLimits: ...
    def evict_if_overrun(self) -> None: ...
    def on_native_growth(self, session: object, held_bytes: int) -> None:
        """Record that the memory that C holds for `session` has grown to `held_bytes`."""
        ...


class NativePathHost(Protocol):
    """The callbacks of a node or a router for `NativePath`."""

    @property
    def memory_budget(self) -> NativeBudget: ...
    @property
    def engine_host(self) -> NativeEngineHost | None: ...
    @property
    def cluster_enabled(self) -> bool: ...
    def now_us(self) -> int: ...
    def call_soon(self, callback: Callable[[], None]) -> None: ...
    def restore_client(self, session: object, state: ClientState, connection: OpensLanes | None) -> None:
        """Give `session` its client's state from C. `connection` holds the WATCH or the settings, if there
        are any."""
        ...


class Receiver(Protocol):
    """A recipient of encoded replies from the engine."""

    def deliver(self, data: bytes, count: int) -> None: ...


class NativeClient(Protocol):
    """The Python side of a client whose socket C owns (front/session/native_client.py)."""

    @property
    def session(self) -> object: ...
    def on_event(self, *, has_input: bool, backpressured: bool, ended: bool, lost: bool) -> None: ...
    def on_replies_lost(self) -> None: ...
    def maybe_give_back(self) -> bool: ...


class Sessionless(Protocol):
    """The clients that C has admitted, and that have no session yet (front/session/sessionless.py)."""

    def when_opened(self, number: int, callback: Callable[[Any], None]) -> Callable[[], None]: ...
    def maybe_admit(self, owner: Any, address: str, socket: int, tls: object, first: bytes) -> int: ...
    def open_session(self, number: int) -> None: ...
    def open_those_with_state(self) -> None: ...
    def on_lanes_lost(self, with_lost_replies: list[int]) -> None: ...
    def end_streams_without_lanes(self) -> None: ...
    def open_with_key(self, key: bytes) -> None: ...
    def open_all(self) -> None: ...
    def may_repeat_login(self, session: Any) -> bool: ...


class Proof(Protocol):
    """The part of `RaftNode` that proves leadership: the lease and ReadIndex rounds."""

    reclaim: Callable[[], None] | None

    def lease_until_us(self) -> int: ...
    def read_round(self) -> int: ...
    def read_confirmed(self, round_: int) -> bool: ...


@lru_cache(maxsize=256)  # each return of a client to C needs the result
def greeting(protocol: int, user: str | None, database: int = 0) -> bytes:
    """Encode the commands that set the database, RESP version and user of a new engine connection.

    `user` is the engine's name for the user, or None for the node itself. The password is empty, because the
    engine's users have none. SELECT comes first, because the user may lack the permission to run it.
    """
    select = encode_command([b"SELECT", b"%d" % database]) if database else b""
    if protocol == 2 and user is None:
        return select
    return select + encode_command([b"HELLO", b"%d" % protocol, b"AUTH", (user or DEFAULT).encode(), b""])


def lost_replies(why: str = "", *, cluster_enabled: bool = True) -> tuple[bytes, bytes]:
    """Return the two errors for commands whose replies are lost: INDOUBT for a write, and TRYAGAIN for a
    read. `why` replaces the default text of INDOUBT. Without `cluster_enabled` a read gets REFUSED, because a
    standalone library may repeat a whole pipeline after TRYAGAIN."""
    usual = "The primary lost its role before this write was committed; it may or may not have happened"
    again = "The primary lost its role before this read could be answered"
    return InDoubt(why or usual).resp(), (TryAgain if cluster_enabled else ClientRefused)(again).resp()


class NativePath:
    """The driver of the C code that handles clients' data commands. It passes the node's state to C, and
    handles the events of C's data thread."""

    def __init__(self, io: NativeIo, host: NativePathHost) -> None:
        """Start the data thread's turns. Raises OSError if `io` cannot do that."""
        self.io, self.core = io, io.core
        self.now_us = host.now_us
        self.closed = True
        self.route = NativeRoute.PRIMARY  # valid unless `closed`
        self.upstreams = MultiplexedUpstreams(io, host.now_us)
        self.upstreams.on_session_needed.add(self._ensure_session)
        self.upstreams.on_forwarding_resumed.add(self._wake_for_new_clients)
        self.users_without_transactions: frozenset[str] = frozenset()
        self.clients: dict[int, NativeClient] = {}  # by their ids in C
        self.sessionless: Sessionless | None = None
        self.on_woken = Subscribers[[]]()
        self._host = host
        self._engine: OpensLanes | None = None
        self._scheduled = False
        self._event_batch = BatchSize()
        self._boundary = 0
        self.policy = Policy()
        self._may_publish: list[NativeCommand] = []  # PUBLISH and the scripts, as a single shard runs them
        self._publishers = frozenset[str]()
        self._next_try_us = 0
        # A pending ReadIndex round, and the value of `NativeState.stamps` that it covers.
        self._round: tuple[int, int] | None = None
        self._proven = 0
        self._last_update = (0, 0, 0)  # last passed to the core: committed, end of the lease, proven
        self._settling: list[tuple[int, Receiver]] = []
        self._memory_limits: MemoryLimits | None = None  # as C has them
        host.memory_budget.native_core = self.core
        host.memory_budget.on_measured.add(self._pass_memory_limits)
        self._pass_memory_limits()
        io.start(self._turn)

    # -- state passed to the core -------------------------------------------------------------------------

    def learn(self, table: CommandTable, *, runs_scripts: bool = True) -> None:
        """Copy the engine's command table to C. Without `runs_scripts`, C leaves clients' scripts to Python,
        which can delimit their replies (reply_frames.py)."""
        self._may_publish = []
        for command in native_commands(table):
            is_left = command.name in SCRIPTED and not runs_scripts
            learnt = command._replace(kind=Kind.PYTHON) if is_left else command
            self.core.learn(learnt)
            if command.name == "publish" or command.name in SCRIPTS:
                self._may_publish.append(learnt)
        publishers, self._publishers = self._publishers, frozenset()
        self.leave_publishers(publishers)

    def leave_publishers(self, names: frozenset[str]) -> None:
        """Leave the commands with `names` to Python. If there are any, also leave the scripts that have the
        argument PUBLISH (node/messages/publishers.py)."""
        if names == self._publishers:
            return
        self._publishers = names
        for command in self._may_publish:
            kind = Kind.PYTHON if command.name in names else command.kind
            options = (*command.python_options, b"publish") if names else command.python_options
            self.core.learn(command._replace(kind=kind, python_options=options))

    def reset(self, offset: Offset) -> None:
        """Reset the native path after the engine was promoted to primary. `offset` is the replication offset
        at the promotion; everything before it is committed."""
        self._boundary = offset
        self.core.reset(offset)

    def serve(self, engine: OpensLanes, route: NativeRoute = NativeRoute.PRIMARY) -> None:
        """Start handling clients' commands in C, on lanes to `engine`. Does nothing if a shared lane was lost
        less than `RECONNECT_US` ago."""
        if self._host.now_us() >= self._next_try_us:
            if self.sessionless is not None and route is NativeRoute.PRIMARY:
                self.sessionless.end_streams_without_lanes()
            if self.core.has_lost_sockets and route is NativeRoute.PRIMARY:
                self.core.close_lost_sockets()
            self._engine, self.route, self.closed = engine, route, False
            self._proven, self._round = 0, None
            self._last_update = (0, 0, 0)
            self.core.forget_scripts()  # the engine may have lost them
            self.core.serve(route)
            self.wake()

    @property
    def _engine_host(self) -> NativeEngineHost:
        assert self._host.engine_host is not None, "a router opens no lanes to an engine"
        return self._host.engine_host

    @property
    def serves(self) -> bool:
        return not (self.closed or self.policy.holds_commands)

    @property
    def admits_clients(self) -> bool:
        """Whether C may admit clients and repeat their logins now, without a session."""
        is_router = self._host.engine_host is None
        return (
            self.sessionless is not None and self.serves and (is_router or self.route is NativeRoute.PRIMARY)
        )

    def lose(self, why: str, undone: tuple[Offset, bytes] | None = None, *, is_primary: bool = True) -> None:
        """Close all lanes, fail their commands in flight, and handle all clients in Python again.

        `why` is the error text for failed writes. `undone` holds an offset from which writes were certainly
        undone, and the error for those writes. Unless the node `is_primary`, the lanes' sockets are closed
        over several iterations of the event loop: no effect of its engine is logged, so no pop can last.
        """
        if self.closed:
            return
        self.closed = True
        self._settling.clear()
        lost = self._lost_replies(why)
        if undone is not None:
            lost = lost._replace(undone_from=undone[0], undone=undone[1])
        must_close = self.core.lose(lost, None if is_primary else CLOSED_SOCKETS_MAX)
        with_session = [client for client in must_close if client in self.clients]
        if self.sessionless is not None:
            self.sessionless.on_lanes_lost([client for client in must_close if client not in self.clients])
        self._on_replies_lost(with_session)

    def _lost_replies(self, why: str = "") -> LostReplies:
        is_cluster = self._host.cluster_enabled
        return LostReplies(*lost_replies(why, cluster_enabled=is_cluster), disconnects=not is_cluster)

    def _on_replies_lost(self, must_close: list[int]) -> None:
        self._report_lost_settings()
        for client in must_close:
            self._ensure_session(client)
            if client in self.clients:
                self.clients[client].on_replies_lost()
        self.wake()

    def _report_lost_settings(self) -> None:
        for client in self.core.take_settings_lost():
            self._engine_host.on_settings_lost(self.session_of(client))

    def _on_lost(self) -> None:
        self._next_try_us = self._host.now_us() + RECONNECT_US
        self._engine_host.on_native_path_lost()

    def set_policy(self, policy: Policy) -> None:
        if policy != self.policy:
            self.policy = policy
            self.core.set_policy(policy)

    def _pass_memory_limits(self) -> None:
        if (limits := self._host.memory_budget.native_limits) != self._memory_limits:
            self._memory_limits = limits
            self.core.set_memory_limits(limits)

    def own(self, ranges: Iterable[SlotRange], held: Iterable[Slot]) -> None:
        """Set the shard's slots: `ranges`. C serves all of them except those in `held`."""
        owned = bitmap_of(ranges)
        served = owned & ~bitmap_of(ranges_of(held))
        self.core.forget_scripts()  # edited scripts take the slots as an argument
        self.core.own(*(bits.to_bytes(SLOT_COUNT // 8, "little") for bits in (served, owned)))

    def lose_watches(self, slots: frozenset[Slot]) -> None:
        """Make the next EXEC fail for each client that watches a key in `slots`, which are being moved."""
        for client, keys in self.core.watched_keys().items():
            if any(key_slot(key) in slots for key in keys):
                self.core.lose_watch(client)

    def submit(self, receiver: Receiver, raw: bytes) -> None:
        """Notify `receiver` when C has replied to all commands that are now in flight, except those that are
        blocked on a slot that it still serves.

        The notification is formatted as a reply to ROLE, so that a caller can drain the native path like any
        engine connection. `raw` is ignored.
        """
        self._settling.append((self.standing.submitted, receiver))
        self.wake()

    def advance(self, committed: Offset, proof: Proof) -> None:
        """Pass the committed offset and the proof of leadership to the native path, so that it can release
        replies.

        The proof is the leader lease or a ReadIndex round. The caller must call this before sending a Raft
        message and after receiving one.
        """
        if self.closed or proof.reclaim is not None:  # during a handoff, the log's C path updates the core
            return
        lease_until_us = proof.lease_until_us()
        if lease_until_us <= self._host.now_us():
            self._prove(proof)
        if self._needs_update(committed, lease_until_us):
            self._last_update = committed, lease_until_us, self._proven
            self.core.advance(committed, lease_until_us, self._proven)
            if self._settling:
                self.wake()

    def _needs_update(self, committed: Offset, lease_until_us: int) -> bool:
        """Return whether the native path needs an update of the committed offset, leader lease or ReadIndex
        result. Any change needs one, except a small extension of the lease."""
        last_committed, last_until_us, last_proven = self._last_update
        return (
            committed != last_committed
            or self._proven != last_proven
            or not last_until_us <= lease_until_us < last_until_us + LEASE_STEP_US
        )

    def _prove(self, proof: Proof) -> None:
        """Confirm leadership with ReadIndex, because there is no valid lease. Records the result of a
        finished ReadIndex round, and starts a new round if more replies wait for confirmation."""
        standing = self.standing
        if self._round is not None and proof.read_confirmed(self._round[0]):
            self._proven, self._round = self._round[1], None
        if self._round is None and standing.waits_at_gate and standing.stamps > self._proven:
            with suppress(NotLeader):  # the node is about to handle the end of its term
                self._round = proof.read_round(), standing.stamps

    # -- events -------------------------------------------------------------------------------------------

    @property
    def standing(self) -> NativeState:
        return self.core.standing()

    @property
    def busy(self) -> bool:
        """Whether the native path has client commands in flight."""
        return self.standing.pending > 0

    def waits_since(self, then_us: int) -> bool:
        """Return whether a batch that a shared lane sent at or before `then_us` is still unanswered."""
        return 0 < self.core.silent_since_us() <= then_us

    def on_effects(self, data: bytes) -> None:
        self.core.effects(data)

    def on_tick(self) -> None:
        if not self.closed and (self.standing.role_refused or self._settling):
            self.core.retry_role()
            self.wake()

    def refuse_gathered(self, busy_reply: bytes) -> None:
        """Fail the commands that are queued behind a long-running script with the error `busy_reply`, and the
        single-key reads of batches that have been unanswered for `SILENT_US`."""
        sent_until_us = self._host.now_us() - SILENT_US
        self.core.refuse_sent_reads(busy_reply, sent_until_us)
        self.core.refuse_gathered(busy_reply)
        self.wake()

    def sweep(self) -> None:
        self.core.sweep()
        self.upstreams.sweep()
        self.close_idle_lanes(at_once=False)
        self.wake()

    def close_idle_lanes(self, *, at_once: bool) -> None:
        """Close the lanes that hold neither commands nor a WATCH: at once, or only if they were unused during
        several calls."""
        self.core.close_idle_lanes(at_once=at_once)

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._host.call_soon(callback)

    def wake(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._host.call_soon(self._turn)

    def _wake_for_new_clients(self) -> None:
        if self.core.has_new_clients():
            self.wake()

    def _turn(self) -> None:
        self._scheduled = False
        if self.core.has_lost_sockets:
            self.core.close_lost_sockets(CLOSED_SOCKETS_MAX)
            self.wake()
        self._handle_client_events()
        if grown := self.core.take_grown():
            for client, held_bytes in grown:
                self._host.memory_budget.on_native_growth(self.session_of(client), held_bytes)
            self._memory_limits = None  # C has subtracted the growth from them
            self._pass_memory_limits()
        if self.closed or self._host.engine_host is None:  # the rest concerns the lanes to an engine
            return
        standing = self.standing
        if standing.broken:
            self._on_lost()
            return
        if standing.has_ledger_events:
            self._engine_host.on_ledger_events()
        if standing.has_lane_events:
            self._serve_lanes()
        if standing.has_slow:
            self._engine_host.on_slow(self.core.take_slow())
        if standing.has_strays:
            self._engine_host.on_stray_keys(self.core.take_strays())
        if standing.boundary > self._boundary or self._settling:
            self._boundary = standing.boundary
            self._engine_host.on_boundary(Offset(standing.boundary), is_awaited=bool(self._settling))
        while self._settling and self.core.has_settled(self._settling[0][0]):
            _, receiver = self._settling.pop(0)
            receiver.deliver(b"*3\r\n$6\r\nmaster\r\n:%d\r\n*0\r\n" % standing.boundary, 1)

    # -- lanes --------------------------------------------------------------------------------------------

    def _serve_lanes(self) -> None:
        """Close the dedicated lanes that have failed, and connect the lanes that C has created."""
        for lane in self.core.take_failed_lanes():
            self._on_replies_lost(self.core.lose_lane(lane, self._lost_replies()))
        for wanted in self.core.take_wanted_lanes():
            if not self.closed:
                self._open_lane(wanted)

    def _open_lane(self, wanted: WantedLane) -> None:
        try:
            if not wanted.is_nodes_own:
                self._engine_host.check_engine_links(not wanted.is_dedicated)
        except Err as error:
            refusal = LostReplies(error.resp(), error.resp(), is_refusal=True)
            self._on_replies_lost(self.core.lose_lane(wanted.id, refusal))
        else:
            self._connect(wanted.id)

    def _connect(self, lane: int) -> None:
        assert self._engine is not None, "lanes are created only while serving"
        try:
            self.core.attach(lane, self.io.connect_engine(self._engine))
        except OSError:  # the engine is about to be declared dead
            self.core.fail_lane(lane)

    @property
    def adopts_lanes(self) -> bool:
        """Whether C can take over a client's dedicated lane to the primary's engine."""
        return self.io.adopts_lanes and self.serves and self.route is NativeRoute.PRIMARY

    def adopt_lane(self, client: int, socket: int, engine_client: int) -> None:
        """Give C the socket of the lane with a client's settings. A `socket` of -1 counts as a lost lane."""
        lane = self.core.adopt_lane(client, socket, engine_client)
        if socket < 0:
            self.core.fail_lane(lane)

    # -- clients ------------------------------------------------------------------------------------------

    def _handle_client_events(self) -> None:
        self.upstreams.handle_events()  # so that a session does not send commands on a lost upstream
        began_us = self.now_us()
        events = self.core.take_events(self._event_batch.count_max)  # first, so that later ones wake the loop
        for event in events:  # before any other work, because C no longer lists these clients as sessionless
            self._ensure_session(event.client)
        self._expect(self.core.held_bytes())
        self.on_woken.notify()
        for number, has_input, backpressured, ended, lost in events:
            client = self.clients.get(number)
            if client is not None:  # an earlier event may have closed this client
                client.on_event(has_input=has_input, backpressured=backpressured, ended=ended, lost=lost)
                self._host.memory_budget.evict_if_overrun()
        self._event_batch.record(len(events), self.now_us() - began_us)
        self.upstreams.handle_events()  # again, because `take_events` has reset the wakeup
        self.core.end_events()

    def _expect(self, size: int) -> None:
        if self._host.engine_host is not None:  # a router is in no election
            self._host.engine_host.expect(size)

    def restore(self, client: int) -> None:
        """Move the open transaction, watched keys and dedicated lane of a client that C has handed off to its
        session."""
        state = self.core.take_state(client)
        if state is not None:
            self._expect(RESTORED_COMMAND_BYTES * len(state.queued or ()))
            self._report_lost_settings()
            connection = self.io.to_lane(state.socket) if state.lane else None
            self._host.restore_client(self.session_of(client), state, connection)

    def _ensure_session(self, client: int) -> None:
        if client not in self.clients and self.sessionless is not None:
            self.sessionless.open_session(client)

    def session_of(self, client: int) -> object:
        """Return the session for a client ID of the C extension, or None if the client has disconnected. A
        client that has no session gets one."""
        self._ensure_session(client)
        return self.clients[client].session if client in self.clients else None

    def maybe_take_back(self, client: int) -> bool:
        """Let C handle a client that Python has, without waiting for its next input, if its session allows
        that. Returns whether it does."""
        return client in self.clients and self.clients[client].maybe_give_back()

    def forget(self, client: int) -> None:
        """Close the socket of a client whose session has ended."""
        del self.clients[client]
        self.core.close(client)
