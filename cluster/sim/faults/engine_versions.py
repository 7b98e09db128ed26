"""Upgrades the engines that faults have left too old, so that a healed cluster can serve."""

from collections.abc import Sequence

from azimuth.cluster.az.replicas import Goal
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.model.engine import MODEL_VERSION

UPGRADE_POLL_US = 100_000


def finish_upgrades(sim: SimCluster, machines: Sequence[Machine]) -> None:
    """Make sure that in each shard, at least one of `machines` runs the newest engine version.

    Where none does, all of that shard's `machines` are upgraded. The other shards keep their mixed versions,
    to test that a node with the newer engine can become primary. During a replacement, the rule holds both
    for the voters after it and for those before it.

    Machines whose engines have been stopped as too old are also upgraded if the voters' clocks disagree. The
    shard must then serve with those clocks, which it may not do while the better one has no engine.
    """
    for shard, nodes in sim.serving_nodes.items():
        goal = sim.goals.get(shard, Goal((), ()))
        for absent in ({it.id for it in goal.goes}, {it.id for it in goal.comes}):
            voters = [machine for machine in machines if machine.id in nodes and machine.id not in absent]
            if not any(machine.engine_version == sim.newest_engine for machine in voters):
                sim.faults.change_engine(voters, sim.newest_engine)
            elif _do_clocks_disagree(sim, voters):
                sim.faults.change_engine(_outdated(voters), sim.newest_engine)


def _do_clocks_disagree(sim: SimCluster, machines: Sequence[Machine]) -> bool:
    times_us = [machine.clock.wall_us() for machine in machines]
    return max(times_us) - min(times_us) > 1000 * sim.config.clock_skew_ms_max


def _outdated(machines: Sequence[Machine]) -> list[Machine]:
    return [it for it in machines if getattr(it.node, "outdated", False)]  # only Azimuth has this attribute


def upgrade_outdated(sim: SimCluster) -> None:
    """Periodically upgrade each node whose engine is too old to apply the data that it has received.

    The other nodes keep their older engines, and must still end up with the same data.
    """
    if sim.newest_engine == MODEL_VERSION:
        return
    sim.faults.change_engine(_outdated(sim.machines_in_order), sim.newest_engine)
    sim.world.after(UPGRADE_POLL_US, lambda: upgrade_outdated(sim))
