"""A node's clients: their sessions, the routing of their commands, and commands that wait."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from operator import is_not
from typing import cast

from azimuth.cluster.access.acl import Access
from azimuth.cluster.access.acl_log import RefusedLogins
from azimuth.cluster.access.engine_users import known_users
from azimuth.cluster.access.node_tokens import (
    ROUTER_CLIENT_IDS,
    ROUTER_TOKEN_PREFIX,
    NodeTokens,
    farewell_for,
)
from azimuth.cluster.access.staleness import Staleness
from azimuth.cluster.access.tickets.commands import TicketCommands
from azimuth.cluster.access.tickets.service import Tickets
from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.changes.log_server import LogServer
from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.errors import ClusterDown, Err, Loading, Moved, ReadOnly, ReplyError
from azimuth.cluster.forwarder.open_sessions import OpenSessions
from azimuth.cluster.forwarder.resumption import Primary
from azimuth.cluster.front.clients.client_errors import ClientErrors, ContainedLanes
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.clients.memory_meter import write_bytes_max
from azimuth.cluster.front.clients.wait_queue import HeldClients
from azimuth.cluster.front.clients.work_budget import Turns
from azimuth.cluster.front.commands.client_counts import OWN_FIELD, forwarder_field
from azimuth.cluster.front.commands.client_pause import Pause
from azimuth.cluster.front.commands.disk_full import DiskRefusal
from azimuth.cluster.front.commands.monitor import Monitors
from azimuth.cluster.front.commands.parameters import TIMEOUT
from azimuth.cluster.front.commands.read_only import write_refused
from azimuth.cluster.front.commands.routes import NodeReport
from azimuth.cluster.front.commands.scripts import Scripts
from azimuth.cluster.front.forwarding.message_batches import BatchSource
from azimuth.cluster.front.forwarding.protocol import parse_introduction
from azimuth.cluster.front.lanes.arrival_order import ArrivalOrder
from azimuth.cluster.front.lanes.lane import SILENT_US, ClientLane
from azimuth.cluster.front.lanes.lane_queue import LaneQueue
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite
from azimuth.cluster.front.native.admission import SessionlessClient
from azimuth.cluster.front.native.core import NativeRoute, NativeScript, Policy
from azimuth.cluster.front.native.path import NativePath, NativePathHost
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.front.rules.effect_guards import effect_bytes_max
from azimuth.cluster.front.session.client_command import ask_leader_too, describe
from azimuth.cluster.front.session.client_links import is_control_connection
from azimuth.cluster.front.session.client_list import begin_listing, fields_in
from azimuth.cluster.front.session.host import (
    Authority,
    EngineHost,
    HostAnswer,
    Route,
    SearchService,
    SharedServerState,
    Transport,
)
from azimuth.cluster.front.session.local_commands import ANSWERS
from azimuth.cluster.front.session.outage_wait import Outages
from azimuth.cluster.front.session.script_loader import ScriptLoader
from azimuth.cluster.front.session.sender_search import SenderSearch, unknown_client
from azimuth.cluster.front.session.session import Session, give_up_all
from azimuth.cluster.front.session.sessionless import SessionlessClients
from azimuth.cluster.node.applied_indexes import AppliedIndexes
from azimuth.cluster.node.clients.active_expiry import ActiveExpiry
from azimuth.cluster.node.clients.availability import Availability
from azimuth.cluster.node.clients.client_ids import ClientIds
from azimuth.cluster.node.clients.fallback_reasons import fallback_reason
from azimuth.cluster.node.clients.info_fields import Facts
from azimuth.cluster.node.clients.key_search import KeySearch
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.clients.native_host import NativeHost
from azimuth.cluster.node.clients.published import Published
from azimuth.cluster.node.clients.replica_offsets import Replicas
from azimuth.cluster.node.clients.route_reports import RouteReports
from azimuth.cluster.node.clients.sentinel import Sentinel
from azimuth.cluster.node.clients.unblock import unblock
from azimuth.cluster.node.clients.unblock_queue import UnblockQueue
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.cross_shard import CrossShardEffects
from azimuth.cluster.node.health.clocks import MemberClocks
from azimuth.cluster.node.parameters import Parameters
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.psync.server import PsyncServer
from azimuth.cluster.node.router_leases import RouterLeases
from azimuth.cluster.node.settlement.service import SettlementService
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.members import number_of
from azimuth.cluster.slot_moves.barrier import Carries, Settling
from azimuth.cluster.slot_moves.foreign_slots import ForeignSlots
from azimuth.cluster.types import Slot

HOLDS_SHARED_STATE = False

# Limit on uncommitted replies and effects. Above it, new commands wait.
PARKED_BYTES_MAX = 64 << 20
# The engine needs at most this many turns to read all input of a closed connection, at 16 kB in each.
CLOSED_LANE_TURNS = 16
NAME_CHARS_MAX = 200  # of the user name logged for a refused login
UNBOUND_US = 10_000_000  # how often lanes that cannot settle writes are replaced
# Work that grows with the number of sessions requests a grace period (grace.py), as if each session were this
# many bytes.
UNBLOCK_BYTES_PER_SESSION = 2048
INFO_BYTES_PER_SESSION = 512
# Frequent commands that change nothing of which the native path has a copy. Deriving that copy again would
# take a quarter of their time.
LEAVE_THE_NODE_UNCHANGED = frozenset(
    {"auth", "echo", "hello", "ping", "readonly", "readwrite", "role", "select"}
    | {
        f"azimuth.{name}"
        for name in ("client", "expect", "login", "read", "renew", "resume", "routes", "session")
    }
    | {f"client|{name}" for name in ("capa", "getname", "id", "info", "list", "setinfo", "setname")}
    | {f"cluster|{name}" for name in ("info", "keyslot", "myid", "nodes", "shards", "slots")}
)


class Clients(Part):
    """The manager of a node's client sessions, responsible for routing their commands. It also exposes node
    state to the sessions (`EngineHost`) and to the commands that the node answers itself (`NodeView`)."""

    disk_refusal = Published(DiskRefusal())  # set while disks are full (node/disk_guard.py)
    write_refusal = Published("")  # set during a migration from another server (migration/manager.py)
    revocations = Published(0)  # that have not reached all clients without a session (access/user_log.py)
    is_memory_unlimited = Published(False)  # for the node's own commands (node/memory_exemption.py)
    _dismisses = Published(False)

    def __init__(
        self,
        context: NodeContext,
        *,
        sessions: dict[int, Session],
        turns: Turns,
        lanes: Lanes,
        tokens: NodeTokens,
        tickets: Tickets,
        parameters: Parameters,
        cross_shard: CrossShardEffects,
        authority: Authority,
        staleness: Staleness,
        clocks: MemberClocks,
        router_leases: RouterLeases,
        search: SearchService,
        psync: PsyncServer,
        log_server: LogServer,
        settlement: SettlementService,
        batches: BatchSource,
        applied: AppliedIndexes,
        process_facts: Callable[[], Mapping[str, object]],
    ) -> None:
        """Set up client handling. This object adds and removes the entries of `sessions`, which other parts
        only read. `process_facts` returns the INFO fields about the node's process."""
        self._context = context
        self.node_id = context.node_id
        self.shard_map = context.shard_map
        self.cluster_enabled = context.cluster_enabled
        self.users = users = context.users
        self.now_us = context.host.now_us
        self.sessions = sessions
        self.turns = turns
        turns.on_hold_changed.add(self.publish_state)
        self.lanes = lanes
        self.foreign_slots = ForeignSlots(context, lanes, sessions, self._unblock_readers)
        self.forwarder = forwarder = lanes.forwarder
        self.tokens = tokens
        self.parameters = parameters
        self.cross_shard = cross_shard
        self._search = search
        self.psync = psync
        self._settlement = settlement
        self._tickets = tickets
        self._staleness = staleness
        self._clocks = clocks
        self._answers = TicketCommands(tickets).added_to(ANSWERS)
        self.table: CommandTable | None = None  # None until the engine has booted
        self.engine_mark = 0  # distinguishes this run of the engine from earlier ones
        host, is_plain = context.host, not context.cluster_enabled
        self.replicas = Replicas(context, applied, partial(psync.info, of_all_members=is_plain))
        # The inputs from which the native path's slots were last computed
        self._native_slot_inputs: tuple[object, ...] = (None,)  # differs from any topology
        self._refused_logins = RefusedLogins()
        self._senders = SenderSearch(
            self, context.wall_ms, lambda: self.info.connections_received() - self.info.connections_open()
        )
        lanes.slow_clients.find_senders = self._senders.of_large_commands
        self.monitors = Monitors(context.wall_ms)
        self._ids = ClientIds(number_of(context.node_id) if is_plain else None, context.wall_ms, sessions)
        self._pause = Pause()
        self._lane_loss: object = None  # identifies a loss of lanes that the engine may still be reading
        self.expiry = ActiveExpiry(context, lanes, lambda: self.is_paused)
        changes = KeySearch(context, self.keys_of)
        self.open_sessions = OpenSessions(
            host,
            context.log,
            sessions,
            turns,
            forwarder,
            sessions_max=lambda: context.settings.sessions_max,
            memory_bytes_max=context.settings.client_budget_bytes,
            cached_bytes=lambda: context.script_cache.text_bytes() + search.held_bytes(),
            lost_tracking=context.settings.lost_tracking,
            own_log=changes,
        )
        self.memory_budget = self.open_sessions.memory_budget
        self.memory_budget.ceiling_bytes = context.settings.client_memory_bytes_max
        self.memory_budget.on_measured.add(self._follow_budget)
        self._follow_budget()
        self.connection_limit = self.open_sessions.connection_limit
        self.sessionless = SessionlessClients(
            turns,
            host,
            self._open_session_for,
            self._take_over,
            lambda session: not session.login_ends_us,
        )
        self.connection_limit.sessionless = self.sessionless
        self.info: Facts = Facts(
            context, sessions, self.sessionless, self._pause, lanes, self.memory_budget, process_facts
        )
        self.errors = self.info.errors
        self._waiting = HeldClients(host, self._conditions)
        self._no_timeout_until_us = 0  # waiting commands do not time out while clients are unblocked or held
        self._unblock_queue = UnblockQueue(
            sessions, lambda: lanes.shared(self._local_route, 2, None), self._on_unblocked
        )
        self._lane_queue = LaneQueue(host.now_us, host.call_later)
        self._order = ArrivalOrder(host, self._ping_engine)
        self._next_unbound_check_us = 0
        scripts = Scripts(
            self.info.place,
            lambda: self.table,
            self.info.slots,
            plain=is_plain,
            on_translated=self._learn_native_script,
            expect_work=self.turns.expect,
        )
        loader = None
        if users.engine is not None:
            loader = ScriptLoader(context.script_cache, scripts, users.engine, host.call_soon)
        self._availability = Availability(context, sessions)
        self._route_reports = RouteReports(context, authority, router_leases)
        self._sentinel = None
        if is_plain and context.settings.sentinel_master_name:
            self._sentinel = Sentinel(context, sessions, self._availability.serving_leader)
        self.server_state = SharedServerState(
            scripts=scripts,
            answered=self.info.answered,
            disk_refusal=lambda: self.disk_refusal,
            script_loader=loader,
            list_clients=lambda client, args: begin_listing(cast(Session, client), args, self),
            execute_in=lanes.execute_in,
            read_engine=lanes.read,
            hidden_slots=self.foreign_slots,
            order=self._order,
            lane_queue=self._lane_queue,
            is_unavailable=self._availability.is_unavailable,
            routes_to_shards=lambda: False,
            sentinel_view=None if self._sentinel is None else self._sentinel.view,
            search=search,
            settlement=settlement,
            batches=batches,
            changes=changes,
            serve_log=log_server.serve,
            caches=self.open_sessions.caches,
            identity=context.identity_of(context.node_id),
            authority=authority,
            staleness=staleness,
            client_errors=ClientErrors(context.log, contains=context.settings.contains_client_errors),
            check_for_pause=None if forwarder is None else forwarder.pause_detector.check,
            pause_checked_once=nullcontext if forwarder is None else forwarder.pause_detector.checked_once,
            outages=None
            if forwarder is None
            else Outages(
                lambda slot: context.shard.id, lambda shard: self._availability.leaderless_since_us()
            ),
            fetch_progress=context.fetch_progress,
        )

    def _follow_budget(self) -> None:
        """Update the limits on cached scripts, and on the effects of XREADGROUP and similar commands."""
        budget = self.memory_budget
        self._context.script_budget_bytes = budget.affordable_bytes
        budget.flow.effect_bytes_max = effect_bytes_max(write_bytes_max(budget.affordable_bytes))

    # -- sessions --------------------------------------------------------------------------------------

    def open_session(self, transport: Transport, address: str) -> Session:
        """Create a session for a new connection. Raises Err if there are too many clients or after a
        contained error, and ClusterDown if this node was removed."""
        if self._context.roster.was_removed:
            raise ClusterDown("This node was removed from the cluster")
        host = address.rpartition(":")[0]
        if crowded := self.connection_limit.check(host):
            self.info.totals.sessions_refused += 1
            raise Err(crowded)
        session = self._add_session(self._ids.take(self.sessionless.reserve_id), transport, address)
        if self.users.is_known:
            self.sessionless.remember_host(session, self.connection_limit.unlimited_below(host))
        return session

    def _open_session_for(self, transport: Transport, client: SessionlessClient) -> Session:
        """Create the session of a client that C has admitted. Raises Err after a contained error."""
        client_id = client.id
        is_taken = client_id in self.sessions  # by a forwarded client, perhaps of an earlier run of this node
        session = self._add_session(
            self._ids.take(self.sessionless.reserve_id) if is_taken else client_id, transport, client.address
        )
        if client.token:
            session.connection_record.id = client_id
        return session

    def _take_over(self, session: Session, client: SessionlessClient) -> None:
        """Give a new session its ticket, or what `introduce` and `bind` would have given a router's stream
        whose AZIMUTH.OPEN C has answered."""
        if not client.token:
            self._tickets.on_session_continued(session)
            return
        session.farewell = farewell_for(client.token)
        self._settlement.add_bound(session, session.connection_record.session_key)
        first = self.sessions[session.client_id]
        if first.farewell != session.farewell:  # C does not check that the id is free
            session.give_up(CloseReason.KILLED)
        elif first is not session:
            first.other_connections.append(session)

    def _add_session(self, session_id: int, transport: Transport, address: str) -> Session:
        try:
            session = Session(session_id, self, transport, address, self._context.settings.command_bytes_max)
        except Exception as error:
            self.server_state.client_errors.record(error, session_id, address)
            raise Err("the connection could not be set up; see the node's log") from None
        self.info.totals.sessions_opened += 1
        self.open_sessions.add(session)
        if not self.is_primary and self.native_path is not None and not self.native_path.policy.has_clients:
            self._context.host.call_soon(self._feed_pending_commits)
        if self._dismisses:
            session.pipeline.dismiss()
        return session

    def _feed_pending_commits(self) -> None:
        """Bring a replica's engine up to date for its first client. Without clients, it is fed less often."""
        self.publish_state()  # first, so that C reports every commit after this refresh
        self._context.refresh()

    def close_session(self, session: Session) -> None:
        self.info.totals.add_closed(session)
        self.open_sessions.remove(session)
        self.monitors.remove(session)
        self.psync.on_session_closed(session)
        self._settlement.on_session_closed(session)
        self._tickets.forget(session)

    def sweep(self) -> None:
        self.sessionless.sweep(needs_direct=self._idle_timeout_s > 0 or self._tickets.forwards_logins)
        self.open_sessions.sweep(self._check_login_expiry, self._idle_timeout_s)
        self._follow_scripts()
        self.expiry.update()
        if self.native_path is not None:
            self.native_path.sweep()

    @property
    def _idle_timeout_s(self) -> int:
        return int(self.parameters.values.get(TIMEOUT, 0))

    def _check_login_expiry(self, session: Session) -> None:
        """Disconnect a client whose login has expired."""
        if session.login_ends_us and self.now_us() > session.login_ends_us:
            session.give_up(CloseReason.ACCESS_ENDED)

    def disconnect_hosts(self, may_not_stay: Callable[[str], bool]) -> None:
        """Disconnect the clients, and close the multiplexed connections, of the hosts that `may_not_stay`."""

        def is_refused(address: str) -> bool:
            return may_not_stay(address.rpartition(":")[0])

        self.sessionless.forget_decisions()
        give_up_all(
            (one for one in self.sessions.values() if is_refused(one.address)), CloseReason.ACCESS_ENDED
        )
        self.sessionless.disconnect_where(lambda record: is_refused(record.address))
        if self.native_path is not None:
            self.native_path.upstreams.disconnect_addresses(is_refused)

    def on_staleness_changed(self) -> None:
        self.publish_state()
        self.retry_soon()

    def _disconnect_stale_listeners(self) -> None:
        """Disconnect the clients of a stale node that get output without sending commands. They would wait
        in vain, keep an outdated cache, or outlast their user."""
        state = self._staleness
        if self.now_us() < state.expiry_us or state.allows_stale_reads or self.turns.holds_commands:
            return
        self.sessionless.open_those_with_state()
        listeners = []
        for _, session in sorted(self.sessions.items()):
            is_blocked = session.replies.blocked_in is not None or session.native.status.blocked
            sees_commands = state.has_stale_users and (self.monitors.has(session) or session.is_psync_client)
            if is_blocked or sees_commands or session.subscriber.is_subscribed or session.tracking.is_on:
                session.tracking.invalidate_all()
                listeners.append(session)
        give_up_all(listeners, CloseReason.NO_PRIMARY, at_once=True)

    def dismiss_all(self) -> None:
        """Close each client's connection after its next reply, because this node is about to stop serving.
        This also applies to clients that connect later."""
        self._dismisses = True
        self.sessionless.open_all_gradually()
        for session in self.sessions.values():
            session.pipeline.dismiss()

    def disconnect_all(self) -> None:
        self.sessionless.open_all()
        self.open_sessions.disconnect_all()

    def monitor(self, session: Session) -> None:
        self.monitors.add(session)
        self._follow_scripts()

    def _follow_scripts(self) -> None:
        """Select the engine that reports commands run by Lua scripts to MONITOR clients. A primary uses its
        local engine. A node that forwards commands uses the leader's engine."""
        listener = self.monitors.first
        if self.is_primary:
            self.monitors.follow(self._context.replica.engine)
        elif self.forwarder is not None and (leader := self._reachable_leader) and listener in self.sessions:
            session = self.sessions[listener]
            self.monitors.follow(self.forwarder.front(session, leader.node, session))
        else:
            self.monitors.follow(None)

    def introduce(self, session: Session, words: list[bytes]) -> bool:
        """Handle the handshake of another node or a router that forwards a client's commands to this node.

        `words` are the handshake's arguments: a token and the client's identity (id, address and names).
        `session` adopts that identity. Returns False if the token or another argument is wrong, if anything
        but a login came first, or if a node sends it while Redis cluster mode is enabled.
        """
        token, client = words[0], parse_introduction(words[1:])
        is_first = session.connection_record.commands == 1 + (session.credentials is not None)
        if client is None or not is_first:
            return False
        if token.startswith(ROUTER_TOKEN_PREFIX):  # any client can send this
            self.sessionless.open_with_id(client.id)
            other = self.sessions.get(client.id)
            is_taken = other is not None and other.farewell != farewell_for(token)
            if client.id not in ROUTER_CLIENT_IDS or is_taken:
                return False
            client = client.behind_router(session.address)
        elif self.forwarder is None or not self.tokens.accepts(token):
            return False
        self.connection_limit.count(session.address, -1)
        if (first := self.sessions.get(client.id)) is not None:  # subscriptions use a second connection
            first.other_connections = [*(one for one in first.other_connections if not one.closed), session]
        else:
            del self.sessions[session.id]
            session.id = client.id
            self.sessions[session.id] = session
        session.connection_record.id, session.connection_record.address = client.id, client.address
        self.connection_limit.count(session.address, 1)
        session.farewell = farewell_for(token)
        session.name, session.library = client.name, client.library
        return True

    def bind(self, session: Session, key: bytes) -> bytes:
        return self._settlement.bind(session, key)

    def take_parameters(self, parameters: Mapping[str, str]) -> None:
        """Apply the complete `[engine.parameters]` table from the configuration."""
        self.parameters.read(parameters, self.info.settings())

    # -- node state for sessions and the front's commands ----------------------------------------------------

    @property
    def engine_host(self) -> EngineHost:
        return self

    @property
    def databases(self) -> int:
        return self._context.databases

    @property
    def is_forwarding(self) -> bool:
        return self.forwarder is not None and not self.is_primary

    @property
    def _reachable_leader(self) -> Primary | None:
        """The other node to which this node can forward commands now, or None."""
        return None if self.forwarder is None else self.forwarder.reachable_primary(self._context.shard.id)

    @property
    def topology(self) -> Topology:
        return self._context.topology

    @property
    def zone(self) -> str:
        node = self.topology.find(self.node_id)
        return "" if node is None else node.az

    @property
    def access(self) -> Access:
        return self.users.access

    @property
    def has_users(self) -> bool:
        return not self.access.is_open

    def may_have_user(self, name: str) -> bool:
        return name in known_users(self.access)

    @property
    def is_leader(self) -> bool:
        return self._context.raft.is_leader

    @property
    def is_primary(self) -> bool:
        return self._context.is_primary

    @property
    def may_be_busy(self) -> bool:
        engine = self._context.replica.engine
        known = engine is not None and bool(engine.busy_reply)
        return known or self.lanes.waits_since(self.now_us() - SILENT_US)

    def facts(self) -> Mapping[str, object]:
        self.turns.expect(len(self.sessions) * INFO_BYTES_PER_SESSION)
        own = {OWN_FIELD: forwarder_field(farewell_for(self.tokens.own))}
        return self.info.now() | self.psync.info_fields() | self.parameters.memory.info_fields() | own

    def memory_check(self) -> HostAnswer | None:
        has_limit = self.is_primary and self.parameters.values.get("maxmemory", "0") != "0"
        return self.users.ask_for_memory if has_limit and not self.is_paused else None

    @property
    def logs_all(self) -> bool:
        return self.is_primary and not self.lanes.slow_clients.logged_us

    @property
    def engine_version(self) -> str:
        return self._context.replica.engine_version

    @property
    def blocks_writes_to_any_key(self) -> bool:
        return self._context.moves.blocks_writes_to_any_key

    def maybe_admit_write(self, client_id: int, slot: Slot | None) -> bool:
        return self._context.moves.throttle.maybe_admit(client_id, slot)

    @property
    def holds_scripts(self) -> bool:
        return self._context.moves.holds_scripts or self.foreign_slots.holds_scripts

    @property
    def holds_functions(self) -> bool:
        return self.is_primary and self._context.functions.awaits_review

    def has_unfenced_commands(self) -> bool:
        """Return whether the engine may still run commands whose client or lane has gone."""
        return self._lane_loss is not None or self.lanes.has_abandoned

    def owns(self, slot: Slot) -> bool:
        return (
            self.shard_map.owner(slot) == self._context.shard.id
            and slot not in self.foreign_slots.in_listings
        )

    def engine_client(self, session_id: int) -> int:
        session = self.sessions.get(session_id)
        return 0 if session is None else session.lanes.engine_client_id or session.native.status.engine_client

    @property
    def _local_route(self) -> Route:
        return Route.PRIMARY if self.is_primary else Route.REPLICA

    def unblock(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        self.sessionless.open_those_with_state()
        lane = self.shared_lane(self._local_route, 2, session.user, 0)
        unblock(session, lane, self.sessions, self.replicas.reply_now, words, on_done)

    def ask_leader_too(self, session: Client, args: list[bytes]) -> tuple[bytes, Rewrite]:
        return ask_leader_too(self.sessions[session.id], args, self)

    def review_functions(self) -> None:
        self._context.functions.review()

    def change_functions(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        if self.write_refusal:
            self._context.host.call_soon(partial(on_done, write_refused(self.write_refusal).resp()))
        else:
            self._context.functions.ask(words, on_done)

    # -- routing ---------------------------------------------------------------------------------------------

    def route(self, slot: Slot | None, *, write: bool, readonly: bool) -> Route:
        """Decide where a client command for `slot` runs.

        * PRIMARY: on the local engine, with the reply delayed until the Raft commit.
        * REPLICA: on the local engine, which has only committed data.
        * LEADER: on the leader, to which this node forwards the command.
        * WAIT: nowhere yet; the caller must retry later.

        `slot` is None for a command without a key; such a command is never redirected. Raises Moved,
        ReadOnly, Loading or ClusterDown if the client must get that error instead.
        """
        context = self._context
        if self.is_forwarding:
            return Route.WAIT if self._reachable_leader is None else Route.LEADER
        moving = slot is not None and slot in context.moves.table.held
        if slot is not None and not moving:
            owner = context.shard_map.owner(slot)
            if owner != context.shard.id:
                nodes = next((shard.nodes for shard in context.topology.shards if shard.id == owner), None)
                if nodes is None:  # the shard was just added or removed; wait for gossip
                    return Route.WAIT
                primary = context.shard_map.leader(owner)
                if primary is not None and primary.journal_only:
                    return Route.WAIT  # it serves no clients, and will transfer leadership if it can
                raise _moved(slot, primary or next((node for node in nodes if not node.journal_only), None))
        if context.roster.was_removed and slot is not None:
            raise _moved(slot, context.shard_map.last_leader(context.shard.id))
        replica = context.replica
        if write and self.write_refusal and self.is_primary:
            raise write_refused(self.write_refusal)
        may_run = not self._holds_back(write=write) and context.users.lanes_open  # a redirect never waits
        may_run = may_run and not (write and self._staleness.has_stale_users)
        if context.installing or (moving and (readonly or replica.serving is Serving.PRIMARY)):
            return Route.WAIT  # the data is being replaced, or the slot is moving
        if replica.serving is Serving.PRIMARY:
            serves = replica.draining_to is None or self.is_unblocking
            return Route.PRIMARY if serves and may_run else Route.WAIT
        if not write and (slot is None or readonly):
            if replica.serving is Serving.REPLICA and (slot is None or not self._clocks.is_ahead_of_leader):
                return Route.REPLICA if may_run else Route.WAIT
            if readonly and replica.is_loading and not context.awaits_file:
                raise Loading("this replica is being rebuilt from the log")
        leader = context.raft.leader
        if leader is None or leader == self.node_id:
            return Route.WAIT
        if slot is None:
            if write:
                raise ReadOnly("You can't write against a read only replica.")
            return Route.WAIT
        node = context.topology.find(leader)
        if node is None or node.journal_only:  # a new member or a journal-only leader; wait for an update
            return Route.WAIT
        raise _moved(slot, node)

    @property
    def is_moving_blocked(self) -> bool:
        """Whether the node is still unblocking or forwarding a large number of clients that wait in commands
        such as BLPOP. That can take seconds."""
        return self._unblock_queue.is_busy or bool(self._lane_queue)

    @property
    def is_unblocking(self) -> bool:
        """Return whether a planned failover is still interrupting the blocking commands of many clients.
        Until that is done, new blocking commands wait, but other commands still run."""
        return self._unblock_queue.is_busy and self.is_failing_over

    @property
    def read_refusal(self) -> str:
        return self._context.read_refusal

    @property
    def is_failing_over(self) -> bool:
        return self._context.replica.draining_to not in (None, self.node_id)

    def _holds_back(self, *, write: bool) -> bool:
        """Return whether a client command must be delayed by CLIENT PAUSE, by commands in lost lanes, by the
        absence of `maxmemory`, or by backpressure. `write` is whether the command is a write."""
        if self._pause.until_us:
            if self.now_us() >= self._pause.until_us:
                self._end_pause()
            elif write or self._pause.holds_reads:
                return True
        return (
            self._lane_loss is not None or self.is_memory_unlimited or self.waiting_bytes > PARKED_BYTES_MAX
        )

    @property
    def waiting_bytes(self) -> int:
        """The bytes of client replies and replicated commands that wait for a Raft commit."""
        on_native_path = 0 if self.native_path is None else self.native_path.core.waiting_bytes()
        return self._context.replica.waiting_bytes + on_native_path

    def _conditions(self) -> object:
        """Return a comparable snapshot of all state that can make a client command wait. Waiting commands are
        retried when this value changes."""
        context, replica = self._context, self._context.replica
        held = self._holds_back(write=True), self._holds_back(write=False)
        moving = context.moves.table.held, self.blocks_writes_to_any_key, self.holds_scripts
        return (
            replica.serving,
            replica.draining_to,
            context.raft.leader,
            self.table is None,
            context.users.lanes_open,
            self.now_us() >= self._staleness.expiry_us,
            held,
            moving,
            context.moves.throttle.period_ends_us,
            self.holds_functions,
            self._reachable_leader is None,
        )

    @property
    def is_paused(self) -> bool:
        return self._pause.until_us > self.now_us()

    @property
    def holds_all(self) -> bool:
        """Whether CLIENT PAUSE ALL is active. It also delays the commands that the node answers without the
        engine."""
        return self._pause.holds_reads and self.is_paused

    def pause_clients(self, pause_us: int, *, writes_only: bool) -> None:
        """Apply CLIENT PAUSE. If pauses overlap, the later end and the stricter mode apply."""
        self._pause.holds_reads = self.holds_all or not writes_only
        self._pause.until_us = max(self._pause.until_us, self.now_us() + pause_us)
        self.expiry.update()
        self.publish_state()

    def _end_pause(self) -> None:
        self._pause.until_us = 0
        if self.is_primary:
            self.expiry.update()

    def unpause_clients(self) -> None:
        self._end_pause()
        self.retry_soon()

    # -- waiting ---------------------------------------------------------------------------------------

    def wait_deadline_us(self, so_far_us: int | None) -> int:
        has_no_timeout = self.is_paused or self._context.awaits_file or self._context.moves.has_limited_hold
        if so_far_us is not None and not has_no_timeout:
            return max(so_far_us, self._no_timeout_until_us)
        return max(self.now_us(), self._pause.until_us) + self._context.settings.unavailable_wait_us

    def add_waiting(self, session: Client) -> None:
        self._waiting.add(session)
        self._context.host.end_quiescence()

    def retry_waiting(self) -> None:
        self._waiting.retry()

    def retry_soon(self) -> None:
        self._context.host.call_soon(self._waiting.retry)

    def retry_after_topology_change(self) -> None:
        """Retry waiting commands after a topology change, since they may wait for a shard or leader that was
        unknown."""
        if self._waiting:
            self.retry_soon()

    @property
    def awaits_tick(self) -> bool:
        """Whether a client is waiting for something that is checked only on timer ticks. If so, the node must
        not skip ticks."""
        is_moving = self.forwarder is not None and self.forwarder.awaits_tick
        is_expiring = self.expiry.awaits_long_names and self.is_primary
        return (
            is_moving or is_expiring or bool(self._waiting or self._lane_queue or self.replicas.are_awaited)
        )

    def on_serving_changed(self, serving: Serving) -> None:
        """Close the client connections to the engine, unless the new state is PRIMARY. On a primary that
        starts to drain, interrupt the blocking commands."""
        if serving is not Serving.PRIMARY:
            self._context.lose_lanes()
            # A follower's tickets need a confirmation, which would come too late at a change of users.
            if len(self.sessionless) and self._tickets.forwards_logins:
                self._context.host.call_soon(self.sessionless.open_all_gradually)
        elif self._context.replica.draining_to is not None:
            self.unblock_for_failover()
        if serving not in (Serving.PROMOTING, Serving.PRIMARY):
            self.expiry.prepare(serving, self.table)
        self.update_native_path()

    def on_slow_tick(self, now_us: int) -> None:
        self._senders.note_closes()
        self._disconnect_stale_listeners()
        if self.forwarder is not None and now_us >= self._next_unbound_check_us:
            self._next_unbound_check_us = now_us + UNBOUND_US
            self.forwarder.replace_unbound_links(lambda node: True)

    def on_tick(self, now_us: int) -> None:
        if self.open_sessions.has_lost_subscriptions and self._takes_subscriptions:
            self.open_sessions.renew_subscriptions(self.lanes.engine_of, lambda: self._takes_subscriptions)
        if self._waiting:
            if self._context.moves.has_limited_hold:
                self._no_timeout_until_us = now_us + self._context.settings.unavailable_wait_us
            self._waiting.retry_due(now_us, may_time_out=now_us >= self._no_timeout_until_us)
        if self._lane_queue:
            self.turns.expect(len(self.sessions) * UNBLOCK_BYTES_PER_SESSION)
        if self.replicas.are_awaited:
            self.replicas.poll()
        if self.forwarder is not None:
            if not self._context.awaits_file:  # no node serves during a load, so commands stay where they are
                self.forwarder.on_tick()
            self._availability.on_tick(now_us)
        if self._sentinel is not None:
            self._sentinel.on_tick()

    # -- lanes -----------------------------------------------------------------------------------------

    def shared_lane(self, route: Route, protocol: int, user: str, database: int) -> ClientLane:
        """Return the shared engine connection for stateless commands of `user` in `database`. If
        authentication is off, all users share one connection."""
        return self.lanes.shared(route, protocol, self.users.engine_user(user), database)

    def engine_for_link(self, session: Client) -> tuple[OpensLanes, str | None]:
        self.lanes.check_engine_links()
        engine, user = self.lanes.engine_of(session)
        return ContainedLanes(engine, session), user

    def renew_subscriptions(self, session: Client) -> None:
        self.open_sessions.on_subscriptions_lost(session)
        self._context.host.end_quiescence()

    @property
    def _takes_subscriptions(self) -> bool:
        replica = self._context.replica
        if self.is_forwarding:
            return self._reachable_leader is not None
        serves = replica.serving in (Serving.PRIMARY, Serving.REPLICA) and self.users.lanes_open
        return serves and replica.engine is not None and not replica.engine.busy_reply

    def close_lanes(self) -> str:
        """Close all client connections to the local engine (lanes). Returns the error text for
        `fail_lost_commands`, which is "" unless a client's command has caused an engine restart."""
        context = self._context
        self._lane_loss = object() if self.is_primary and not context.installing else None
        if self._lane_loss is not None:
            self._await_lost_lanes(self._lane_loss, CLOSED_LANE_TURNS)
        self.lanes.close()
        self._order.on_outage()
        self._unblock_queue.forget()
        why, context.replica.lost_because = context.replica.lost_because, ""
        if self.native_path is not None:
            undone_from, error = context.replica.undone_from, context.replica.undone_error
            undone = None if undone_from is None else (undone_from, error)
            self.native_path.lose(why, undone, is_primary=self.is_primary)
        return why

    def _await_lost_lanes(self, loss: object, turns: int) -> None:
        """Let commands run again after `turns` round trips to the engine. It still executes the commands in a
        closed lane, and those would otherwise overwrite later ones."""
        if loss is not self._lane_loss:
            return
        if turns:
            self._ping_engine(partial(self._await_lost_lanes, loss, turns - 1))
        else:
            self._lane_loss = None
            self.update_native_path()
            self.retry_soon()

    def _ping_engine(self, on_answer: Callable[[], None]) -> None:
        if (engine := self._context.replica.engine) is not None:
            engine.ping(on_answer)

    def fail_lost_commands(self, why: str) -> None:
        """Fail or discard the client commands that were in flight when `close_lanes` was called."""
        if self.server_state.script_loader is not None:
            self.server_state.script_loader.forget()
        for session_id in sorted(self.sessions):
            session = self.sessions[session_id]
            if not session.has_state_in_lanes:
                continue
            # Skip sessions whose lanes go to another node, unless they also wait for the local engine.
            is_subscribed = self.forwarder is not None and self.forwarder.has_subscriptions(session)
            is_elsewhere = session.lanes.is_at_leader or (is_subscribed and not session.lanes.is_at_primary)
            is_publishing = session.pending_request in self.cross_shard.awaiting_primary
            if (is_publishing or self._search.is_reading_for(session)) and session.pipeline.binding is None:
                session.close_own_lanes()  # its reply does not depend on the local engine
            elif not is_elsewhere or session.replies.waits_on_closed_lane:
                session.on_engine_lost(why)

    def lanes_busy(self) -> bool:
        shared = self._unblock_queue.is_busy or any(lane.busy for lane in self.lanes.of_primary())
        shared = shared or (self.native_path is not None and self.native_path.busy)
        return shared or any(session.lanes.awaits_primary for session in self.sessions.values())

    def unblock_for_failover(self, slots: frozenset[Slot] | None = None) -> None:
        """Interrupt blocking commands such as BLPOP before a planned failover or a slot move. Otherwise
        their outcome would be unknown to the client. With `slots`, only the clients blocked on those slots
        are interrupted."""
        self.sessionless.open_those_with_state()
        self.turns.expect(len(self.sessions) * UNBLOCK_BYTES_PER_SESSION)
        if slots is None:
            self._unblock_queue.start(lambda session: self._context.replica.draining_to is not None)
        else:
            self._unblock_queue.start(partial(self._blocks_in, slots))

    def _unblock_readers(self, slots: frozenset[Slot]) -> bool:
        """Interrupt the commands of a replica that block on `slots`, and return whether none is left."""
        self.sessionless.open_those_with_state()
        if has_readers := any(self._blocks_in(slots, session) for session in self.sessions.values()):
            self.unblock_for_failover(slots)
        return not has_readers

    def _blocks_in(self, slots: frozenset[Slot], session: Session) -> bool:
        return session.lanes.blocks_in(slots) or session.native.status.blocked_slot in slots

    def _on_unblocked(self) -> None:
        """Extend the timeouts of a planned failover and of delayed client commands.

        Called after each batch of clients is unblocked. Unblocking many clients is slow, and must not cause
        those timeouts to expire.
        """
        self._no_timeout_until_us = self.now_us() + self._context.settings.unavailable_wait_us
        self._context.replica.extend_drain()

    def settle(self, slots: frozenset[Slot], on_settled: Callable[[bool], None]) -> Settling:
        self._context.raft.reclaim_log()  # during a handoff, Python is not notified when replies are released
        lanes: list[Carries] = [*self.lanes.of_primary()]
        if self.native_path is not None and not self.native_path.closed:
            self.sessionless.open_those_with_state()
            self.native_path.lose_watches(slots)
            lanes.append(self.native_path)
        for session in self.sessions.values():
            session.watch.on_slots_migrating(slots)
            own = session.lanes.lane_to_drain(slots)
            if own is not None:
                lanes.append(own)
        return Settling(lanes, partial(self.unblock_for_failover, slots), on_settled)

    def on_slots_given(self, slots: frozenset[Slot]) -> None:
        self.publish_state()  # before a replica's engine deletes the slots' keys
        for session_id in sorted(self.sessions):
            self.sessions[session_id].on_slots_migrated(slots)

    # -- the native path (front/native/path.py) -------------------------------------------------------

    @property
    def native_path(self) -> NativePath | None:
        return self.lanes.native_path

    def attach_native_path(self, make: Callable[[NativePathHost], NativePath]) -> NativePath:
        """Create and return the native path, and use it from now on. The node's shard replica must exist."""
        native_path = make(NativeHost(self._context, self.lanes, self.cross_shard, self.memory_budget))
        self.lanes.native_path = native_path
        self.sessionless.attach(native_path)
        if self._has_zone_reads:
            native_path.core.zone.report_positions()
        self._context.script_cache.on_outdated.add(native_path.core.forget_scripts)
        if self.forwarder is not None:
            self.forwarder.upstreams = native_path.upstreams
        return native_path

    def count_fallback(self, client: Client, command: Command) -> None:
        session = self.sessions[client.id]
        self.info.fallbacks.add(fallback_reason(self.native_path, self.table, session, command))

    def _learn_native_script(self, script: NativeScript) -> None:
        """Let the native path run a script from now on. Only a cached script survives a failover."""
        if script.may_publish and self.cross_shard.publishers.commands:
            return
        if self.native_path is not None and self._context.script_cache.find(script.client_digest) is not None:
            self.native_path.core.learn_script(script)

    def update_native_path(self) -> None:
        """Open or close the native path as the node's role requires, and copy the node's state to it. Closing
        fails the commands in flight, so the node must not be in the middle of a change of its role."""
        native_path, context = self.native_path, self._context
        if native_path is None:
            return
        route = self._native_route()
        if route is not native_path.route:
            native_path.lose("")
        if route is None:
            return
        if native_path.closed:
            self._copy_settings(native_path)
            if context.replica.engine is not None and not context.installing:
                native_path.serve(context.replica.engine, route)
        self.publish_state()

    def publish_state(self) -> None:
        """Copy the served slots, the policy, the leader, the commit offset and the lease to an open native
        path. This is safe at any time, and docs/internals/native-path.md says when it happens."""
        native_path, context = self.native_path, self._context
        if native_path is not None and not native_path.closed:
            self._copy_settings(native_path)
            if native_path.route is NativeRoute.PRIMARY:
                native_path.core.zone.set_wall_clock(context.wall_ms() - self.now_us() // 1000)
                native_path.advance(context.replica.gate.committed, context.raft)
            elif self._serves_zone_reads:
                native_path.core.zone.set_applied(context.replica.stream.index, context.replica.stream.offset)

    @property
    def _has_zone_reads(self) -> bool:
        """Whether this node takes part in the reads in a router's zone, which need C and a wall clock."""
        return self.native_path is not None and self._context.wall_ms() != 0

    @property
    def _serves_zone_reads(self) -> bool:
        """Whether this node is a replica that runs the reads of the routers in its zone."""
        return self._context.replica.serving is Serving.REPLICA and self._has_zone_reads

    def before_commit_is_used(self) -> None:
        """Pass Raft's commit index to C, because routers must learn it ahead of anything that shows it."""
        if self.native_path is not None:
            self.native_path.core.zone.set_commit_index(self._context.raft.commit_index)

    def _copy_settings(self, native_path: NativePath) -> None:
        context = self._context
        if self.forwarder is not None:
            self.forwarder.update_native_path()
        held, throttled = context.moves.table.held, context.moves.throttle.slots
        rules = context.topology, self.shard_map.ownership, held, throttled
        if any(map(is_not, rules, self._native_slot_inputs, strict=False)):
            self._native_slot_inputs = rules
            native_path.own(self.shard_map.slots_of(context.shard.id), held | throttled)
        native_path.leave_publishers(self.cross_shard.publishers.commands)
        native_path.set_policy(self.native_policy())

    def _native_route(self) -> NativeRoute | None:
        """Return where the native path runs commands. Returns None if this node's engine serves no
        clients."""
        if self.is_primary:
            return NativeRoute.PRIMARY
        if self.forwarder is not None:
            return NativeRoute.LEADER
        return NativeRoute.REPLICA if self._context.replica.serving is Serving.REPLICA else None

    def native_policy(self) -> Policy:
        """Derive from the node's state which commands the native path may run."""
        context, replica = self._context, self._context.replica
        stale_from_us = self._staleness.expiry_us
        return Policy(
            holds_commands=context.installing
            or not context.users.lanes_open
            or self.revocations > 0
            or self.turns.holds_commands
            or self.now_us() >= stale_from_us
            or (self.forwarder is None and self._clocks.is_ahead_of_leader)
            or (bool(context.read_refusal) and not self.is_forwarding)
            or context.roster.was_removed
            or self._dismisses  # only Python closes a connection together with a reply
            or replica.draining_to is not None
            or self._holds_back(write=True)
            or (replica.engine is not None and bool(replica.engine.busy_reply))
            or bool(self.monitors)
            or self.logs_all,  # the native path can record only some commands for SLOWLOG
            holds_writes=bool(self.write_refusal or self.disk_refusal.reason) and self.is_primary,
            holds_scripts=context.moves.busy or self.cross_shard.has_found_strays or self.holds_functions,
            holds_listings=bool(self.foreign_slots.in_listings),
            holds_publishers=self.cross_shard.relay.is_full,
            may_be_busy=self.may_be_busy,
            is_unavailable=self._availability.is_unavailable(),
            has_memory_limit=self.memory_check() is not None,
            checks_slots=self.cluster_enabled,
            has_other_shards=len(context.topology.shards) > 1,
            # The routers' polls read no data, and are usually the oldest sessions.
            has_clients=self.is_primary
            or not all(map(is_control_connection, reversed(self.sessions.values()))),
            slow_us=self.lanes.slow_clients.slow_us(),
            held_from_us=stale_from_us,
        )

    def keys_of(self, effect: list[bytes]) -> Sequence[bytes] | None:
        """Return the keys that the replicated command `effect` changes, or None if it may change any key."""
        assert self.table is not None, "an engine that serves has told its commands"
        try:
            spec = self.table.lookup(effect)
        except Err:
            return None
        return spec.keys(effect) or (None if "write" in spec.flags else ())

    def has_first_key_only(self, effect: list[bytes]) -> bool:
        assert self.table is not None, "an engine that serves has told its commands"
        spec = self.table.specs.get(effect[0].decode("latin-1").lower())
        return spec is not None and spec.key_at == 1 and spec.varies is None and not spec.subcommands

    # -- commands that the front answers ---------------------------------------------------------------------

    def answer(self, session: Session, spec: CommandSpec, args: list[bytes]) -> bytes:
        began_us = self.now_us()
        try:
            return self._answers[spec.name](session, args, self)
        except ReplyError:
            self.info.answered.failed[spec.full_name] += 1
            raise
        finally:
            if spec.full_name not in LEAVE_THE_NODE_UNCHANGED:
                self.publish_state()  # before the reply leaves, because it may have revoked something
            if not spec.name.startswith("azimuth."):
                self.info.answered.add(spec.full_name, self.now_us() - began_us)

    def serves_layout(self, layout_id: bytes) -> bool:
        return self._route_reports.serves_layout(layout_id)

    def report_to_router(self, known_layout_id: bytes) -> NodeReport:
        assert self.table is not None, "the command was looked up"
        return self._route_reports.report(
            self.table,
            known_layout_id,
            idle_timeout_s=self._idle_timeout_s,
            revocations_version=self._tickets.revocations_version,
            opening_epoch=self._settlement.opening_epoch,
            cursor_mark=self.engine_mark,
            serves_reads=self._serves_zone_reads,
            serves_in_c=self.native_path is not None and self.native_path.serves,
        )

    @property
    def may_lack_users(self) -> bool:
        return self._context.replica.is_loading or self._context.installing

    def note_refused(self, session: Session, name: str) -> None:
        self._context.log.warning("login_refused", user=name[:NAME_CHARS_MAX], address=session.address)
        line = describe(session, self)
        if is_control_connection(session):  # a router checks the login of a client that this node cannot see
            line = unknown_client(fields_in(line), f"{session.address.rpartition(':')[0]}:0".encode(), {})
        self._refused_logins.add(name, line, self.now_us(), self._context.wall_ms())

    def record_audit_event(self, what: str, given: list[str], user: str, address: str) -> None:
        self._context.log.info("administered", what=what, by=user, address=address, **{"with": given})

    def rewrite_acl_log(self, reply: bytes, args: list[bytes], protocol: int) -> bytes:
        reply = self._senders.in_acl_log(reply)
        return self._refused_logins.rewrite(reply, args, self.now_us(), protocol)

    @property
    def address(self) -> str:
        """The host:port at which clients reach this node."""
        return "{}:{}".format(*self._context.spec.client_address)


def _moved(slot: Slot, node: NodeSpec | None) -> Moved | ClusterDown:
    if node is None:
        return ClusterDown("The slot's shard has no node that serves clients")
    return Moved("{} {}:{}".format(slot, *node.client_address))
