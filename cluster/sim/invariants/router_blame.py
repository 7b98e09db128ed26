"""A router does not blame a healthy cluster, however long the router itself is paused or short of CPU.

The check applies until the first fault that is not the router's own. After an election without a fault, it
lets the router run for a moment, so that the router can learn the result.
"""

from collections import Counter
from typing import Final

from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.machine.router import ROUTER, RouterProcess
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode

WRONG_BLAME: Final = "wrong_blame"
SAMPLE_US: Final = 10_000
LEARNING_SAMPLES: Final = 25  # in a row in which the router runs; more than two rounds of polls
_OWN_FAULTS: Final = ("pause_router", "starve_router")
_EVENTS: Final = ("primary_lost", "node_unusable")
_ERRORS: Final = ("CLUSTERDOWN", "LOADING")


class RouterBlame:
    """The observer of a router's log events and errors that report an outage."""

    def __init__(self, sim: SimCluster, router: Machine) -> None:
        self._sim = sim
        self._router = router
        self._roles: object = None
        self._samples_since_change = 0
        self._blames = Counter[str]()

    def watch(self) -> None:
        """Check the router now and at each later sample, until the cluster has a fault."""
        sim, process = self._sim, self._router.process
        has_faults = any(not text.startswith(_OWN_FAULTS) for _, text in sim.trace.faults)
        if has_faults or not sim.accepting or not isinstance(process, RouterProcess):
            return
        roles, blames = self._sample_roles(), self._count_blames(process)
        if roles != self._roles or not sim.all_serve():
            self._roles, self._samples_since_change = roles, 0
        elif self._samples_since_change < LEARNING_SAMPLES:
            self._samples_since_change = 0 if process.paused else self._samples_since_change + 1
        elif new := blames - self._blames:
            text = f"the router reports {', '.join(sorted(new))} although the cluster is healthy"
            sim.violate(Violation(WRONG_BLAME, ROUTER, text))
        else:
            sim.trace.marks["paused_router_checked"] += process.paused
        self._blames = blames
        sim.world.after(SAMPLE_US, self.watch)

    def _sample_roles(self) -> object:
        nodes = [machine.node for machine in self._sim.machines_in_order]
        return [
            (node.raft.term, node.serves, node.replica.draining_to) if isinstance(node, AzimuthNode) else None
            for node in nodes
        ]

    def _count_blames(self, process: RouterProcess) -> Counter[str]:
        # An address that leads to another node is unusable, and a failed connection may lose a primary.
        events = () if self._sim.config.misrouted_percent else _EVENTS
        logged = Counter({event: self._sim.trace.marks[event] for event in events})
        return logged + Counter({code: process.router.errors[code] for code in _ERRORS})
