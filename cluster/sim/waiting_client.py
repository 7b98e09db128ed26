"""A client that sends WAIT and ROLE to a primary, and checks that the replies cover all committed writes.

If WAIT returns n, then n replicas have applied everything that the shard had committed when WAIT was sent.
So at most the other replicas may serve older data. The offset that ROLE returns covers the same writes. The
workloads' clients do the writing.

The committed offset comes from the safety checker, because the node's own view lags during a log handoff.
"""

import random
from functools import partial

from azimuth.cluster.scenario.workloads.history import STALE_READ, Op, Violation
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.sim.client import Connection, Pending
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode

PAUSE_US = 100_000
TIMEOUTS_MS = (1, 30, 300)
ROLE_SHARE = 0.3


def check_wait(sim: SimCluster, primary: Machine, offset: int, count: int) -> Violation | None:
    """Check that `primary` may now answer `count` to a WAIT that must cover the stream up to `offset`."""
    assert isinstance(primary.node, AzimuthNode)
    node = primary.node.inner
    members = (one for one in node.shard.nodes if not (one.journal_only or one.joining))
    replicas = [sim.machines[one.id] for one in members if one.id != primary.id]
    stale = [one.id for one in replicas if _is_stale(one, offset)]
    stale_max = max(0, len(replicas) - count)
    if len(stale) <= stale_max:
        return None
    text = f"WAIT returned {count}, but reads on {', '.join(stale)} miss writes before offset {offset}"
    return Violation(STALE_READ, primary.id, text)


def check_role(primary: Machine, offset: int, reply: object) -> Violation | None:
    """Check that the reply of `primary` to ROLE covers the stream up to `offset`."""
    match reply:
        case [b"master", int(reported), _] if reported < offset:
            text = f"ROLE returned offset {reported}, but {offset} was committed before"
            return Violation(STALE_READ, primary.id, text)
    return None


def _is_stale(machine: Machine, offset: int) -> bool:
    node = machine.node
    if not isinstance(node, AzimuthNode) or node.replica.serving is not Serving.REPLICA:
        return False
    if node.engine is None or node.inner.installing:
        return False
    match node.engine.role():
        case [b"slave", *_, int(applied)]:
            return applied < offset
    return False


class WaitingClient:
    """A client that sends one WAIT or ROLE after another, each on a new connection to a random primary."""

    def __init__(self, sim: SimCluster) -> None:
        self.sim = sim
        self.number = -1
        self._rng = random.Random(f"waiting client {sim.config.seed}")
        self._connection: Connection | None = None
        self._offset = 0  # committed when the command was sent

    def start(self) -> None:
        sim, rng = self.sim, self._rng
        if not sim.accepting:
            return
        shard = rng.choice(sim.shards)
        primary = sim.primary_of(shard)
        if primary is None or not isinstance(primary.node, AzimuthNode):
            sim.world.after(PAUSE_US, self.start)
            return
        assert sim.safety is not None, "the subject is Azimuth"
        known = sim.safety.shards[shard]
        is_deposed = primary.node.raft.term < known.term_max  # it cannot know its successor's commits
        self._offset = primary.node.replica.commit_offset if is_deposed else known.effects_bytes
        words = [b"WAIT", b"%d" % rng.randint(0, sim.config.replicas), b"%d" % rng.choice(TIMEOUTS_MS)]
        if rng.random() < ROLE_SHARE:
            words = [b"ROLE"]
        op = Op(-1, self.number, "", words[0].decode(), "", None, sim.world.now)
        self._connection = Connection(self, primary)
        self._connection.send(Pending(op, shard, pack(words), 1))
        sim.world.after(sim.config.op_timeout_us, partial(self.on_closed, self._connection))

    def delay(self) -> int:
        return 50 + int(self.sim.config.client_delay_us * self._rng.random() ** 2)

    def check_outgoing_reply(self, machine: Machine, pending: Pending, reply: object) -> None:
        """Check the reply at the instant the primary sends it. A node that has become a follower of a plain
        cluster only passes the reply on."""
        if machine.node is None or not machine.node.leads:
            return
        if isinstance(reply, int):
            violation = check_wait(self.sim, machine, self._offset, reply)
        else:
            violation = check_role(machine, self._offset, reply)
        if violation is not None:
            self.sim.violate(violation)

    def on_reply(self, pending: Pending, reply: object) -> None:
        if self._connection is not None:
            self.on_closed(self._connection)

    def on_closed(self, connection: Connection) -> None:
        if connection is self._connection:
            self._connection = None
            connection.shut()
            self.sim.world.after(int(PAUSE_US * self._rng.random()), self.start)
