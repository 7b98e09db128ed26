"""`azimuth top`: combines what all nodes observe (cluster/runtime/top/) into one report.

Each round is one request to every node. Calls are averaged over the last rounds. In each shard one node scans
for the biggest keys, a replica if there is one, and a finished scan is repeated only after a pause. A round
waits for its slowest node, so it omits the nodes that have not answered a short probe.
"""

import math
import time
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.runtime.pb.admin_pb2 import TopKey, TopReply, TopRequest
from azimuth.cluster.types import NodeId, ShardId

ROUNDS_AVERAGED: Final = 5
RESCAN_AFTER_S: Final = 30.0
TIMEOUT_S: Final = 8.0  # a node whose engine hangs answers after seven seconds
PROBE_TIMEOUT_S: Final = 2.0
PROBE_SHARE: Final = 0.2  # of the time; the probe of a silent node delays the next round
Row = dict[str, Any]


@dataclass
class _Scan:
    """One pass over the keys of a shard. Its cursor is valid only in one engine."""

    node: NodeId
    engine_pid: int
    databases: list[int]  # those that are not finished
    cursor: bytes = b"0"
    keys: int = 0
    biggest: list[tuple[int, TopKey]] = field(default_factory=list)  # with their databases
    ended_s: float = field(default_factory=time.monotonic)


class Top:
    """The observations of one run of `azimuth top`."""

    def __init__(self, admin: AdminClient, count: int, user: str = "") -> None:
        """Prepare lists of `count` rows. With `user`, they name only the keys that this user may read."""
        self._admin, self._count, self._user = admin, count, user
        self._rounds: deque[dict[NodeId, TopReply]] = deque(maxlen=ROUNDS_AVERAGED)
        self._shard_of: dict[NodeId, ShardId] = {}
        self._answering: set[NodeId] = set()
        self._probe_due_s = 0.0
        self._scans: dict[ShardId, _Scan] = {}
        self._finished: dict[ShardId, _Scan] = {}

    @property
    def has_scanned_all(self) -> bool:
        """Whether every shard that answers has been scanned to its end."""
        return all(shard in self._finished for shard in self._scans)

    def observe(self, topology: Topology, duration_ms: int) -> None:
        """Let the nodes sample and scan for `duration_ms`. Raises AzimuthError if no node answers, or if the
        user does not exist."""
        self._shard_of = {node.id: node.shard for node in topology.nodes if not node.journal_only}
        self._probe_missing_nodes()
        if not self._rounds:
            self._plan_scans(self._ask(0))
        replies = self._ask(duration_ms)
        self._rounds.append(replies)
        for shard, scan in self._scans.items():
            if scan.databases and (reply := replies.get(scan.node)) and reply.HasField("scan"):
                found = {(it[0], it[1].key or id(it[1])): it for it in scan.biggest}
                found |= {
                    (scan.databases[0], it.key or id(it)): (scan.databases[0], it)
                    for it in reply.scan.biggest
                }
                scan.biggest = sorted(found.values(), key=lambda it: -it[1].amount)[: self._count]
                scan.keys, scan.cursor = scan.keys + reply.scan.keys, reply.scan.cursor or b"0"
                if not reply.scan.cursor and reply.engine_pid == scan.engine_pid:
                    scan.databases, scan.ended_s = scan.databases[1:], time.monotonic()
            if not scan.databases:
                self._finished[shard] = scan
        self._plan_scans(replies)

    def _probe_missing_nodes(self) -> None:
        missing, began_s = sorted(self._shard_of.keys() - self._answering), time.monotonic()
        if missing and began_s >= self._probe_due_s:
            self._answering.update(self._admin.statuses(missing, PROBE_TIMEOUT_S))
            self._probe_due_s = began_s + (time.monotonic() - began_s) / PROBE_SHARE

    def _ask(self, duration_ms: int) -> dict[NodeId, TopReply]:
        requests = {
            node: TopRequest(duration_ms=duration_ms, count=self._count, user=self._user)
            for node in self._shard_of
            if node in self._answering
        }
        for scan in self._scans.values():
            if scan.databases and scan.node in requests:
                requests[scan.node].database, requests[scan.node].cursor = scan.databases[0], scan.cursor
        replies: dict[NodeId, TopReply] = self._admin.call_each(requests, "Top", TIMEOUT_S)
        self._answering = set(replies)
        if not replies:
            raise AzimuthError("no node answers, or all run an earlier release: see `azimuth status`")
        if all(reply.lacks_user for reply in replies.values()):
            raise AzimuthError(f"there is no user {self._user!r}: see `azimuth user list`")
        return replies

    def _plan_scans(self, replies: Mapping[NodeId, TopReply]) -> None:
        """Begin a scan in each shard whose last one is old, or has lost its engine."""
        healthy = {node: reply for node, reply in sorted(replies.items()) if not reply.problem}
        for shard in set(self._shard_of.values()):
            members = {node: reply for node, reply in healthy.items() if self._shard_of[node] == shard}
            scan = self._scans.get(shard)
            if scan is not None and scan.databases:
                is_due = scan.node not in members or members[scan.node].engine_pid != scan.engine_pid
            else:
                is_due = scan is None or time.monotonic() > scan.ended_s + RESCAN_AFTER_S
            if is_due and members:
                # A replica that is still loading has only some of the keys.
                most = max(map(_key_count, members.values()))
                node = min(
                    members, key=lambda it: (_key_count(members[it]) < 0.99 * most, members[it].is_primary)
                )
                self._scans[shard] = _Scan(
                    node, members[node].engine_pid, sorted(members[node].keys_by_database)
                )

    def report(self) -> Row:
        """Return the report, as `--json` prints it. At least one round must have run."""
        latest = {node: reply for node, reply in self._rounds[-1].items() if node in self._shard_of}
        shards = sorted(set(self._shard_of.values()))
        hot_keys, clients = (
            _Totals("calls_per_s"),
            _Totals("calls_per_s", "slow_calls", "slow_us", "unread_bytes"),
        )
        slow, calls_per_s = _Totals("calls", "total_us", "max_us"), dict.fromkeys(shards, 0.0)
        for node, shard in self._shard_of.items():
            replies = [replies[node] for replies in self._rounds if node in replies]
            seconds = sum(reply.seconds for reply in replies)
            for reply in replies:
                calls_per_s[shard] += reply.calls / seconds
                for key in reply.hot_keys:
                    hot_keys.row(key=_name(key), shard=shard)["calls_per_s"] += key.amount / seconds
                for client in reply.clients:
                    row = clients.row(**_client(client.address, client.name))
                    row["calls_per_s"] += client.calls / seconds
                    row["unread_bytes"] += client.unread_bytes if reply is latest.get(node) else 0
            for command in latest[node].slow if node in latest else ():
                sender, took_us = _client(command.address, command.name), command.duration_us
                key_name = _name(command.key) if command.HasField("key") else ""
                row = slow.row(command=command.command.upper(), key=key_name, shard=shard, **sender)
                row.update(
                    calls=row["calls"] + 1,
                    total_us=row["total_us"] + took_us,
                    max_us=max(row["max_us"], took_us),
                )
                if command.address:
                    row = clients.row(**sender)
                    row.update(slow_calls=row["slow_calls"] + 1, slow_us=row["slow_us"] + took_us)
        scans = {shard: scan for shard, scan in (self._scans | self._finished).items() if shard in shards}
        biggest = [
            {"key": _name(key), "shard": shard, "database": database, "type": key.type, "bytes": key.amount}
            for shard, scan in sorted(scans.items())
            for database, key in scan.biggest
        ]
        problems = {
            node: latest[node].problem if node in latest else "it does not answer" for node in self._shard_of
        }
        return {
            "seconds": round(sum(max(it.seconds for it in replies.values()) for replies in self._rounds), 1),
            "sampled_commands": sum(it.sampled for replies in self._rounds for it in replies.values()),
            "shards": [self._shard(shard, latest, scans.get(shard), calls_per_s[shard]) for shard in shards],
            "hottest_keys": self._first(hot_keys.rows(), "calls_per_s"),
            "biggest_keys": self._first(biggest, "bytes"),
            "busiest_clients": self._first(clients.rows(), "calls_per_s"),
            "slowest_clients": self._first(clients.rows(), "slow_us", "unread_bytes"),
            "slow_commands": self._first(slow.rows(), "total_us"),
            "problems": {node: problem for node, problem in problems.items() if problem},
        }

    def _shard(
        self, shard: ShardId, latest: Mapping[NodeId, TopReply], scan: _Scan | None, calls: float
    ) -> Row:
        members = [it for node, it in latest.items() if self._shard_of[node] == shard and it.used_bytes]
        reply = max(members, key=lambda it: it.is_primary, default=None)
        return {
            "id": shard,
            "calls_per_s": round(calls),
            "keys": reply and _key_count(reply),
            "used_bytes": reply and reply.used_bytes,
            "maxmemory": reply and reply.maxmemory,
            "scanned_keys": scan.keys if scan else 0,
            "is_scan_complete": shard in self._finished,
        }

    def _first(self, rows: Iterable[Row], *figures: str) -> list[Row]:
        """Return the rows with the greatest `figures`, with their numbers rounded up."""
        ranked = sorted(rows, key=lambda row: [-row[name] for name in figures])[: self._count]
        shown = [row for row in ranked if any(row[name] for name in figures)]
        return [
            {name: math.ceil(it) if isinstance(it, float) else it for name, it in row.items()}
            for row in shown
        ]


class _Totals:
    """Rows of figures, by the fields that identify them."""

    def __init__(self, *figures: str) -> None:
        self._rows = defaultdict[tuple[tuple[str, object], ...], Row](lambda: dict.fromkeys(figures, 0))

    def row(self, **identity: object) -> Row:
        return self._rows[tuple(identity.items())]

    def rows(self) -> list[Row]:
        return [{**dict(identity), **figures} for identity, figures in self._rows.items()]


def _key_count(reply: TopReply) -> int:
    return sum(reply.keys_by_database.values())


def _name(key: TopKey) -> str | None:
    return None if key.is_hidden else key.key.decode(errors="backslashreplace")


def _client(address: bytes, name: bytes) -> Row:
    return {"client_name": name.decode(errors="replace"), "client_address": address.decode(errors="replace")}
