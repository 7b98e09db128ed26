"""What INFO and CONFIG GET say about a node's clients, of whom its engine knows only the node."""

from typing import TYPE_CHECKING

from azimuth.cluster.front.info import Counters, Rates
from azimuth.cluster.front.resp import ParserLimits
from azimuth.cluster.node.context import NodeContext

if TYPE_CHECKING:
    from azimuth.cluster.node.clients import Clients


class Facts:
    def __init__(self, clients: "Clients", context: NodeContext) -> None:
        self._clients = clients
        self._context = context
        self._since_us = context.host.now_us()
        self._rates = Rates(self._since_us)
        self._counters = Counters()

    def reset(self) -> None:
        """CONFIG RESETSTAT."""
        self._counters.reset(self.now())
        self._clients.errors.clear()
        self._clients.answered.reset()

    def place(self) -> dict[str, object]:
        """The fields that never change."""
        spec, cluster_enabled = self._context.spec, self._clients.cluster_enabled
        mode = "cluster" if cluster_enabled else "standalone"
        return {
            "server_mode": mode,
            "redis_mode": mode,
            "cluster_enabled": int(cluster_enabled),
            "tcp_port": spec.port,
            "availability_zone": spec.az,
        }

    def settings(self) -> dict[str, str]:
        """What programs look up with CONFIG GET, to learn where they are and whether writes are kept."""
        spec, settings = self._context.spec, self._context.settings
        return {
            "appendfsync": "always",
            "appendonly": "yes",
            "availability-zone": spec.az,
            "bind": spec.host,
            "client-query-buffer-limit": str(ParserLimits().query_bytes_max),
            "cluster-enabled": "yes" if self._clients.cluster_enabled else "no",
            "databases": str(self._clients.databases),
            "maxclients": str(settings.sessions_max),
            "maxmemory-clients": "0",
            "port": str(spec.port),
            "proto-max-bulk-len": str(settings.command_bytes_max),
            "requirepass": "",  # passwords are those of users
            "save": "",
        }

    def now(self) -> dict[str, object]:
        """Of the engine's fields those that are about clients, as the node's clients see them."""
        clients, context, spec = self._clients, self._context, self._context.spec
        sessions, now_us = clients.sessions.values(), clients.now_us()
        special = [one.flags for one in sessions if not one.is_ordinary]
        usages = [session.usage() for session in sessions]
        commands = clients.commands_seen()
        bytes_in = clients.bytes_in_of_closed + sum(usage.bytes_in for usage in usages)
        bytes_out = clients.bytes_out_of_closed + sum(usage.bytes_out for usage in usages)
        uptime_s = (now_us - self._since_us) // 1_000_000
        paused_ms = max(0, clients.paused_until_us - now_us) // 1000
        facts = {
            **self.place(),
            "aof_enabled": 1,  # as `appendonly` says
            "listener0": f"name=tcp,bind={spec.host},port={spec.port}",
            "uptime_in_seconds": uptime_s,
            "uptime_in_days": uptime_s // 86_400,
            "total_commands_processed": commands,
            "total_net_input_bytes": bytes_in,
            "total_net_output_bytes": bytes_out,
            **self._rates.since_last(now_us, commands, bytes_in, bytes_out),
            "rejected_connections": clients.sessions_refused,
            "connected_clients": len(sessions),
            "maxclients": context.settings.sessions_max,
            "blocked_clients": sum("b" in flags for flags in special),
            "tracking_clients": sum("t" in flags for flags in special),
            "pubsub_clients": sum("P" in flags for flags in special),
            "watching_clients": sum(one.watched > 0 for one in sessions),
            "paused_reason": "client_pause" if paused_ms else "none",
            "paused_actions": ("all" if clients.pauses_reads else "write") if paused_ms else "none",
            "paused_timeout_milliseconds": paused_ms,
            "total_connections_received": clients.sessions_opened,
            "acl_access_denied_auth": context.users.logins_refused,
            "master_last_io_seconds_ago": -1 if context.raft.leader is None else 0,  # heartbeats, not pings
        }
        return self._counters.since_reset(facts)
