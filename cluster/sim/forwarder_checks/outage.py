"""The check that a pipeline waits only once for a shard without a primary."""

from typing import Final

from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.client import Pending
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.dialogue_runner import Dialogue, Words, error_code
from azimuth.cluster.sim.forwarder_checks.dialogue import DialogueClient
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.machine.router import RouterProcess
from azimuth.cluster.types import ShardId

REPEATED_WAIT: Final = "repeated_wait"
COMMANDS_MAX: Final = 40
SAMPLE_US: Final = 5_000


class OutageCheck(DialogueClient):
    """A client of a router that sends pipelines of reads for all shards.

    After one command has failed for lack of a primary, the next error for the same shard must follow the
    previous reply at once, unless the router has known a primary in between, or the command's slot has
    only then moved to that shard. The router must not be paused.
    """

    kind = "outage"

    def __init__(self, sim: SimCluster, number: int, router: Machine | None) -> None:
        super().__init__(sim, number, router)
        self._keys = [self.new_key() for _ in range(8)]
        self._unanswered: list[Words] = []
        self._timed_out: set[ShardId] = set()  # in this pipeline, and without a primary ever since
        self._last_reply_us = 0
        self._owners: list[ShardId] = []  # by slot, as the router knew them at the last reply

    def converse(self) -> Dialogue:
        commands: list[Words] = []
        for _ in range(self.rng.randint(2, COMMANDS_MAX)):
            commands.append((self.rng.choice(("GET", "EXISTS")), self.rng.choice(self._keys)))
        self._unanswered, self._timed_out = commands[::-1], set()
        yield commands

    def check_outgoing_reply(self, machine: Machine, pending: Pending, reply: object) -> None:
        super().check_outgoing_reply(machine, pending, reply)
        now_us, process, words = self.sim.world.now, machine.process, self._unanswered.pop()
        waited_us, self._last_reply_us = now_us - self._last_reply_us, now_us
        assert isinstance(process, RouterProcess), "this check needs a router"
        owners_before, self._owners = self._owners, process.router.routes.owners
        is_outage = error_code(reply) in ("CLUSTERDOWN", "LOADING") or "no serving primary" in str(reply)
        if not is_outage or not process.router.routes.shards:
            return
        shard = self._owners[slot := key_slot(words[1].encode())]
        if shard not in self._timed_out:
            self._sample(process, shard, self._timed_out, is_first=True)
            return
        self.sim.trace.marks["outage_checked"] += 1
        if owners_before[slot] == shard and waited_us > self.sim.config.primary_wait_us // 2:
            text = f"{' '.join(words)} has waited {waited_us // 1000} ms for shard {shard}"
            self.report(REPEATED_WAIT, f"{text}, after an earlier command of its pipeline had timed out")

    def _sample(
        self, process: RouterProcess, shard: ShardId, timed_out: set[ShardId], *, is_first: bool = False
    ) -> None:
        """Keep `shard` in the set `timed_out` of a pipeline until the router knows its primary."""
        if shard in process.router.routes.primaries:
            timed_out.discard(shard)
        elif timed_out is self._timed_out and self._unanswered and (is_first or shard in timed_out):
            timed_out.add(shard)
            self.sim.world.after(SAMPLE_US, lambda: self._sample(process, shard, timed_out))
