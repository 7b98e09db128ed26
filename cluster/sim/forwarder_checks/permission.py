"""The check that a read obeys its user's current permissions, while faults/passwords.py changes them."""

from typing import Final

from azimuth.cluster.scenario.workloads.users import PASSWORD, READER, REVOKED_COMMAND, is_revoked_in
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.dialogue_runner import Dialogue, error_code
from azimuth.cluster.sim.forwarder_checks.dialogue import DialogueClient
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode

WRONG_PERMISSION: Final = "wrong_permission"
PAUSE_US_MAX: Final = 40_000


class PermissionCheck(DialogueClient):
    """A client that repeats a read whose permission every second version of the users revokes.

    A read is checked if only one version can apply to it: that version was in force when the read was sent,
    and no node has a later one at the reply. A version is in force when all primaries have it. With
    `zone-session`, each shard must also have a node that no longer waits for read leases, which is when
    `azimuth user` reports success. If the bound of that mode passes first, that suffices.
    """

    kind = "permission"

    def __init__(self, sim: SimCluster, number: int, router: Machine | None) -> None:
        super().__init__(sim, number, router)
        self._keys = [self.new_key() for _ in range(3)]
        self._applied_us: dict[int, int] = {}  # when all primaries were first seen to have each version
        self._in_force = 0
        self._newest = 0  # the highest version that any node was seen to have

    def check_error(self, reply: object, *also_expected: str) -> None:
        super().check_error(reply, "NOPERM", "WRONGPASS", *also_expected)

    def converse(self) -> Dialogue:
        (reply,) = yield [("AUTH", READER, PASSWORD)]
        while error_code(reply) in ("", "NOPERM") and not self.is_over:
            self._sample_versions()
            version = self._in_force
            (reply,) = yield [(REVOKED_COMMAND, self.rng.choice(self._keys))]
            self._sample_versions()
            if version == self._newest and error_code(reply) in ("", "NOPERM"):
                self.sim.trace.marks["permission_checked"] += 1
                if bool(error_code(reply)) != is_revoked_in(version):
                    text = f"{REVOKED_COMMAND} was answered {reply!r} with version {version} of the users"
                    self.report(WRONG_PERMISSION, text)
            yield self.rng.randrange(PAUSE_US_MAX)

    def _sample_versions(self) -> None:
        sim = self.sim
        self._newest = max(self._newest, *map(_version_at, sim.machines_in_order))
        applied = min(_version_at(sim.primary_of(shard)) for shard in sim.shards)
        self._applied_us.setdefault(applied, sim.world.now)
        since_us = sim.world.now - sim.config.staleness_us
        in_force = [one for one, at_us in self._applied_us.items() if at_us <= since_us]
        without_leases = {one.shard for one in sim.machines_in_order if _knows_leases_expired(one, applied)}
        if without_leases >= set(sim.shards):
            in_force.append(applied)
        self._in_force = max([self._in_force, *in_force])


def _knows_leases_expired(machine: Machine, version: int) -> bool:
    """Return whether a node reports that no read lease precedes `version` of the users."""
    node = machine.node
    is_waiting = not isinstance(node, AzimuthNode) or node.inner.router_leases.is_waiting
    return not is_waiting and _version_at(machine) >= version


def _version_at(machine: Machine | None) -> int:
    """Return the version of the users that a running node has, and otherwise 0."""
    node = None if machine is None else machine.node
    return node.inner.users.access.version if isinstance(node, AzimuthNode) else 0
