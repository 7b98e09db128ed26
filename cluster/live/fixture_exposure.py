"""Decides whether a pytest test has met the faults that it injected.

A test meets a fault if the fault hits the primary of a shard, and the test uses that shard before the fault
ends. The test's connections do not pass a proxy, so the evidence is the nodes' own command statistics. A test
meets the death of the router if it has a connection to that router.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final, NamedTuple

import psutil
import redis

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.live.app.commands import NOT_DATA
from azimuth.cluster.live.fixture_cluster import AzimuthCluster
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.scenario.schema import ROUTER

INFO_TIMEOUT_S: Final = 1.0
# A node sends these to its own engine, when it becomes primary and in its consistency check.
IGNORED: Final = NOT_DATA | {b"debug", b"exec", b"function", b"pexpiretime", b"scan", b"type"}
# redis-py's handshake causes an ERR, and the polls of a router without a login cause NOAUTH.
IGNORED_ERRORS: Final = ("ERR", "NOAUTH")
AIM: Final = 'aim it with of="KEY", and use that key inside the block'


class Counts(NamedTuple):
    """The commands that one node has seen."""

    executed: int  # data commands
    attempts: int  # errors, and requests for the slot map: what a client causes while its shard is down


def counts_of(info: dict[str, Any]) -> Counts:
    """Return the counts in redis-py's reply to `INFO commandstats errorstats`."""
    executed = attempts = 0
    for field, values in info.items():
        section, _, name = field.partition("_")
        command = name.partition("|")[0]
        if section == "errorstat" and name not in IGNORED_ERRORS:
            attempts += values["count"]
        elif section == "cmdstat" and command == "cluster":
            attempts += values["calls"]
        elif section == "cmdstat" and command.encode() not in IGNORED:
            executed += values["calls"]
    return Counts(executed, attempts)


def has_clients(router: TemporaryRouter) -> bool:
    with suppress(psutil.NoSuchProcess):
        sockets = psutil.Process(router.program.pid).net_connections("tcp")
        return any(it.laddr == router.address and it.status == psutil.CONN_ESTABLISHED for it in sockets)
    return False


class FaultWatch:
    """The state of a cluster just before a fault."""

    def __init__(self, cluster: AzimuthCluster) -> None:
        self._cluster = cluster
        self._launcher = Launcher(cluster.directory)
        self._primaries = cluster.primaries
        self._before = self._counts()
        self._uses_router = cluster.router is not None and has_clients(cluster.router)

    def _counts(self) -> dict[NodeSpec, Counts]:
        """Return the counts of the nodes that answer."""
        launcher, found = self._launcher, {}
        awake = launcher.running().keys() - launcher.paused()
        timeout_s = INFO_TIMEOUT_S * slowness()
        for node in launcher.topology.nodes:
            if node.id in awake and not node.journal_only:
                client = self._cluster.admin_client(node.host, node.port, socket_timeout=timeout_s)
                with suppress(redis.RedisError), client:
                    info: Any = client.info("commandstats", "errorstats")
                    found[node] = counts_of(info)
        return found

    def why_not_met(self, target: Collection[str]) -> str:
        """Return why the test has not met the fault, or "" if it has. `target` has the ids of its nodes, or
        the name of its zone. Call this before the fault ends."""
        if ROUTER in target:
            return "" if self._uses_router else "no client was connected to it; connect before the block"
        nodes = {node.id for node in self._launcher.topology.nodes if node.id in target or node.az in target}
        hit = {shard for shard, primary in self._primaries.items() if primary in nodes}
        if not hit:
            return f"it hit no primary; {AIM}"
        after = self._counts()
        compared = [(node, self._before[node], now) for node, now in after.items() if node in self._before]
        used = {node.shard for node, before, now in compared if now.executed > before.executed}
        if used & hit or hit - {node.shard for node, _, _ in compared}:  # without nodes, there are no counts
            return ""
        has_tried = any(now.attempts > before.attempts for _, before, now in compared)
        if has_tried and any(self._cluster.primaries.get(shard) in (None, *nodes) for shard in hit):
            return ""
        usage = f"used only shard {', '.join(sorted(used))}" if used else "read and wrote nothing"
        return f"it hit the primary of shard {', '.join(sorted(hit))}, but meanwhile the test {usage}; {AIM}"
