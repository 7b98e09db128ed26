"""The CLUSTER command, answered in the formats of Valkey's cluster mode so that stock clients can route
commands.

The formats, including the order of fields, were compared with Valkey 9.1. The replies report the following:

* A shard's **primary** is its current or last leader. Without one, the shard is missing from SLOTS, and all
  its nodes are replicas of an unknown primary (`-`) in SHARDS and NODES.
* **Journal-only** nodes have no engine and no clients, so they are omitted. While one leads, a member with an
  engine is reported as the primary, and holds commands back until leadership is transferred.
* A replica that is **unreachable or loading** is missing from SLOTS. SHARDS shows both states, and NODES
  flags only an unreachable one.
* LINKS is empty, because there is no cluster bus.
* `cluster_state` is `fail` while any shard has no leader, which explains CLUSTERDOWN to clients.
* The config epoch of a shard is its Raft term: it grows with each failover, and clients trust the highest.

A host name appears where Valkey puts the IP address, and in NODES also as the hostname.

COUNTKEYSINSLOT and GETKEYSINSLOT need data; see slot_scan.py. Not supported: SLOT-STATS, health of
single nodes. Subcommands that change the layout are rejected in `front/protocol/command_table.py`.
"""

import re
from collections.abc import Callable
from typing import Any, Final

from azimuth.cluster.az.topology import NodeSpec, ShardSpec, Topology, redis_node_id, redis_shard_id
from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import (
    encode_array,
    encode_bulk,
    encode_integer,
    encode_map,
    encode_simple,
    encode_verbatim,
)
from azimuth.cluster.shard.routing.health import Health
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slots import SlotRange, key_slot
from azimuth.cluster.types import SLOT_COUNT, NodeId

_ADDRESS: Final = re.compile(r"[0-9.]+|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*")
HELP: Final = (
    "CLUSTER <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "COUNTKEYSINSLOT <slot>",
    "    Return the number of keys in <slot>.",
    "GETKEYSINSLOT <slot> <count>",
    "    Return key names stored by current node in a slot.",
    "INFO",
    "    Return information about the cluster.",
    "KEYSLOT <key>",
    "    Return the hash slot for <key>.",
    "LINKS",
    "    Return the links of the cluster bus, of which there are none.",
    "MYID",
    "    Return the node id.",
    "MYSHARDID",
    "    Return the node's shard id.",
    "NODES",
    "    Return cluster configuration seen by node. Output format:",
    "    <id> <ip:port@bus-port[,hostname]> <flags> <primary> <pings> <pongs> <epoch> <link> <slot> ...",
    "REPLICAS <node-id>",
    "    Return <node-id> replicas.",
    "SHARDS",
    "    Return information about slot range mappings and the nodes associated with them.",
    "SLOTS",
    "    Return information about slots range mappings. Each range is made of:",
    "    start, end, primary and replicas IP addresses, ports and ids",
    "HELP",
    "    Print this help.",
)


def answer(
    args: list[bytes], *, topology: Topology, shard_map: ShardMap, node_id: NodeId, protocol: int
) -> bytes:
    """Return the reply to a CLUSTER subcommand whose arity has been checked. Raises Err for an unknown
    subcommand or node."""
    view = ClusterView(topology, shard_map, node_id, protocol)
    name = args[1].lower()
    reply = _REPLIES.get(name)
    if reply is None:
        text = args[1][:128].decode("utf-8", "surrogateescape")
        raise Err(f"unknown subcommand '{text}'. Try CLUSTER HELP.")
    return reply(view, args)


class ClusterView:
    """One node's view of the cluster, with a method for each CLUSTER subcommand."""

    def __init__(self, topology: Topology, shard_map: ShardMap, node_id: NodeId, protocol: int) -> None:
        self.topology = topology
        self.shard_map = shard_map
        self.me = topology.node(node_id)
        self.protocol = protocol

    def redis_id(self, node: NodeSpec) -> str:
        return redis_node_id(self.topology.cluster_id, node.id)

    def primary(self, shard: ShardSpec) -> NodeSpec | None:
        node = self.shard_map.last_leader(shard.id)
        if node is None or not node.journal_only:
            return node
        able = [member for member in shard.nodes if not (member.journal_only or member.joining)]
        return min(able, key=lambda one: (self.health(one) is not Health.ONLINE, one.id), default=None)

    def health(self, node: NodeSpec) -> Health:
        return self.shard_map.health.of(node.id, node.shard)

    def members(self, shard: ShardSpec) -> list[NodeSpec]:
        """Return the shard's members that have an engine: the primary first, then the others by ID."""
        primary = self.primary(shard)
        nodes = [node for node in shard.nodes if not (node.journal_only or node.joining)]
        return sorted(nodes, key=lambda node: (primary is None or node.id != primary.id, node.id))

    # -- SLOTS, SHARDS -------------------------------------------------------------------------------------

    def slots(self, args: list[bytes]) -> bytes:
        tails = {}  # by shard: the length of its rows, and their nodes
        for shard in self.topology.shards:
            if (primary := self.primary(shard)) is None:
                continue
            nodes = [
                self._slots_node(node)
                for node in self.members(shard)
                if node.id == primary.id or self.health(node) is Health.ONLINE
            ]
            tails[shard.id] = 2 + len(nodes), b"".join(nodes)
        last_reply: list[Any] = self.shard_map.cached(("CLUSTER SLOTS", self.protocol), lambda: [None, b""])
        if last_reply[0] != tails:
            ranges = sorted((*slots, *tails[it]) for it in tails for slots in self.shard_map.slots_of(it))
            rows = [b"*%d\r\n:%d\r\n:%d\r\n%b" % (size, low, high, tail) for low, high, size, tail in ranges]
            last_reply[:] = tails, encode_array(rows)
        return bytes(last_reply[1])

    def _of_slots[T](self, shard: ShardSpec, describe: Callable[[list[SlotRange]], T]) -> T:
        """Return what `describe` makes of the shard's slot ranges, which is cached until they change."""
        shard_map = self.shard_map
        return shard_map.cached((describe, shard.id), lambda: describe(shard_map.slots_of(shard.id)))

    def _slots_node(self, node: NodeSpec) -> bytes:
        metadata = self._map({b"availability-zone": encode_bulk(node.az.encode())})
        host, port = node.client_address
        node_id = encode_bulk(self.redis_id(node).encode())
        return encode_array([encode_bulk(host.encode()), encode_integer(port), node_id, metadata])

    def shards(self, args: list[bytes]) -> bytes:
        rows = []
        for shard in self.topology.shards:
            nodes = [self._shards_node(shard, node) for node in self.members(shard)]
            shard_id = redis_shard_id(self.topology.cluster_id, shard.id).encode()
            fields = {
                b"slots": self._of_slots(shard, _encode_bounds),
                b"nodes": encode_array(nodes),
                b"id": encode_bulk(shard_id),
            }
            rows.append(self._map(fields))
        return encode_array(rows)

    def _shards_node(self, shard: ShardSpec, node: NodeSpec) -> bytes:
        primary = self.primary(shard)
        role = b"master" if primary is not None and node.id == primary.id else b"replica"
        name, port = node.client_address
        host = encode_bulk(name.encode())
        fields = {
            b"id": encode_bulk(self.redis_id(node).encode()),
            b"port": encode_integer(port),
            b"ip": host,
            b"endpoint": host,
            b"role": encode_bulk(role),
            b"replication-offset": encode_integer(0),
            b"health": encode_bulk(self.health(node).value.encode()),
            b"availability-zone": encode_bulk(node.az.encode()),
        }
        return self._map(fields)

    def _map(self, fields: dict[bytes, bytes]) -> bytes:
        return encode_map([(encode_bulk(key), value) for key, value in fields.items()], self.protocol)

    # -- NODES, REPLICAS -----------------------------------------------------------------------------------

    def nodes(self, args: list[bytes]) -> bytes:
        lines = [
            self._line(shard, node) + "\n" for shard in self.topology.shards for node in self.members(shard)
        ]
        return encode_verbatim("".join(lines).encode(), self.protocol)

    def _line(self, shard: ShardSpec, node: NodeSpec) -> str:
        """Format a line of CLUSTER NODES: `id ip:port@bus-port[,hostname] flags primary ping pong epoch link
        slots…`."""
        primary = self.primary(shard)
        is_primary = primary is not None and node.id == primary.id
        host, port = node.client_address
        hostname = "" if _ADDRESS.fullmatch(host) else f",{host}"
        fails = self.health(node) is Health.FAIL
        flags = ("myself," if node.id == self.me.id else "") + ("master" if is_primary else "slave")
        flags += ",fail" if fails else ""
        link = "disconnected" if fails else "connected"
        of = "-" if is_primary or primary is None else self.redis_id(primary)
        epoch = self.shard_map.config_epoch(shard.id)
        slots = self._of_slots(shard, _ranges_text) if is_primary else ""
        address = f"{host}:{port}@{node.peer_port}{hostname}"
        return " ".join([self.redis_id(node), address, flags, of, "0", "0", str(epoch), link]) + slots

    def replicas(self, args: list[bytes]) -> bytes:
        wanted = args[2].decode("utf-8", "surrogateescape")
        for shard in self.topology.shards:
            primary = self.primary(shard)
            for node in self.members(shard):
                if self.redis_id(node) != wanted:
                    continue
                if primary is None or node.id != primary.id:
                    raise Err("The specified node is not a master")
                lines = [self._line(shard, other) for other in self.members(shard) if other.id != node.id]
                return encode_array([encode_bulk(line.encode()) for line in lines])
        raise Err(f"Unknown node {wanted}")

    # -- INFO and other subcommands -----------------------------------------------------------------------

    def info(self, args: list[bytes]) -> bytes:
        return encode_verbatim(self.info_text().encode(), self.protocol)

    def info_text(self) -> str:
        shards = self.topology.shards
        members = [node for shard in shards for node in self.members(shard)]
        led = [shard for shard in shards if self.shard_map.leader(shard.id) is not None]
        slots_led = sum(self._of_slots(shard, _count) for shard in led)
        fields = {
            "cluster_state": "ok" if len(led) == len(shards) else "fail",
            "cluster_slots_assigned": SLOT_COUNT,
            "cluster_slots_ok": slots_led,
            "cluster_slots_pfail": 0,
            "cluster_slots_fail": SLOT_COUNT - slots_led,
            "cluster_nodes_pfail": 0,
            "cluster_nodes_fail": sum(self.health(node) is Health.FAIL for node in members),
            "cluster_known_nodes": len(members),
            "cluster_size": len(shards),
            "cluster_current_epoch": self.shard_map.current_epoch,
            "cluster_my_epoch": self.shard_map.config_epoch(self.me.shard),
            "cluster_stats_messages_sent": 0,
            "cluster_stats_messages_received": 0,
            "total_cluster_links_buffer_limit_exceeded": 0,
        }
        return "".join(f"{key}:{value}\r\n" for key, value in fields.items())

    def keyslot(self, args: list[bytes]) -> bytes:
        return encode_integer(key_slot(args[2]))

    def links(self, args: list[bytes]) -> bytes:
        return encode_array([])

    def myid(self, args: list[bytes]) -> bytes:
        return encode_bulk(self.redis_id(self.me).encode())

    def myshardid(self, args: list[bytes]) -> bytes:
        return encode_bulk(redis_shard_id(self.topology.cluster_id, self.me.shard).encode())

    def help(self, args: list[bytes]) -> bytes:
        return encode_array([encode_simple(line) for line in HELP])


def _encode_bounds(ranges: list[SlotRange]) -> bytes:
    return encode_array([encode_integer(bound) for slots in ranges for bound in slots])


def _ranges_text(ranges: list[SlotRange]) -> str:
    return "".join(f" {slots}" for slots in ranges)


def _count(ranges: list[SlotRange]) -> int:
    return sum(last - first + 1 for first, last in ranges)


_REPLIES: Final[dict[bytes, Callable[[ClusterView, list[bytes]], bytes]]] = {
    b"slots": ClusterView.slots,
    b"shards": ClusterView.shards,
    b"nodes": ClusterView.nodes,
    b"replicas": ClusterView.replicas,
    b"slaves": ClusterView.replicas,
    b"info": ClusterView.info,
    b"keyslot": ClusterView.keyslot,
    b"links": ClusterView.links,
    b"myid": ClusterView.myid,
    b"myshardid": ClusterView.myshardid,
    b"help": ClusterView.help,
}
