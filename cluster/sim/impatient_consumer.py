"""A client that disconnects while it is blocked in a pop, just before another client pushes an element.

The primary sees the disconnect first. So it must close the blocked client's lane before it sends the push to
the engine, which would otherwise pop the element for a client that has gone. A history cannot show this
loss, because the pop is in doubt.
"""

import random
from functools import partial

from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.direct_connection import DirectConnection
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode

LOST_ELEMENT = "lost_element"
BLOCK_US = 30_000  # from the pop until the disconnect
ROUND_US = 150_000


class ImpatientConsumer:
    """The two clients, which repeat this with a new key at the primary of a random shard."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self._rng = random.Random(f"impatient consumer {sim.config.seed}")
        self._rounds = 0

    def start(self) -> None:
        sim = self._sim
        if not sim.accepting:
            return
        sim.world.after(ROUND_US, self.start)
        primary = sim.primary_of(self._rng.choice(sim.shards))
        if primary is not None and primary.process is not None and not sim.lulls:
            self._rounds += 1
            key = f"{{{sim.tags[primary.shard]}}}abandoned{self._rounds}".encode()
            primary.process.guarded(partial(self._block, primary.process, key))

    def _block(self, process: SimProcess, key: bytes) -> None:
        node = process.node
        assert isinstance(node, AzimuthNode)
        consumer = DirectConnection(process, lambda replies: None)
        producer = DirectConnection(process, partial(self._check, node, node.raft.term, key))
        # The native path leaves an inline command to Python, so the client may be blocked on either path.
        consumer.send(self._rng.choice((pack([b"BLPOP", key, b"0"]), b"BLPOP %b 0\r\n" % key)))
        process.after(BLOCK_US, partial(self._abandon, process, key, consumer, producer))
        process.after(10 * BLOCK_US, producer.shut)

    def _abandon(
        self, process: SimProcess, key: bytes, consumer: DirectConnection, producer: DirectConnection
    ) -> None:
        engine = None if process.node is None else process.node.engine
        is_blocked = engine is not None and engine.has_blocked_client(key)
        consumer.shut()
        if is_blocked:
            commands = pack([b"RPUSH", key, b"element"]) + pack([b"LPOP", key])
            process.after(self._rng.choice((0, 0, 10, 100)), partial(producer.send, commands))

    def _check(self, node: AzimuthNode, term: int, key: bytes, replies: list[object]) -> None:
        """Check the replies to the push and the pop, unless the node has stopped being the primary."""
        if len(replies) == 2 and replies[0] == 1 and node.serves and node.raft.term == term:
            self._sim.trace.marks["abandoned_pop_checked"] += 1
            if replies[1] is None:
                text = f"{node.raft.node_id} has popped an element for a client that had already disconnected"
                self._sim.violate(Violation(LOST_ELEMENT, key.decode(), text))
