"""Limits how long a node serves clients without a confirmation that its data and its users are current.

Every node asks its shard's leader for a confirmation (authority.py) several times within the limit. An answer
counts from the time of its request, and only once this node has applied what the answer names. So neither a
delayed message, nor a paused process, nor a lagging log extends the limit.

1. A replica's data are stale when its leader's last confirmation is older than the limit. A primary needs
   none, because its replies pass the reply gate.
2. The users are confirmed by the leader of the first shard, which commits their changes. The leaders of the
   other shards ask it, and their own answers state the age of that confirmation. A stale replica asks it too,
   so that a leader which alone is cut off from it can hand over (node/primary_placement.py).
3. The leaders of most shards together also confirm the users, so that the loss of the first shard stops no
   other. A revocation is therefore in force everywhere only when most shards have had it for the whole limit
   (operations.py).
4. Users that require no login need no confirmation, so the shards of an open cluster are independent. Before
   the first shard requires logins, every other shard must have committed an *announcement* of that. From then
   on the open users expire too, and only the first shard confirms them. If the change is then abandoned,
   the first shard commits the open users again with the next version, which ends the announcement.

front/session/stale_commands.py decides which commands a stale node refuses.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.access.authority import ChangeAuthority
from azimuth.cluster.access.confirmation import Confirmation
from azimuth.cluster.front.commands.parameters import READS_WHEN_DOWN
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.parameters import Parameters
from azimuth.cluster.node.part import Part
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.types import NodeId, ShardId

NEVER_US: Final = 1 << 62
ELECTIONS_PER_LIMIT: Final = 5  # so that no failover reaches the limit, whatever the election timeout
REQUESTS_PER_LIMIT: Final = 5
RETRY_US: Final = 100_000  # between requests, once half of the limit has passed


class Staleness(Part):
    """The times at which this node's data and users were last known to be current."""

    def __init__(
        self,
        context: NodeContext,
        authority: ChangeAuthority,
        parameters: Parameters,
        on_change: Callable[[], None],
        renew_users: Callable[[], None],
    ) -> None:
        """Start the limit now, because a node serves nothing until it has caught up with its own shard.
        `on_change` is called when the node has become stale or current. `renew_users` proposes the same users
        with the next version."""
        settings, now_us = context.settings, context.host.now_us()
        elections_us = ELECTIONS_PER_LIMIT * 1000 * settings.raft.election_timeout_max_ms
        self.limit_us = max(settings.stale_after_us, elections_us)
        self._context = context
        self._authority = authority
        self._parameters = parameters
        self._on_change = on_change
        self._renew_users = renew_users
        self._announcement_kept_us = now_us  # when this node last had no reason to end an announcement
        self._start_us = self._data_us = self._requested_us = now_us
        self._users_us = now_us if self._is_in_first_shard else now_us - self.limit_us
        self._open_us = now_us - self.limit_us  # when the cluster was last known to need no login
        self._shards_us: dict[ShardId, int] = {}  # when each shard's leader last had no newer users
        self._last_answers: dict[ShardId, Confirmation] = {}
        self._unapplied: list[tuple[ShardId, Confirmation]] = []
        self._reported = False, False  # the staleness of the data and of the users
        self._is_logged = False
        self._members_us: dict[NodeId, int] = {}  # roughly when the members' users were last confirmed
        authority.on_answer.add(self._on_answer)
        authority.on_request.add(self._on_request)

    # -- the state -------------------------------------------------------------------------------------------

    @property
    def allows_stale_reads(self) -> bool:
        return self._parameters.values.get(READS_WHEN_DOWN, "no").lower() == "yes"

    @property
    def has_stale_data(self) -> bool:
        return self._context.host.now_us() >= self._data_expiry_us

    @property
    def has_stale_users(self) -> bool:
        return self._context.host.now_us() >= self._users_expiry_us

    @property
    def expiry_us(self) -> int:
        """The time from which this node refuses some commands, unless it gets a confirmation before."""
        if self.allows_stale_reads:
            return self._users_expiry_us if self._context.is_primary else NEVER_US
        return min(self._data_expiry_us, self._users_expiry_us)

    @property
    def _data_expiry_us(self) -> int:
        context = self._context
        serves_own_copy = context.cluster_enabled and context.replica.serving is Serving.REPLICA
        return self._data_us + self.limit_us if serves_own_copy else NEVER_US

    @property
    def _users_expiry_us(self) -> int:
        if self._authority.is_always_open or (self._context.is_primary and self._is_in_first_shard):
            return NEVER_US
        return max(self._users_us, self._open_us) + self.limit_us

    @property
    def _is_in_first_shard(self) -> bool:
        return self._context.shard.id == self._context.topology.shards[0].id

    def users_age_us(self) -> int:
        """Return for how long the users of this node have not been confirmed."""
        return 0 if self._is_in_first_shard else self._context.host.now_us() - self._users_us

    def has_current_users(self, member: NodeId) -> bool:
        """Return whether `member` has reported users that stay current for half of the limit."""
        return self._context.host.now_us() < self._members_us.get(member, -NEVER_US) + self.limit_us // 2

    def prepare_for_logins(self, since_us: int) -> list[ShardId]:
        """Take the next step in announcing logins, as the first shard's leader, and return the shards that
        may still stay open without a limit. The caller repeats this with the time of its first call.

        The announcement is sent only once all shards have answered since that time, so an attempt that is
        bound to fail leaves them independent. A shard without slots and a leader is still being added.
        """
        context, authority = self._context, self._authority
        self._announcement_kept_us = context.host.now_us()
        others = [it.id for it in context.topology.shards[1:]]
        others = [it for it in others if context.shard_map.slots_of(it) or context.primary_of(it)]
        answers = {
            shard: answer
            for shard, answer in self._last_answers.items()
            if answer.number >= since_us and answer.access_version >= authority.users_version
        }
        silent = [shard for shard in others if shard not in answers]
        if others and not silent and authority.is_always_open:
            authority.announce_logins()
        waiting = silent or [shard for shard in others if answers[shard].is_always_open]
        for shard in waiting:
            authority.request(shard)
        return waiting

    def _end_abandoned_announcement(self, now_us: int) -> None:
        """Make the shards of an open cluster independent again, if no change follows an announcement."""
        is_announced = self._context.users.is_open and not self._authority.is_always_open
        if not (is_announced and self._context.is_primary and self._is_in_first_shard):
            self._announcement_kept_us = now_us
        elif now_us - self._announcement_kept_us >= self.limit_us // 2:
            self._renew_users()

    # -- requests and answers --------------------------------------------------------------------------------

    def on_tick(self, now_us: int) -> None:
        context = self._context
        if context.users.has_caught_up and self._authority.is_always_open:
            self._open_us = now_us
        self._end_abandoned_announcement(now_us)
        self._count_applied_answers()
        is_urgent = now_us + self.limit_us // 2 >= min(self._data_us + self.limit_us, self._users_expiry_us)
        if now_us - self._requested_us >= (RETRY_US if is_urgent else self.limit_us // REQUESTS_PER_LIMIT):
            self._requested_us = now_us
            for shard in self._shards_to_ask(now_us):
                self._authority.request(shard)

    def _shards_to_ask(self, now_us: int) -> list[ShardId]:
        """Return the own shard and, for a leader or a stale replica, the first one. If the first shard has
        left a leader's request unanswered, return all shards."""
        context = self._context
        if self._is_in_first_shard or self._authority.is_always_open:
            return [context.shard.id]
        shards = [shard.id for shard in context.topology.shards]
        if not context.raft.is_leader:
            return [context.shard.id, shards[0]] if self.has_stale_users else [context.shard.id]
        is_overdue = now_us - self._users_us > 3 * self.limit_us // (2 * REQUESTS_PER_LIMIT)
        return shards if is_overdue else [context.shard.id, shards[0]]

    def _on_request(self, sender: NodeId, request: Confirmation) -> None:
        if request.users_age_us and any(node.id == sender for node in self._context.shard.nodes):
            self._members_us[sender] = self._context.host.now_us() - request.users_age_us

    def _on_answer(self, shard: ShardId, answer: Confirmation) -> None:
        self._last_answers[shard] = answer
        self._unapplied.append((shard, answer))
        self._count_applied_answers()

    def _count_applied_answers(self) -> None:
        """Count the answers whose users and entries this node has, and keep the others until they expire."""
        context, answers, self._unapplied = self._context, self._unapplied, []
        for shard, answer in answers:
            has_users = context.users.access.version >= answer.access_version
            has_entries = shard != context.shard.id or context.replica.stream.index >= answer.commit_index
            if has_users:
                self._confirm_users(shard, answer)
            if has_entries and shard == context.shard.id:
                self._data_us = max(self._data_us, answer.number)
            if not (has_users and has_entries) and context.host.now_us() < answer.number + self.limit_us:
                self._unapplied.append((shard, answer))
        self._report_change()

    def _confirm_users(self, shard: ShardId, answer: Confirmation) -> None:
        self._shards_us[shard] = max(answer.number, self._shards_us.get(shard, answer.number))
        times_us = sorted(self._shards_us.get(one.id, -NEVER_US) for one in self._context.topology.shards)
        majority_us = -NEVER_US if self._context.users.is_open else times_us[(len(times_us) - 1) // 2]
        self._users_us = max(self._users_us, answer.number - answer.users_age_us, majority_us)

    def _report_change(self) -> None:
        """Notify the owner of a change, and log it unless this node has only just started."""
        context, now_us = self._context, self._context.host.now_us()
        data, users = state = self.has_stale_data, self.has_stale_users
        if state != self._reported:
            self._reported = state
            self._on_change()
        if (is_stale := (data or users) and now_us >= self._start_us + self.limit_us) != self._is_logged:
            self._is_logged = is_stale
            if is_stale:
                context.log.warning("node_stale", data=data, users=users)
            else:
                context.log.info("node_current")
