"""Compares the members' wall clocks, and keeps a leader whose clock is wrong from serving as primary.

Keys expire by the primary's clock. A clock that is ahead deletes keys early, and one that is behind logs
expiry times that are already over for the next primary. Two clocks *agree* if they may be within
`clock_skew_ms_max` of each other. A clock is *confirmed* if the clocks of a majority of the voters agree
with it. A member's last reading counts for that even if the member is down.

Rules:
1. A leader promotes its engine, and proposes its effects, only if it has read the clocks of a majority.
2. A leader gives way to a responsive voter whose clock disagrees and is better. A confirmed clock is better
   than an unconfirmed one, and otherwise the earlier clock is. That is a total order, so some member serves.
   Members may have different readings, so one that would give way to a confirmed clock reports that
   confirmation to the clock's owner. Otherwise the owner could give way in turn.
3. A member forgets its readings when its own clock jumps. A primary checks for that after it has received
   effects and before it proposes them, and then holds them until it has new readings. So if all clocks have
   jumped together, as on a laptop that wakes up, the shard waits for one round trip.
4. The effects that an engine has produced under a wrong clock are never proposed. The engine is restarted.
"""

from collections.abc import Callable
from enum import Enum
from typing import Final, NamedTuple

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.health.probes import Probe
from azimuth.cluster.node.part import Part
from azimuth.cluster.raft import VoteResult
from azimuth.cluster.types import NodeId

REPORTED_AGE_US_MAX: Final = 3_000_000  # older readings do not count for `skew_ms`


class ClockDisagrees(ValueError):
    """A planned failover was refused, because its target's clock disagrees with the primary's."""


class _Verdict(Enum):
    UNKNOWN = "unknown"
    RIGHT = "right"
    WRONG = "wrong"


class _Reading(NamedTuple):
    """The bounds on how far a member's clock is ahead of this node's. Negative values mean behind."""

    least_ms: int
    most_ms: int
    is_confirmed: bool = False  # according to that member
    received_us: int = 0
    confirms_own: bool = False  # that member's clock disagrees, but its readings confirm this node's

    def ahead_of(self, other: _Reading) -> int:
        """Return the smallest possible distance from the clock `other` to this one."""
        return max(0, self.least_ms - other.most_ms) + min(0, self.most_ms - other.least_ms)


_OWN: Final = _Reading(0, 0)


class MemberClocks(Part):
    """This node's readings of the other members' clocks. `send_probes` asks all members for new ones."""

    def __init__(self, context: NodeContext, send_probes: Callable[[], None]) -> None:
        self._context = context
        self._send_probes = send_probes
        self._limit_ms = context.settings.clock_skew_ms_max
        self.skew_ms = 0  # how far this clock is ahead of most other members; 0 within the limit
        self._readings: dict[NodeId, _Reading] = {}
        self._do_all_agree = False  # a majority was read, and no reading disagrees
        self._checked_us = self._jumped_us = self._next_probe_us = 0
        self._wall_offset_ms: int | None = None  # from the boot clock to the wall clock, since the last jump
        self._is_waiting = False  # `may_write` has last returned False
        self._has_suspect_effects = False  # the clock has jumped under a promoted engine
        self._must_restart_engine = False

    # -- queries ---------------------------------------------------------------------------------------------

    @property
    def is_confirmed(self) -> bool:
        """Whether the clocks of a majority agree with this node's."""
        return self._has_majority(_OWN)

    @property
    def is_ahead_of_leader(self) -> bool:
        """Whether this node's engine would hide keys that have not expired on the leader."""
        leader = self._context.raft.leader
        return leader is not None and _OWN.ahead_of(self._readings.get(leader, _OWN)) > self._limit_ms

    def disagrees(self, peer: NodeId) -> bool:
        """Return whether the clock of `peer` disagrees with this node's. The last reading counts however old
        it is, so that late probes do not lift a refusal."""
        return abs(self._readings.get(peer, _OWN).ahead_of(_OWN)) > self._limit_ms

    def confirmed_ahead_ms(self, peer: NodeId) -> int:
        """Return how far the clock of `peer` is ahead of this node's, if it disagrees and this node's
        readings confirm it. Returns 0 otherwise."""
        reading = self._readings.get(peer, _OWN)
        return reading.ahead_of(_OWN) if self.disagrees(peer) and self._has_majority(reading) else 0

    def check_successor(self, peer: NodeId) -> None:
        """Raise ClockDisagrees if `peer` would not serve as primary because of its clock."""
        if self.disagrees(peer):
            ahead_ms = self._readings[peer].ahead_of(_OWN)
            raise ClockDisagrees(
                f"the clock of {peer} is {round(abs(ahead_ms) / 1000)} s "
                f"{'ahead of' if ahead_ms > 0 else 'behind'} that of {self._context.node_id}, so keys and "
                "locks would expire early; synchronize the clocks, or choose another node"
            )

    def may_write(self) -> bool:
        """Return whether this leader may promote its engine, and propose the effects that it has received.
        If not, ask for the missing readings, or arrange to give way."""
        self.notice_jump()
        verdict, _ = self._judge()
        context = self._context
        if verdict is _Verdict.WRONG and context.replica.is_engine_promoted:
            self._discard_effects()
        elif verdict is not _Verdict.RIGHT and (now_us := context.host.now_us()) >= self._next_probe_us:
            self._next_probe_us = now_us + context.settings.raft.heartbeat_ms * 1000
            self._send_probes()
        self._is_waiting = verdict is not _Verdict.RIGHT or self._must_restart_engine
        if self._is_waiting:
            context.raft.reclaim_log()
        else:
            self._has_suspect_effects = False
        return not self._is_waiting

    # -- inputs ----------------------------------------------------------------------------------------------

    def notice_jump(self) -> None:
        """Forget all readings if the wall clock was set, or if much time seems to have passed since the last
        call. A pause of the process cannot be told from a jump of both clocks."""
        context = self._context
        now_us = context.host.now_us()
        offset_ms = context.wall_ms() - now_us // 1000
        if self._wall_offset_ms is None:
            self._wall_offset_ms, self._checked_us, self._jumped_us = offset_ms, now_us, now_us
        was_set = abs(offset_ms - self._wall_offset_ms) > self._limit_ms
        passed_us, self._checked_us = now_us - self._checked_us, now_us
        if not was_set and passed_us <= self._limit_ms * 1000:
            return
        self._wall_offset_ms, self._jumped_us, self._next_probe_us = offset_ms, now_us, now_us
        self._readings.clear()
        self._do_all_agree = False
        if context.replica.is_engine_promoted:
            if was_set and self._has_suspect_effects:
                self._discard_effects()  # no later reading can show what the clock was in between
            self._has_suspect_effects = True

    def on_answer(self, peer: NodeId, probe: Probe) -> None:
        """Record the clock of `peer`, which showed the time in `probe` during that probe's round trip."""
        self.notice_jump()
        if probe.asked_us < self._jumped_us:
            return
        context = self._context
        now_us, least_ms = context.host.now_us(), probe.wall_ms - context.wall_ms()
        most_ms = least_ms + (now_us - probe.asked_us) // 1000
        reading = _Reading(least_ms, most_ms, probe.is_clock_confirmed, now_us)
        if ahead_ms := probe.confirmed_ahead_ms:  # `peer` may have read this clock before it jumped
            is_current = abs(reading.ahead_of(_Reading(-ahead_ms, -ahead_ms))) <= self._limit_ms
            reading = reading._replace(confirms_own=is_current)
        self._readings[peer] = reading
        self._do_all_agree = self.is_confirmed and not any(map(self.disagrees, self._readings))
        self._act()

    def on_tick(self, now_us: int) -> None:
        self.notice_jump()
        self._act()

    def on_topology(self) -> None:
        members = [node.id for node in self._context.shard.nodes]
        self._readings = {peer: self._readings[peer] for peer in members if peer in self._readings}

    def update_skew(self) -> None:
        """Update `skew_ms` for operators. This clock is skewed if it differs from more than half of the
        others in the same direction."""
        context = self._context
        oldest_us = context.host.now_us() - REPORTED_AGE_US_MAX
        offsets_ms = sorted(
            _OWN.ahead_of(it) for it in self._readings.values() if it.received_us >= oldest_us
        )
        if not offsets_ms:
            return
        low_ms, high_ms = offsets_ms[(len(offsets_ms) - 1) // 2], offsets_ms[len(offsets_ms) // 2]
        skew_ms = low_ms if low_ms > self._limit_ms else high_ms if high_ms < -self._limit_ms else 0
        if skew_ms and not self.skew_ms:
            context.log.warning("clock_skew", ahead_ms=skew_ms)
        elif self.skew_ms and not skew_ms:
            context.log.info("clock_skew_ended")
        self.skew_ms = skew_ms

    # -- a leader's decision ---------------------------------------------------------------------------------

    def _act(self) -> None:
        """Let a leader go on if its clock has turned out to be right, and give way if it is wrong."""
        context, replica = self._context, self._context.replica
        if (
            not context.raft.is_leader
            or replica.engine is None
            or (self._do_all_agree and not self._is_waiting)
        ):
            return
        was_waiting = self._is_waiting
        if self.may_write():
            if was_waiting:
                replica.resume_writes()
            return
        self._restart_engine()
        verdict, successor = self._judge()
        if verdict is _Verdict.WRONG and successor is not None:
            replica.give_way(successor, "clock_skew")

    def _discard_effects(self) -> None:
        self._must_restart_engine = True
        self._context.host.call_soon(self._restart_engine)  # the caller may be in the middle of a proposal

    def _restart_engine(self) -> None:
        context = self._context
        must_restart, self._must_restart_engine = self._must_restart_engine, False
        if must_restart and not context.installing and context.replica.is_engine_promoted:
            context.log.warning("clock_wrong")
            self._has_suspect_effects = False
            context.replica.restart_engine(backs_off=False)
            self._act()

    def _judge(self) -> tuple[_Verdict, NodeId | None]:
        """Return the verdict on this leader's clock, and the member that should lead instead, if any."""
        if self._do_all_agree:
            return _Verdict.RIGHT, None
        context, raft = self._context, self._context.raft
        responsive = sorted(raft.quorum.voters.intersection([*raft.answering(), *raft.awaited()]))
        has_all = len({*responsive, context.node_id}) >= len(raft.quorum.voters)
        engines = [node.id for node in context.shard.nodes if not node.journal_only]
        is_confirmed_by_peer = any(self._readings.get(peer, _OWN).confirms_own for peer in responsive)
        own_rank = not (self.is_confirmed or is_confirmed_by_peer), 0
        ranks = {
            peer: (not (it.is_confirmed or self._has_majority(it)), it.ahead_of(_OWN))
            for peer in responsive
            if (it := self._readings.get(peer)) is not None and self.disagrees(peer)
        }
        # A member without an engine cannot serve on its clock. That clock counts only if it is confirmed, or
        # if a silent member might confirm it.
        better = [
            peer
            for peer, rank in ranks.items()
            if rank < own_rank and (peer in engines or not rank[0] or not has_all)
        ]
        if better:
            able = [peer for peer in better if peer in engines and peer in raft.successors()]
            return _Verdict.WRONG, min(able, key=ranks.__getitem__, default=None)
        is_known = self._readings.keys() >= set(responsive) and self._is_majority(
            [context.node_id, *responsive]
        )
        return _Verdict.RIGHT if self.is_confirmed or is_known else _Verdict.UNKNOWN, None

    def _has_majority(self, clock: _Reading) -> bool:
        readings = {**self._readings, self._context.node_id: _OWN}
        return self._is_majority(
            [it for it in readings if abs(readings[it].ahead_of(clock)) <= self._limit_ms]
        )

    def _is_majority(self, members: list[NodeId]) -> bool:
        return self._context.raft.quorum.vote(dict.fromkeys(members, True)) is VoteResult.WON
