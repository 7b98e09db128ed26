"""What a session needs of the world around it: the client's connection, and its node.

The node decides where a command goes, and knows all clients; a session knows its own client.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.front.commands.config import Parameters
from azimuth.cluster.front.commands.info import Answered, Replication
from azimuth.cluster.front.commands.monitor import Monitors
from azimuth.cluster.front.commands.scripts import Scripts
from azimuth.cluster.front.commands.tracking_redirect import Listener
from azimuth.cluster.front.engine.client_state import Client
from azimuth.cluster.front.engine.lane import Blocking, ClientLane, Receiver
from azimuth.cluster.front.engine.lane_queue import LaneQueue
from azimuth.cluster.front.engine.native_path import NativePath
from azimuth.cluster.front.engine.reply_rewriting import Rewrite
from azimuth.cluster.front.engine.work_budget import Turns
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.session.script_loader import ScriptLoader
from azimuth.cluster.types import Slot


class Route(Enum):
    """Where a command that belongs here goes."""

    PRIMARY = "primary"
    REPLICA = "replica"
    LEADER = "leader"  # of a plain cluster, which is another node (front/engine/forwarding.py)
    WAIT = "wait"


class Transport(Protocol):
    """The client's connection, given by the shell."""

    def write(self, data: bytes) -> None: ...
    def close(self) -> None:
        """After what was written has been sent."""
        ...

    def abort(self) -> None:
        """At once; what was written and not sent is thrown away."""
        ...

    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...


class SessionHost(Protocol):
    """What a session asks of its node."""

    table: CommandTable | None
    native_path: NativePath | None  # where plain commands take the common path in C
    turns: Turns
    monitors: Monitors

    @property
    def parameters(self) -> Parameters: ...

    errors: Counter[str]  # that sessions were told here, by their first word
    engine_mark: int  # front/engine/cursors.py; 0: cursors are given out as they are

    @property
    def cluster_enabled(self) -> bool:
        """Clients see a cluster, and know its errors; else one Redis, whichever node they ask."""
        ...

    @property
    def databases(self) -> int:
        """That a client may select."""
        ...

    @property
    def passes_on(self) -> bool:
        """The cluster is a plain one, and another node has to execute what our clients say."""
        ...

    @property
    def is_paused(self) -> bool:
        """By CLIENT PAUSE."""
        ...

    @property
    def holds_all(self) -> bool:
        """CLIENT PAUSE ALL: also what needs no engine waits."""
        ...

    def by_token(self, name: str) -> bool:
        """Does this user log in with tokens (runtime/security/iam.py)?"""
        ...

    def first_user(self) -> str:
        """The user of a client that has not logged in; "" if it has to."""
        ...

    def may(self, user: str, spec: CommandSpec) -> bool | None:
        """Has this user the right to a command that the front answers? None: the engine is being asked."""
        ...

    @property
    def holds_whole(self) -> bool:
        """What may change any key has to wait: slots are on their way."""
        ...

    def now_us(self) -> int: ...
    def route(self, slot: Slot | None, *, write: bool, readonly: bool) -> Route:
        """Raises Moved and others when the command does not belong here."""
        ...

    def owns(self, slot: Slot) -> bool:
        """Is it a slot of our shard?"""
        ...

    def engine_user(self, user: str) -> str | None:
        """The user's name in the engine; None: the node itself, where no client needs a name."""
        ...

    def shared_lane(self, route: Route, protocol: int, user: str, database: int) -> ClientLane: ...
    def open_own_lane(
        self, session: Client, route: Route, on_lost: Callable[[], None], pushes_to: Blocking | None
    ) -> ClientLane:
        """`pushes_to` hears what the engine says unasked. Raises Err when there are too many."""
        ...

    def find_client(self, number: int) -> Listener | None: ...
    def open_relay(self, route: Route, relay: Blocking, on_lost: Callable[[], None]) -> ClientLane:
        """A connection on which the engine speaks to `relay`, in RESP3. Raises Err as above."""
        ...

    def engine_for_link(self, session: Client) -> tuple[OpensLanes, str | None]:
        """Where it may open one more connection, and as which user. Raises Err as above."""
        ...

    def renew_subscriptions(self, session: Client) -> None:
        """As soon as there is an engine that serves."""
        ...

    def publish_from_replica(
        self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]
    ) -> None:
        """To all shards, if this user may. `on_done` gets the reply, at once or later, or is never called if
        the engine is lost."""
        ...

    def ask_leader_too(self, session: Client, args: list[bytes]) -> tuple[bytes, Rewrite]:
        """CLIENT LIST and KILL at a node that passes commands on: what the leader is asked, and what becomes
        of its reply. Raises Err."""
        ...

    def change_functions(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        """On all shards, if this user may; `on_done` as above."""
        ...

    def wait_for_replicas(
        self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]
    ) -> None:
        """WAIT, on a primary, with arguments that are right; `on_done` as above."""
        ...

    def describe_user(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        """ACL GETUSER; `on_done` as above."""
        ...

    def unblock(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        """CLIENT UNBLOCK, while an engine serves; `on_done` as above."""
        ...

    def engine_client(self, session_id: int) -> int:
        """What the engine calls the connection of a session's own; 0 if it has none."""
        ...

    def rewrite_slow_log(self, reply: bytes, args: list[bytes]) -> bytes:
        """With clients, where the engine names its node."""
        ...

    def record_audit_event(self, what: str, given: list[str], user: str, address: str) -> None:
        """For the audit log: a client has changed the whole cluster."""
        ...

    def rewrite_acl_log(self, reply: bytes, args: list[bytes], protocol: int) -> bytes:
        """With the logins that were refused here."""
        ...

    @property
    def may_be_busy(self) -> bool:
        """With a script that runs long. `ping_engine` tells for certain."""
        ...

    def ping_engine(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        """`on_done` as above."""
        ...

    def reset_statistics(self) -> None:
        """Of `facts`."""
        ...

    def facts(self) -> Mapping[str, object]:
        """Fields of INFO of which the engine knows only its own side."""
        ...

    def replication(self) -> Replication:
        """Of this shard, as INFO tells it."""
        ...

    def script_receiver(self, receiver: Receiver) -> Receiver:
        """To stand before it for the reply to a script, or to a transaction with one."""
        ...

    def wait_deadline_us(self, so_far_us: int | None) -> int:
        """Until when a command waits for a primary. `so_far_us`: the last answer, if it has waited before."""
        ...

    def add_waiting(self, session: Client) -> None: ...


HostAnswer = Callable[[Client, list[bytes], Callable[[bytes], None]], None]


@dataclass(frozen=True, slots=True)
class SharedServerState:
    """What sessions share, so that node and engine look like one Valkey. A host may do without."""

    scripts: Scripts = field(default_factory=lambda: Scripts(dict))
    answered: Answered = field(default_factory=Answered)
    logs_all: Callable[[], bool] = lambda: False  # every command belongs in this primary's SLOWLOG
    # Says `-OOM …` if the engine's memory is full; None: it has no limit.
    memory_check: Callable[[], HostAnswer | None] = lambda: None
    script_loader: ScriptLoader | None = None  # None: only the engine keeps scripts
    # Runs an encoded command in a database of the primary, with the node's own rights.
    execute_in: Callable[[int, bytes, Callable[[bytes], None]], None] | None = None
    lane_queue: LaneQueue | None = None  # None: blocking commands open their lanes at once
    is_unblocking: Callable[[], bool] = lambda: False  # blocking commands wait, though others are executed
