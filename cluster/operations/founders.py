"""Detects a shard that has lost all its disks and has formed again.

A shard may lose all its disks where no node has evidence of that (cluster/node/bootstrap.py). It then forms
again, empty. To detect this, `status` records each node's founder id beside the operator's cluster.toml. A
node gets a new, non-zero founder id only by forming its shard, so a changed one proves the loss.
"""

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.operations.bootstrap import Answers, FormationProblem, why_not_formed, why_not_recovering
from azimuth.cluster.operations.platform import Platform


def formation_problem(platform: Platform, shard: ShardSpec, answers: Answers) -> FormationProblem | None:
    """Check whether `shard` has not bootstrapped yet or has lost disks that it cannot recover by itself, and
    return that problem or None.

    `answers` holds the status replies of the shard's nodes. Also saves the id that each node got at
    bootstrap. A node gets a new id when its shard bootstraps again, so a later call can detect that the shard
    restarted without its data.
    """
    if has_formed_again(platform, shard, answers):
        return FormationProblem(
            f"shard {shard.id} lost all its disks and has started again empty: check that its volumes are "
            f"mounted; else restore a snapshot, or run `azimuth shard accept-loss {shard.id}`",
            is_loss=True,
        )
    return why_not_formed(shard, answers) or why_not_recovering(shard, answers)


def record_founders(platform: Platform, shard: ShardSpec, answers: Answers) -> None:
    """Take the founder ids in `answers` for the original ones, so that only a later loss is reported."""
    founders = {str(node): it.founder_id for node, it in answers.items() if it.founder_id is not None}
    platform.store_founders(shard.id, founders, lost=False)


def has_formed_again(platform: Platform, shard: ShardSpec, answers: Answers) -> bool:
    """Return whether the shard has lost all its disks and bootstrapped again without data.

    A node gets a new id at every bootstrap. This function saves each node's first id in the cluster's
    directory, and reports a loss if the status replies `answers` show a different id. Later calls keep
    reporting the loss until a majority of the nodes has its first id again, which means that the original
    disks are back, or until the nodes with new ids report that an operator has accepted the loss.
    """
    recorded = platform.load_founders(shard.id)
    reported = {node.id: answers[node.id].founder_id for node in shard.nodes if node.id in answers}
    now = {str(node): it for node, it in reported.items() if it is not None}
    founders = {**now, **recorded[0]}  # the first id of each node stays recorded
    changed = [node.id for node in shard.nodes if now.get(node.id, 0) not in (0, founders.get(node.id))]
    if any(answers[node].loss_accepted for node in changed):
        platform.store_founders(shard.id, now, lost=False)
        return False
    originals = sum(recorded[0].get(node) == founder_id for node, founder_id in now.items())
    lost = bool(changed) or (recorded[1] and 2 * originals <= len(shard.nodes))
    if (founders, lost) != recorded:
        platform.store_founders(shard.id, founders, lost=lost)
    return lost
