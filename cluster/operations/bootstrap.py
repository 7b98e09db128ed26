"""The operator's view of shards that have no log: why one does not form, and whether it has lost its disks.

first_start.py forms a new shard.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.raft.bootstrap import NOT_STARTED
from azimuth.cluster.raft.messages import BootstrapPhase
from azimuth.cluster.types import NodeId

Answers = Mapping[NodeId, NodeStatus]
_SALVAGE = "save its data with `azimuth snapshot salvage NAME`"
FORMING = frozenset({BootstrapPhase.WAITING, BootstrapPhase.EMPTY, BootstrapPhase.PREPARED})


class FirstStart(Enum):
    """The record of a shard's first start in the operator's directory."""

    UNRECORDED = "only `azimuth init` forms the shard"
    REQUESTED = "a command has created the shard, and any command that waits for it forms it"
    USED = "the shard has formed, and only `azimuth shard accept-loss` forms it again"


@dataclass(frozen=True, slots=True)
class FormationProblem:
    """A problem with the logs of a shard: it has not started yet, has lost all its disks, or has nodes that
    cannot recover from the loss of theirs."""

    text: str
    is_loss: bool  # the shard's data are or may be gone, and only the operator can resolve that


def why_majority_lost(shard: ShardSpec, answers: Answers) -> FormationProblem | None:
    """Return the problem of a `shard` without a leader in which half of the voters or more have lost their
    logs, or None. For a moment, a shard that is forming can look the same."""
    voters = voters_of(shard)
    lost = [node for node in voters if node in answers and answers[node].recovering]
    has_leader = any(answers[node].is_leader for node in voters if node in answers)
    if 2 * len(lost) < len(voters) or has_leader or why_not_formed(shard, answers):
        return None
    return FormationProblem(
        f"shard {shard.id} lost a majority of its disks ({', '.join(lost)}): check that their volumes are "
        "mounted; else save the surviving copy with `azimuth snapshot salvage NAME`, and restore that or an "
        "older snapshot into a new cluster (docs/operate/recovery.md)",
        is_loss=True,
    )


def has_log_entries(shard: ShardSpec, answers: Answers) -> bool:
    """Return whether a voter of `shard` reports log entries, which proves that the shard is not forming."""
    phases = [answers[node].bootstrap_phase for node in voters_of(shard) if node in answers]
    return BootstrapPhase.NONE in phases


def why_not_recovering(shard: ShardSpec, answers: Answers) -> FormationProblem | None:
    """Return why nodes of a serving `shard` cannot finish their recovery from a lost disk, or None.

    Such a node needs an answer from every other voter (cluster/raft/recovery.py). So it waits for ever for
    one that never returns. Replacing that voter ends the wait, and the healthy majority can do that.
    """
    voters = voters_of(shard)
    lost = [node for node in voters if node in answers and answers[node].recovering]
    silent = [node for node in voters if node not in answers]
    has_leader = any(answers[node].is_leader for node in voters if node in answers)
    if not (lost and silent and has_leader) or 2 * (len(lost) + len(silent)) >= len(voters):
        return None
    text = f"{lost[0]} lost its disk and waits for {', '.join(silent)}: start or replace that first"
    return FormationProblem(f"{text}; then {lost[0]} recovers by itself", is_loss=False)


def _is_prepared(shard: ShardSpec, answers: Answers) -> bool:
    """Return whether a voter of `shard` has prepared a first start, which proves that it has never served."""
    voters = [answers[node] for node in voters_of(shard) if node in answers]
    return any(_phase(it) is BootstrapPhase.PREPARED and not it.bootstrap_loss_accepted for it in voters)


def why_not_formed(
    shard: ShardSpec, answers: Answers, first_start: FirstStart = FirstStart.USED
) -> FormationProblem | None:
    """Return why `shard` has not bootstrapped yet, judging by the status replies `answers` of its nodes.
    Returns None if a voter has a log, or if no voter answers."""
    voters = voters_of(shard)
    phases = {_phase(answers[node]) for node in voters if node in answers}
    if not phases or BootstrapPhase.NONE in phases:
        return None
    silent = ", ".join(node for node in voters if node not in answers)
    way_out = f"restore a snapshot, or start it empty with `azimuth shard accept-loss {shard.id}`"
    if silent:
        text = f"shard {shard.id} waits for {silent}: its other nodes have no log, and need every voter"
        return FormationProblem(text, is_loss=False)
    lost = f"lost all its disks: check that its volumes are mounted; else {way_out}"
    waits = f"shard {shard.id} waits for its first start: run `azimuth init`"
    is_new = phases <= FORMING and (first_start is FirstStart.REQUESTED or _is_prepared(shard, answers))
    if phases <= NOT_STARTED and phases & {BootstrapPhase.WAITING, BootstrapPhase.LOST} and not is_new:
        may_be_new = phases <= FORMING and first_start is FirstStart.UNRECORDED
        text = f"{waits} if it is new. If not, it {lost}" if may_be_new else f"shard {shard.id} {lost}"
        return FormationProblem(_describe_set_aside_logs(shard, answers) or text, is_loss=True)
    if all(answers[node].bootstrap_lacks_seed for node in voters):
        return FormationProblem(f"no node of shard {shard.id} has the restored data: {way_out}", is_loss=True)
    if cut_off := ", ".join(node for node in voters if answers[node].bootstrap_unanswered):
        return FormationProblem(
            f"shard {shard.id} is forming: {cut_off} cannot reach every voter yet", is_loss=False
        )
    if BootstrapPhase.STARTED in phases and sum(answers[n].recovering for n in voters) > 1:
        return None  # several disks were lost after it had started
    return FormationProblem(waits if is_new else f"shard {shard.id} is forming", is_loss=False)


def _describe_set_aside_logs(shard: ShardSpec, answers: Answers) -> str:
    """Return the advice for a `shard` without a usable log whose nodes have set logs aside, or "" if none
    has."""
    holders = ", ".join(node for node in voters_of(shard) if answers[node].has_set_aside_log)
    return holders and (
        f"shard {shard.id} has no usable log, but a damaged or outdated one is in wal.bad of {holders}: "
        f"{_SALVAGE}, and restore that into a new cluster (docs/operate/lost-shard.md)"
    )


def check_all_lost(shard: ShardSpec, answers: Answers, first_start: FirstStart = FirstStart.USED) -> None:
    """Raise ConfigError unless `shard` has had data, and every voter reports that it has none."""
    voters = voters_of(shard)
    if silent := [node for node in voters if node not in answers]:
        raise ConfigError(f"{', '.join(silent)} must answer first: a node that is down may have the data")
    trouble = why_not_formed(shard, answers, first_start)
    if trouble is not None and trouble.is_loss:
        if advice := _describe_set_aside_logs(shard, answers):
            raise ConfigError(f"{advice}; to give those data up, move each wal.bad away first")
        return
    if kept := [node for node in voters if _phase(answers[node]) not in NOT_STARTED]:
        raise ConfigError(
            f"shard {shard.id} has not lost all its disks: there is still a log or snapshot on "
            f"{', '.join(kept)} (see 'A lost or damaged disk' in docs/operate/recovery.md)"
        )
    raise ConfigError(f"shard {shard.id} is forming, and no loss is known: there is nothing to accept")


def voters_of(shard: ShardSpec) -> list[NodeId]:
    return [node.id for node in shard.nodes if not node.joining]


def _phase(answer: NodeStatus) -> BootstrapPhase:
    return answer.bootstrap_phase or BootstrapPhase.NONE
