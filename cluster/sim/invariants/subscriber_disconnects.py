"""A forwarder keeps a subscriber connected through failovers, unless it may miss a message.

docs/reference/messages.md lists the causes. The check finds those that a run can have in the simulator's own
records, and leaves the limits that apply to every client of a forwarder to settlement.py.
"""

from bisect import bisect_right
from collections.abc import Sequence

from azimuth.cluster.front.session.output import PUSHED_BYTES_MAX
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.excuses import Excuse
from azimuth.cluster.sim.invariants.settlement import UNSETTLED
from azimuth.cluster.sim.workloads.history import Op, Violation
from azimuth.cluster.types import NodeId


def check_disconnect(
    sim: SimCluster, forwarder: NodeId, address: str, listen: Op, messages: Sequence[bytes]
) -> None:
    """Check that `forwarder` may now disconnect the subscriber of the operation `listen`, which has received
    `messages`."""
    assert sim.settlement is not None, "the run has a forwarder"
    has_cause = _may_miss_messages(sim, messages) or sim.settlement.may_drop_subscriber(forwarder, address)
    if not Excuse.SUBSCRIBER_DISCONNECTED.use_if(has_cause, sim.trace.marks):
        text = f"{forwarder} disconnected the subscriber {address}, although the log has all its messages"
        sim.violate(Violation(UNSETTLED, forwarder, text, (listen.number,)))


def _may_miss_messages(sim: SimCluster, messages: Sequence[bytes]) -> bool:
    """Return whether a primary of the first shard may be unable to resume a subscription that has received
    `messages`. Its position is at or after the last of them."""
    assert sim.safety is not None, "the subject is Azimuth"
    known, *others = shards = [sim.safety.shards[shard] for shard in sim.shards]
    is_replaced = sim.trace.marks["began_anew"] or any(shard.loads for shard in shards)
    if is_replaced or sim.owners.has_emptied_shard or sim.config.old_release_percent:
        return True
    offset = max(0, known.stream.find(b"\r\n%b\r\n" % messages[-1])) if messages else 0
    index = bisect_right(known.offsets, offset) if messages else 1  # of the entry with that message
    if sim.safety.compacted_index(sim.shards[0]) >= index or known.effects_bytes - offset > PUSHED_BYTES_MAX:
        return True
    if not others:
        return False
    # A new primary that has started from a snapshot must assume that the snapshot has a relayed message.
    has_new_primary = any(len(shard.leaders) > 1 for shard in others)
    if (has_new_primary and sim.trace.marks["snapshot_made"]) or any(op.is_relayed for op in sim.history):
        return True
    return len(set(known.committed[index - 1 :])) > 2  # the subscriber may have skipped a term
