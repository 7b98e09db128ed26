"""The request that forms a new shard. It is used up before the shard can accept a write.

Nodes without a log only wait (cluster/raft/bootstrap.py). A command that holds the request takes three steps:

1. It asks every voter to prepare. They store that on their disks, but elect no leader yet.
2. Once all are prepared, it records that the request is used up.
3. It lets them start.

Before step 2 the shard has no data, so the request may be repeated. After it, the prepared disks are the only
permission to continue, so a shard that loses all its disks stays down. A node loses its log only while it is
stopped. So each message names the process that was seen without a log, and has no effect on a later one.
"""

from collections.abc import Callable, Collection
from enum import Enum

from azimuth.cluster.az.topology import ShardSpec, Topology
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.bootstrap import FORMING, Answers, voters_of
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.raft.messages import BootstrapPhase


class Step(Enum):
    """The next step of a command that forms a shard."""

    WAIT = "a voter does not answer, or nobody has requested the first start"
    PREPARE = "ask the voters to prepare"
    START = "use up the request, and let the voters start"
    USE_UP = "use up the request, because the shard has started already"


def next_step(phases: Collection[BootstrapPhase | None], *, is_requested: bool) -> Step:
    """Return the next step for a shard whose voters are in `phases`. None is a voter that does not answer."""
    if not {*phases} <= {None, *FORMING}:
        return Step.USE_UP
    if None in phases:
        return Step.WAIT
    if {*phases} == {BootstrapPhase.PREPARED}:
        return Step.START
    return Step.PREPARE if is_requested or BootstrapPhase.PREPARED in phases else Step.WAIT


def advance_first_start(
    admin: Admin,
    topology: Topology,
    shard: ShardSpec,
    answers: Answers,
    *,
    is_requested: bool,
    use_up: Callable[[], None],
) -> None:
    """Take the next step of the first start of `shard`, if there is one. The caller repeats this with new
    `answers` until the shard has a primary.

    The caller must read `is_requested` after `answers`. `use_up` must record durably that the request is used
    up, or raise an error.
    """
    phases = [_phase(answers.get(node), topology) for node in voters_of(shard)]
    step = next_step(phases, is_requested=is_requested)
    if step is Step.PREPARE and BootstrapPhase.PREPARED not in phases:
        step = _check_with_other_shards(admin, topology, shard)
    if is_requested and step in (Step.START, Step.USE_UP):
        use_up()
    if step in (Step.PREPARE, Step.START):
        for node in voters_of(shard):
            admin.first_start(node, answers[node].incarnation, may_start=step is Step.START)


def _phase(status: NodeStatus | None, topology: Topology) -> BootstrapPhase | None:
    """Return the phase in a voter's `status`. A first start must not complete the acceptance of a loss."""
    if status is None or status.cluster_id != topology.cluster_id:
        return None
    return BootstrapPhase.LOST if status.bootstrap_loss_accepted else status.bootstrap_phase


def _check_with_other_shards(admin: Admin, topology: Topology, shard: ShardSpec) -> Step:
    """Return PREPARE unless the cluster knows that `shard` has served. Another copy of the directory may have
    finished adding the shard, which leaves the request in this copy unused."""
    nodes = [] if shard.slots else [node.id for node in topology.shards[0].nodes]
    primaries = [node for node, status in admin.statuses(nodes).items() if status.confirmed]
    replies = admin.layouts([node.id for node in (*shard.nodes, *topology.shards[0].nodes)])
    if any(record.shard == shard.id for reply in replies.values() for record in reply.records):
        return Step.USE_UP
    return Step.PREPARE if shard.slots or replies.keys() & primaries else Step.WAIT
