"""A cluster's topology: its shards, their slots, their nodes, and each node's AZ.

All types are immutable and validated on creation, so in a `Topology` ids are unique and every slot has one
owner. A *valid* layout can still be unsafe if one AZ holds a majority of a shard. `check_placement` reports
that, and the command line refuses it.

Placement: shard i starts in AZ i mod n, and its other members follow round-robin. So the preferred leaders,
which are the first members, are spread over the AZs, and no AZ holds more than ⌈voters / n⌉ members of a
shard. With three or more AZs, a majority always survives the loss of one. With two AZs, one holds at least
half.

A cluster with regions is placed and checked by region as well (regions.py).

Every member votes. Journal-only members make the log durable in a third AZ without running an engine.

Not modelled: hosts as failure domains, weights, and more than one preferred node per shard.
"""

import hashlib
import ipaddress
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from azimuth.cluster.az.regions import NO_REGIONS, Regions, check_regions, plan_zones, region_risks
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.types import SLOT_COUNT, Az, NodeId, ShardId, Slot

HOLDS_SHARED_STATE = False

SHARDS_MAX: Final = 500
REPLICAS_MAX: Final = 5
PEER_PORT_OFFSET: Final = 10_000  # as Redis Cluster's bus port
PORT_MAX: Final = 65_535
NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
SHARD_ID_PATTERN: Final = re.compile(r"[0-9]{4}")
NODE_ID_PATTERN: Final = re.compile(r"[0-9]{4}-[0-9]{3}")
HOST_PATTERN: Final = re.compile(r"[A-Za-z0-9:._-]{1,253}")
# A node's optional keys for NAT, port mapping and tunnels, with their types.
ADDRESS_KEYS: Final[Mapping[str, type[Any]]] = {
    "announce_host": str, "announce_port": int, "bind_host": str, "bind_port": int, "bind_peer_port": int,
}  # fmt: skip


class SlotRange(NamedTuple):
    """The slots first … last, both included."""

    first: Slot
    last: Slot

    def __str__(self) -> str:
        return str(self.first) if self.first == self.last else f"{self.first}-{self.last}"


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """The configuration of a node: its shard, its availability zone and its addresses.

    Other nodes and `azimuth` commands connect to `host`. The `announce_` and `bind_` fields are for NAT, port
    mapping and tunnels. They are not stored in the Raft log, and each is unset if it is "" or 0.
    """

    id: NodeId
    shard: ShardId
    az: Az
    host: str  # name or address
    port: int  # for clients; a journal-only node does not listen on it
    peer_port: int  # for other nodes and the admin service
    journal_only: bool = False  # votes and keeps the log, has no engine and no clients
    joining: bool = False  # a Raft learner that does not vote or serve clients yet
    announce_host: str = ""
    announce_port: int = 0
    bind_host: str = ""
    bind_port: int = 0
    bind_peer_port: int = 0

    @property
    def client_address(self) -> tuple[str, int]:
        """The host and port that are announced to clients, for example in redirects."""
        return self.announce_host or self.host, self.announce_port or self.port

    @property
    def client_listener(self) -> tuple[str, int]:
        """The local address and port on which the node accepts clients."""
        return self.bind_host or self.host, self.bind_port or self.port

    @property
    def peer_listener(self) -> tuple[str, int]:
        """The local address and port on which the node accepts other nodes and commands."""
        return self.bind_host or self.host, self.bind_peer_port or self.peer_port


@dataclass(frozen=True, slots=True)
class ShardSpec:
    """The configuration of one shard. `nodes` is sorted by id, and the first node is the preferred leader."""

    id: ShardId
    slots: tuple[SlotRange, ...]
    nodes: tuple[NodeSpec, ...]


@dataclass(frozen=True, slots=True)
class Topology:
    """The layout of a whole cluster. Raises ConfigError, naming the shard or node, if it is inconsistent."""

    cluster_id: str
    name: str
    azs: tuple[Az, ...]
    shards: tuple[ShardSpec, ...]  # in the order of their ids
    regions: Regions = NO_REGIONS
    _nodes: dict[NodeId, NodeSpec] = field(init=False, repr=False, compare=False)
    _shards: dict[ShardId, ShardSpec] = field(init=False, repr=False, compare=False)
    _owners: list[ShardSpec] = field(init=False, repr=False, compare=False)  # by slot

    def __post_init__(self) -> None:
        _check_names(self)
        _check_shards(self)
        nodes = [node for shard in self.shards for node in shard.nodes]
        _check_nodes(nodes, self.azs)
        object.__setattr__(self, "_nodes", {node.id: node for node in nodes})
        object.__setattr__(self, "_shards", {shard.id: shard for shard in self.shards})
        object.__setattr__(self, "_owners", _owners(self.shards))

    @property
    def nodes(self) -> tuple[NodeSpec, ...]:
        """All nodes, in the order of their ids."""
        return tuple(self._nodes.values())

    @property
    def client_addresses(self) -> list[tuple[str, int]]:
        """The addresses of the nodes that serve clients. A joining node may never do so."""
        return [node.client_address for node in self.nodes if not (node.journal_only or node.joining)]

    def node(self, node_id: NodeId) -> NodeSpec:
        """Return the node with this id. Raises KeyError if there is none."""
        return self._nodes[node_id]

    def find(self, node_id: NodeId | None) -> NodeSpec | None:
        """Return the node with this id, or None if there is none."""
        return None if node_id is None else self._nodes.get(node_id)

    def shard(self, shard_id: ShardId) -> ShardSpec:
        """Return the shard with this id. Raises KeyError if there is none."""
        return self._shards[shard_id]

    def with_nodes(self, shard_id: ShardId, nodes: Sequence[NodeSpec]) -> Topology:
        """Return a copy in which the shard has `nodes` as its members. Raises KeyError for an unknown shard,
        and ConfigError if the result is invalid."""
        changed = replace(self.shard(shard_id), nodes=tuple(sorted(nodes, key=lambda node: node.id)))
        shards = tuple(changed if shard.id == shard_id else shard for shard in self.shards)
        return replace(self, shards=shards)

    def nodes_in(self, az: Az) -> tuple[NodeSpec, ...]:
        """Return the nodes of one AZ, ordered by id."""
        return tuple(node for node in self._nodes.values() if node.az == az)

    def nodes_in_region(self, name: str) -> tuple[NodeSpec, ...]:
        """Return the nodes of one region, ordered by id. Raises ConfigError if there is no such region."""
        azs = self.regions.named(name).azs
        return tuple(node for node in self._nodes.values() if node.az in azs)

    def shard_of_slot(self, slot: Slot) -> ShardSpec:
        """Return the shard that owns `slot` in the configuration, ignoring later slot moves. Raises
        IndexError outside 0 … 16383."""
        return self._owners[slot]


# -- checks ------------------------------------------------------------------------------------------------


def _check_names(topology: Topology) -> None:
    if not NAME_PATTERN.fullmatch(topology.name):
        raise ConfigError(f"name: {topology.name!r} must be letters, digits, '.', '_' and '-'")
    if not NAME_PATTERN.fullmatch(topology.cluster_id):
        raise ConfigError(f"cluster_id: {topology.cluster_id!r} must be letters, digits, '.', '_' and '-'")
    check_azs(topology.azs)
    for name in topology.regions.names:
        if not NAME_PATTERN.fullmatch(name):
            raise ConfigError(f"regions: {name!r} must be letters, digits, '.', '_' and '-'")
    check_regions(topology.regions, topology.azs)


def check_azs(azs: Sequence[Az]) -> None:
    """Raise ConfigError unless there is at least one AZ and all names are valid and distinct."""
    if not azs:
        raise ConfigError("azs: at least one availability zone is needed")
    for az in azs:
        if not NAME_PATTERN.fullmatch(az):
            raise ConfigError(f"azs: {az!r} must be letters, digits, '.', '_' and '-'")
    for az, count in sorted(Counter(azs).items()):
        if count > 1:
            raise ConfigError(f"azs: {az} is named twice")


def _check_shards(topology: Topology) -> None:
    shards = topology.shards
    if not 1 <= len(shards) <= SHARDS_MAX:
        raise ConfigError(f"shards: there must be 1 to {SHARDS_MAX}, not {len(shards)}")
    previous = ""
    for shard in shards:
        if not SHARD_ID_PATTERN.fullmatch(shard.id):
            raise ConfigError(f"shard {shard.id!r}: id must be four digits")
        if shard.id <= previous:
            reason = "is used twice" if shard.id == previous else "is out of order"
            raise ConfigError(f"shard {shard.id}: id {reason}")
        previous = shard.id
        if not any(not (node.journal_only or node.joining) for node in shard.nodes):
            raise ConfigError(f"shard {shard.id}: at least one node must not be journal_only")


def _check_nodes(nodes: Sequence[NodeSpec], azs: Sequence[Az]) -> None:
    ports: dict[tuple[str, int], NodeSpec] = {}
    previous = ""
    for node in nodes:
        where = f"node {node.id}"
        if not NODE_ID_PATTERN.fullmatch(node.id) or not node.id.startswith(node.shard + "-"):
            raise ConfigError(f"node {node.id!r}: id must be its shard's and three digits, {node.shard}-001")
        if node.id <= previous:
            reason = "is used twice" if node.id == previous else "is out of order"
            raise ConfigError(f"{where}: id {reason}")
        previous = node.id
        if node.az not in azs:
            raise ConfigError(f"{where}: az {node.az!r} is not one of {', '.join(azs)}")
        if not HOST_PATTERN.fullmatch(node.host):
            raise ConfigError(f"{where}: host {node.host!r} is not a host name or address")
        for key, port in (("port", node.port), ("peer_port", node.peer_port)):
            if not 1 <= port <= PORT_MAX:
                raise ConfigError(f"{where}: {key} {port} is not between 1 and {PORT_MAX}")
            other = ports.setdefault((node.host, port), node)
            if other is not node or (key == "peer_port" and node.port == port):
                raise ConfigError(f"{where}: {key} {port} on {node.host} is already used by node {other.id}")
        _check_bind_and_announce(node)


def _check_bind_and_announce(node: NodeSpec) -> None:
    for key, host in (("announce_host", node.announce_host), ("bind_host", node.bind_host)):
        if host and not HOST_PATTERN.fullmatch(host):
            raise ConfigError(f"node {node.id}: {key} {host!r} is not a host name or address")
    for key in ("announce_port", "bind_port", "bind_peer_port"):
        if not 0 <= getattr(node, key) <= PORT_MAX:
            raise ConfigError(f"node {node.id}: {key} {getattr(node, key)} is not between 1 and {PORT_MAX}")
    if node.client_listener == node.peer_listener:
        raise ConfigError(f"node {node.id}: clients and peers cannot share port {node.peer_listener[1]}")


def _owners(shards: Sequence[ShardSpec]) -> list[ShardSpec]:
    """Return the owning shard of each slot. Raises ConfigError unless every slot has exactly one owner."""
    ranges = sorted((slots, place) for place, shard in enumerate(shards) for slots in shard.slots)
    owners: list[ShardSpec] = []
    for (first, last), place in ranges:
        shard = shards[place]
        if not 0 <= first <= last < SLOT_COUNT:
            raise ConfigError(f"shard {shard.id}: slots {first}-{last} are not within 0-{SLOT_COUNT - 1}")
        if first < len(owners):
            raise ConfigError(f"shard {shard.id}: slot {first} already belongs to shard {owners[first].id}")
        if first > len(owners):
            break
        owners += [shard] * (last - first + 1)
    if len(owners) < SLOT_COUNT:
        raise ConfigError(f"shards: slot {len(owners)} belongs to no shard")
    return owners


def check_placement(topology: Topology) -> list[str]:
    """Return a message for each shard that would lose its majority if a single AZ failed, or that would
    stop serving if a single region failed."""
    return [
        f"shard {shard.id}: {risk}"
        for shard in topology.shards
        if (risk := placement_risk(topology.regions, [node for node in shard.nodes if not node.joining]))
    ]


def placement_risk(regions: Regions, voters: Sequence[NodeSpec]) -> str:
    """Return why a shard with these `voters` would not survive the loss of some AZ or region, or ""."""
    if risks := region_risks(regions, voters, len(voters)):
        return str(risks[0])
    for az, count in sorted(Counter(node.az for node in voters).items()):
        if (left := len(voters) - count) <= len(voters) // 2:
            return f"without {az} only {left} of its {len(voters)} voters are left, no majority"
    return ""


def links_between_regions(regions: Regions, nodes: Sequence[NodeSpec]) -> list[tuple[NodeId, NodeId]]:
    """Return each ordered pair of `nodes` whose members are in different regions."""
    return [(a.id, b.id) for a in nodes for b in nodes if regions.of(a.az) != regions.of(b.az)]


# -- a new cluster -----------------------------------------------------------------------------------------


def even_slot_ranges(shards: int) -> list[SlotRange]:
    """Split all slots into `shards` contiguous ranges whose sizes differ by at most one. Requires 1 ≤ shards
    ≤ 16384."""
    assert 1 <= shards <= SLOT_COUNT, "every shard needs a slot"
    bounds = [index * SLOT_COUNT // shards for index in range(shards + 1)]
    return [SlotRange(Slot(bounds[i]), Slot(bounds[i + 1] - 1)) for i in range(shards)]


def voters_needed(full_nodes: int) -> int:
    """Return the number of Raft voters for a shard in which `full_nodes` members run an engine. The result is
    odd and at least 3, so that any one of three AZs can fail."""
    return max(3, full_nodes | 1)


def plan_topology(
    *,
    name: str,
    cluster_id: str,
    shards: int,
    replicas: int,
    azs: Sequence[Az],
    host: str,
    base_port: int,
    regions: Regions = NO_REGIONS,
) -> Topology:
    """Plan a new cluster. Each shard gets `replicas` + 1 nodes with an engine, plus journal-only nodes up to
    an odd number of voters.

    Ports count up from `base_port` in the order of the node ids, and peer ports are 10,000 higher. Raises
    ConfigError if the arguments are out of range. Use `check_placement` to find out whether the layout
    survives the loss of an AZ or a region.
    """
    if not 1 <= shards <= SHARDS_MAX:
        raise ConfigError(f"shards: {shards} is not between 1 and {SHARDS_MAX}")
    if not 0 <= replicas <= REPLICAS_MAX:
        raise ConfigError(f"replicas: {replicas} is not between 0 and {REPLICAS_MAX}")
    check_azs(azs)
    check_regions(regions, azs)
    members = voters_needed(replicas + 1)
    highest = base_port + PEER_PORT_OFFSET + shards * members - 1
    if base_port < 1 or highest > PORT_MAX:
        raise ConfigError(
            f"port: {shards * members} nodes from port {base_port} on would need ports up to {highest}, "
            f"which is above {PORT_MAX}"
            if base_port >= 1
            else f"port: {base_port} is not between 1 and {PORT_MAX}"
        )
    planned = []
    for index, slots in enumerate(even_slot_ranges(shards)):
        shard = ShardId(f"{index + 1:04}")
        nodes = plan_nodes(
            shard=shard,
            first_az=index,
            members=members,
            full_nodes=replicas + 1,
            azs=azs,
            host=host,
            port=base_port + index * members,
            regions=regions,
        )
        planned.append(ShardSpec(shard, (slots,), nodes))
    return Topology(cluster_id=cluster_id, name=name, azs=tuple(azs), shards=tuple(planned), regions=regions)


def plan_nodes(
    *,
    shard: ShardId,
    first_az: int,
    members: int,
    full_nodes: int,
    azs: Sequence[Az],
    host: str,
    port: int,
    regions: Regions = NO_REGIONS,
) -> tuple[NodeSpec, ...]:
    """Plan the nodes of one shard, placing them round-robin over the zones `azs`.

    Placement starts at `azs[first_az]`. `members` is the number of nodes, and `full_nodes` is how many of
    them run an engine. The rest are journal-only. With `regions`, the nodes are spread over the regions
    first, and `first_az` is the shard's position in the cluster.
    """
    if regions:
        zones = plan_zones(regions, first_az, members, full_nodes)
    else:
        zones = [azs[(first_az + member) % len(azs)] for member in range(members)]
    return tuple(
        NodeSpec(
            id=NodeId(f"{shard}-{member + 1:03}"),
            shard=shard,
            az=zones[member],
            host=host,
            port=port + member,
            peer_port=port + member + PEER_PORT_OFFSET,
            journal_only=member >= full_nodes,
        )
        for member in range(members)
    )


# -- ids shown to Redis clients ----------------------------------------------------------------------------


def redis_node_id(cluster_id: str, node_id: NodeId) -> str:
    """Return the node's 40-digit hex id for CLUSTER NODES. It depends only on the cluster id and the node
    id."""
    return hashlib.sha1(f"{cluster_id}/node/{node_id}".encode(), usedforsecurity=False).hexdigest()


def redis_shard_id(cluster_id: str, shard_id: ShardId) -> str:
    """Return the shard's 40-digit hex id for CLUSTER MYSHARDID."""
    return hashlib.sha1(f"{cluster_id}/shard/{shard_id}".encode(), usedforsecurity=False).hexdigest()


def is_same_host(one: NodeSpec, other: NodeSpec) -> bool:
    return one.host == other.host or (_is_loopback(one.host) and _is_loopback(other.host))


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
