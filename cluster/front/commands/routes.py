"""The commands with which a router (cluster/router/) learns where to send its clients' commands.

* `AZIMUTH.ROUTES layout-id` returns a `NodeReport` as JSON. A router sends it to every node several times a
  second, so the report has the cluster's layout only if that differs from `layout-id`. The same argument
  may continue with client IDs, each after a space (cluster/router/active_clients.py).
* `AZIMUTH.ROUTES "layout-id check"` returns only OK if the node has that layout and awaits no slots, and
  otherwise the report (cluster/router/keyspace.py). A node of 0.7.0 always returns the report.
* `AZIMUTH.COMMANDS` returns the engine's reply to COMMAND, from which the router builds its command table.

Both need a login but no permission, like SENTINEL: they show only addresses and the names of commands.
"""

import hashlib
import json
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from azimuth.cluster.access.node_tokens import ROUTER_CLIENT_IDS
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import encode_array, encode_bulk, encode_integer, strict_integer
from azimuth.cluster.previous_release import REPORT_FLAGS, version_of_report
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.types import NodeId, ShardId
from azimuth.cluster.version import OLDEST_VERSION, VERSION, too_old

ROUTES: Final = b"AZIMUTH.ROUTES"
NO_LAYOUT: Final = b"none"  # in place of a layout id: the report is wanted without a layout
CHECK_LAYOUT: Final = b"check"  # in place of the client IDs
COMMANDS: Final = b"AZIMUTH.COMMANDS"
ACTIVE_IDS_MAX: Final = 500  # in one poll, which must stay within the limits before a login
ACTIVE_IDS_KEPT: Final = 20_000
Address = tuple[str, int]


class ReportedActivity:
    """The times at which routers have last reported their clients as active."""

    def __init__(self) -> None:
        self.last_us = OrderedDict[int, int]()  # by client ID, the oldest first

    def add(self, ids: Sequence[bytes], now_us: int) -> None:
        for number in map(strict_integer, ids[:ACTIVE_IDS_MAX]):
            if number is not None and number in ROUTER_CLIENT_IDS:
                self.last_us[number] = now_us
                self.last_us.move_to_end(number)
        while len(self.last_us) > ACTIVE_IDS_KEPT:
            self.last_us.popitem(last=False)


class Layout(NamedTuple):
    """A node's view of the slots' owners, and of the client addresses of the nodes that have an engine."""

    id: str  # a digest of the other fields
    epoch: int  # the sum of all slots' epochs, which grows with every move
    slots: Mapping[ShardId, list[tuple[int, int]]]  # the first and last slot of each range
    addresses: Mapping[NodeId, Address]
    text: str = ""  # on a node: the other fields as JSON, which every router gets


class NodeReport(NamedTuple):
    """The reply to AZIMUTH.ROUTES."""

    cluster_id: str
    is_plain: bool
    needs_login: bool
    engine_version: str
    command_count: int  # changes when the engine loads a module
    node: NodeId
    shard: ShardId
    term: int
    is_primary: bool  # it serves in `term`, and no planned failover has begun
    commit_index: int
    layout: Layout | None  # None if the router already has it
    version: int = VERSION  # see cluster/version.py
    command_bytes_max: int = 0
    client_memory_bytes_max: int = 0
    accepts_tickets: bool = False  # it has users (access/tickets/protocol.py)
    idle_timeout_s: int = 0  # the parameter `timeout`
    revocations_version: int = 0  # changes when all tickets of a user may have been revoked
    zone: str = ""
    zones: Sequence[str] = ()  # of all members
    reads_several_slots: bool = False  # its native path runs a bound connection's MGET for several slots now
    serves_reads: bool = False  # it is a replica that runs AZIMUTH.READ now (replica_read.py)
    opening_epoch: int | None = None  # for a pipelined opening; None if the node cannot bind one now
    users_version: int | None = None  # changes with the users, their passwords and their permissions
    # For this long after it has sent the request, a router may repeat the logins of `users_version`.
    login_lease_us: int = 0
    awaits_slots: bool = False  # its layout gives its shard slots that it does not serve yet
    cursor_mark: int = 0  # of its engine (front/commands/cursors.py)
    crash_term: int = 0  # the last term in which its shard's primary lost its engine; 0 without modules


def layout_of(shard_map: ShardMap) -> Layout:
    topology = shard_map.topology
    epoch = sum(run.since.epoch * (run.last - run.first + 1) for run in shard_map.ownership.runs)
    slots = {
        shard.id: [(int(first), int(last)) for first, last in shard_map.slots_of(shard.id)]
        for shard in topology.shards
    }
    addresses = {node.id: node.client_address for node in topology.nodes if not node.journal_only}
    return new_layout(epoch, slots, addresses)


def new_layout(
    epoch: int, slots: Mapping[ShardId, list[tuple[int, int]]], addresses: Mapping[NodeId, Address]
) -> Layout:
    """Return a layout with its id and its text."""
    text = json.dumps({"epoch": epoch, "slots": slots, "addresses": addresses})
    digest = hashlib.sha256(text.encode()).hexdigest()[:16]
    return Layout(digest, epoch, slots, addresses, f'{text[:-1]}, "id": "{digest}"}}')


def encode_report(report: NodeReport) -> bytes:
    fields = {**report._asdict(), **REPORT_FLAGS}
    layout = fields.pop("layout")
    return encode_bulk(f'{json.dumps(fields)[:-1]}, "layout": {layout.text if layout else "null"}}}'.encode())


def decode_report(text: bytes) -> NodeReport:
    """Decode the text of a reply to AZIMUTH.ROUTES, and ignore fields that a later release has added. Raises
    ValueError if it is malformed, or if the node is too old."""
    try:
        fields = json.loads(text)
        if fields.setdefault("version", version_of_report(fields)) < OLDEST_VERSION:
            raise ValueError(too_old(f"node {fields['node']}"))
        if (layout := fields["layout"]) is not None:
            fields["layout"] = Layout(
                layout["id"],
                layout["epoch"],
                {shard: [(low, high) for low, high in ranges] for shard, ranges in layout["slots"].items()},
                {node: (host, port) for node, (host, port) in layout["addresses"].items()},
            )
        return NodeReport(**{name: fields[name] for name in NodeReport._fields if name in fields})
    except (AttributeError, KeyError, TypeError) as error:
        raise ValueError(f"not a reply to {ROUTES.decode()}: {error!r}") from None


@lru_cache(1)  # encoding takes several milliseconds
def encode_commands(table: CommandTable) -> bytes:
    """Return the reply to AZIMUTH.COMMANDS."""
    return _encode(table.engine_reply)


def _encode(value: object) -> bytes:
    match value:
        case int():
            return encode_integer(value)
        case bytes():
            return encode_bulk(value)
        case dict():
            return encode_array([_encode(part) for pair in value.items() for part in pair])
        case list() | tuple():
            return encode_array([_encode(part) for part in value])
        case _:
            return encode_bulk(str(value).encode())
