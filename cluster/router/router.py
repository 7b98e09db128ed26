"""A router's clients: their sessions, the limits on them, and the commands that wait for a primary."""

from collections import Counter
from collections.abc import Callable, Mapping
from random import Random
from typing import Final, cast

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.access.node_tokens import ROUTER_CLIENT_IDS, farewell_for
from azimuth.cluster.access.router.login_links import LoginLinks
from azimuth.cluster.access.router.logins import AcceptedLogins
from azimuth.cluster.access.router.tickets import ClientTickets
from azimuth.cluster.access.router.users import ForwardedUsers
from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.errors import ClusterDown, Err, Loading, ReplyError
from azimuth.cluster.forwarder.forwarder import Forwarder, Link
from azimuth.cluster.forwarder.open_sessions import OpenSessions
from azimuth.cluster.forwarder.resumption import Primary
from azimuth.cluster.front.clients.client_errors import ClientErrors, ContainedLanes, call_for
from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.clients.memory_budget import MemoryBudget
from azimuth.cluster.front.clients.wait_queue import HeldClients
from azimuth.cluster.front.clients.work_budget import RecurringPass, Turns, run_gradually
from azimuth.cluster.front.commands.client_counts import OWN_FIELD, ClientCounts, forwarder_field
from azimuth.cluster.front.lanes.arrival_order import ArrivalOrder
from azimuth.cluster.front.lanes.lane import Blocking, ClientLane
from azimuth.cluster.front.lanes.lane_queue import LaneQueue
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite
from azimuth.cluster.front.native.admission import SessionlessClient
from azimuth.cluster.front.native.core import NativeRoute, NativeScript, Policy
from azimuth.cluster.front.native.path import NativePath, NativePathHost
from azimuth.cluster.front.protocol import command_table
from azimuth.cluster.front.protocol.channel_patterns import covers_notifications
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.session.client_command import ask_leader_too
from azimuth.cluster.front.session.client_list import begin_listing
from azimuth.cluster.front.session.host import Route, SharedServerState, Transport
from azimuth.cluster.front.session.local_commands import CONNECTION_ANSWERS
from azimuth.cluster.front.session.outage_wait import Outages
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.session.sessionless import SessionlessClients
from azimuth.cluster.router.cluster_view import RouterView
from azimuth.cluster.router.command_filter import CommandFilter
from azimuth.cluster.router.cross_slot import CrossSlotPolicy
from azimuth.cluster.router.host import (
    CrossSlotMode,
    PipelineOrder,
    ReadFrom,
    RouterHost,
    RouterSettings,
    format_address,
)
from azimuth.cluster.router.known_scripts import KnownScripts
from azimuth.cluster.router.monitor import RelayedMonitors
from azimuth.cluster.router.native_clients import NativeClients
from azimuth.cluster.router.native_host import RouterNativeHost
from azimuth.cluster.router.poller import POLL_US, Poller
from azimuth.cluster.router.requests import RequestPlanner
from azimuth.cluster.router.routing_lane import NoConnection, RoutingLane, RoutingServices
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.router.running_clock import RunningClock
from azimuth.cluster.router.splitting import first_slot
from azimuth.cluster.router.status import RouterStatus
from azimuth.cluster.router.tick_timer import TickTimer
from azimuth.cluster.router.zone_reads import ZoneReads
from azimuth.cluster.types import Log, NodeId, ShardId, Slot

HOLDS_SHARED_STATE = False

SWEEP_US: Final = 1_000_000
READ_AHEAD_SHARE: Final = 2  # waiting clients are read until all clients hold 1/2 of their memory limit
_ORDER_HINT: Final = (
    "a pipeline waits for a commit whenever its shard changes; --pipeline-order slot sends to all shards at "
    "once, and keeps the order only within each slot"
)
_NO_USERS: Final = (
    "other machines can reach this router, and the cluster needs no login: create a user "
    "(`azimuth user create`), or let the router listen on loopback"
)


class Router:
    """The host of a router's sessions (`SessionHost`), and their view of it (`ConnectionView`)."""

    engine_host = None
    is_forwarding = True
    cluster_enabled = is_primary = False
    may_lack_users = False  # a node has checked each login before the session sees it
    zone = ""

    def __init__(self, host: RouterHost, settings: RouterSettings, rng: Random, log: Log) -> None:
        """Begin to poll the nodes. `rng` must be unpredictable, because it yields the router's secret."""
        self._host = host
        self._settings = settings
        self._log = log
        self.now_us = host.now_us
        self._clock = clock = RunningClock(host)  # for all waits that the router blames on the cluster
        self.address = format_address(settings.address)
        self.table: CommandTable | None = None  # None until a node has sent it
        self.native_path: NativePath | None = None
        self.sessions: dict[int, Session] = {}
        self.turns = Turns(host.call_soon, expect=lambda size: None)
        self.turns.on_hold_changed.add(self._update_native_path)
        self.routes = routes = RoutingTable()
        self.logins = AcceptedLogins()
        self.users = ForwardedUsers(
            self.logins.__contains__, lambda: self.poller.login_requirement.first_user
        )
        self.errors = Counter[str]()
        self.monitors = RelayedMonitors()
        self.cross_slot = CrossSlotPolicy(settings, self.routes, log)
        self.lanes = self
        view = RouterView(host, routes, settings.primary_wait_us, rng, self._ticket_for)
        self.forwarder = Forwarder(clock, view, self.sessions, self.turns, host)
        self.zone_reads = ZoneReads(settings, routes, view, host.now_us, log)
        self.forwarder.scripts = scripts = KnownScripts(
            host.now_us, lambda: cast(CommandTable, self.table), lambda: self.memory_budget.affordable_bytes
        )
        scripts.on_ready.add(self._learn_native_digest)
        scripts.on_outdated.add(self._forget_native_scripts)
        self.open_sessions = OpenSessions(
            host,
            log,
            self.sessions,
            self.turns,
            self.forwarder,
            sessions_max=lambda: settings.sessions_max,
            memory_bytes_max=settings.memory_budget_bytes(),
            cached_bytes=scripts.text_bytes,
            lost_tracking=settings.lost_tracking,
        )
        self.memory_budget: MemoryBudget = self.open_sessions.memory_budget
        self.connection_limit = self.open_sessions.connection_limit
        self.sessionless = self.connection_limit.sessionless = SessionlessClients(
            self.turns, host, self._open_session_for, self._take_over, self._may_repeat_login
        )
        self._native_clients = NativeClients(self.sessionless, routes, view.new_secret)
        self._token = view.token
        self.poller = Poller(clock, settings, routes, self.logins, log, self._on_report, self._ticket_command)
        self.login_checker = self.poller.login_checker
        self.login_links = LoginLinks(clock.now_us, routes, self.forwarder, self._adopt_link)
        self.tickets = ClientTickets(
            host,
            self.sessions,
            self.sessionless,
            routes,
            self.login_checker,
            self.login_links,
            view.new_secret,
        )
        self._routing = RoutingServices(
            clock,
            routes,
            self.forwarder,
            RequestPlanner(routes, lambda: cast(CommandTable, self.table), settings, self.turns),
            settings.primary_wait_us,
            self._poll_urgently,
            settings.pipeline_order,
            self.explain,
            self.zone_reads.forget_positions,
        )
        self.server_state = SharedServerState(
            order=ArrivalOrder(host, ping_engine=host.call_soon),  # a router has no lanes to an engine
            lane_queue=LaneQueue(host.now_us, host.call_later),
            is_unavailable=self._is_unavailable,
            routes_to_shards=lambda: self.table is not None and not self._is_plain,
            slot_of=first_slot,
            list_clients=lambda client, args: begin_listing(self.sessions[client.id], args, self),
            caches=self.open_sessions.caches,
            on_record_changed=self.zone_reads.on_record_changed,
            may_read_ahead=self._may_read_ahead,
            client_errors=ClientErrors(log, contains=settings.contains_client_errors),
            check_for_pause=self.forwarder.pause_detector.check,
            pause_checked_once=self.forwarder.pause_detector.checked_once,
            outages=Outages(
                lambda slot: routes.owner(slot) if routes.shards else ShardId(""),
                lambda shard: self._outages_began_us.get(shard),
            ),
            wait_clock_us=clock.now_us,
        )
        # Random, so that the clients of different routers have different ids at the nodes
        self._last_id = rng.choice(ROUTER_CLIENT_IDS[: len(ROUTER_CLIENT_IDS) // 2])
        self._waiting = HeldClients(host, self._conditions)
        self._dismissal = RecurringPass(host)
        self._known_primaries: dict[ShardId, Primary] = {}
        self._known_shards: list[ShardId] = []
        self._outages_began_us: dict[ShardId, int] = {}  # of the shards that lack a primary
        self._needs_login: bool | None = None
        self._is_plain = self._is_stopping = False
        self._urgent_until_us = self._idle_timeout_s = 0
        self._own_field = forwarder_field(farewell_for(self._token))
        self._command_bytes_max = settings.command_bytes_max
        self._primaries_found = Counter[ShardId]()
        self.sessions_opened = self._commands_of_closed = 0
        self._native_layout = 0  # `layouts_seen` when the native path got the slots
        self._served_us = self._swept_us = clock.now_us()  # the first: when a shard last had a primary
        self._ticks = TickTimer(host, self._on_tick)

    @property
    def has_contact(self) -> bool:
        """Whether a node has answered, so that the router knows whether clients must log in."""
        return self._needs_login is not None

    @property
    def has_all_primaries(self) -> bool:
        return bool(self.routes.shards) and all(map(self.forwarder.reachable_primary, self.routes.shards))

    @property
    def connections_open(self) -> int:
        """The number of client connections, with or without a session."""
        return len(self.sessions) + len(self.sessionless)

    def explain(self, error: ReplyError) -> ReplyError:
        """Return `error`. If it reports an outage whose cause lies at the router, add that cause."""
        cause = self.poller.explain_outage() if isinstance(error, ClusterDown | Loading) else ""
        return type(error)(f"{error.text}: {cause}") if cause else error

    def status(self) -> RouterStatus:
        routes, in_c = self.routes, self.sessionless.totals()
        commands = self._commands_of_closed + sum(
            one.connection_record.commands for one in self.sessions.values()
        )
        return RouterStatus(
            problem=self._why_not_ready(),
            has_primary={shard: shard in routes.primaries for shard in routes.shards},
            primaries_found=self._primaries_found,
            nodes_known=len(routes.announced),
            nodes_answering=len(routes.reports),
            client_connections=len(self.sessions) + in_c.open,
            client_memory_bytes=self.memory_budget.held_bytes,
            connections_accepted=self.sessions_opened + in_c.open + in_c.closed,
            clients_evicted=self.memory_budget.evicted + self.open_sessions.pending_logins.evicted,
            commands=commands + in_c.commands,
            errors=self.errors,
            settlements_complete=self.forwarder.count_settlements(are_complete=True),
            settlements_incomplete=self.forwarder.count_settlements(are_complete=False),
            traffic=self.zone_reads.traffic(self.forwarder.reads),
            read_fallbacks=self.zone_reads.fallbacks(),
        )

    def _why_not_ready(self) -> str:
        """Return why the router is of no use to a new client, or "". A failover and the outage of only some
        shards do not count, because another router would do no better."""
        if self.has_contact and self._settings.needs_users and not self._needs_login:
            return _NO_USERS
        if self.poller.awaits_login:  # only a new client can end this state
            return ""
        if self._is_unavailable():
            return self.poller.explain_outage() or "no shard has a serving primary"
        return self.poller.explain_outage() if self.table is None else ""

    # -- sessions --------------------------------------------------------------------------------------------

    def open_session(self, transport: Transport, address: str) -> Session:
        """Create a session for a new connection. Raises Err if the router cannot take the client."""
        if self._settings.needs_users and not self._needs_login:
            raise Err(_NO_USERS)
        host = address.rpartition(":")[0]
        if refusal := self.connection_limit.check(host):
            raise Err(refusal)
        self._last_id = self.sessionless.reserve_id(self._last_id + 1)
        session = self._add_session(self._last_id, transport, address)
        self.sessionless.remember_host(session, self.connection_limit.unlimited_below(host))
        return session

    def _open_session_for(self, transport: Transport, client: SessionlessClient) -> Session:
        return self._add_session(client.id, transport, client.address)

    def _take_over(self, session: Session, client: SessionlessClient) -> None:
        """Give the new session of a client that C has admitted its ticket and its upstreams."""
        self.tickets.on_session_continued(session)
        lanes = session.lanes
        if client.upstreams and self._is_plain:
            [opened] = client.upstreams
            lanes.take_over(
                self.forwarder.take_over_link(session, opened, session, lanes.on_dedicated_lost).lane
            )
        elif client.upstreams:
            lanes.take_over(lane := RoutingLane(session, self._routing, lanes.on_dedicated_lost))
            for opened in client.upstreams:
                lane.take_over(opened)

    def _adopt_link(self, session: Session, link: Link, opened_with: ClientRecord) -> Callable[[], None]:
        """Give a session the link that has checked its login. Returns the callback for the link's loss."""
        lanes = session.lanes
        if self._is_plain:
            lanes.take_over(link.lane, opened_with)
            return lanes.on_dedicated_lost
        lanes.take_over(lane := RoutingLane(session, self._routing, lanes.on_dedicated_lost))
        return lane.adopt(link, opened_with)

    def _may_repeat_login(self, session: Session) -> bool:
        return self.tickets.may_repeat_login(session)

    def _add_session(self, session_id: int, transport: Transport, address: str) -> Session:
        session = Session(session_id, self, transport, address, self._command_bytes_max)
        session.closes_in_doubt = self._settings.closes_in_doubt
        session.pipeline.handler = CommandFilter(session, self)
        self.open_sessions.add(session)
        self.sessions_opened += 1
        return session

    def close_session(self, session: Session) -> None:
        self.zone_reads.close_links(session)
        self.login_links.on_session_closed(session)
        self._commands_of_closed += session.connection_record.commands
        self.open_sessions.remove(session)
        self.monitors.remove(session)
        self.tickets.on_session_closed(session)

    def dismiss_all(self) -> None:
        """Close each connection as soon as it has no command in flight, because the router is stopping."""
        self._is_stopping = True
        self._update_native_path()
        self._dismiss_sessions()

    def _dismiss_sessions(self, *, only_logged_in: bool = False) -> None:
        self.sessionless.open_all_gradually()
        self._dismissal.maybe_start(
            lambda: [one for one in self.sessions.values() if one.user or not only_logged_in], self._dismiss
        )

    def _dismiss(self, session: Session) -> None:
        """Close a client's connection now if it is idle, and otherwise after its next reply."""
        if session.closed:
            return
        session.pipeline.dismiss()
        is_busy = session.replies or session.may_block or self.forwarder.has_commands_in_c(session)
        if not (is_busy or session.watched or "x" in session.flags):
            session.disconnect_if_silent()

    def _may_read_ahead(self) -> bool:
        """Return whether there is memory for more input from clients whose commands wait.

        A client that sends a whole pipeline before it reads times out if the router stops reading for some
        seconds, and may then repeat the pipeline. A pipeline that changes shards often runs that slowly.
        """
        return self.memory_budget.held_bytes < self.memory_budget.held_bytes_max // READ_AHEAD_SHARE

    # -- following the cluster -------------------------------------------------------------------------------

    def _on_tick(self) -> None:
        self._clock.on_tick(may_forward=self.forwarder.pause_detector.may_forward)
        now_us = self._clock.now_us()
        lacks_primary, is_urgent = not self.has_all_primaries, self.now_us() < self._urgent_until_us
        if lacks_primary or is_urgent or self._has_work_for_ticks:
            self._ticks.hurry()
        self.poller.poll(is_urgent=is_urgent or (lacks_primary and bool(self.connections_open)))
        self.login_links.on_tick()
        self.login_checker.on_tick(now_us)
        self.tickets.on_tick()
        self.zone_reads.on_tick()
        primaries = (primary.node for primary in self.routes.primaries.values())
        self.poller.active_clients.on_tick(self.now_us(), self.zone_reads.readers, primaries)
        if self.routes.primaries or self.table is None:
            self._served_us = now_us
        self._update_native_path()
        self.forwarder.on_tick()
        if self._waiting:
            self._waiting.retry_due(now_us, may_time_out=True)
        open_sessions = self.open_sessions
        if open_sessions.has_lost_subscriptions and self._takes_subscriptions():
            open_sessions.renew_subscriptions(self._front_for_subscriptions, self._takes_subscriptions)
        if self.now_us() - self._swept_us >= SWEEP_US:
            self._swept_us = self.now_us()
            if self.poller.awaits_login and self.routes.lacks_primary:
                self._dismiss_sessions(only_logged_in=True)  # clients log in again only when they reconnect
            self._use_limits()
            self.forwarder.replace_unbound_links(self.routes.can_bind)
            self.sessionless.sweep(needs_direct=self._idle_timeout_s > 0)
            open_sessions.sweep(self._connect_for_broadcasts, self._idle_timeout_s)
            if self.native_path is not None:
                self.native_path.sweep()

    def _takes_subscriptions(self) -> bool:
        return self.forwarder.reachable_primary(self.routes.owner(None)) is not None

    @property
    def _has_work_for_ticks(self) -> bool:
        return (
            bool(self._waiting)
            or self.forwarder.awaits_tick
            or self.open_sessions.has_lost_subscriptions
            or self._settings.read_from is not ReadFrom.PRIMARY  # ticks end the waits for a slow replica
        )

    def _poll_urgently(self) -> None:
        self._ticks.hurry()
        self._urgent_until_us = self.now_us() + POLL_US

    def _on_report(self) -> None:
        self._outages_began_us = {
            shard: self._outage_began_us(shard)
            for shard in self.routes.shards
            if shard not in self.routes.primaries
        }
        if self.routes.shards and (table := self.poller.table) is not None and table is not self.table:
            self._use_table(table)
        if self.poller.login_requirement.is_required != self._needs_login:
            self._on_login_requirement_changed()
        self._update_native_path()
        self.zone_reads.on_report(self.poller.latest)
        if self.native_path is not None and self.table is not None:
            self._native_clients.follow_users()
            self._native_clients.follow_primaries(self.native_path.upstreams, has_shards=not self._is_plain)
        if self.routes.shards != self._known_shards:
            self._on_shards_changed()
        if self.routes.primaries != self._known_primaries:
            self._on_primaries_changed()
        if self._waiting:
            self._waiting.retry_due(self._clock.now_us(), may_time_out=False)

    def _outage_began_us(self, shard: ShardId) -> int:
        """Return since when `shard` has lacked a primary. That includes the silence of its last one."""
        if shard in self._outages_began_us:
            return self._outages_began_us[shard]
        last, now_us = self._known_primaries.get(shard), self._clock.now_us()
        return now_us if last is None else self.poller.silent_since_us.get(last.node, now_us)

    def _on_login_requirement_changed(self) -> None:
        requirement = self.poller.login_requirement
        self._needs_login = requirement.is_required
        self._stop_serving_without_sessions()
        if self._settings.needs_users and not self._needs_login:
            self.open_sessions.disconnect_all(CloseReason.ACCESS_ENDED)
            return
        for session in list(self.sessions.values()):
            call_for(session, requirement.apply_change, session)
        self._waiting.retry()

    def _stop_serving_without_sessions(self) -> None:
        """Give all clients a session, and let Python decide again on the next ones."""
        self.sessionless.forget_decisions()
        self.sessionless.open_all()

    def _use_table(self, table: CommandTable) -> None:
        is_plain = table.specs["get"].together
        if self.table is not None and is_plain != self._is_plain:
            self._stop_serving_without_sessions()
            self.open_sessions.disconnect_all(CloseReason.STOPPED)
        self.table, self._is_plain = table, is_plain
        self._use_limits()
        if (native_path := self.native_path) is None:
            return
        self.forwarder.upstreams, self.forwarder.has_shards = native_path.upstreams, not is_plain
        native_path.learn(table)

    def _use_limits(self) -> None:
        """Adopt the cluster's idle timeout, and the largest size limits that the nodes report. Each node
        enforces its own size limits in any case."""
        if (node := self.routes.first_primary) is not None:
            self._idle_timeout_s = self.routes.reports[node].idle_timeout_s
        self.memory_budget.flow.links_max = max(1, len(self.routes.shards))
        reports = self.routes.reports.values()
        memory_bytes_max = max((one.client_memory_bytes_max for one in reports), default=0)
        self.memory_budget.ceiling_bytes = self._settings.memory_ceiling_bytes(memory_bytes_max)
        if memory_bytes_max:
            self.memory_budget.bytes_max = self._settings.memory_budget_bytes(memory_bytes_max)
        command_bytes_max = max((one.command_bytes_max for one in reports), default=0)
        if command_bytes_max not in (0, self._command_bytes_max):
            self._command_bytes_max = command_bytes_max
            for session in self.sessions.values():
                session.input.set_command_bytes_max(command_bytes_max, is_logged_in=bool(session.user))
                session.transactions.bytes_max = command_bytes_max

    def _on_shards_changed(self) -> None:
        """Disconnect the clients that would silently miss the commands, notifications or invalidations of
        a new shard, and move the subscriptions of the others."""
        is_total = self._settings.pipeline_order is PipelineOrder.TOTAL
        if is_total and len(self._known_shards) <= 1 < len(self.routes.shards):
            self._log.info("pipeline_order_total", hint=_ORDER_HINT)
        self._known_shards = self.routes.shards
        run_gradually(self._host, list(self.sessions.values()), self._follow_shards)

    def _follow_shards(self, session: Session) -> None:
        held = session.subscriptions
        is_notified = held is not None and covers_notifications(held.channels, held.patterns)
        if session.closed:
            return
        if is_notified or self.monitors.has(session) or session.tracking.is_redirected:
            session.give_up(CloseReason.MESSAGES_MISSED)
        else:
            self.forwarder.review(session)
            call_for(session, self._follow_primaries, session)

    def _on_primaries_changed(self) -> None:
        primaries = self.routes.primaries
        for shard, primary in sorted(primaries.items()):
            if primary != self._known_primaries.get(shard):
                self._primaries_found[shard] += 1
                self._log.info("primary_found", shard=shard, node=primary.node, term=primary.term)
        for shard in sorted(self._known_primaries.keys() - primaries.keys()):
            self._log.warning("primary_lost", shard=shard)
        self._known_primaries = dict(primaries)
        self._ticks.hurry()
        self._forget_native_scripts()
        self.forwarder.on_tick()
        sessions = list(self.sessions.values())
        run_gradually(self._host, sessions, lambda one: call_for(one, self._follow_primaries, one))

    def _follow_primaries(self, session: Session) -> None:
        """Connect a client of a sharded cluster to the new primaries, and resume its waiting commands."""
        if session.closed or not self.routes.shards:
            return
        self._connect_for_broadcasts(session)
        if isinstance(session.lanes.dedicated, RoutingLane):
            session.lanes.dedicated.retry()

    def _connect_for_broadcasts(self, session: Session) -> None:
        if session.tracking.gets_broadcasts and isinstance(session.lanes.dedicated, RoutingLane):
            session.lanes.dedicated.connect_to_all_shards()

    def _is_unavailable(self) -> bool:
        waited_us = self._clock.now_us() - self._served_us
        return waited_us >= self._settings.primary_wait_us and not self.routes.primaries

    # -- the native path (native_host.py) --------------------------------------------------------------------

    def attach_native_path(self, make: Callable[[NativePathHost], NativePath | None]) -> None:
        """Create the native path with `make`. The caller must call this before the router has contact."""
        host = RouterNativeHost(self._host, self.memory_budget, lambda: cast(CommandTable, self.table))
        self.native_path = native_path = make(host)
        if native_path is not None:
            native_path.core.upstreams.act_as_router(self._token)
            self.sessionless.attach(native_path)
        self.zone_reads.attach(native_path)

    def _update_native_path(self) -> None:
        """Copy the router's state to the native path, and open that path. The state changes only in a tick,
        with a node's report, while many clients are disconnected, and when the router stops."""
        if (native_path := self.native_path) is None or self.table is None:
            return
        self.forwarder.update_native_path()
        self._native_clients.supply_keys(native_path.core.upstreams)
        if self._native_layout != self.routes.layouts_seen:
            self._native_layout = self.routes.layouts_seen
            native_path.upstreams.set_slots(
                self.routes.owners,
                keeps_total_order=self._settings.pipeline_order is PipelineOrder.TOTAL,
                splits=self._settings.cross_slot is not CrossSlotMode.REFUSE,
            )
        native_path.set_policy(
            Policy(
                holds_commands=self._is_stopping or self.turns.holds_commands,
                holds_scripts=True,
                is_unavailable=self._is_unavailable(),
                checks_slots=not self._is_plain,
                reads_ahead=self._may_read_ahead(),
                groups_by_shard=self.routes.primaries_read_several_slots,
                command_bytes_max=self._command_bytes_max,
            )
        )
        route = NativeRoute.LEADER if self._is_plain else NativeRoute.SHARDS
        if native_path.closed or native_path.route is not route:
            native_path.serve(NoConnection(), route)

    def _learn_native_digest(self, primary: Primary, command: str, digest: bytes) -> None:
        """Let the native path forward calls of a script that needs no SCRIPT LOAD at the current primary."""
        if self.native_path is not None and self._is_plain and primary in self.routes.primaries.values():
            self.native_path.core.learn_script(NativeScript(command, digest, digest, b"", b"", b"", True))

    def _forget_native_scripts(self) -> None:
        if self.native_path is not None:
            self.native_path.core.forget_scripts()

    # -- routing and waiting ---------------------------------------------------------------------------------

    def route(self, slot: Slot | None, *, write: bool, readonly: bool) -> Route:
        return (
            Route.WAIT if self.forwarder.reachable_primary(self.routes.owner(slot)) is None else Route.LEADER
        )

    def _conditions(self) -> object:
        """Return a comparable value of all state that can make a command wait."""
        primaries = [self.forwarder.reachable_primary(shard) for shard in self.routes.shards]
        return self.table is None, self.routes.layouts_seen, primaries

    def wait_deadline_us(self, so_far_us: int | None) -> int:
        return self._clock.now_us() + self._settings.primary_wait_us if so_far_us is None else so_far_us

    def add_waiting(self, session: Client) -> None:
        self._waiting.add(session)
        self._ticks.hurry()

    # -- connections to the primaries ------------------------------------------------------------------------

    def open_own(
        self, session: Client, route: Route, on_lost: Callable[[], None], pushes_to: Blocking | None
    ) -> ClientLane:
        client = self.sessions[session.id]
        if self._is_plain:
            return self.forwarder.open_link(client, self.routes.owner(None), client, on_lost).lane
        return RoutingLane(client, self._routing, on_lost)

    def _ticket_for(self, session: Session, node: NodeId) -> bytes:
        return self.tickets.ticket_for(session, node)

    def _ticket_command(self) -> list[bytes]:
        return self.tickets.polling_command()

    def engine_for_link(self, session: Client) -> tuple[OpensLanes, None]:
        front, user = self._front_for_subscriptions(session)
        return ContainedLanes(front, session), user

    def _front_for_subscriptions(self, session: Client) -> tuple[OpensLanes, None]:
        return self.forwarder.front_for_subscriptions(self.sessions[session.id]), None

    def renew_subscriptions(self, session: Client) -> None:
        self.open_sessions.on_subscriptions_lost(session)

    def start_monitor(self, session: Session, on_done: OnReply) -> None:
        nodes = [self.routes.primaries[shard].node for shard in self.routes.shards]
        self.monitors.start(
            session, [self.forwarder.front(session, node, session) for node in nodes], on_done
        )

    # -- commands that the router answers --------------------------------------------------------------------

    @property
    def databases(self) -> int:
        return command_table.PLAIN_DATABASES if self._is_plain else 1

    @property
    def engine_version(self) -> str:
        return "" if self.poller.latest is None else self.poller.latest.engine_version

    @property
    def has_users(self) -> bool:
        return bool(self._needs_login) or not self.poller.login_requirement.is_certain

    def may_have_user(self, name: str) -> bool:
        return True  # the primary gets the same command, and refuses an unknown user

    def note_refused(self, session: Session, name: str) -> None:
        """Do nothing, because the node that checks a login logs its refusal."""

    def facts(self) -> Mapping[str, object]:
        counts = ClientCounts(
            self.connections_open, sum(one.tracking.is_on for one in self.sessions.values())
        )
        return {"tcp_port": self._settings.address[1], OWN_FIELD: self._own_field, **counts._asdict()}

    def answer(self, session: Session, spec: CommandSpec, args: list[bytes]) -> bytes:
        try:
            return CONNECTION_ANSWERS[spec.name](session, args, self)
        except Loading as error:
            raise self.explain(error) from None

    def ask_leader_too(self, session: Client, args: list[bytes]) -> tuple[bytes, Rewrite]:
        return ask_leader_too(self.sessions[session.id], args, self)
