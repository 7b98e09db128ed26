"""The check that a router's read sees a write which has not passed through that router."""

from typing import Final

from azimuth.cluster.scenario.workloads.history import STALE_READ
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.client import Connection
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.dialogue_runner import Dialogue, DialogueRunner, error_code
from azimuth.cluster.sim.forwarder_checks.dialogue import DialogueClient
from azimuth.cluster.sim.machine.process import Machine

POLL_US: Final = 500
_WRITER_NUMBERS: Final = 200  # above those of all checks, and of their other clients


class _Writer(DialogueRunner):
    """A client that increments a counter at its primary."""

    kind = "direct_writer"

    def __init__(self, sim: SimCluster, number: int, key: str) -> None:
        super().__init__(sim, number, None)
        self.acknowledged: list[tuple[int, int]] = []  # the time and the value
        self._key = key

    def choose_node(self) -> Machine:
        sim, shard = self.sim, self.sim.owner(key_slot(self._key.encode()))
        return sim.primary_of(shard) or sim.machines[self.rng.choice(sim.serving_nodes[shard])]

    def connect(self, machine: Machine) -> Connection:
        return Connection(self, machine)

    def check_error(self, reply: object, *also_expected: str) -> None:
        super().check_error(reply, "MOVED", *also_expected)

    def converse(self) -> Dialogue:
        (reply,) = yield [("INCR", self._key)]
        if isinstance(reply, int):
            self.acknowledged.append((self.sim.world.now, reply))


class OtherWriterCheck(DialogueClient):
    """A client that reads a counter as soon as it must see another client's increment: at its
    acknowledgement, or in `zone-session` when the bound has passed."""

    kind = "other_writer"

    def __init__(self, sim: SimCluster, number: int, router: Machine | None) -> None:
        super().__init__(sim, number, router)
        self._key = self.new_key()
        self._writer = _Writer(sim, _WRITER_NUMBERS + number, self._key)
        self._writer.start()

    def converse(self) -> Dialogue:
        acknowledged = self._writer.acknowledged
        while not (self.is_over or self.has_seen_error):
            since_us, least = self.sim.world.now - self.sim.config.staleness_us, 0
            while acknowledged and acknowledged[0][0] <= since_us:
                _, least = acknowledged.pop(0)
            if not least:
                yield POLL_US
                continue
            (reply,) = yield [("GET", self._key)]
            if not error_code(reply):
                self.sim.trace.marks["other_writer_checked"] += 1
                if int(reply or 0) < least:
                    self.report(STALE_READ, f"GET {self._key} has returned {reply!r} after INCR {least}")
