"""The INFO and CONFIG GET fields that come from the node, because the engine does not see the real
clients."""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from azimuth.cluster.access.node_tokens import farewell_for
from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.front.clients.memory_budget import MemoryBudget
from azimuth.cluster.front.commands.client_pause import Pause
from azimuth.cluster.front.commands.cluster import ClusterView
from azimuth.cluster.front.commands.info import Answered, Counters, Rates
from azimuth.cluster.front.native.fallbacks import Fallbacks
from azimuth.cluster.front.session.client_links import client_counts
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.session.sessionless import SessionlessClients
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext

HOLDS_SHARED_STATE = False


@dataclass(slots=True)
class Totals:
    """Client counters since the node started. A session's commands and bytes are added only when the session
    closes."""

    sessions_opened: int = 0
    sessions_refused: int = 0
    commands_of_closed: int = 0
    bytes_in_of_closed: int = 0
    bytes_out_of_closed: int = 0
    overflowed: int = 0

    def add_closed(self, session: Session) -> None:
        record = session.connection_record
        self.commands_of_closed += record.commands
        self.bytes_in_of_closed += record.bytes_in
        self.bytes_out_of_closed += record.bytes_out
        self.overflowed += session.output.overflowed


class Facts:
    def __init__(
        self,
        context: NodeContext,
        sessions: Mapping[int, Session],
        sessionless: SessionlessClients,
        pause: Pause,
        lanes: Lanes,
        memory_budget: MemoryBudget,
        process_facts: Callable[[], Mapping[str, object]],
    ) -> None:
        self.totals = Totals()
        self.errors = Counter[str]()  # the front's error replies, by prefix
        self.answered = Answered(self._take_cached_calls)
        self.fallbacks = Fallbacks()
        self._process_facts = process_facts
        self._sessions = sessions
        self._sessionless = sessionless
        self._pause = pause
        self._memory_budget = memory_budget
        self._lanes = lanes
        self._cluster_enabled = context.cluster_enabled
        self._context = context
        self._since_us = context.host.now_us()
        self._rates = Rates(self._since_us)
        self._counters = Counters()
        self._native_at_reset = Counter[str]()

    def reset(self) -> None:
        """Reset the statistics, for CONFIG RESETSTAT."""
        self._counters.reset(self.now())
        self._native_at_reset = Counter(self._native_totals())
        self.errors.clear()
        self.answered.reset()

    def commands_seen(self) -> int:
        """Return the number of client commands since startup, including those of closed connections."""
        of_open = sum(one.connection_record.commands for one in self._sessions.values())
        return self.totals.commands_of_closed + of_open + self._sessionless.totals().commands

    def data_commands(self) -> int:
        """Return about how many data commands have arrived since startup, without visiting the clients."""
        totals = self._native_totals()
        return sum(totals.values()) - totals["fallbacks_control"]

    def bytes_seen(self) -> int:
        """Return the bytes received from and sent to clients since startup."""
        totals, in_c = self.totals, self._sessionless.totals()
        records = [session.connection_record for session in self._sessions.values()]
        of_closed = totals.bytes_in_of_closed + totals.bytes_out_of_closed
        return of_closed + in_c.bytes_in + in_c.bytes_out + sum(it.bytes_in + it.bytes_out for it in records)

    def connections_open(self) -> int:
        """Return the number of client connections, with or without a session."""
        return len(self._sessions) + len(self._sessionless)

    def connections_received(self) -> int:
        """Return the number of client connections since startup, with or without a session."""
        in_c = self._sessionless.totals()
        return self.totals.sessions_opened + in_c.open + in_c.closed

    def _native_commands(self) -> int:
        native_path = self._lanes.native_path
        return 0 if native_path is None else native_path.core.counters()[0]

    def _take_cached_calls(self) -> Mapping[str, int]:
        native_path = self._lanes.native_path
        return {} if native_path is None else native_path.core.take_cached_calls()

    def place(self) -> dict[str, object]:
        """Return the INFO fields that never change."""
        spec, cluster_enabled = self._context.spec, self._cluster_enabled
        mode = "cluster" if cluster_enabled else "standalone"
        return {
            "server_mode": mode,
            "redis_mode": mode,
            "cluster_enabled": int(cluster_enabled),
            "tcp_port": spec.client_address[1],
            "availability_zone": spec.az,
        }

    def slots(self) -> list[SlotRange] | None:
        """Return this shard's slots, or None if it is the only shard."""
        context = self._context
        if len(context.topology.shards) == 1:
            return None
        return context.shard_map.slots_of(context.shard.id)

    def settings(self) -> dict[str, str]:
        """Return the read-only settings that CONFIG GET reports, such as the server's address, limits and
        durability."""
        spec, settings = self._context.spec, self._context.settings
        return {
            "appendfsync": "always",
            "appendonly": "yes",
            "availability-zone": spec.az,
            "bind": spec.client_listener[0],
            "client-query-buffer-limit": str(1 << 30),  # Valkey's default; `command_bytes_max` is lower
            "cluster-enabled": "yes" if self._cluster_enabled else "no",
            "databases": str(self._context.databases),
            "maxclients": str(settings.sessions_max),
            "maxmemory-clients": str(settings.client_memory_bytes_max),
            "port": str(spec.client_listener[1]),
            "proto-max-bulk-len": str(settings.command_bytes_max),
            "requirepass": "",  # passwords belong to users
            "save": "",
        }

    def now(self) -> dict[str, object]:
        """Return the current INFO fields about this node and its clients. They replace the engine's own
        values, because the engine does not see the real clients."""
        totals, context, spec = self.totals, self._context, self._context.spec
        now_us = context.host.now_us()
        uptime_s = (now_us - self._since_us) // 1_000_000
        paused_ms = max(0, self._pause.until_us - now_us) // 1000
        facts = {
            **self.place(),
            "aof_enabled": 1,  # matches `appendonly`
            "listener0": "name=tcp,bind={},port={}".format(*spec.client_listener),
            "uptime_in_seconds": uptime_s,
            "uptime_in_days": uptime_s // 86_400,
            **self._sum_up_clients(now_us),
            "rejected_connections": totals.sessions_refused,
            "maxclients": context.settings.sessions_max,
            "paused_reason": "client_pause" if paused_ms else "none",
            "paused_actions": ("all" if self._pause.holds_reads else "write") if paused_ms else "none",
            "paused_timeout_milliseconds": paused_ms,
            "total_connections_received": self.connections_received(),
            "acl_access_denied_auth": context.users.logins_refused,
            "master_last_io_seconds_ago": -1 if context.raft.leader is None else 0,  # heartbeats, not pings
            "second_repl_offset": -1,
            "client_output_buffer_limit_disconnections": totals.overflowed,
            "evicted_clients": self._memory_budget.evicted,
            "mem_clients_normal": self._memory_budget.held_bytes,
            **self._process_facts(),
        }
        if self._cluster_enabled and context.topology.find(spec.id) is not None:
            facts["cluster_connections"] = 2 * len(context.peers)  # Valkey's estimate
            facts["cluster_info"] = ClusterView(context.topology, context.shard_map, spec.id, 2).info_text()
        return self._counters.since_reset(facts) | self._native_fields()

    def _sum_up_clients(self, now_us: int) -> dict[str, object]:
        """Return the INFO fields that depend on all sessions. It visits each only once, because thousands of
        sessions do not fit into the processor's caches."""
        self._sessionless.open_those_with_state()
        totals, in_c = self.totals, self._sessionless.totals()
        streams = {farewell_for(token): count for token, count in self._sessionless.count_by_token().items()}
        streams[b""] = max(0, in_c.open - sum(streams.values()))
        commands = totals.commands_of_closed + in_c.commands
        read, written = totals.bytes_in_of_closed + in_c.bytes_in, totals.bytes_out_of_closed + in_c.bytes_out
        farewells, tracking_ids = dict[int, bytes](), set[int]()
        blocked = subscribed = watching = buffered = unsent = 0
        for session in self._sessions.values():
            record, status = session.connection_record, session.native.status
            commands += record.commands
            read += record.bytes_in
            written += record.bytes_out
            if not record.is_control:
                farewells[record.id] = session.farewell
                if session.tracking.is_on:
                    tracking_ids.add(record.id)
            blocked += status.blocked or (session.may_block and session.is_blocked)
            subscribed += session.subscriber.is_subscribed
            watching += bool(status.watched or session.watch.key_count)
            buffered = max(buffered, session.input.buffered)
            if session.output.is_backpressured:
                unsent = max(unsent, session.output.send_progress().unsent)
        return {
            "total_commands_processed": commands,
            "total_net_input_bytes": read,
            "total_net_output_bytes": written,
            **self._rates.since_last(now_us, commands, read, written),
            **client_counts(farewells, tracking_ids, streams),
            "blocked_clients": blocked,
            "pubsub_clients": subscribed,
            "watching_clients": watching,
            "client_recent_max_input_buffer": buffered,
            "client_recent_max_output_buffer": unsent,
        }

    def _native_totals(self) -> dict[str, int]:
        return {"commands": self._native_commands(), **self.fallbacks.counters()}

    def _native_fields(self) -> dict[str, object]:
        """Return the INFO fields that show how many commands since the last CONFIG RESETSTAT have left the
        native path, and why."""
        totals = self._native_totals().items()
        by_reason = {f"native_{name}": total - self._native_at_reset[name] for name, total in totals}
        commands = by_reason.pop("native_commands")
        fallbacks = sum(by_reason.values())
        return {
            "native_commands": commands,
            "native_fallbacks": fallbacks,
            "native_fallback_percent": f"{100 * fallbacks / max(commands + fallbacks, 1):.2f}",
            **by_reason,
        }
