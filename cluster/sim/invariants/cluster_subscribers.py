"""A subscriber of a node in cluster mode gets the messages in its shard's log in order, and without a gap.
The node sends none before its commit.

A history cannot show this, because a relayed message may be late, or may never reach that log.
"""

from collections.abc import Sequence

from azimuth.cluster.scenario.workloads.history import LOST_WRITE, Op, Violation
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.machine.process import Machine


def check_messages(sim: SimCluster, machine: Machine, listen: Op, messages: Sequence[bytes]) -> None:
    """Check the `messages` that the subscriber of the operation `listen` has received from `machine`."""
    if sim.safety is None or len(messages) < 2:
        return
    stream, channel = sim.safety.shards[machine.shard].stream, _bulk(listen.key.encode())
    at = stream.find(channel + _bulk(messages[0]))
    for message in messages[1:]:
        at = stream.find(channel, at + 1)
        if at < 0 or not stream.startswith(channel + _bulk(message), at):
            text = (
                f"#{listen.number} missed the message before {message[:20]!r}, although it stayed connected"
            )
            sim.violate(Violation(LOST_WRITE, listen.key, text, (listen.number,)))
            return
    sim.trace.marks["cluster_subscriber_checked"] += 1


def check_committed(sim: SimCluster, machine: Machine, listen: Op, message: bytes) -> None:
    """Check that `machine` may now send `message` to the subscriber of the operation `listen`."""
    if sim.safety is not None and machine.process is not None:
        values = [message.partition(b":")[0].decode()]
        if (
            violation := sim.safety.on_shown(machine.shard, machine.id, values, (listen.number,))
        ) is not None:
            sim.violate(violation)


def _bulk(word: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(word), word)
