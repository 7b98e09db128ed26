"""The steps of a change of a shard's members, and the checks that its leader makes before each step.

    new nodes are learners ──> have caught up ──> joint consensus ──> new voters only, old nodes removed

Several nodes can join and leave in one change. One at a time, three members would grow to five by way of
four, and some zone would hold half of those four.

`next_step` keeps no state and works from the current log, so any caller may repeat a request at any time and
on any leader. Rules:

1. A request names the voters for which it was planned, and is refused if the shard has others.
2. The entry that adds the learners stores the goal. Until they vote, a request can only finish that goal,
   cancel it, or exchange its learners. A change without new nodes needs no goal, because Raft finishes it.
3. A safe placement stays safe, the number of voters stays odd, and a node with an engine stays.
4. A majority of the new voters is healthy. While an unhealthy voter stays, the number of healthy voters does
   not fall, and the same holds among the nodes with an engine.

Rules 2 to 4 do not depend on rule 1, so they also hold for a request that names no voters.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from azimuth.cluster.az.regions import NO_REGIONS, Regions
from azimuth.cluster.az.replicas import Goal
from azimuth.cluster.az.topology import NodeSpec, placement_risk
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.raft.messages import Membership
from azimuth.cluster.shard.routing.members import MEMBERS_MAX, Members, is_same_node, members_of, number_of
from azimuth.cluster.types import NodeId

AGREEMENT = "the members to agree"


class UnhealthyMembers(ConfigError):
    """The refusal of a change that is possible once more members respond and may vote."""


@dataclass(frozen=True, slots=True)
class Change:
    """A request to add the nodes `comes` to a shard, and to remove the nodes `goes`."""

    comes: Sequence[NodeSpec]
    goes: Collection[NodeId]
    expected_voters: frozenset[NodeId] = frozenset()  # empty if the request names none
    allow_unsafe_placement: bool = False


@dataclass(frozen=True, slots=True)
class Step:
    """The next step of a membership change. If both fields are empty, the change is complete."""

    wanted: Membership | None = None  # the membership to propose now
    waits_for: str = ""  # what the change is waiting for, as text for the operator


def next_step(
    membership: Membership,
    members: Members,
    change: Change,
    *,
    decided: bool,
    is_ready: bool,
    healthy: Collection[NodeId],
    regions: Regions = NO_REGIONS,
) -> Step:
    """Return the next step of `change`. Raises ConfigError if the change is not allowed.

    `membership` and `members` describe the newest configuration in the leader's log. `decided` means that
    this configuration is committed. `is_ready` means that all new nodes have caught up and could serve.
    `healthy` holds the members that respond and may vote.
    """
    nodes = {node.id: node for node in members.nodes if node.id in membership.members}
    came, gone = frozenset(node.id for node in change.comes), frozenset(change.goes)
    for node in change.comes:
        _check_id(node, nodes.get(node.id), members)
    if not decided or membership.outgoing:
        return Step(waits_for=AGREEMENT)
    # A planned node that is removed before it has joined uses up its id too, so that it can never join.
    numbers_used = max([members.numbers_used, *map(number_of, gone)])
    if came <= membership.voters and not gone & membership.members and numbers_used == members.numbers_used:
        return Step()

    voters = [node for node in nodes.values() if node.id in membership.voters]
    goal = Goal(
        tuple(node for node in change.comes if node.id not in membership.voters),
        tuple(node for node in voters if node.id in gone),
    )
    _check_no_conflict(membership, members.goal, change, goal)
    _check_placement(voters, goal, regions, allow_unsafe=change.allow_unsafe_placement)
    joining = frozenset(node.id for node in goal.comes)
    names, is_logged = ", ".join(sorted(joining)), joining == membership.learners and members.goal is not None
    if is_logged and not is_ready:
        return Step(waits_for=f"{names} to catch up")
    if goal.comes or goal.goes:
        _check_health(voters, goal, {*healthy, *joining})
    known = members_of([*voters, *goal.comes], numbers_used)
    if len(known.nodes) > MEMBERS_MAX:
        raise ConfigError(f"shard {goal.shard} cannot have more than {MEMBERS_MAX} members")
    if joining and not is_logged:
        details = replace(known, goal=goal).encode()
        return Step(Membership(membership.voters, learners=joining, details=details), f"{names} to begin")
    return Step(Membership((membership.voters | joining) - gone, details=known.encode()), AGREEMENT)


def check_expected_voters(change: Change, voters: frozenset[NodeId]) -> None:
    """Raise ConfigError if `change` was planned for other voters than the shard's current `voters`."""
    if change.expected_voters and change.expected_voters != voters:
        raise ConfigError(
            f"another command has changed the shard's voters to {', '.join(sorted(voters))}: look at "
            "`azimuth status`, and repeat this command if it is still needed"
        )


def _check_id(node: NodeSpec, member: NodeSpec | None, members: Members) -> None:
    """Raise ConfigError if the id of the new `node` belongs to a different `member`, or to a former one."""
    if member is None and number_of(node.id) <= members.numbers_used:
        raise ConfigError(
            f"{node.id} was a member before, and ids are not used again: another command has removed it or "
            "cancelled this change, or the leaving primary found no successor. Look at `azimuth events`, and "
            "repeat this command if it is still needed"
        )
    if member is not None and not is_same_node(node, member):
        if members.goal is not None:
            raise members.goal.conflict()
        raise ConfigError(
            f"another command has added {node.id} at {member.host}:{member.port}: run `azimuth node sync`"
        )


def _check_no_conflict(membership: Membership, running: Goal | None, change: Change, goal: Goal) -> None:
    """Raise ConfigError if `change` is outdated, or conflicts with the `running` change. `goal` is the part
    of `change` that remains to be done."""
    came = {node.id for node in change.comes}
    others = membership.learners - came - {*change.goes}
    is_cancellation = not goal.comes and not goal.goes
    if running is not None and (others or not (is_cancellation or goal.has_same_result(running))):
        raise running.conflict()
    if others:
        raise ConfigError(
            f"{', '.join(sorted(others))} is joining the shard: finish that first, as `azimuth status` shows"
        )
    check_expected_voters(change, membership.voters)
    if came & membership.voters and not is_cancellation:
        raise ConfigError("another command has changed the shard's voters: look at `azimuth status`")


def _check_placement(voters: Sequence[NodeSpec], goal: Goal, regions: Regions, *, allow_unsafe: bool) -> None:
    """Raise ConfigError if `goal` would leave the shard with these `voters` without an engine, with an even
    number of voters, or newly unable to survive the loss of a zone or region."""
    after = goal.applied_to(voters)
    if all(node.journal_only for node in after):
        problem = "it would lose its last member with an engine"
    elif len(voters) % 2 and not len(after) % 2:
        problem = f"it would have {len(after)} voters, an even number"
    elif allow_unsafe or placement_risk(regions, voters):
        return
    else:
        problem = placement_risk(regions, after)
    if problem:
        raise ConfigError(
            f"shard {goal.shard} refuses the change ({problem}): run `azimuth node sync`, and plan it again"
        )


def _check_health(voters: Sequence[NodeSpec], goal: Goal, healthy: Collection[NodeId]) -> None:
    """Raise UnhealthyMembers if `goal` would leave no healthy majority, or would give up healthy `voters`
    while unhealthy ones stay."""
    after = goal.applied_to(voters)
    unhealthy = [node for node in after if node.id not in healthy]
    lost = Goal(goal.comes, tuple(node for node in goal.goes if node.id in healthy))
    if 2 * len(unhealthy) >= len(after):
        problem = "would have no majority"
    elif unhealthy and len(lost.goes) > len(lost.comes):
        problem = "would lose healthy voters"
    elif lost.replicas_added < 0 and not all(node.journal_only for node in unhealthy):
        problem = "would lose a healthy replica"
    else:
        return
    raise UnhealthyMembers(
        f"shard {goal.shard} {problem} while {', '.join(node.id for node in unhealthy)} cannot vote: first "
        f"start each such node, or replace it as in `azimuth node replace {unhealthy[0].id}`"
    )
