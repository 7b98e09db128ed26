"""The lanes that carry client commands to the engine. Stateless sessions of one user share a lane."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.errors import Err
from azimuth.cluster.forwarder.forwarder import Forwarder
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.work_budget import Turns
from azimuth.cluster.front.lanes.lane import Blocking, ClientLane, PushingLane, ReplyTo
from azimuth.cluster.front.lanes.lane_completions import LaneCompletions, NumberedCommands
from azimuth.cluster.front.lanes.reply_frames import ReplyFrames
from azimuth.cluster.front.native.core import ClientState
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.front.protocol.resp import COMMAND_BYTES_MAX, encode_command
from azimuth.cluster.front.session.host import Route
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.session.slow_log import SlowClients
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.types import Offset

# Shared lanes may exceed the limit on engine connections by this many, so that clients with dedicated lanes
# cannot keep the others from running simple commands.
SHARED_LANES_RESERVED = 64


class Lanes:
    def __init__(
        self,
        context: NodeContext,
        sessions: Mapping[int, Session],
        turns: Turns,
        on_lost: Callable[[], None],
        slow_clients: SlowClients,
        forwarder: Forwarder | None,
        numbered: NumberedCommands,
    ) -> None:
        """Create the pool of client connections to the engine. `on_lost` is called if the engine closes a
        shared connection, which indicates an engine failure. `forwarder` is None if Redis cluster mode is
        enabled."""
        self._context = context
        self._sessions = sessions
        self.turns = turns
        self._on_lost = on_lost
        self._shared: dict[tuple[Route, int, str | None, int], ClientLane] = {}
        self._role_refused: list[ClientLane] = []  # shared or dedicated lanes that must retry a refused ROLE
        self._abandoned: list[ClientLane] = []  # dedicated lanes that outlast their sessions
        self.forwarder = forwarder
        self.numbered = numbered
        self.slow_clients = slow_clients
        self._engine_links = 0  # an upper bound on the engine connections that serve clients
        # The number of sessions when the limit was found to be reached, during this iteration of the loop
        self._sessions_at_limit: int | None = None
        self.native_path: NativePath | None = None
        self.large_own_commands = 0  # unanswered calls of `execute` beyond the default size of a command

    def shared(self, route: Route, protocol: int, user: str | None, database: int = 0) -> ClientLane:
        """Return a connection to the engine that many clients share, opening it if needed.

        There is one connection per combination of the arguments. `user` is the engine user to log in as. It
        is None for the node's own commands, and when authentication is off. Raises Err if a connection for a
        user would exceed the limit on engine connections.
        """
        lane = self._shared.get((route, protocol, user, database))
        if lane is None:
            if user is not None:
                self.check_engine_links(is_shared=True)
            on_lost = partial(self.on_shared_lost, protocol)
            lane = self._open(route, protocol, user, on_lost, database=database)
            self._shared[route, protocol, user, database] = lane
        return lane

    def execute(self, words: Sequence[bytes], on_reply: Callable[[bytes], None]) -> None:
        """Run a command on the primary's engine with full permissions. `words` holds the command's name and
        arguments. `on_reply` gets the reply once the result is committed. It is never called if the engine
        connection is lost first."""
        raw = encode_command(words)
        if len(raw) > COMMAND_BYTES_MAX:
            self.large_own_commands += 1
            on_reply = partial(self._on_large_reply, on_reply)
        self.shared(Route.PRIMARY, 2, None).submit(ReplyTo(on_reply), raw)

    def _on_large_reply(self, on_reply: Callable[[bytes], None], reply: bytes) -> None:
        self.large_own_commands -= 1
        on_reply(reply)

    def execute_in(self, database: int, raw: bytes, on_reply: Callable[[bytes], None]) -> None:
        """Run the RESP-encoded command `raw` in `database` on the primary's engine, with full permissions.
        `on_reply` gets the reply once the result is committed. It is never called if the engine connection is
        lost first."""
        self.shared(Route.PRIMARY, 2, None, database).submit(ReplyTo(on_reply), raw)

    def read(self, raw: bytes, on_reply: Callable[[bytes], None]) -> None:
        """Run the RESP-encoded read `raw` like `execute_in`, in database 0 of a primary or a replica."""
        route = Route.PRIMARY if self._context.is_primary else Route.REPLICA
        self.shared(route, 2, None).submit(ReplyTo(on_reply), raw)

    def open_own(
        self, session: Client, route: Route, on_lost: Callable[[], None], pushes_to: Blocking | None
    ) -> ClientLane:
        self.check_engine_links()
        if route is Route.LEADER:
            assert self.forwarder is not None, "only a plain cluster has this route"
            client = self._sessions[session.id]
            return self.forwarder.open_link(client, self._context.shard.id, client, on_lost).lane
        engine, user = self._context.replica.engine, self._context.users.engine_user(session.user)
        return self._open(
            route, session.protocol, user, on_lost, pushes_to, engine, database=session.database
        )

    def abandon(self, lane: ClientLane) -> None:
        if self._context.is_primary:
            lane.abandon()
            self._abandoned = [one for one in (*self._abandoned, lane) if not one.closed]
        else:
            lane.close()

    @property
    def has_abandoned(self) -> bool:
        """Whether a lane whose session has ended is still open."""
        return any(not lane.closed for lane in self._abandoned)

    def open_relay(self, route: Route, relay: Blocking, on_lost: Callable[[], None]) -> ClientLane:
        """Open an engine connection for CLIENT TRACKING with REDIRECT. The invalidation messages that arrive
        on it are passed to `relay`."""
        self.check_engine_links()
        return self._open(route, 3, None, on_lost, relay, self._context.replica.engine)

    def adopt(
        self,
        connection: OpensLanes,
        state: ClientState,
        on_lost: Callable[[], None],
        pushes_to: Blocking | None,
    ) -> ClientLane:
        """Continue a dedicated lane of the native path in Python. The connection already has its client's
        database, user and RESP version, and `state` describes it."""
        lane = self._open(Route.PRIMARY, 2, None, on_lost, pushes_to, connection, is_new=False)
        lane.client_id = state.engine_client
        lane.resume(state.unanswered, state.unread)
        return lane

    def engine_of(self, session: Client) -> tuple[OpensLanes, str | None]:
        """Return (target, user name) for the session's subscriptions. The target is the local engine, or the
        leader if this node forwards commands. The user name is None if no login is needed."""
        client = self._sessions[session.id]
        if self.forwarder is not None and not self._context.is_primary:
            return self.forwarder.front_for_subscriptions(client), None
        engine: OpensLanes | None = self._context.replica.engine
        assert engine is not None
        if self.native_path is not None:
            engine = self.native_path.upstreams.to_engine(client, engine)
        return engine, self._context.users.engine_user(session.user)

    def _open(
        self,
        route: Route,
        protocol: int,
        user: str | None,
        on_lost: Callable[[], None],
        pushes_to: Blocking | None = None,
        engine: OpensLanes | None = None,
        database: int = 0,
        *,
        is_new: bool = True,
    ) -> ClientLane:
        """Open a connection that carries client commands to an engine.

        For a connection dedicated to one client, pass its destination as `engine`. With `engine=None`, the
        connection is shared between clients and goes to the local engine.
        """
        replica = self._context.replica
        serves = engine or replica.engine
        assert serves is not None and route in (Route.PRIMARY, Route.REPLICA)
        make = ClientLane if pushes_to is None else PushingLane
        lane = make(
            engine=serves,
            protocol=protocol,
            gate=replica.gate if route is Route.PRIMARY else None,
            on_boundary=self._on_boundary,
            on_role_refused=self._role_refused.append,
            on_lost=on_lost,
            call_soon=self._context.host.call_soon,
            user=user,
            database=database,
            learns_id=is_new and engine is not None,
            turns=self.turns,
            on_slow=self.slow_clients.note,
            slow_us=self.slow_clients.slow_us,
            now_us=self._context.host.now_us,
            frames=self._frames(route, has_pushes=pushes_to is not None),
            completions=LaneCompletions(self.numbered) if route is Route.PRIMARY else None,
        )
        if isinstance(lane, PushingLane) and pushes_to is not None:
            lane.push_to(pushes_to)
        return lane

    @property
    def encloses_scripts(self) -> bool:
        """Whether the replies to scripts must be delimited, because their errors may not be valid RESP."""
        engine = self._context.replica.engine
        return engine is not None and engine.splits_script_errors

    def _frames(self, route: Route, *, has_pushes: bool) -> ReplyFrames | None:
        """Return the reply delimiter for a new lane, or None if all of its replies are valid RESP."""
        if not (route is Route.PRIMARY or self.encloses_scripts):
            return None
        secret = self._context.settings.node_token
        return ReplyFrames(secret, encloses_scripts=self.encloses_scripts, has_pushes=has_pushes)

    def _on_boundary(self, offset: Offset) -> None:
        replica = self._context.replica
        replica.on_boundary(offset, is_awaited=True)
        if offset > replica.gate.committed:
            self._context.touch()
        else:  # the batch's replies reach the gate after this call, and wait there only for a ReadIndex round
            self._context.host.call_soon(self._touch_if_needed)

    def _touch_if_needed(self) -> None:
        if self._context.replica.awaits_progress or self._context.raft.has_ready():
            self._context.touch()

    def check_engine_links(self, is_shared: bool = False) -> None:
        """Count a new engine connection against the limit. Raises Err if the limit is reached.

        Such connections are limited because each takes a file descriptor in this process and in the engine.
        """
        links_max = self._context.settings.sessions_max + (SHARED_LANES_RESERVED if is_shared else 0)
        if self._engine_links >= links_max and self._sessions_at_limit != len(self._sessions):
            self._recount_engine_links(links_max)
        if self._engine_links >= links_max:
            raise Err("max number of clients with a connection of their own to the engine reached")
        self._engine_links += 1

    def _recount_engine_links(self, links_max: int) -> None:
        """Count the engine connections, after closing the idle ones if there are `links_max` or more. If that
        frees none, further clients are refused without a count until the event loop's next iteration, or
        until a session is closed."""
        self._engine_links = self._count_engine_links()
        if self._engine_links >= links_max:
            self._close_idle_lanes()
            self._engine_links = self._count_engine_links()
        if self._engine_links >= links_max:
            self._sessions_at_limit = len(self._sessions)
            self._context.host.call_soon(self._expire_count)

    def _expire_count(self) -> None:
        self._sessions_at_limit = None

    def _count_engine_links(self) -> int:
        """Count the dedicated connections, and the shared ones except the few that are never refused."""
        count = sum(session.engine_links for session in self._sessions.values())
        count += sum(user is not None for _, _, user, _ in self._shared)
        if self.native_path is not None:
            count += self.native_path.core.dedicated_lanes() + self.native_path.core.shared_lanes()
        return count

    def _close_idle_lanes(self) -> None:
        if self.native_path is not None:
            self.native_path.close_idle_lanes(at_once=True)
        in_use = {session.replies.lane for session in self._sessions.values() if session.replies}
        for key, lane in list(self._shared.items()):
            if key[2] is not None and lane.is_idle and lane not in in_use:
                self._shared.pop(key).close()

    def all_shared(self) -> list[ClientLane]:
        return list(self._shared.values())

    def of_primary(self) -> list[ClientLane]:
        return [lane for (route, *_), lane in self._shared.items() if route is Route.PRIMARY]

    def waits_since(self, then_us: int) -> bool:
        in_c = self.native_path is not None and self.native_path.waits_since(then_us)
        return in_c or any(lane.waits_since(then_us) for lane in self._shared.values())

    def open_routes(self) -> list[Route]:
        return [route for (route, *_), lane in self._shared.items() if not lane.closed]

    def refuse_gathered(self, busy_reply: bytes) -> None:
        for lane in list(self._shared.values()):
            lane.refuse_gathered(busy_reply)
        if self.native_path is not None:
            self.native_path.refuse_gathered(busy_reply)

    def ask_boundaries(self) -> None:
        """Ask the engine for its replication offset, so that pending writes can be cut into a log entry at
        that offset.

        The request is a ROLE command. It is needed only for writes that the engine makes by itself, such as
        expiring a key. Also retries ROLE commands that the engine refused earlier.
        """
        if self._context.replica.batcher.wants_boundary:
            lane = self.shared(Route.PRIMARY, 2, None)
            if not lane.asking:
                lane.ask_role()
        refused, self._role_refused[:] = list(self._role_refused), []
        for lane in refused:
            if not lane.closed and not lane.asking:
                lane.ask_role()

    def keep_only(self, users: set[str]) -> None:
        """Close the shared engine connections of all ACL users that are not in `users`. Connections for the
        node's internal commands stay open."""
        for key in [key for key in self._shared if key[2] is not None and key[2] not in users]:
            self._shared.pop(key).close()

    def close(self) -> None:
        keys = sorted(self._shared, key=lambda key: (key[0].value, key[1], key[2] or "", key[3]))
        lanes = [self._shared[key] for key in keys] + [one for one in self._abandoned if not one.closed]
        self._shared.clear()
        self._abandoned.clear()
        self.large_own_commands = 0
        for lane in lanes:
            lane.close()
        if (undone_from := self._context.replica.undone_from) is not None:
            for session_id in sorted(self._sessions):
                self._sessions[session_id].refuse_undone(undone_from, self._context.replica.undone_error)

    def on_shared_lost(self, protocol: int) -> None:
        self._context.log.warning("shared_lane_lost", protocol=protocol)
        self._on_lost()
