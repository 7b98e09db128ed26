"""A subscriber of a node in cluster mode gets the messages in its shard's log in order, and without a gap,
unless roles change in that shard or the slot of its channel moves.

A history cannot show this, because a relayed message may be late, or may never reach that log.
"""

from collections.abc import Sequence

from azimuth.cluster.scenario.workloads.history import LOST_WRITE, Op, Violation
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode


def check_messages(sim: SimCluster, machine: Machine, listen: Op, messages: Sequence[bytes]) -> None:
    """Check the `messages` that the subscriber of the operation `listen` has received from `machine`."""
    if sim.safety is None or len(messages) < 2 or _may_miss_messages(sim, machine, listen):
        return
    stream, channel = sim.safety.shards[machine.shard].stream, _bulk(listen.key.encode())
    at = stream.find(channel + _bulk(messages[0]))
    for message in messages[1:]:
        if at < 0 or (at := stream.find(channel, at + 1)) < 0:
            return  # a primary delivers messages before their commit
        if not stream.startswith(channel + _bulk(message), at):
            text = f"#{listen.number} missed the message before {message[:20]!r}, and no role has changed"
            sim.violate(Violation(LOST_WRITE, listen.key, text, (listen.number,)))
            return
    sim.trace.marks["cluster_subscriber_checked"] += 1


def _may_miss_messages(sim: SimCluster, machine: Machine, listen: Op) -> bool:
    assert sim.safety is not None
    node, since_us = machine.node, listen.began_us
    if not isinstance(node, AzimuthNode) or node.raft.term < sim.safety.shards[machine.shard].term_max:
        return True
    if listen.workload == "message" and sim.owners.has_moved(key_slot(listen.key.encode()), since_us):
        return True
    return any(
        actor == machine.id or (sim.machines[actor].shard == machine.shard and "primary" in states)
        for actor, *states in sim.trace.serving_changes(since_us)
    )


def _bulk(word: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(word), word)
