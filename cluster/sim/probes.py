"""The probe clients of a simulated scenario, which keep idle time out of the gaps and outages.

The workloads may leave a shard without requests for seconds: there may be many shards, or all clients may
wait for dead nodes. So each shard has a writing and a reading probe, which send a command whenever the
workloads do not. A probe always knows the primary, so it measures the shard and not a client's timeout. Only
the times of its acknowledgements are recorded; its operations are not in the history.
"""

import random
from collections.abc import Sequence
from typing import Final

import hiredis

from azimuth.cluster.scenario.workloads.history import Op, is_read, is_write
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.client import Connection, Pending
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import NodeId, ShardId

POLL_US: Final = 20_000
IDLE_US: Final = 100_000  # a probe sends a command after this time without an acknowledgement


class Probe:
    """A client that sends one command to one shard, again and again."""

    number = -2

    def __init__(self, sim: SimCluster, shard: ShardId, command: str, *arguments: str) -> None:
        self.sim = sim
        self.acked_us: list[int] = []
        self.last_ack_us = 0  # of any client
        self._shard = shard
        key = f"{{{sim.tags[shard]}}}probe"
        self.slot = key_slot(key.encode())
        self._op = Op(-1, self.number, "", command, key, None, 0)
        self._data = pack([word.encode() for word in (command, key, *arguments)])
        self._rng = random.Random(f"probe {sim.config.seed} {shard} {command}")
        self._connections: dict[NodeId, Connection] = {}
        self._primaries: Sequence[Machine] = ()

    def poll(self, primaries: Sequence[Machine], idle_us: int) -> None:
        """Send the command to `primaries` if they have changed, or the shard has been idle for `idle_us`."""
        if primaries != self._primaries or self.sim.world.now - self.last_ack_us >= idle_us:
            for machine in primaries:
                self._send(machine)
        self._primaries = primaries

    def _send(self, machine: Machine) -> None:
        connection = self._connections.get(machine.id)
        if connection is not None and (connection.dead or connection.process is not machine.process):
            connection.shut()
        if connection is None or not connection.open:
            connection = self._connections[machine.id] = Connection(self, machine)
        if not connection.expected:
            connection.send(Pending(self._op, self._shard, self._data, 1))

    def delay(self) -> int:
        return 50 + int(self.sim.config.client_delay_us * self._rng.random() ** 2)

    def check_outgoing_reply(self, machine: Machine, pending: Pending, reply: object) -> None:
        """Do nothing, because the workloads check the replies of a shard."""

    def on_reply(self, pending: Pending, reply: object) -> None:
        if not isinstance(reply, hiredis.ReplyError):
            self.last_ack_us = self.sim.world.now
            self.acked_us.append(self.last_ack_us)

    def on_closed(self, connection: Connection) -> None:
        """Do nothing, because the next command opens a new connection."""


class Probes:
    """The probes of all shards."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self.writers = {shard: Probe(sim, shard, "SET", "1") for shard in sim.shards}
        self.readers = {shard: Probe(sim, shard, "GET") for shard in sim.shards}
        self._steps_us: set[int] = set()  # the times at which steps are due

    def start(self) -> None:
        """Poll the shards until the workloads end."""
        sim = self._sim
        if not sim.accepting:
            return
        is_step_due = any(at_us <= sim.world.now + POLL_US for at_us in self._steps_us)
        self._steps_us = {at_us for at_us in self._steps_us if at_us > sim.world.now + POLL_US}
        for shard, writer in self.writers.items():
            primaries = sim.primaries_of(sim.owner(writer.slot))
            for probe in (writer, self.readers[shard]):
                probe.poll(primaries, POLL_US if is_step_due else IDLE_US)
        sim.world.after(POLL_US, self.start)

    def expect_step(self, delay_us: int) -> None:
        """Probe all shards shortly before a step that is due in `delay_us`, so that the gap which the step
        causes does not begin with idle time."""
        if delay_us > POLL_US:
            self._steps_us.add(self._sim.world.now + delay_us - POLL_US // 2)

    def on_acknowledged(self, op: Op, shard: ShardId) -> None:
        """Record that `shard` has acknowledged an operation of a workload, which saves a probe's command."""
        probes = self.writers if is_write(op) else self.readers if is_read(op) else {}
        if shard in probes:
            probes[shard].last_ack_us = self._sim.world.now
