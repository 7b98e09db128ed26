"""`azimuth shard add` and `azimuth shard remove`, while the cluster serves.

A new shard owns no slots, so nothing depends on it until `azimuth slots rebalance` gives it some. Only a
shard without slots can be removed. Each step of adding a shard can be interrupted:

1. The shard is added to cluster.toml, and its nodes start and elect a primary.
2. Each other node is notified (`Introduce`). A node that misses this learns of the shard by gossip.

Removal is the reverse: the shard's nodes stop, the others are notified, the shard is dropped from
cluster.toml, and its data are deleted. Its original slots are saved under their current owners.

A shard id is not reused while a running node or a log knows it. Such a node would mistake the old shard's
terms or slots for the new one's.
"""

import time
from dataclasses import dataclass, replace

from azimuth.cluster.az.topology import PEER_PORT_OFFSET, PORT_MAX, ShardSpec, Topology, plan_nodes
from azimuth.cluster.control.admin_client import AdminClient, Unreachable
from azimuth.cluster.control.local.launcher import Launcher, LaunchError, Progress
from azimuth.cluster.control.local.ports import port_is_free
from azimuth.cluster.control.local.rejoin import await_serving
from azimuth.cluster.control.local.up import counted
from azimuth.cluster.control.monitoring.memorydb_metrics import in_databases
from azimuth.cluster.control.operations.move_slots import find_primary, read_owners
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.runtime.valkey.binary import parse_info
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import Members, members_of
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.types import SLOT_COUNT, NodeId, ShardId

FIRST_VERSION = 1  # below every log entry that can change a shard's members
GONE_VERSION = 1 << 62  # above all such entries, so the shard's last version need not be known


@dataclass(frozen=True, slots=True)
class Added:
    shard: ShardSpec
    seconds: float


def add_shard(launcher: Launcher, on_progress: Progress) -> Added:
    """Add a shard without slots and wait until it serves. Raises ConfigError or LaunchError."""
    begin = time.monotonic()
    _check_can_change(launcher)
    with launcher.locked(on_progress):
        if supervised := launcher.supervised(node.id for node in launcher.topology.shards[0].nodes):
            raise ConfigError(
                f"a supervisor runs {', '.join(supervised)}, and this command can start nodes only here: "
                "restore a snapshot into a larger cluster with `azimuth node plan --shards N --restore`"
            )
        with launcher.admin() as admin:
            read_owners(launcher, admin)  # raises if no node answers
            _check_databases(launcher, admin)
            shard = _begun(launcher, admin) or _plan(launcher, admin)
        if all(known.id != shard.id for known in launcher.topology.shards):
            launcher.add_shard(shard)
        nodes = [node.id for node in shard.nodes]
        launcher.start(nodes)
        await_serving(launcher, nodes, on_progress)
        record = MembersRecord(shard.id, FIRST_VERSION, members_of(shard.nodes).encode())
        with launcher.admin() as admin:
            _notify_nodes(
                launcher, admin, record, [node for node in launcher.node_ids() if node not in nodes]
            )
    return Added(shard, time.monotonic() - begin)


def is_half_added(launcher: Launcher) -> bool:
    """Return whether an attempt to add the cluster's newest shard was interrupted. Calling `add_shard` again
    finishes that attempt."""
    with launcher.admin() as admin:
        return _begun(launcher, admin) is not None


def _check_can_change(launcher: Launcher) -> None:
    """Raise ConfigError if there is no cluster, or if its number of shards is fixed (asynchronous or plain
    mode).

    The caller must check this before taking the cluster's lock, which creates a file in the directory.
    """
    if launcher.config.durability == "async":
        raise ConfigError("the shards of an asynchronous cluster cannot change")
    if launcher.config.plain:
        raise ConfigError(
            "a plain cluster has one shard (`azimuth snapshot restore` takes its data into a larger one)"
        )


def _check_databases(launcher: Launcher, admin: AdminClient) -> None:
    """Raise ConfigError if any node has keys outside database 0.

    Such keys remain from plain mode, in which the cluster acts as a standalone Redis. Cluster clients cannot
    reach them, and a slot migration would leave them behind.
    """
    for node, report in sorted(admin.engine_reports(launcher.node_ids()).items()):
        others = {name: text for name, text in parse_info(report.info).items() if name != "db0"}
        if left := int(in_databases(others, "keys")):
            raise ConfigError(
                f"{node} holds {counted(left, 'key')} in other databases than 0, which no client of a "
                "cluster can reach: make it plain again (`plain = true`), and move or delete them"
            )


def _begun(launcher: Launcher, admin: AdminClient) -> ShardSpec | None:
    """Return the shard that an interrupted `azimuth shard add` did not finish adding, or None.

    That is the newest shard in cluster.toml, if some node has never been notified of it. An interrupted
    removal is not mistaken for this, because nodes remember the ids of removed shards.
    """
    last = launcher.topology.shards[-1]
    others = [node for node in launcher.node_ids() if node not in [member.id for member in last.nodes]]
    known = [answer.counters["shards_numbers_used"] for answer in admin.statuses(others).values()]
    return last if known and min(known) < int(last.id) else None


def _plan(launcher: Launcher, admin: AdminClient) -> ShardSpec:
    """Return the spec of a new shard with an unused id.

    The new shard has as many full nodes and journal-only nodes as the first shard.
    """
    topology = launcher.topology
    for shard in topology.shards:
        if find_primary(admin, launcher, shard.id) is None:
            raise ConfigError(f"shard {shard.id} has no primary to say which ids were used before")
    used = [answer.counters["shards_numbers_used"] for answer in admin.statuses(launcher.node_ids()).values()]
    number = max([*used, *(int(shard.id) for shard in topology.shards)]) + 1
    first = topology.shards[0].nodes
    full = sum(not node.journal_only for node in first)
    return ShardSpec(
        id=ShardId(f"{number:04}"),
        slots=(),
        nodes=plan_nodes(
            shard=ShardId(f"{number:04}"),
            first_az=len(topology.shards),
            members=len(first),
            full_nodes=full,
            azs=topology.azs,
            host=first[0].host,
            port=_free_ports(topology, first[0].host, len(first)),
        ),
    )


def _free_ports(topology: Topology, host: str, count: int) -> int:
    """Find `count` consecutive free client ports whose matching node-to-node ports are free too, and return
    the first."""
    port = max(node.port for node in topology.nodes) + 1
    while port + count - 1 + PEER_PORT_OFFSET <= PORT_MAX:
        wanted = [port + offset + place for offset in (0, PEER_PORT_OFFSET) for place in range(count)]
        if all(port_is_free(host, one) for one in wanted):
            return port
        port += 1
    raise ConfigError(f"no {count} ports in a row are free above {max(node.port for node in topology.nodes)}")


def remove_shard(launcher: Launcher, shard_id: str, on_progress: Progress) -> list[NodeId]:
    """Remove a shard and return the ids of its deleted nodes. Raises ConfigError if it still owns slots."""
    _check_can_change(launcher)
    with launcher.locked(on_progress):
        topology = launcher.topology
        shard = next((shard for shard in topology.shards if shard.id == shard_id), None)
        if shard is None:
            known = ", ".join(shard.id for shard in topology.shards)
            raise ConfigError(f"there is no shard {shard_id!r}; there are {known}")
        if shard is topology.shards[0]:
            raise ConfigError(f"shard {shard.id} keeps the cluster's users and functions: it stays")
        nodes = [node.id for node in shard.nodes]
        with launcher.admin() as admin:
            _owners_without(launcher, admin, shard.id)
            ran = launcher.stop(nodes)
            try:  # check again, now that no shard can start moving slots to it
                owners = _owners_without(launcher, admin, shard.id)
            except AzimuthError:
                launcher.start(ran)
                raise
            gone = MembersRecord(shard.id, GONE_VERSION, Members((), 0).encode())
            _notify_nodes(launcher, admin, gone, [node for node in launcher.node_ids() if node not in nodes])
        left = [
            replace(other, slots=tuple(owners.slots_of(other.id)))
            for other in topology.shards
            if other is not shard
        ]
        launcher.change_shards(left)
        for node in nodes:
            launcher.delete_node(node)
    return nodes


def _owners_without(launcher: Launcher, admin: AdminClient, gone: ShardId) -> ShardMap:
    """Check that the shard `gone` owns no slots, and return the current map of slots to shards.

    Raises ConfigError if it owns slots. Also raises ConfigError if another shard is moving slots or has no
    reachable primary, because that shard may just have given slots to `gone`.
    """
    others = [shard.id for shard in launcher.topology.shards if shard.id != gone]
    for other in others:
        primary = find_primary(admin, launcher, other)
        answer = None if primary is None else admin.slots([primary]).get(primary)
        if answer is None:
            raise ConfigError(f"shard {other} has no primary to say whether it gave slots to shard {gone}")
        if answer.moving:
            raise ConfigError(f"slots of shard {other} are moving to another: wait until they have arrived")
    owners = read_owners(launcher, admin)
    owned = SLOT_COUNT - sum(last - first + 1 for other in others for first, last in owners.slots_of(other))
    if owned:
        raise ConfigError(f"shard {gone} owns {owned:,} slots: `azimuth slots rebalance --without` it first")
    return owners


def _notify_nodes(launcher: Launcher, admin: AdminClient, record: MembersRecord, nodes: list[NodeId]) -> None:
    """Send the news that a shard was added or removed (`record`) to each of `nodes` that answers. Raises
    LaunchError if no node receives it. One node is enough, because gossip spreads the news."""
    notified = 0
    for node in sorted(admin.statuses(nodes)):
        try:
            admin.introduce(node, record)
            notified += 1
        except Unreachable:
            continue
    if not notified:
        raise LaunchError(f"no other node of the cluster in {launcher.directory} answers")
