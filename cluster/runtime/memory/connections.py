"""The memory that open connections take even while they are idle, and how many of them fit.

The connections count against the budget (front/clients/memory_budget.py) with the cost of their present
state. A new one is always admitted if all of them would fit into the budget in their largest state, which has
a session and a link to each shard. Further ones are admitted while the process has headroom, also for the
sessions that a failover would create. If they later outgrow the headroom, the budget closes the surplus.

The costs are resident memory on Linux. tests/e2e/test_memory_bound.py fills processes up to the limit.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from azimuth.cluster.front.clients.connection_limit import ConnectionLimit, is_loopback
from azimuth.cluster.front.clients.memory_budget import Connections, MemoryBudget
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.runtime.net.listener import Listener
from azimuth.cluster.runtime.net.native_sockets import ThreadIo
from azimuth.cluster.runtime.process_setup import now_us
from azimuth.cluster.types import Log

KB: Final = 1 << 10
CLIENT_BYTES: Final = 4 * KB  # of any connection, with the buffers that the budget does not count
SESSION_BYTES: Final = 12 * KB
LINK_BYTES: Final = 18 * KB  # of a forwarded session's connection to one primary
SUBSCRIPTION_LINK_BYTES: Final = 10 * KB
ENGINE_LANE_BYTES: Final = 22 * KB  # of a session's own connection to the engine, such as for subscriptions
TLS_BYTES: Final = 19 * KB
# Without a data thread, each link has a socket, and OpenSSL's buffers keep their size.
EVENT_LOOP_SOCKET_BYTES: Final = 4 * KB
EVENT_LOOP_TLS_BYTES: Final = 44 * KB
HANDSHAKE_BYTES: Final = 44 * KB  # of a connection during its TLS handshake

# Of twice the budget, the connections leave one half for commands and replies, but at most this much.
WORK_BYTES_MAX: Final = 96 << 20
FEW_CONNECTIONS_SHARE: Final = 4  # connections that take less than 1/4 of the budget restrict no command
WORK_HEADROOM_SHARE: Final = 16  # connections leave 1/16 of the headroom for commands and replies
# The costs are estimates. So each byte that a process takes from its reserve counts this often against them.
LACK_FACTOR: Final = 4
BUDGET_BYTES_MIN: Final = 16 << 20  # a smaller budget is no bound, so it allows as many connections as this
REFUSED_HANDSHAKES_MAX: Final = 16  # beyond the limit, so that a TLS client can receive the error
LOG_INTERVAL_US: Final = 60_000_000


class Kind(NamedTuple):
    """The properties in which a node and a router differ."""

    setting: str  # of the budget
    command_copies: int  # the process holds a large write this often
    loopback_reserve: int  # further connections from its own machine, for the operator's commands


NODE: Final = Kind("client_memory_bytes_max", command_copies=6, loopback_reserve=16)
ROUTER: Final = Kind("--client-memory-bytes-max", command_copies=4, loopback_reserve=0)


class ConnectionMemory:
    """The charge for the connections of a node or a router, and their limit that follows from the budget."""

    def __init__(
        self,
        kind: Kind,
        limit: ConnectionLimit,
        budget: MemoryBudget,
        native_path: NativePath | None,
        log: Log,
        *,
        clients_use_tls: bool,
        links_use_tls: bool,
        is_forwarding: Callable[[], bool] | None,
    ) -> None:
        """Begin to charge `budget`, and to lower `limit`. `is_forwarding` is None in a process that never
        forwards commands. The caller must add its listeners to `listeners`."""
        self.listeners: list[Listener] = []
        has_thread = native_path is not None and isinstance(native_path.io, ThreadIo)
        self._tls_bytes = clients_use_tls * (TLS_BYTES if has_thread else EVENT_LOOP_TLS_BYTES)
        self._link_socket_bytes = (
            0 if has_thread else EVENT_LOOP_SOCKET_BYTES + links_use_tls * EVENT_LOOP_TLS_BYTES
        )
        self._kind = kind
        self._limit = limit
        self._budget = budget
        self._native_path = native_path
        self._is_forwarding = is_forwarding
        self._log = log
        self._next_log_us = 0
        self._known_count_max = self.count_max
        limit.memory, budget.measure_connections = self, self._measure

    # -- costs ---------------------------------------------------------------------------------------------

    @property
    def _links_bytes(self) -> int:
        """The cost of one session's links to all shards."""
        return (LINK_BYTES + self._link_socket_bytes) * self._budget.flow.links_max

    @property
    def _stream_bytes(self) -> int:
        """The highest cost of a connection without TLS, such as a stream of a multiplexed connection."""
        forwarded_bytes = self._links_bytes + SUBSCRIPTION_LINK_BYTES + self._link_socket_bytes
        return CLIENT_BYTES + SESSION_BYTES + (forwarded_bytes if self._is_forwarding else ENGINE_LANE_BYTES)

    @property
    def _socket_bytes(self) -> int:
        """The highest cost of a connection with a socket of its own."""
        return max(self._stream_bytes + self._tls_bytes, HANDSHAKE_BYTES if self._tls_bytes else 0)

    def _count_streams(self) -> int:
        """Return how many of the open connections are streams. C also counts the streams that wait for their
        admission or were just refused, and those must not take the place of admitted ones."""
        if self._native_path is None:
            return 0
        return min(self._limit.total, self._native_path.upstreams.count_accepted_streams())

    def _largest_state_bytes(self) -> int:
        """Return the highest cost of all open connections."""
        streams = self._count_streams()
        return (self._limit.total - streams) * self._socket_bytes + streams * self._stream_bytes

    def _count_handshakes(self) -> int:
        return sum(listener.handshakes for listener in self.listeners)

    def _measure(self) -> Connections:
        """Return the open connections and their present cost. Also makes C forget an outdated limit."""
        limit, budget_bytes = self._limit, self._budget.bytes_max
        if self._known_count_max != self.count_max and limit.sessionless is not None:
            self._known_count_max = self.count_max
            limit.sessionless.forget_decisions()
        if budget_bytes < BUDGET_BYTES_MIN:
            return Connections()
        count, has_links = limit.total, self._is_forwarding is not None and self._is_forwarding()
        size = count * CLIENT_BYTES + limit.with_session * (SESSION_BYTES + has_links * self._links_bytes)
        size += (count - self._count_streams()) * self._tls_bytes
        size += self._count_handshakes() * HANDSHAKE_BYTES
        if size < budget_bytes // FEW_CONNECTIONS_SHARE:
            return Connections(count, size)
        command_bytes_max = (2 * budget_bytes - min(size, self._bytes_max)) // self._kind.command_copies
        return Connections(count, size, command_bytes_max, self._count_surplus())

    def _count_surplus(self) -> int:
        """Return how many sessions would fit neither the budget nor the headroom in their largest state."""
        if self._fits_budget(-self._kind.loopback_reserve):
            return 0
        free_bytes, total_bytes = self._budget.headroom
        lacking_bytes = max(0, -free_bytes - self._budget.held_bytes)
        usable_bytes = max(self._bytes_max, total_bytes - LACK_FACTOR * lacking_bytes)
        fitting = self._limit.total * usable_bytes // max(1, self._largest_state_bytes())
        return max(0, self._limit.with_session - fitting)

    # -- the limit (`MemoryLimit` in front/clients/connection_limit.py) ------------------------------------

    @property
    def _bytes_max(self) -> int:
        """The memory that the budget has for all connections."""
        budget_bytes = max(self._budget.bytes_max, BUDGET_BYTES_MIN)
        return 2 * budget_bytes - min(budget_bytes, WORK_BYTES_MAX)

    @property
    def count_max(self) -> int:
        """The number of connections that fit into the budget, whatever their kind and state."""
        return self._bytes_max // self._socket_bytes

    def _fits_budget(self, added: int) -> bool:
        """Return whether the open connections and `added` more fit into the budget in their largest state."""
        return self._largest_state_bytes() + added * self._socket_bytes <= self._bytes_max

    def _has_room(self, host: str, handshakes: int) -> bool:
        """Return whether another connection from `host` fits beside the open ones and `handshakes` more."""
        added = handshakes + 1 - (self._kind.loopback_reserve if is_loopback(host) else 0)
        if self._fits_budget(added):
            return True
        free_bytes, total_bytes = self._budget.measure_headroom()
        session_bytes = SESSION_BYTES + (LINK_BYTES if self._is_forwarding else 0)
        needed_bytes = (
            self._limit.total - self._limit.with_session
        ) * session_bytes + added * self._socket_bytes
        return max(0, needed_bytes + min(total_bytes // WORK_HEADROOM_SHARE, WORK_BYTES_MAX)) < free_bytes

    def has_room_for_client(self, host: str) -> bool:
        """Return whether a client from `host` fits, and update the charge for the others."""
        self._budget.update_connections()
        return self._has_room(host, max(0, self._count_handshakes() - REFUSED_HANDSHAKES_MAX))

    def has_room_for_handshake(self, host: str, handshakes: int) -> bool:
        """Return whether a TLS handshake with `host` may begin, beside `handshakes` others."""
        return self._has_room(host, handshakes - REFUSED_HANDSHAKES_MAX)

    def refuse(self) -> str:
        """Return the error for a client that does not fit, and log it at most once a minute."""
        setting = self._kind.setting
        if now_us() >= self._next_log_us:
            self._next_log_us = now_us() + LOG_INTERVAL_US
            self._log.warning(
                "clients_limited_by_memory",
                clients=self._limit.total,
                budget_bytes=self._budget.bytes_max,
                hint=f"new connections are refused; add memory, or raise {setting}",
            )
        return (
            "max number of clients reached: more do not fit into the memory budget, "
            f"so add memory, or raise {setting}"
        )
