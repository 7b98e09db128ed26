"""A node's PSYNC server: answers PSYNC, SYNC and REPLCONF, and sends each client its data from a timer.

The timer runs only while there are clients. Each run writes a limited amount for all clients together, so
that they cannot delay clients or heartbeats. The shard does nothing else for them: it does not wait for them,
and its log stays on the native path.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.az.topology import redis_shard_id
from azimuth.cluster.errors import Err
from azimuth.cluster.front.commands.info import ReplicaInfo
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import OK, strict_integer
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.history import HistoryLog
from azimuth.cluster.node.psync.client import (
    PsyncClient,
    Request,
    Services,
    State,
    Statistics,
    check_visibility,
)
from azimuth.cluster.node.psync.options import Options
from azimuth.cluster.node.psync.probes import Probes
from azimuth.cluster.node.psync.replication_id import branch_ends, replication_id
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.types import NodeId, Offset

CLIENTS_MAX: Final = 100
BUFFERED_BYTES_MAX: Final = 256 << 20  # for all clients; only large entries reach it
TURN_BYTES: Final = 1 << 20  # written to all clients in one run of the timer
BUSY_POLL_US: Final = 1_000
IDLE_POLL_US: Final = 10_000
PROBE_US: Final = 1_000_000
PROBE_RETRY_US: Final = 200_000  # while a request waits for the answer
KEEPALIVE_AFTER_US: Final = 1_000_000


class PsyncServer:
    """The PSYNC clients of one node."""

    def __init__(
        self,
        context: NodeContext,
        lanes: Lanes,
        settings: ClusterSettings,
        history: HistoryLog,
        send_probe: Callable[[NodeId, bytes], None],
    ) -> None:
        """Create the server. `send_probe(peer, message)` sends gossip that carries a probe or its answer."""
        self.probes = Probes(context, lanes, send_probe)
        self._settings = settings
        self._history = history
        self._context = context
        self._statistics = Statistics()
        self._services = Services(
            context,
            lanes,
            self.probes,
            self._statistics,
            self._replication_id,
            self._branch_ends,
            context.databases,
            barriers={},
        )
        self._options: dict[Session, Options] = {}
        self._clients: dict[Session, PsyncClient] = {}
        self._known_id: tuple[object, bytes] = (None, b"")  # with the state that it comes from
        self._is_polling = False
        self._offset = Offset(0)  # the committed offset, and when it last advanced
        self._offset_us = 0

    def _replication_id(self) -> bytes:
        """Return the shard's replication id, or b"" while a new log is still waiting for its history id."""
        state = self._history.record, self._settings.record, self._history.origin_id()
        if state != self._known_id[0]:  # every step of every follower asks
            self._known_id = state, next(reversed(self._branch_ends()), "").encode()
        return self._known_id[1]

    def _branch_ends(self) -> dict[str, int]:
        """Return the last committed offset of each replication id that the shard has had, oldest first."""
        context, origin_id = self._context, self._history.origin_id()
        if origin_id is None:
            return {}
        cluster_id, shard = context.topology.cluster_id, context.spec.shard
        first_id = replication_id(cluster_id, shard, self._settings.values, origin_id)
        end = context.replica.stream.offset
        return branch_ends(cluster_id, shard, first_id, self._history.record.branches, end)

    # -- commands --------------------------------------------------------------------------------------------

    def configure(self, session: Session, args: list[bytes]) -> bytes:
        """Answer REPLCONF. ACK and GETACK get no reply. Raises Err for an invalid option."""
        if len(args) % 2 == 0:
            raise Err("syntax error")
        client = self._clients.get(session)
        for name, value in zip(map(bytes.lower, args[1::2]), args[2::2], strict=True):
            if name == b"ack" and client is not None and (offset := strict_integer(value)) is not None:
                client.on_acknowledged(Offset(offset))
            if name in (b"ack", b"getack") or client is not None:
                return b""
            self._options.setdefault(session, Options()).set(name, value)
        return OK

    def start(self, session: Session, spec: CommandSpec, args: list[bytes]) -> None:
        """Start to serve PSYNC or SYNC. The reply follows later, and no other command of the client is
        answered from now on. Raises ReplyError if the request is refused."""
        if session in self._clients:
            return
        check_visibility(self._services, session.user, spec)
        request, options = _parse_request(spec, args), self._options.get(session) or Options()
        if options.is_functions_only and not options.is_rdb_only:
            raise Err("Filtered replica must be RDB-only")
        if len(self._clients) >= CLIENTS_MAX:
            raise Err(f"max number of followers reached ({CLIENTS_MAX}); connect to another node")
        session.is_psync_client = session.replies.mode.is_off = True
        client = self._clients[session] = PsyncClient(self._services, session, options, request)
        client.probe = self.probes.send(self._own_info(), wants_keepalive=False)
        if not self._is_polling:
            self._is_polling = True
            self._context.host.call_later(BUSY_POLL_US, self._poll)

    def on_session_closed(self, session: Session) -> None:
        self._options.pop(session, None)
        if (client := self._clients.pop(session, None)) is not None:
            client.close("the connection was closed")

    # -- the timer -------------------------------------------------------------------------------------------

    def _poll(self) -> None:
        self._context.host.call_soon(self._step)  # after the node has applied this turn's commits

    def _step(self) -> None:
        """Let every client do its next piece of work, and schedule the next run."""
        bytes_max = TURN_BYTES // max(len(self._clients), 1)
        is_busy = False
        for session, client in list(self._clients.items()):
            try:
                is_busy |= client.step(bytes_max)
            except Exception as error:
                session.on_internal_error(error)
                client.close("an internal error occurred")
            if client.buffered_bytes > TURN_BYTES:
                self._limit_memory()
        self._clients = {key: one for key, one in self._clients.items() if one.state is not State.CLOSED}
        self._maybe_probe()
        self._is_polling = bool(self._clients)
        if self._is_polling:
            self._context.host.call_later(BUSY_POLL_US if is_busy else IDLE_POLL_US, self._poll)

    def _limit_memory(self) -> None:
        """Disconnect the clients that have waited longest, while large entries take too much memory."""
        holders = [one for one in self._clients.values() if one.buffered_bytes > TURN_BYTES]
        holders.sort(key=lambda one: one.progress_us)
        while sum(one.buffered_bytes for one in holders) > BUFFERED_BYTES_MAX:
            holders.pop(0).close("the followers' buffers are full")

    def _maybe_probe(self) -> None:
        """Send the primary a probe if one is due. It asks for a keep-alive if the shard is idle."""
        now_us, offset = self._context.host.now_us(), self._context.replica.stream.offset
        if offset != self._offset:
            self._offset, self._offset_us = offset, now_us
        states = {client.state for client in self._clients.values()}
        interval_us = PROBE_RETRY_US if State.CONFIRMING in states else PROBE_US
        if not states or now_us - self.probes.sent_us >= interval_us:  # the last probe reports none left
            is_idle = now_us - self._offset_us >= KEEPALIVE_AFTER_US
            self.probes.send(self._own_info(), wants_keepalive=is_idle and State.STREAMING in states)

    # -- INFO and metrics ------------------------------------------------------------------------------------

    def _own_info(self) -> list[ReplicaInfo]:
        return [client.info() for client in self._clients.values()]

    def info(self, *, of_all_members: bool) -> list[ReplicaInfo]:
        """Describe this node's PSYNC clients. With `of_all_members`, a primary adds those of its replicas."""
        return self._own_info() + (self.probes.clients_of_peers() if of_all_members else [])

    def info_fields(self) -> dict[str, object]:
        """Return the INFO fields about syncs. The engine's own values describe its link to this node."""
        context, statistics = self._context, self._statistics
        kept = [] if context.snapshots is None else context.snapshots.kept
        first_index, end = context.raft.first_index, context.replica.stream.offset
        offsets = (snapshot.offset for snapshot in kept if snapshot.index >= first_index - 1)
        start = 0 if first_index == 1 else min(offsets, default=end)
        first_id = redis_shard_id(context.topology.cluster_id, context.spec.shard)
        own_id = self._replication_id().decode() or first_id
        return {
            "master_replid": own_id,
            "master_replid2": "0" * 40 if own_id == first_id else first_id,
            "sync_full": statistics.full_syncs,
            "sync_partial_ok": statistics.partial_syncs,
            "sync_partial_err": statistics.partial_syncs_refused,
            "total_net_repl_output_bytes": statistics.sent_bytes,
            "repl_backlog_first_byte_offset": start + 1,
            "repl_backlog_histlen": end - start,
        }

    def counters(self) -> dict[str, int]:
        """Return the counters and gauges for the node's status."""
        return {
            "followers": len(self._clients),
            "follower_lag_bytes": max((one.lag_bytes for one in self._clients.values()), default=0),
            "follower_full_syncs": self._statistics.full_syncs,
            "follower_partial_syncs": self._statistics.partial_syncs,
            "follower_sent_bytes": self._statistics.sent_bytes,
        }


def _parse_request(spec: CommandSpec, args: list[bytes]) -> Request:
    """Parse SYNC or `PSYNC id offset`, whose offset is that of the first wanted byte, counted from 1."""
    if spec.name == "sync":
        return Request(spec)
    position = strict_integer(args[2])
    if position is None:
        raise Err("value is not an integer or out of range")
    if len(args) > 3:
        raise Err("PSYNC FAILOVER is refused: a follower cannot become the primary of a shard")
    return Request(spec, args[1].lower(), Offset(position - 1))
