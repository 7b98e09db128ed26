"""The check that a router cannot read a moved slot at a replica of its former shard.

Such a replica may have missed the move. So when a shard commits the record that gives slots away, the router
must have no read lease for that shard. The permissions have a client of their own
(forwarder_checks/permission.py).
"""

from typing import Any, Final

from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.machine.router import RouterProcess
from azimuth.cluster.types import ShardId

LEASE_OUTLASTS_MOVE: Final = "lease_outlasts_move"


def check_no_read_lease(sim: SimCluster, shard: ShardId) -> None:
    """Report a violation if the router could now read at a replica of `shard` without asking its primary."""
    process = None if sim.router is None else sim.router.process
    if not isinstance(process, RouterProcess) or (native_path := process.router.native_path) is None:
        return
    core: Any = native_path.core
    zone = core._front.zone
    leased_us = zone.shards[native_path.upstreams.index_of(shard)].leased
    if leased_us:
        sim.trace.marks["read_lease_checked"] += 1
        if (age_us := process.now_us() - leased_us) < zone.lease_us:
            text = f"{shard} gives slots away while the router has a read lease from {age_us // 1000} ms ago"
            sim.violate(Violation(LEASE_OUTLASTS_MOVE, shard, text))
