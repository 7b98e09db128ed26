"""A shard's members as a command sees them: its leader's report, combined with cluster.toml.

Everything here is a pure function of those two. operations/change_members.py makes the requests.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from azimuth.cluster.az.replicas import Goal, possible_goals
from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.unfinished import Unfinished
from azimuth.cluster.raft.messages import Membership
from azimuth.cluster.shard.routing.member_change import Change, next_step
from azimuth.cluster.shard.routing.members import Members, decode_nodes, member_spec, members_of, number_of
from azimuth.cluster.types import NodeId, ShardId


@dataclass(frozen=True, slots=True)
class ShardMembers:
    """The members of one shard at the time of a status request."""

    topology: Topology  # the command's, which may be outdated
    leader: NodeStatus
    membership: Membership
    logged: Members
    nodes: tuple[NodeSpec, ...]  # the members, and the nodes in cluster.toml that the log has not seen yet
    healthy: frozenset[NodeId]  # the nodes that have answered and may vote

    @property
    def voters(self) -> list[NodeSpec]:
        return [node for node in self.nodes if node.id in self.membership.voters]

    @property
    def joining(self) -> list[NodeSpec]:
        return [node for node in self.nodes if node.joining]

    @property
    def replicas(self) -> int:
        return self.count_engines() - 1

    def count_engines(self, az: str | None = None) -> int:
        """Return the number of voters with an engine in the zone `az`, or in all zones."""
        return sum(not node.journal_only and az in (None, node.az) for node in self.voters)

    @property
    def numbers_used(self) -> int:
        """The highest number of any former, current or planned member."""
        return members_of(self.nodes, self.logged.numbers_used).numbers_used

    @property
    def cluster_nodes(self) -> list[NodeSpec]:
        """`nodes`, and the nodes of all other shards."""
        return [*(node for node in self.topology.nodes if node.shard != self.leader.shard), *self.nodes]

    def was_removed(self, node: NodeId) -> bool:
        """Return whether `node` has left the shard. For committed members, a true result stays true for
        ever, because ids are not reused."""
        return number_of(node) <= self.logged.numbers_used and node not in self.membership.members

    def goals(self) -> list[Goal]:
        """Return the goal in the log. If nodes are joining without one, as after a command of release 0.6.0,
        return all goals that they could serve, the likeliest first."""
        if (goal := self.logged.goal) is None:
            return possible_goals(self.nodes, self.topology, self.leader.node, self.healthy)
        by_id = {node.id: node for node in self.nodes}
        return [Goal(tuple(by_id[it.id] for it in goal.comes), tuple(by_id[it.id] for it in goal.goes))]

    def goal_to_resume(self, matches: Callable[[Goal], bool]) -> Goal | None:
        """Return the unfinished goal that `matches` a command, or None if the command may begin a new one.
        Raises ConfigError if the shard is working on another goal."""
        goals = self.goals()
        found = next(filter(matches, goals), None)
        if found is None and goals and self.membership.learners:
            raise goals[0].conflict()
        return found

    def unsaved_goal(self, saved: Topology) -> Goal | None:
        """Return the committed change whose new voters `saved` still lists as joining, or None."""
        configured = [node for node in saved.nodes if node.shard == self.leader.shard]
        planned = {node.id for node in configured if node.joining}
        came = tuple(node for node in self.voters if node.id in planned)  # they may be another command's
        gone = tuple(node for node in configured if not node.joining and self.was_removed(node.id))
        return Goal(came, gone) if came else None

    def request(self, comes: Sequence[NodeSpec], goes: Collection[NodeSpec], *, allow_unsafe: bool) -> Change:
        """Return the request to add `comes`, and to remove `goes` and all other joining nodes, on condition
        that the voters stay the same. Raises ConfigError if the leader would refuse it now."""
        gone = {node.id for node in (*goes, *self.joining)} - {node.id for node in comes}
        change = Change(comes, sorted(gone), self.membership.voters, allow_unsafe)
        next_step(
            self.membership,
            self.logged,
            change,
            decided=True,
            is_ready=False,
            healthy=self.healthy,
            regions=self.topology.regions,
        )
        return change


def reported_members(
    topology: Topology, shard: ShardId, answers: Mapping[NodeId, NodeStatus]
) -> ShardMembers | None:
    """Return the members of `shard` according to its leader's status in `answers`, or None if no leader
    reports them."""
    own = [answer for answer in answers.values() if answer.shard == shard]
    leader = max((it for it in own if it.is_leader and it.voters), key=lambda it: it.term, default=None)
    if leader is None:
        return None
    membership = Membership(frozenset(leader.voters), learners=frozenset(leader.learners))
    configured = {node.id: node for node in topology.shard(shard).nodes}
    logged = decode_nodes(leader.members)
    nodes = []
    for node in logged.nodes:
        if node.id in membership.members:
            spec = member_spec(node, configured.get(node.id))
            nodes.append(replace(spec, joining=node.id in membership.learners))
    nodes += [node for node in configured.values() if number_of(node.id) > logged.numbers_used]
    healthy = frozenset(answer.node for answer in own if not answer.recovering)
    return ShardMembers(topology, leader, membership, logged, tuple(nodes), healthy)


def has_left(topology: Topology, node: NodeSpec, answers: Mapping[NodeId, NodeStatus]) -> bool:
    """Return whether a leader in `answers` reports a committed change that has removed `node`."""
    members = reported_members(topology, node.shard, answers)
    return members is not None and members.leader.members_committed and members.was_removed(node.id)


def unfinished_member_changes(
    shards: Sequence[ShardMembers], saved: Topology, begun: Mapping[str, Mapping[str, int]]
) -> list[Unfinished]:
    """Return the unfinished changes of the members of `shards`. `saved` is from cluster.toml. `begun` is
    from state.json, which alone knows the shards that a `replica` command has not reached yet."""
    words = next((words for words in begun if words.startswith("replica ")), "")
    counts, is_for_all, found = begun.get(words, {}), len(words.split()) > 3, []
    for members in shards:
        shard, running = members.leader.shard, next(iter(members.goals()), None)
        command = " ".join(["azimuth", *words.split()[:2], "--all" if is_for_all else shard])
        unsaved = members.unsaved_goal(saved) if shard in begun.get("node replace", ()) else None
        if running is not None:
            is_one_of_all = is_for_all and running.command.split()[:3] == command.split()[:3]
            finish = command if is_one_of_all else running.command
            found.append(Unfinished(shard, running.description, finish, f"{running.command} --undo"))
        elif unsaved is not None and unsaved.replaced is not None:
            found.append(Unfinished(shard, unsaved.description, unsaved.command))
        elif shard in counts:
            undo = f"{command} --undo" if members.replicas == counts[shard] else None
            found.append(Unfinished(shard, f"the replicas of shard {shard} are being changed", command, undo))
    return found
