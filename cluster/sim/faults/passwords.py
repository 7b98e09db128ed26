"""Changes the password with which the clients' open connections have logged in.

The user of the clients has two passwords: a permanent one, and a temporary one that this fault replaces again
and again. New connections use the temporary password while all nodes know it, so no login is refused.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from azimuth.cluster.scenario.workloads.users import PASSWORD, access_of, temporary_password
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.machine.router import RouterProcess
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode

UNCOMMITTED_MAX: Final = 8  # entries; repeated proposals must not fill the log faster than it is replicated
STEP_US: Final = 20_000
OFFERED_US: Final = 100_000  # how long new connections use each temporary password


def change_repeatedly(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Replace the temporary password as often as possible for the fault's duration."""
    _Changes(sim, sim.world.now + fault.duration_us).offer()
    return nothing


class _Changes:
    """The cycle of one password after another: offer it, withdraw it, and replace it."""

    def __init__(self, sim: SimCluster, until_us: int) -> None:
        self._sim = sim
        self._until_us = until_us
        self._version = 1  # of the users that have the current temporary password

    def offer(self) -> None:
        self._sim.logins.password = temporary_password(self._version)
        self._sim.world.after(OFFERED_US, self._withdraw)

    def _withdraw(self) -> None:
        """Let new connections use the permanent password, and wait until all earlier logins are complete. A
        login that still waits for its ticket depends on its password (docs/internals/logins.md)."""
        sim = self._sim
        sim.logins.password = PASSWORD
        if sim.world.now >= self._until_us:
            return
        router = None if sim.router is None else sim.router.process
        tickets_pending = any(node.inner.tickets.are_pending for node in self._nodes()) or (
            isinstance(router, RouterProcess) and router.router.tickets.are_pending
        )
        if tickets_pending or sim.logins.is_temporary_one_unanswered:
            sim.world.after(STEP_US, self._withdraw)
        else:
            self._version += 1
            self._replace()

    def _replace(self) -> None:
        """Propose the next password until every member has it, including those that are down."""
        sim = self._sim
        if sim.world.now >= self._until_us:
            return
        versions = [node.inner.users.access.version for node in self._nodes()]
        if versions == [self._version] * len(sim.machines_in_order):
            sim.trace.marks["password_changed"] += 1
            self.offer()
            return
        primary = sim.primary_of(sim.shards[0])
        if self._version not in versions and primary and primary.process and not primary.process.paused:
            assert isinstance(primary.node, AzimuthNode)
            access = access_of(self._version, changes_permission="permission" in sim.config.forwarder_checks)
            raft = primary.node.raft
            if raft.last_index - raft.commit_index < UNCOMMITTED_MAX:
                primary.process.guarded(partial(primary.node.propose_access, access))
        sim.world.after(STEP_US, self._replace)

    def _nodes(self) -> list[AzimuthNode]:
        return [one.node for one in self._sim.machines_in_order if isinstance(one.node, AzimuthNode)]
