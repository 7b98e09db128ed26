"""Delay answers, so that they arrive after their receiver has timed out or has asked someone else."""

import random
from collections.abc import Sequence
from functools import partial
from typing import Final

from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.kernel.network import Link
from azimuth.cluster.sim.machine.front_links import links_to
from azimuth.cluster.sim.machine.process import Machine

ELECTION_TIMEOUTS_MAX: Final = 3  # by which a response of Raft is late


def delay_responses(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Delay the votes and acknowledgements that `machines` receive, on each link by another time.

    All other messages are on time. The fault ends by itself, also in the liveness phase, because Raft cannot
    replace a leader that keeps getting answers, however late they are.
    """
    rng = random.Random(f"late responses {fault.amount}")
    late_us_max = ELECTION_TIMEOUTS_MAX * sim.config.raft.election_timeout_max_ms * 1000
    receivers = {machine.id for machine in machines}

    def restore(link: Link) -> None:
        link.late_us = 0

    for (_, to), link in sorted(sim.network.links.items()):
        if to in receivers:
            link.late_us = int(late_us_max * fault.amount * rng.random())
            sim.world.after(fault.duration_us, partial(restore, link))
    return nothing


def delay_replies(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Hold back the replies of `machines` to their forwarders for the fault's duration. Raft is unaffected.

    `fault.amount` is the share of the open connections that are spared.
    """
    rng = random.Random(f"late replies {fault.amount}")
    for machine in machines:
        for link in [] if machine.process is None else links_to(machine.process):
            if rng.random() >= fault.amount:
                link.delay_replies(fault.duration_us)
                sim.trace.marks["replies_delayed"] += 1
    return nothing
