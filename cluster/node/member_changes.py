"""Applies requests to change a shard's members on its leader. The rules are in
cluster/shard/routing/member_change.py."""

from dataclasses import replace
from typing import Final

from azimuth.cluster.errors import NotLeader
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.shard.routing.member_change import Change, UnhealthyMembers, next_step

HEALTH_WAIT_TIMEOUTS: Final = 4  # election timeouts for which a change waits for unhealthy members
REQUEST_GAP_US_MAX: Final = 10_000_000  # a request that comes later than this after that wait begins another


class MemberChanges:
    """The leader's side of membership changes."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._refuse_at_us: int | None = None

    def advance(self, change: Change, *, can_serve: bool) -> str:
        """Perform the next step of `change`. Returns "" if it is complete, and otherwise what it waits for.

        `can_serve` is whether the new members report that they are ready. Raises NotLeader, ConfigError if
        the change is refused, and ValueError if Raft cannot take the step yet.
        """
        context, raft = self._context, self._context.raft
        if not raft.is_leader:
            raise NotLeader(f"{context.node_id} does not lead shard {context.shard.id}")
        if context.settings.allow_unsafe_placement:
            change = replace(change, allow_unsafe_placement=True)
        try:
            step = next_step(
                raft.membership,
                context.roster.members(raft.membership),
                change,
                decided=raft.membership_index <= raft.commit_index,
                is_ready=can_serve and all(raft.has_caught_up(node.id) for node in change.comes),
                healthy={context.node_id, *raft.answering()} - raft.recovering_peers(),
                regions=context.topology.regions,
            )
        except UnhealthyMembers:
            if self._maybe_wait_for_health():
                return "all members to respond"
            raise
        self._refuse_at_us = None
        if step.wanted is not None:
            if step.wanted.learners:  # raises ConfigError if an address is taken or a zone is unknown
                context.topology.with_nodes(context.shard.id, context.roster.members(step.wanted).nodes)
            raft.change_membership(step.wanted)
            context.touch()
        return step.waits_for

    def _maybe_wait_for_health(self) -> bool:
        """Begin or continue a short wait for unhealthy members, and return False once it is over. One late
        response, or an election just before the request, must not fail a command."""
        now_us, config = self._context.host.now_us(), self._context.raft.config
        if self._refuse_at_us is None or now_us > self._refuse_at_us + REQUEST_GAP_US_MAX:
            self._refuse_at_us = now_us + HEALTH_WAIT_TIMEOUTS * config.election_timeout_max_ms * 1000
        return now_us < self._refuse_at_us
