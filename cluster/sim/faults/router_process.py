"""The faults of a router's own process. Each ends by itself, because the liveness phase heals only nodes."""

import random
from collections.abc import Sequence
from typing import Final

from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.machine.front_links import links_to
from azimuth.cluster.sim.machine.process import Machine

STOPS_US: Final = (20_000, 80_000, 300_000)  # of a starved router; it detects the last as a pause
RUN_US_MAX: Final = 30_000  # between two stops


def pause(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Pause the router for the fault's duration, like SIGSTOP."""
    sim.world.after(fault.duration_us, sim.faults.pause(machines))
    return nothing


def starve(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Let the router run only in short slices for the fault's duration, as a CPU quota does."""
    rng = random.Random(f"starve {fault.amount}")
    stop_us, until_us = rng.choice(STOPS_US), sim.world.now + fault.duration_us

    def stop() -> None:
        if sim.world.now + stop_us <= until_us:
            sim.world.after(stop_us, sim.faults.pause(machines))
            sim.world.after(stop_us + rng.randint(1_000, RUN_US_MAX), stop)

    stop()
    return nothing


def restart(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Kill the router, and start it again after the fault's duration.

    If `fault.amount` is below 0.5, the power fails, and neither clients nor nodes see their connections end.
    """
    killed, loses_power = machines[0].process, fault.amount < 0.5
    sim.world.after(fault.duration_us, sim.faults.kill(machines, lose_unsynced=loses_power))
    if not loses_power:
        close_links(sim, killed)
    return nothing


def close_links(sim: SimCluster, killed: object) -> None:
    """Let the nodes see the connections of the router's process `killed` end."""
    for node in sim.machines.values():
        for link in [] if node.process is None else links_to(node.process):
            if link.process is killed:
                link.close()
