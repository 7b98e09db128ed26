"""Clients that read from replicas, after `READONLY`.

Replicas lag, so these reads have weaker guarantees than the history checkers require and are not part of the
history. A replica must still return only committed data, and two reads on one connection must never go back
in time, even if the engine was reloaded between them. To check that, the clients read values that only grow:
counters, lists and sets. A node that is cut off must stop answering (invariants/stale_nodes.py).
"""

import random
from collections.abc import Callable
from functools import partial

import hiredis

from azimuth.cluster.scenario.workloads.base import Request, Workload
from azimuth.cluster.scenario.workloads.history import STALE_READ, Op, Violation
from azimuth.cluster.sim.client import Connection, Pending
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.invariants.stale_nodes import check_read
from azimuth.cluster.sim.key_slots import tag_slot
from azimuth.cluster.sim.machine.process import Machine

READONLY = b"*1\r\n$8\r\nREADONLY\r\n"
PAUSE_US = 5_000
SIZES: dict[str, Callable[[object], int]] = {
    "counter": lambda reply: int(reply) if isinstance(reply, bytes) else 0,
    "list": lambda reply: len(reply) if isinstance(reply, list) else 0,
    "set": lambda reply: len(reply) if isinstance(reply, list) else 0,
}


class ReplicaReader:
    """A client that reads sequentially from one node, and reconnects to a random node if the connection
    ends."""

    def __init__(self, sim: SimCluster, number: int) -> None:
        self.sim = sim
        self.number = number
        self._rng = random.Random(f"replica reader {sim.config.seed} {number}")
        self._connection: Connection | None = None
        self._seen: dict[str, int] = {}  # key -> its size, on this connection
        self._reads: list[tuple[Workload, Request]] = []

    def start(self) -> None:
        machines = [machine for machine in self.sim.machines_in_order if not machine.spec.journal_only]
        machine = machines[int(self._rng.random() * len(machines))]
        self._reads = [
            (workload, request)
            for kind, workload in sorted(self.sim.workloads.items())
            if kind in SIZES
            for request in workload.final_reads()
            if self.sim.owner(tag_slot(self.sim, request.shard)) == machine.shard
        ]
        self._seen.clear()
        self._connection = Connection(self, machine)
        self._read()

    def delay(self) -> int:
        return 50 + int(self.sim.config.client_delay_us * self._rng.random() ** 2)

    def _read(self) -> None:
        if not self.sim.accepting or not self._reads or self._connection is None:
            return
        workload, request = self._rng.choice(self._reads)
        op = Op(-1, self.number, workload.kind, request.command, request.key, None, self.sim.world.now)
        pending = Pending(op, request.shard, READONLY + request.data, 1 + request.replies)
        self._connection.send(pending)
        self.sim.world.after(self.sim.config.op_timeout_us, partial(self._give_up, self._connection, pending))

    def _give_up(self, connection: Connection, pending: Pending) -> None:
        if not pending.done and connection is self._connection:  # ignore timeouts of earlier connections
            connection.shut()
            self.on_closed(connection)

    def check_outgoing_reply(self, machine: Machine, pending: Pending, reply: object) -> None:
        """Check that a reply contains only committed values at the instant the node sends it."""
        if isinstance(reply, hiredis.ReplyError):
            return
        check_read(self.sim, machine, pending.op)
        values = self.sim.workload_of(pending.op).values_shown(pending.op, reply)
        assert self.sim.safety is not None, "only Azimuth has readers of replicas"
        violation = self.sim.safety.on_shown(machine.shard, machine.id, values, ())
        if violation is not None:
            self.sim.violate(violation)

    def on_reply(self, pending: Pending, reply: object) -> None:
        pending.done = True
        if isinstance(reply, hiredis.ReplyError):
            is_refusal = str(reply).startswith("MOVED") or "may be outdated" in str(reply)
            self.sim.trace.marks["replica_read_refused"] += is_refusal
        else:
            key, size = pending.op.key, SIZES[pending.op.workload](reply)
            before = self._seen.get(key, 0)
            if size < before:
                assert self._connection is not None
                text = f"{self._connection.machine.id} showed {before} of {key}, and then {size}"
                self.sim.violate(Violation(STALE_READ, key, text))
            self._seen[key] = size
        self.sim.world.after(int(PAUSE_US * self._rng.random()), self._read)

    def on_closed(self, connection: Connection) -> None:
        self._connection = None
        if self.sim.accepting:
            self.sim.world.after(PAUSE_US * 10, self.start)
