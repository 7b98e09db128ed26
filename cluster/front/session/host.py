"""The interfaces that a session depends on: the client's transport, and its host.

The host is a node or a router. It routes commands and knows all clients, while a session knows only its own.
`SessionHost` has what both provide, and `EngineHost` adds what only a node has.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple, Protocol

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.front.clients.client_errors import ClientErrors
from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.work_budget import Turns
from azimuth.cluster.front.commands.config import Parameters
from azimuth.cluster.front.commands.disk_full import DiskRefusal
from azimuth.cluster.front.commands.info import Answered, Replication
from azimuth.cluster.front.commands.monitor import Monitors
from azimuth.cluster.front.commands.routes import ReportedActivity
from azimuth.cluster.front.commands.scripts import Scripts
from azimuth.cluster.front.commands.sentinel import SentinelView
from azimuth.cluster.front.commands.tracking_redirect import Listener
from azimuth.cluster.front.forwarding.identity import NodeIdentity
from azimuth.cluster.front.forwarding.message_batches import BatchSource
from azimuth.cluster.front.lanes.arrival_order import ArrivalOrder
from azimuth.cluster.front.lanes.lane import Blocking, ClientLane, Receiver
from azimuth.cluster.front.lanes.lane_completions import Completion
from azimuth.cluster.front.lanes.lane_queue import LaneQueue
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.front.session.outage_wait import Outages
from azimuth.cluster.front.session.script_loader import ScriptLoader
from azimuth.cluster.front.session.slow_log import SlowClients
from azimuth.cluster.front.settlement.protocol import Query
from azimuth.cluster.slot_moves.foreign_keys import HiddenSlots
from azimuth.cluster.types import NullLog, Slot


class Listing(NamedTuple):
    """A node's or a router's clients for one CLIENT LIST or KILL, complete once `steps` is exhausted."""

    args: list[bytes]
    steps: Iterator[None]  # each adds one client
    ids: set[int]  # of all clients
    lines: dict[int, bytes]  # of those that match, by ID


class Route(Enum):
    """The destination of a client's command: the local engine as primary or replica, the leader on another
    node, or none yet (WAIT)."""

    PRIMARY = "primary"
    REPLICA = "replica"
    LEADER = "leader"  # another node, which leads a plain cluster (front/forwarding/protocol.py)
    WAIT = "wait"


class Transport(Protocol):
    """The socket connection to a client, as provided by the I/O layer."""

    def write(self, data: bytes) -> None: ...
    def close(self) -> None:
        """Close the connection after all buffered output has been sent."""
        ...

    def abort(self) -> None:
        """Close the connection at once, and discard buffered output."""
        ...

    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...


class Users(Protocol):
    """The host's check of logins and permissions (access/authentication.py, router/users.py)."""

    def log_in(self, name: str, password: bytes) -> bool:
        """Return whether the cluster admits this user with this password."""
        ...

    def by_token(self, name: str) -> bool:
        """Return whether the user logs in with a temporary token instead of a password
        (access/process/iam.py)."""
        ...

    def first_user(self) -> str:
        """Return the user of a client that has not logged in, or "" if a login is required."""
        ...

    def may(self, user: str, spec: CommandSpec) -> bool | None:
        """Return whether the user may run a command that the node answers without the engine. Returns None
        while the permission is still being fetched from the engine."""
        ...


class NodeUsers(Users, Protocol):
    """The users of a node, which also exist in its engine."""

    def engine_user(self, user: str) -> str | None:
        """Return the name with which this user's connections log in to the engine. Returns None if they need
        no login, and so run with the node's own permissions."""
        ...

    def describe(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        """Answer ACL GETUSER. `on_done` receives the reply."""
        ...

    def ping_engine(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        """Send PING to the engine. `on_done` receives the reply, which is BUSY if a script blocks the
        engine."""
        ...


class LanePool(Protocol):
    """The host's connections to the engine or to a primary (node/clients/lanes.py)."""

    def open_own(
        self, session: Client, route: Route, on_lost: Callable[[], None], pushes_to: Blocking | None
    ) -> ClientLane:
        """Open a connection to the engine or the leader for this session alone. `on_lost` is called if it is
        lost, and `pushes_to` receives its push messages. Raises Err if there are too many connections."""
        ...


class EngineLanePool(LanePool, Protocol):
    """The connections of a node, which include those to its engine."""

    @property
    def slow_clients(self) -> SlowClients: ...

    def abandon(self, lane: ClientLane) -> None:
        """Close a closed session's dedicated lane to the primary engine, after its scripts are checked."""
        ...

    def open_relay(self, route: Route, relay: Blocking, on_lost: Callable[[], None]) -> ClientLane:
        """Open a RESP3 connection to the engine for CLIENT TRACKING … REDIRECT. Its push messages go to
        `relay`. Raises Err if there are too many connections."""
        ...


class CrossShard(Protocol):
    """The node's handling of commands that affect other shards (node/cross_shard.py)."""

    def publish_from_replica(
        self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]
    ) -> None:
        """Run a PUBLISH that a replica has received, by sending the message to all shards. The user's
        permission is checked first. `words` holds the command's arguments. `on_done` receives the reply,
        unless the engine is lost."""
        ...

    def publisher_receiver(
        self,
        receiver: Receiver,
        lane: ClientLane,
        commands: Sequence[tuple[Command, CommandSpec]],
        scripts: Scripts,
        completion: Completion | None,
    ) -> Receiver:
        """Wrap the recipient of the reply to `commands`, which a primary is about to submit on `lane`. If
        they may publish, the reply and `completion` wait until the other shards have their messages."""
        ...

    def script_receiver(self, receiver: Receiver, client: Client | None = None) -> Receiver:
        """Wrap the recipient of a Lua script's reply, so that the script's writes are tracked. The node uses
        this to detect scripts that write to other shards' keys. Also used for a transaction that contains a
        script, and for FLUSHALL and FLUSHDB, which are logged with their `client`."""
        ...


class ReplicaOffsets(Protocol):
    """The node's knowledge of how far the shard's replicas have got (node/clients/replica_offsets.py)."""

    def replication(self) -> Replication:
        """Return the shard's replication state, as INFO reports it."""
        ...

    def wait_for(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        """Run a client's WAIT or WAITAOF on a primary. `words` holds the command's arguments, which the
        caller must have validated. `on_done` receives the reply."""
        ...

    def reply_now(self, words: list[bytes]) -> bytes:
        """Return the reply to a WAIT or WAITAOF that may not block. Raises Err for invalid arguments."""
        ...


class Statistics(Protocol):
    """The node's own INFO counters (node/clients/info_fields.py)."""

    def reset(self) -> None:
        """Reset the node's own INFO counters, for CONFIG RESETSTAT."""
        ...


class SessionHost(Protocol):
    """The services that every server, a node or a router, provides to its sessions."""

    table: CommandTable | None
    turns: Turns
    server_state: SharedServerState

    @property
    def engine_host(self) -> EngineHost | None:
        """The services that need an engine, or None in a router."""
        ...

    @property
    def errors(self) -> Counter[str]:
        """The errors that the host itself has sent to clients, by error code."""
        ...

    @property
    def monitors(self) -> Monitors: ...
    @property
    def native_path(self) -> NativePath | None:
        """The C path, if it handles simple commands."""
        ...

    @property
    def sessions(self) -> Mapping[int, Listener]: ...
    @property
    def users(self) -> Users: ...
    @property
    def lanes(self) -> LanePool: ...
    @property
    def cluster_enabled(self) -> bool:
        """Whether clients see a Redis cluster and understand its errors. If not, every node looks like the
        same standalone server."""
        ...

    @property
    def databases(self) -> int:
        """The number of databases that a client may select."""
        ...

    @property
    def is_forwarding(self) -> bool:
        """Whether this node forwards its clients' commands to the leader, as non-leaders do when cluster mode
        is disabled."""
        ...

    @property
    def is_primary(self) -> bool: ...

    def now_us(self) -> int: ...
    def route(self, slot: Slot | None, *, write: bool, readonly: bool) -> Route:
        """Choose the destination of a command for `slot`: the local engine, the leader, or none yet. Raises
        Moved or another ReplyError if this node cannot serve the command."""
        ...

    def engine_for_link(self, session: Client) -> tuple[OpensLanes, str | None]:
        """Return the engine and the user name with which the session may open a pub/sub or other extra
        connection. Raises Err if there are too many connections."""
        ...

    def renew_subscriptions(self, session: Client) -> None:
        """Restore the session's subscriptions and BCAST tracking as soon as an engine is serving."""
        ...

    def ask_leader_too(self, session: Client, args: list[bytes]) -> tuple[bytes, Rewrite]:
        """Prepare a CLIENT LIST or CLIENT KILL to run on both this node and the leader. Returns the encoded
        command for the leader, and a function that merges the leader's reply with the local result. Raises
        Err for invalid arguments."""
        ...

    def facts(self) -> Mapping[str, object]:
        """Return the INFO fields that the node supplies, by name. A value replaces the engine's value, except
        that a `Plus` value is added to it."""
        ...

    def wait_deadline_us(self, so_far_us: int | None) -> int:
        """Return the deadline for a command that waits for the shard to have a primary. `so_far_us` is None
        on the command's first attempt. On a retry it is the deadline that was returned before."""
        ...

    def add_waiting(self, session: Client) -> None: ...


class EngineHost(SessionHost, Protocol):
    """The further services of a node, which need its engine or its replica of a shard.

    Methods with an `on_done` parameter call it with the reply, at once or later, or never if the engine is
    lost.
    """

    @property
    def users(self) -> NodeUsers: ...
    @property
    def lanes(self) -> EngineLanePool: ...
    @property
    def info(self) -> Statistics: ...

    engine_mark: int  # see front/commands/cursors.py; 0: cursors are not marked

    @property
    def topology(self) -> Topology: ...

    @property
    def parameters(self) -> Parameters: ...

    @property
    def cross_shard(self) -> CrossShard: ...

    @property
    def replicas(self) -> ReplicaOffsets: ...

    @property
    def is_paused(self) -> bool:
        """Whether CLIENT PAUSE is in effect."""
        ...

    @property
    def is_failing_over(self) -> bool:
        """Whether this primary has begun a planned failover."""
        ...

    @property
    def holds_all(self) -> bool:
        """Whether CLIENT PAUSE ALL is in effect, which also holds back commands that need no engine."""
        ...

    @property
    def read_refusal(self) -> str:
        """Why this node's data must not be read, or "" if they may be."""
        ...

    @property
    def write_refusal(self) -> str:
        """Why the shard's primary refuses writes, or "" if it accepts them."""
        ...

    def maybe_admit_write(self, client_id: int, slot: Slot | None) -> bool:
        """Count a client's write. Returns False if it must wait, because it would outrun a move of `slot`."""
        ...

    @property
    def holds_scripts(self) -> bool:
        """Whether all scripts have to wait, because they could use keys of slots that are being given
        away."""
        ...

    @property
    def holds_functions(self) -> bool:
        """Whether FCALL has to wait, because a library may lack its checks (shard/functions.py)."""
        ...

    @property
    def blocks_writes_to_any_key(self) -> bool:
        """Whether commands that can change any key, such as FLUSHALL, have to wait because slots are being
        moved."""
        ...

    @property
    def may_be_busy(self) -> bool:
        """Whether a long-running script may be blocking the engine. `Users.ping_engine` finds out."""
        ...

    def owns(self, slot: Slot) -> bool:
        """Return whether the slot belongs to this node's shard."""
        ...

    def shared_lane(self, route: Route, protocol: int, user: str, database: int) -> ClientLane: ...

    def change_functions(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        """Apply a FUNCTION command to all shards, if the user is permitted to. `on_done` receives the
        reply."""
        ...

    def unblock(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        """Run a client's CLIENT UNBLOCK, and pass the reply to `on_done`. The caller must ensure that the
        engine is available."""
        ...

    def engine_client(self, session_id: int) -> int:
        """Return the engine's client ID for the session's dedicated connection, or 0 if the session has
        none."""
        ...

    def record_audit_event(self, what: str, given: list[str], user: str, address: str) -> None:
        """Record in the audit log that a client has made a cluster-wide change."""
        ...

    def rewrite_acl_log(self, reply: bytes, args: list[bytes], protocol: int) -> bytes:
        """Add the logins that this node rejected to the engine's reply to ACL LOG."""
        ...

    @property
    def is_leader(self) -> bool:
        """Whether this node leads in Raft, whether or not its engine serves."""
        ...

    @property
    def logs_all(self) -> bool:
        """Whether this is a primary whose SLOWLOG records every command."""
        ...

    @property
    def is_unblocking(self) -> bool:
        """Whether new blocking commands must wait, although other commands are executed."""
        ...

    def memory_check(self) -> HostAnswer | None:
        """Return a probe that replies `-OOM …` if the engine's memory is full. Returns None if there is no
        limit."""
        ...

    def count_fallback(self, client: Client, command: Command) -> None:
        """Count a command that a session has parsed, and that has therefore left the native path."""
        ...

    def review_functions(self) -> None:
        """Compare the functions of all shards, because a transaction has changed them."""
        ...


def engine_of(host: SessionHost) -> EngineHost:
    """Return the node behind `host`, for a command that is not forwarded."""
    assert host.engine_host is not None, "a router forwards every command that needs an engine"
    return host.engine_host


class SearchService(Protocol):
    """The node's service that answers search commands across shards (search/service.py)."""

    @property
    def spans_shards(self) -> bool: ...
    def held_bytes(self) -> int: ...
    def is_reading_for(self, client: Client) -> bool: ...
    def authorize(self, client: Client, spec: CommandSpec) -> object: ...
    def drop_definitions(self, on_done: Callable[[bytes], None]) -> None: ...
    def execute(
        self, client: Client, spec: CommandSpec, args: list[bytes], on_done: Callable[[bytes], None]
    ) -> None: ...


class Authority(Protocol):
    """The node's service that authorizes and commits changes of the cluster (access/authority.py)."""

    @property
    def knows_users(self) -> bool: ...
    def rules_of(self, user: str) -> str: ...
    def is_xclaim_reserved(self, user: str, table: CommandTable | None) -> bool: ...
    def check_subscription(
        self, client: Client, args: list[bytes], on_done: Callable[[bytes], None]
    ) -> None: ...
    @property
    def users_version(self) -> int: ...
    def is_confirmed(self, *, all_shards: bool) -> bool: ...
    def confirm(self, on_done: Callable[[bool], None], *, all_shards: bool) -> None: ...
    def reply_after_commit(self, on_done: Callable[[bytes], None], reply: bytes) -> None: ...


class StaleState(Protocol):
    """The node's knowledge of whether its data and users are current (access/staleness.py)."""

    @property
    def expiry_us(self) -> int: ...
    @property
    def has_stale_users(self) -> bool: ...
    @property
    def allows_stale_reads(self) -> bool: ...


class Settlement(Protocol):
    """The node's service that settles forwarders' lost commands (node/settlement/service.py)."""

    @property
    def awaits_promotion(self) -> bool: ...
    def is_current(self, term: int, epoch: int) -> bool: ...
    def settle(self, query: Query, on_done: Callable[[bytes], None]) -> None: ...


class ChangeSource(Protocol):
    """The node's search for changed keys in its log (node/clients/key_search.py)."""

    def find(
        self,
        lane: ClientLane,
        user: str,
        prefixes: Sequence[bytes],
        since: int | None,
        on_done: Callable[[bytes], None],
    ) -> None:
        """Answer AZIMUTH.CHANGES for a client of `user` whose `lane` to the primary's engine tracks
        `prefixes`. `on_done` is not called if the lane is closed first."""
        ...


class CacheObserver(Protocol):
    """The host's invalidation of client-side caches by name (forwarder/caches/)."""

    def bytes_of(self, client: Client) -> int:
        """Return the memory of the keys that are kept for the client."""
        ...

    def on_mode_changed(self, client: Client) -> None:
        """Handle a change of the client's tracking or protocol."""
        ...

    def on_read(self, client: Client, keys: Iterable[bytes]) -> None:
        """Record that the client may cache `keys`, from a command that is in flight."""
        ...

    def on_invalidated(self, client: Client, frame: bytes) -> None:
        """Handle the engine's invalidation of named keys, which has been passed to the client."""
        ...

    def on_all_invalidated(self, client: Client) -> None:
        """Handle a null invalidation that has been passed to the client."""
        ...

    def on_tracking_lost(self, client: Client) -> None:
        """Handle that the last null invalidation stands for lost ones, and not for a flush."""
        ...


HostAnswer = Callable[[Client, list[bytes], Callable[[bytes], None]], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedServerState:
    """The node-wide state and callbacks that all client sessions share, such as scripts and command
    statistics."""

    scripts: Scripts = field(default_factory=lambda: Scripts(dict))
    answered: Answered = field(default_factory=Answered)
    active_at_routers: ReportedActivity = field(default_factory=ReportedActivity)
    disk_refusal: Callable[[], DiskRefusal] = DiskRefusal
    script_loader: ScriptLoader | None = None  # None: only the engine keeps scripts
    list_clients: Callable[[Client, list[bytes]], Listing] | None = None  # `begin_listing` in client_list.py
    # Runs an encoded command in a database of the primary, with the node's own rights.
    execute_in: Callable[[int, bytes, Callable[[bytes], None]], None] | None = None
    # Runs an encoded read in database 0 of a serving primary or replica, with the node's own rights.
    read_engine: Callable[[bytes, Callable[[bytes], None]], None] | None = None
    hidden_slots: HiddenSlots | None = None  # None in a router
    order: ArrivalOrder | None = None  # None: the commands of different clients have no order
    lane_queue: LaneQueue | None = None  # None: blocking commands open their lanes at once
    # Whether this node of a plain cluster has long been without a leader (node/clients/availability.py).
    is_unavailable: Callable[[], bool]
    routes_to_shards: Callable[[], bool]  # whether this is a router of a sharded cluster
    # Returns the slot that decides on a command's route. A router accepts some keys in several slots.
    slot_of: Callable[[CommandSpec, Sequence[bytes]], Slot | None] = CommandSpec.slot
    # Whether there is memory to keep reading from a stalled client. None: its input has a fixed limit.
    may_read_ahead: Callable[[], bool] | None = None
    sentinel_view: Callable[[], SentinelView] | None = None  # None: the node is not a Sentinel
    search: SearchService | None = None
    settlement: Settlement | None = None  # None in a router
    changes: ChangeSource | None = None  # None in a router
    serve_log: HostAnswer | None = None  # answers AZIMUTH.LOG; None in a router
    caches: CacheObserver | None = None
    # Is called with a session and its former record. Only a router has one.
    on_record_changed: Callable[[Any, ClientRecord], None] | None = None
    identity: NodeIdentity | None = None  # None in a router
    batches: BatchSource | None = None  # None in a router
    authority: Authority | None = None  # None: there are no users, and no other node follows a change
    staleness: StaleState | None = None  # None in a router
    client_errors: ClientErrors = field(default_factory=lambda: ClientErrors(NullLog(), contains=False))
    check_for_pause: Callable[[], bool] | None = None  # see forwarder/pause_detector.py
    pause_checked_once: Callable[[], AbstractContextManager[None]] = nullcontext
    outages: Outages | None = None  # None: no command is forwarded
    wait_clock_us: Callable[[], int] | None = None  # the clock of `wait_deadline_us`. None: `now_us`
    fetch_progress: Callable[[], None] | None = None  # see `NodeContext.fetch_progress`
