"""To which member a leader hands over, and when it rather stays: rules for a leader whose own engine cannot
serve.

Two that cannot serve would give leadership to each other for ever, and each new leader sends a snapshot anew
to the member that could serve. So when all have had a turn, a leader stays for a while, each time a longer
one. It does not stay for good: another may reach a member that can serve, and we not.
"""

from collections.abc import Callable, Collection, Sequence

from azimuth.cluster.errors import NotLeader
from azimuth.cluster.raft import RaftNode
from azimuth.cluster.types import Clock, Log, NodeId

RETRY_US = 300_000
STAY_US, STAY_MAX_US = 300_000, 10_000_000
LOADING_TURN_US = 30_000_000
TURN_US = 2_000_000


class LeaderTransfer:
    """`is_loading`: a peer says of itself that its engine is being filled."""

    def __init__(
        self,
        raft: RaftNode,
        journals: frozenset[NodeId],
        is_loading: Callable[[NodeId], bool],
        clock: Clock,
        log: Log,
    ) -> None:
        self.journals = journals  # members without an engine
        self.next_us = 0  # not again before
        self._raft = raft
        self._is_loading = is_loading
        self._clock = clock
        self._log = log
        self._handed_to: set[NodeId] = set()  # since we last served: two that cannot must not take turns
        self._handed_over_us = self._elected_us = 0
        self._stays_until_us, self._stay_us = 0, STAY_US

    def on_elected(self) -> None:
        self._elected_us = self._clock.now_us()
        self.next_us = self._elected_us + RETRY_US

    def on_served(self) -> None:
        self._handed_to.clear()
        self._stays_until_us, self._stay_us = 0, STAY_US

    def hand_over(self, to: NodeId | None, *, will_serve: bool, loads: bool) -> bool:
        """To `to`, or to the best there is. `will_serve`: our own engine can, sooner or later; `loads`: it is
        being filled. False if it stays."""
        if to is None and self._raft.is_leader and not self._may_hand_over(will_serve, loads):
            return False
        try:
            chosen = self._raft.transfer(to, self._clock.now_us(), self._avoided())
        except (ValueError, NotLeader) as error:
            self._log.info("handover_refused", reason=str(error))
            return False
        if chosen in self._handed_to:  # all have had a turn. Without that, two that cannot serve would give
            self._handed_to.clear()  # it to each other for ever, while a third could
        self._handed_to.add(chosen)
        self._handed_over_us = self._clock.now_us()
        self._log.info("handover_started", to=chosen)
        return True

    def _may_hand_over(self, will_serve: bool, loads: bool) -> bool:
        raft, now_us = self._raft, self._clock.now_us()
        successors = raft.successors()
        only_journals = self.journals.issuperset(successors)
        if will_serve:
            if only_journals:
                return False  # our engine will serve, theirs never
            if loads and self._all_load(successors):
                return False  # ours as soon as theirs, and the first that is ready gets it then
        if self._stays_until_us == 0 and now_us > self._handed_over_us + TURN_US:
            self._handed_to.clear()  # long ago: members that could not serve then may do so now
            self._stay_us = STAY_US
        if not self._handed_to.issuperset(successors) or not (raft.waits_for_snapshot or only_journals):
            return True
        if self._stays_until_us == 0:
            self._log.info("handover_refused", reason="no reachable member can serve yet")
            self._stays_until_us = now_us + self._stay_us
            self._stay_us = min(2 * self._stay_us, STAY_MAX_US)
        if now_us < self._stays_until_us:
            return False
        self._stays_until_us = 0
        self._handed_to.clear()
        return True

    def _all_load(self, successors: Sequence[NodeId]) -> bool:
        """After a cold start, say. Not for ever, as above."""
        if not all(peer in self.journals or self._is_loading(peer) for peer in successors):
            return False
        return self._clock.now_us() - self._elected_us < LOADING_TURN_US

    def _avoided(self) -> Collection[NodeId]:
        """Rather one that had a turn than one that loads, and that rather than one that never serves."""
        successors = self._raft.successors()
        unable = self.journals | {peer for peer in successors if self._is_loading(peer)}
        choices = (self._handed_to | unable, unable, self.journals)
        return next((avoid for avoid in choices if not avoid.issuperset(successors)), ())
