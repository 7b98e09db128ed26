"""`azimuth init`: forms the shards of a new cluster whose nodes a supervisor has started."""

from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.bootstrap import FirstStart, why_not_formed
from azimuth.cluster.operations.cluster_status import describe_states, primaries_by_shard
from azimuth.cluster.operations.platform import Platform, ShardLost
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.raft.messages import BootstrapPhase
from azimuth.cluster.types import ShardId


def init_cluster(platform: Platform, timeout_s: float, on_progress: Progress) -> list[ShardId]:
    """Form each shard that has not formed yet, and return those shards once all shards serve.

    Raises ShardLost if a shard without a log is known to have formed before, and AzimuthError at the timeout.
    """
    advice = "check that all nodes run and can reach each other, then run the command again"
    waiter = platform.clock.waiter(timeout_s, advice=advice, on_progress=on_progress)
    formed: set[ShardId] = set()
    with platform.locked(on_progress), platform.admin() as admin:
        while True:
            answers = ask(platform.topology, admin, platform.node_ids())
            platform.form_new_shards(admin, answers, also_unrecorded=True)
            primaries = primaries_by_shard(answers.values())
            if not (waiting := [it for it in platform.topology.shards if it.id not in primaries]):
                return sorted(formed)
            formed.update(
                it.shard for it in answers.values() if it.bootstrap_phase is BootstrapPhase.PREPARED
            )
            for shard in waiting:
                is_used = platform.first_start(shard.id) is FirstStart.USED
                problem = why_not_formed(shard, answers, FirstStart.USED if is_used else FirstStart.REQUESTED)
                if problem is not None and problem.is_loss:
                    raise ShardLost(problem.text)
            nodes = [node.id for shard in waiting for node in shard.nodes]
            silent = ", ".join(node for node in nodes if node not in answers)
            shards = ", ".join(shard.id for shard in waiting)
            waiter.sleep_or_raise(silent or f"a primary of shard {shards}", describe_states(nodes, answers))
