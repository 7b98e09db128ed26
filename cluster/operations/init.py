"""`azimuth init`: forms the shards of a new cluster whose nodes a supervisor has started.

The command records each formed shard in its directory, and never forms it again. A read-only directory, as
in a container, keeps no record. There the request is a confirmation code, which names the waiting processes.
A node loses its log only while it is stopped, so a code that was once used never forms a shard again.
"""

import hashlib

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.bootstrap import Answers, FirstStart, voters_of, why_not_formed
from azimuth.cluster.operations.cluster_status import describe_states, primaries_by_shard
from azimuth.cluster.operations.platform import Platform, ShardLost
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.raft.messages import BootstrapPhase
from azimuth.cluster.types import ShardId

_UNPREPARED = frozenset({BootstrapPhase.WAITING, BootstrapPhase.EMPTY})


def init_cluster(
    platform: Platform, timeout_s: float, on_progress: Progress, code: str = ""
) -> list[ShardId]:
    """Form each shard that has not formed yet, and return those shards once all shards serve.

    Raises ShardLost if a shard without a log is known to have formed before, ConfigError if the
    directory is read-only and `code` is not the current confirmation code, and AzimuthError at the timeout.
    """
    advice = "check that all nodes run and can reach each other, then run the command again"
    waiter = platform.clock.waiter(timeout_s, advice=advice, on_progress=on_progress)
    formed: set[ShardId] = set()
    with platform.locked(on_progress), platform.admin() as admin:
        while True:
            answers = ask(platform.topology, admin, platform.node_ids())
            is_requested = platform.can_record_first_start or code == confirmation_code(answers)
            platform.form_new_shards(admin, answers, also_unrecorded=is_requested)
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
                phases = {answers[node].bootstrap_phase for node in voters_of(shard) if node in answers}
                if not is_requested and len(answers) == len(platform.node_ids()) and phases <= _UNPREPARED:
                    raise ConfigError(
                        f"shard {shard.id} has no data, and a read-only directory cannot show whether it has "
                        "had any. If it has, mount its volumes or restore a snapshot. If the cluster is new, "
                        f"repeat the command with --confirm {confirmation_code(answers)}"
                    )
            nodes = [node.id for shard in waiting for node in shard.nodes]
            silent = ", ".join(node for node in nodes if node not in answers)
            shards = ", ".join(shard.id for shard in waiting)
            waiter.sleep_or_raise(silent or f"a primary of shard {shards}", describe_states(nodes, answers))


def confirmation_code(answers: Answers) -> str:
    """Return a code that changes whenever one of the answering nodes restarts."""
    processes = sorted((node, it.incarnation) for node, it in answers.items())
    return hashlib.sha256(repr(processes).encode()).hexdigest()[:8]
