"""Faults that hit a forwarder just when a leader has answered the handshake of one of its connections.

The forwarder then has commands that have waited and are about to be sent, which random times rarely hit.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.machine.front_links import links_to
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.machine.router import ROUTER
from azimuth.cluster.types import NodeId

OVERDUE_US: Final = 100_000  # by which a pause outlasts the wait for a primary


def reset_after_handshake(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Reset a forwarder's connections to a leader directly behind the next answer to a handshake."""

    def reset(forwarder: NodeId, leader: NodeId) -> None:
        process = sim.machines[leader].process
        for link in [] if process is None else links_to(process):
            if link.process.id == forwarder:
                link.reset_behind_replies()

    return _at_next_handshake(sim, fault, reset)


def pause_in_handshake(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Pause the next follower whose handshake is answered, for longer than its commands wait for a
    primary."""

    def pause(forwarder: NodeId, leader: NodeId) -> None:
        if forwarder not in (leader, ROUTER):
            resume = sim.faults.pause([sim.machines[forwarder]])
            sim.world.after(sim.config.unavailable_wait_us + OVERDUE_US, resume)

    return _at_next_handshake(sim, fault, pause)


def _at_next_handshake(sim: SimCluster, fault: PlannedFault, act: Callable[[NodeId, NodeId], None]) -> Undo:
    """Call `act` with the forwarder and the leader of the first handshake during `fault`, once the answer is
    on its way."""
    until_us = sim.world.now + fault.duration_us

    def on_answered(forwarder: NodeId, leader: NodeId, address: str) -> None:
        nonlocal until_us
        if sim.world.now < until_us and not sim.faults_are_permanent:
            until_us = 0
            sim.trace.fault(f"{fault.kind} hits {forwarder}")
            sim.world.after(0, partial(act, forwarder, leader))

    if sim.settlement is not None:
        sim.settlement.on_handshake_answered.add(on_answered)
    return nothing
