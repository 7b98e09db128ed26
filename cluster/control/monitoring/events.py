"""`azimuth events`: merges the event logs of all nodes into one history (cluster/runtime/logs/events.py).

`merge_events` does the merge without I/O, so the same lines always give the same events in the same order. A
node logs only what happened to itself, and a leader also logs which members it cannot reach. Completed
failovers and lost zones are derived from those lines.

Events are ordered by the nodes' clocks, except that role changes caused by a new primary never precede it.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from azimuth.cluster.archive.commands.events import archive_message, event_time
from azimuth.cluster.az.topology import Topology
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.runtime.logs.events import read_events
from azimuth.cluster.types import NodeId

Line = Mapping[str, Any]
FLUSH_SERIES_GAP_MS: Final = 60_000  # the longest time between two flushes of one series
_PRIMARY_FIRST: Final = {"primary": 0}
# Why a primary hands its shard over, by the `reason` in its log. Old event logs may lack the reason.
_FAILOVER_REASONS: Final = {
    "requested": "an operator's command requested it",
    "zone_balance": "the primary moves back to balance the zones",
    "preferred_region": "the primary moves to the preferred region",
    "shutdown": "the primary is shutting down",
    "removal": "the primary is being removed from the shard",
    "slow_disk": "the primary's disk is too slow",
    "slow_engine": "the primary's engine is too slow",
    "slow_links": "the primary's links are too slow",
    "cannot_accept": "the primary cannot accept connections",
    "clock_skew": "the primary's clock disagrees with those of the other members",
    "stale_users": "the primary cannot confirm its users with the first shard",
    "no_snapshot": "the primary has no snapshot for a member that needs one",
    "new_copy": "the primary cannot finish the switch to a new copy of its source",
}
# The messages for a shard that follows another server, with the fields of the log line.
_FOLLOWING: Final = {
    "following_started": "Shard {shard} follows {url}",
    "following_copy_started": "Shard {shard} began a full copy of {source}: {reason}",
    "following_copied": "Shard {shard} has copied {source}, and applies its stream from offset {offset}",
    "following_link_broken": "Shard {shard} has no link to {source}: {reason}",
    "following_stopped": "Shard {shard} stopped following: {reason}",
    "following_ended": "Shard {shard} accepts writes: replication from {url} was {state}",
}


@dataclass(frozen=True, slots=True)
class Event:
    """An entry in the cluster's history, as `azimuth events` shows it.

    `message` is a human-readable description. A completed failover and a recovery have the same wording as in
    Amazon MemoryDB.
    """

    at: str  # ISO 8601, UTC
    event: str
    message: str
    shard: str = ""
    node: str = ""
    # A flush that continues a series, as from a test suite. Views for people leave it out.
    is_repetition: bool = False

    def as_json(self) -> dict[str, str | None]:
        return {
            "at": self.at,
            "event": self.event,
            "shard": self.shard or None,
            "node": self.node or None,
            "message": self.message,
        }


def read_history(launcher: Launcher, *, ask: bool = True) -> list[Event]:
    """Return the cluster's event history, oldest first.

    Each node is asked for its events. If it does not answer, or `ask` is False, its local files are read
    instead.
    """
    nodes, replies = launcher.node_ids(), dict[NodeId, bytes]()
    if ask:
        with launcher.admin() as admin:
            replies = admin.events(nodes)
    found = [
        replies[node] if node in replies else read_events(launcher.node_directory(node)) for node in nodes
    ]
    found.append(read_events(launcher.directory))  # events of removed nodes
    return merge_events((line for data in found for line in parsed(data)), launcher.topology)


def parsed(data: bytes) -> Iterable[Line]:
    """Yield the events in the JSON lines `data`, skipping torn or incomplete lines."""
    for text in data.splitlines():
        try:
            line = json.loads(text)
            if isinstance(line, dict) and {"timestamp", "event", "node", "shard"} <= line.keys():
                yield line
        except ValueError:
            continue


def merge_events(lines: Iterable[Line], topology: Topology) -> list[Event]:
    """Merge the event lines of all nodes into the cluster's history, oldest first."""
    history = _History(topology)
    for at, line in _in_order(list(lines)):
        history.add(at, line)
    return history.events


def _in_order(lines: list[Line]) -> list[tuple[str, Line]]:
    """Sort the nodes' event `lines` by time, and return (time, line) pairs.

    Clock skew could make a node appear to follow a new primary before that primary was promoted. Such a role
    change is given the time of the promotion instead.
    """
    primaries = {
        (line["shard"], line.get("term")): line["timestamp"] for line in lines if line.get("new") == "primary"
    }

    def place(line: Line) -> tuple[str, int, str, str]:
        at = event_time(line)
        if line["event"] == "serving_changed":
            at = max(at, primaries.get((line["shard"], line.get("term")), at))
        return at, _PRIMARY_FIRST.get(line.get("new", ""), 1), line["node"], line["timestamp"]

    return [(place(line)[0], line) for line in sorted(lines, key=place)]


def _gray_failure_message(line: Line) -> str:
    """Return the message for the start or the end of a node's slowness or clock skew."""
    node, component = line["node"], line.get("component")
    subject = f"The {component} of node {node} {'are' if component == 'links' else 'is'}"
    match line["event"]:
        case "member_slow":
            return f"{subject} slow: {line['latency_ms']} ms, on another member {line['reference_ms']} ms"
        case "member_slow_ended":
            return f"{subject} no longer measured as slow"
        case "clock_skew":
            seconds, direction = (
                round(abs(line["ahead_ms"]) / 1000),
                "ahead of" if line["ahead_ms"] > 0 else "behind",
            )
            return f"The clock of node {node} is {seconds} s {direction} those of the other members"
        case _:
            return f"The clock of node {node} agrees with those of the other members again"


class _History:
    def __init__(self, topology: Topology) -> None:
        self.events: list[Event] = []
        self._topology = topology
        self._primaries: dict[str, str] = {}
        self._recovering: set[str] = set()
        self._lost: set[str] = set()
        self._has_served: set[str] = set()
        self._stopped: set[str] = set()  # nodes that were shut down in order, and have not started since
        self._members: dict[str, list[str]] = {}
        self._returning_zones: set[str] = set()  # zones that were lost, and still have an unreachable node
        self._flushed_ms: dict[tuple[str, str, str], int] = {}  # the last time, by shard, command and user

    def add(self, at: str, line: Line) -> None:
        shard, node, kind = line["shard"], line["node"], line["event"]

        def add_event(event: str, message: str, about: str = node) -> None:
            self.events.append(Event(at, event, message, shard, about))

        match kind:
            case "failover_started":
                message = f"Planned failover of shard {shard} to node {line.get('to', 'unknown')} started"
                reason = _FAILOVER_REASONS.get(line.get("reason", ""))
                add_event("failover_started", f"{message}: {reason}" if reason else message)
            case "serving_changed":
                self._on_serving(at, line)
            case "node_lost" | "node_found":
                self._on_missed(at, shard, line["peer"], is_lost=kind == "node_lost")
            case "node_started":
                self._stopped.discard(node)
                add_event("node_started", f"Node {node} started, version {line.get('version', 'unknown')}")
            case "node_stopped":
                code = line.get("exit_code")
                if not code:
                    self._on_stopped(shard, node)
                add_event("node_stopped", f"Node {node} stopped" + (f", exit code {code}" if code else ""))
            case "replacement_begun":
                peer = line["peer"]
                add_event(
                    "replacement_begun", f"Node {peer} is still unreachable and is being replaced", peer
                )
            case "replacement_failed":
                peer = line["peer"]
                add_event("replacement_failed", f"Node {peer} was not replaced: {line['reason']}", peer)
            case "replacement_needed":
                peer = line["peer"]
                way = f"azimuth node replace {peer} --host ADDRESS"
                message = f"Node {peer} is still unreachable: `{way}` replaces it"
                add_event("replacement_needed", message, peer)
            case "members_changed" if line["members"] != self._members.get(shard):
                self._members[shard] = line["members"]
                add_event("members_changed", f"Shard {shard} consists of {', '.join(line['members'])}", "")
            case "membership_reverted":
                add_event(
                    kind, f"Node {node} found no successor, and cancelled the change that would remove it"
                )
            case "move_over" if line["trouble"]:
                move = f"from shard {shard} to shard {line['to']}"
                add_event("slots_not_moved", f"The move of slots {move} ended early: {line['trouble']}", "")
            case "move_over":
                add_event("slots_moved", f"Slots moved from shard {shard} to shard {line['to']}", "")
            case _ if kind in _FOLLOWING:
                message = _FOLLOWING[kind].format_map(line).removesuffix(": ")
                add_event(kind.replace("following", "replication"), message, "")
            case "member_slow" | "member_slow_ended" | "clock_skew" | "clock_skew_ended":
                add_event(kind, _gray_failure_message(line))
            case "all_logs_lost":
                add_event("all_logs_lost", f"Node {node} found that shard {shard} has lost all its disks")
            case "data_loss_accepted":
                add_event("data_loss_accepted", f"Node {node} may start shard {shard} again without its data")
            case "mismatch_found" | "mismatch_repaired" if line.get("definition"):
                name = f"The {line['what']} {line['key']}" if line["key"] else "A definition"
                differs = f"has another definition on {' and '.join(line['replicas'])} than on {node}"
                is_equal = f"is the same on all members of shard {shard} again"
                add_event(kind, f"{name} {differs if kind == 'mismatch_found' else is_equal}")
            case "mismatch_found":
                where = f"on {' and '.join(line['replicas'])} than on {node}"
                key = f"Key {line['key']}" if line["key"] else "A key (`azimuth status` names it)"
                add_event("mismatch_found", f"{key} has another {line['what']} {where}")
            case "mismatch_repaired":
                key = f"Key {line['key']}" if line["key"] else "A key that differed"
                add_event("mismatch_repaired", f"{key} is the same on all members of shard {shard} again")
            case "flushed":
                self._on_flushed(at, line)
            case name if name.startswith("archive_"):
                add_event(kind, archive_message(line))
            case "snapshot_taken":
                add_event("snapshot_made", f"Node {node} made a snapshot of shard {shard}")
            case "daily_snapshot" if line.get("made", True):  # false if that day's snapshot existed
                add_event("snapshot_made", "The daily snapshot was made")
            case "snapshot_failed":
                add_event("snapshot_failed", f"A snapshot of node {node} failed: {line.get('reason')}")
            case "daily_snapshot_failed":
                add_event("snapshot_failed", f"The daily snapshot failed: {line.get('reason')}")

    def _on_flushed(self, at: str, line: Line) -> None:
        series = line["shard"], line["command"], line["user"]
        last_ms, self._flushed_ms[series] = self._flushed_ms.get(series), line["began_ms"]
        repeats = last_ms is not None and line["began_ms"] - last_ms <= FLUSH_SERIES_GAP_MS
        self.events.append(Event(at, "flushed", archive_message(line), line["shard"], line["node"], repeats))

    def _on_stopped(self, shard: str, node: str) -> None:
        """Record an orderly shutdown. After a whole shard was shut down, its next primary is no failover."""
        self._stopped.add(node)
        if all(other.id in self._stopped for other in self._topology.nodes if other.shard == shard):
            self._primaries.pop(shard, None)

    def _on_serving(self, at: str, line: Line) -> None:
        shard, node, new = line["shard"], line["node"], line["new"]
        is_new = line.get("old") == "booting" and node not in self._has_served and node not in self._lost
        if new in ("primary", "replica"):  # the leader that reported the node lost may have been deposed
            self._has_served.add(node)
            self._on_missed(at, shard, node, is_lost=False)
        if new == "primary":
            old = self._primaries.get(shard)
            self._primaries[shard] = node
            message = f"Node {node} is the primary of shard {shard}"
            if old not in (None, node):
                message = f"Failover from primary node {old} to replica node {node} completed"
            self.events.append(Event(at, "failover_completed", message, shard, node))
        elif new == "rebuilding" and not is_new and node not in self._recovering:
            self._recovering.add(node)
            message = f"Recovering nodes {node}"
            if line.get("old") in ("primary", "demoting"):
                message = f"Node {node} is no longer the primary, and reloads its data to become a replica"
            self.events.append(Event(at, "node_recovering", message, shard, node))
        elif new == "replica" and node in self._recovering:
            self._recovering.remove(node)
            message = f"Finished recovery for nodes {node}"
            self.events.append(Event(at, "node_recovered", message, shard, node))

    def _on_missed(self, at: str, shard: str, node: str, *, is_lost: bool) -> None:
        """Add a history event for a node that has become unreachable (`is_lost`) or reachable again.

        Also adds a zone event if the whole zone has become unreachable, or if this is the zone's first or
        last node to return. Does nothing if the node's state is already known, because each new leader
        reports the unreachable nodes again.
        """
        if (node in self._lost) == is_lost:
            return
        spec = self._topology.find(NodeId(node))
        zone = {other.id for other in self._topology.nodes if spec is not None and other.az == spec.az}
        was_whole = bool(zone) and zone <= self._lost
        if is_lost:
            self._lost.add(node)
            why = " because it was stopped" if node in self._stopped else ""
            self.events.append(Event(at, "node_lost", f"Node {node} does not answer{why}", shard, node))
        else:
            self._lost.remove(node)
            self.events.append(Event(at, "node_found", f"Node {node} answers again", shard, node))
        if spec is not None and was_whole != (bool(zone) and zone <= self._lost):
            gone = "was stopped" if zone <= self._stopped else "is lost"
            event, what = ("zone_lost", gone) if is_lost else ("zone_found", "is coming back")
            self.events.append(Event(at, event, f"Zone {spec.az} {what}"))
            self._returning_zones.add(spec.az)
        if spec is not None and spec.az in self._returning_zones and zone.isdisjoint(self._lost):
            self._returning_zones.remove(spec.az)
            self.events.append(Event(at, "zone_recovered", f"Zone {spec.az} is back"))
