"""A node answers a read only if it has the entries and the users that were committed long enough before."""

from bisect import bisect_right

from azimuth.cluster.access.acl import decode as decode_access
from azimuth.cluster.raft.config import DRIFT_PERCENT_MAX
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.scenario.workloads.history import STALE_READ, Op, Violation
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode

ELECTIONS_PER_LIMIT = 5


def check_read(sim: SimCluster, machine: Machine, read: Op) -> None:
    """Check the state of `machine`, which is sending the reply to `read`."""
    assert sim.safety is not None and isinstance(machine.node, AzimuthNode), "the subject is Azimuth"
    node = machine.node.inner
    limit_us = max(
        sim.config.stale_after_us, ELECTIONS_PER_LIMIT * 1000 * node.settings.raft.election_timeout_max_ms
    )
    then_us = read.began_us - limit_us * 100 // (100 - DRIFT_PERCENT_MAX)
    counts = {name: bisect_right(shard.committed_us, then_us) for name, shard in sim.safety.shards.items()}
    if node.replica.stream.index < counts[machine.shard]:
        text = f"{machine.id} answered a read, although it has lacked entry {counts[machine.shard]} too long"
        sim.violate(Violation(STALE_READ, read.key, text))
    if node.users.is_open or node.users.access.version == sim.safety.users_version_max:
        return
    informed = 0
    for shard in node.topology.shards:
        entries = sim.safety.shards[shard.id].log[: counts[shard.id]]
        last = next((entry for entry in reversed(entries) if entry.kind is EntryKind.CONTROL), None)
        informed += last is not None and decode_access(last.payload).version > node.users.access.version
    if 2 * informed >= len(node.topology.shards):
        text = f"{machine.id} answered a read, although most shards have had newer users for too long"
        sim.violate(Violation(STALE_READ, read.key, text))
