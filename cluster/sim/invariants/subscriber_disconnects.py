"""A forwarder keeps a subscriber connected through failovers, unless it may miss a message.

docs/reference/messages.md lists the causes. The check finds those that a run can have in the simulator's own
records, and leaves the limits that apply to every client of a forwarder to settlement.py.
"""

from azimuth.cluster.front.session.output import PUSHED_BYTES_MAX
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.excuses import Excuse
from azimuth.cluster.sim.invariants.settlement import UNSETTLED
from azimuth.cluster.sim.workloads.history import Op, Violation
from azimuth.cluster.sim.workloads.values import size_of
from azimuth.cluster.types import NodeId


def check_disconnect(sim: SimCluster, forwarder: NodeId, address: str, listen: Op) -> None:
    """Check that `forwarder` may now disconnect the subscriber of the operation `listen`."""
    assert sim.settlement is not None, "the run has a forwarder"
    has_cause = _may_miss_messages(sim, listen) or sim.settlement.may_drop_subscriber(forwarder, address)
    if not Excuse.SUBSCRIBER_DISCONNECTED.use_if(has_cause, sim.trace.marks):
        text = f"{forwarder} disconnected the subscriber {address}, although the log has all its messages"
        sim.violate(Violation(UNSETTLED, forwarder, text, (listen.number,)))


def _may_miss_messages(sim: SimCluster, listen: Op) -> bool:
    """Return whether a primary of the first shard may be unable to resume the subscription of `listen`."""
    assert sim.safety is not None, "the subject is Azimuth"
    known = sim.safety.shards[sim.shards[0]]
    if (
        sim.trace.marks["log_compacted"]
        or sim.trace.marks["began_anew"]
        or known.loads
        or sim.config.old_release_percent
    ):
        return True
    published = (op.argument for op in sim.history if op.workload == listen.workload)
    if sum(map(size_of, published)) > PUSHED_BYTES_MAX or sim.owners.has_emptied_shard:
        return True
    if len(sim.shards) == 1:
        return False
    # A node that starts from a snapshot must assume that the snapshot has a relayed message.
    may_have_relays = sim.trace.marks["snapshot_made"] or any(op.is_relayed for op in sim.history)
    terms = [term for term, elected_us in known.elected_us.items() if elected_us <= listen.began_us]
    return bool(may_have_relays) or known.term_max > max(terms, default=0) + 1
