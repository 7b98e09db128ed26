"""Decides whether a leader whose engine cannot serve transfers leadership, and to which member.

Two members that cannot serve could pass leadership back and forth for ever, and each new leader would restart
the snapshot transfer to the member that could serve. So once every candidate has had a turn, the leader keeps
leadership for a while, with exponential backoff. It does not keep it for good, because another member may
reach a node that can serve and that this one cannot reach.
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
    """The policy for transferring Raft leadership away from a node whose engine cannot serve clients. It
    decides when to transfer, and to which member.

    The callback `is_loading` returns whether a peer reports that its engine is loading data.
    """

    def __init__(
        self,
        raft: RaftNode,
        journals: frozenset[NodeId],
        is_loading: Callable[[NodeId], bool],
        clock: Clock,
        log: Log,
    ) -> None:
        self.journals = journals  # members without an engine
        self.next_us = 0  # earliest time of the next attempt
        self.lacked_candidate = False  # a transfer has gone to a member that cannot serve either
        self._raft = raft
        self._is_loading = is_loading
        self._clock = clock
        self._log = log
        self._handed_to: set[NodeId] = set()  # members that were tried since this node last served
        self._handed_over_us = self._elected_us = 0
        self._stays_until_us, self._stay_us = 0, STAY_US

    def on_elected(self) -> None:
        self._elected_us = self._clock.now_us()
        self.next_us = self._elected_us + RETRY_US

    def on_served(self) -> None:
        self._handed_to.clear()
        self._stays_until_us, self._stay_us = 0, STAY_US

    def awaits_candidate(self) -> bool:
        """Return whether to postpone a transfer, because no responsive member is likely to serve, and the
        first response of a member with an engine may still arrive."""
        raft = self._raft
        if self.journals.issuperset(raft.awaited()):
            return False
        avoided = self.journals | self._handed_to
        return all(peer in avoided or self._is_loading(peer) for peer in raft.successors())

    def hand_over(self, to: NodeId | None, *, will_serve: bool, loads: bool) -> bool:
        """Try to start a leadership transfer, and return whether it started.

        The target is `to`, or the best candidate if `to` is None. In the latter case, the node may keep its
        leadership if no candidate is likely to serve clients sooner. That decision uses two facts about the
        local engine: whether it will eventually be able to serve (`will_serve`), and whether it is loading
        data now (`loads`).
        """
        if to is None and self._raft.is_leader and not self._may_hand_over(will_serve, loads):
            return False
        try:
            chosen = self._raft.transfer(to, self._clock.now_us(), self._avoided())
        except (ValueError, NotLeader) as error:
            self._log.info("handover_refused", reason=str(error))
            return False
        # Every candidate has had a turn, so start a new round. Otherwise two members that cannot serve would
        # alternate for ever although a third could.
        if chosen in self._handed_to:
            self._handed_to.clear()
        self._handed_to.add(chosen)
        self.lacked_candidate |= chosen in self.journals or self._is_loading(chosen)
        self._handed_over_us = self._clock.now_us()
        self._log.info("handover_started", to=chosen)
        return True

    def _may_hand_over(self, will_serve: bool, loads: bool) -> bool:
        raft, now_us = self._raft, self._clock.now_us()
        successors = raft.successors()
        only_journals = self.journals.issuperset(successors)
        if will_serve:
            if only_journals:
                return False  # the local engine will serve eventually; journal-only nodes never do
            if loads and self._all_load(successors):
                self.next_us = now_us  # the first candidate that is ready gets leadership at once
                return False
        if self._stays_until_us == 0 and now_us > self._handed_over_us + TURN_US:
            # The last attempt was long ago, so those members may be able to serve now
            self._handed_to.clear()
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
        """Return whether to keep leadership because every possible successor is loading data or has no
        engine.

        This is typical after a restart of the whole cluster. The result is always False once this node has
        led for `LOADING_TURN_US`, so that it does not keep leadership indefinitely.
        """
        if not all(peer in self.journals or self._is_loading(peer) for peer in successors):
            return False
        return self._clock.now_us() - self._elected_us < LOADING_TURN_US

    def _avoided(self) -> Collection[NodeId]:
        """Return the members to exclude as targets of a leadership transfer.

        The result is the first of these sets that leaves at least one candidate:

        1. Members that have no engine, are loading data, or were already tried.
        2. Members that have no engine or are loading data.
        3. Members that have no engine, or were already tried.
        4. Members that have no engine.

        If none of them leaves a candidate, nobody is excluded.
        """
        successors = self._raft.successors()
        unable = self.journals | {peer for peer in successors if self._is_loading(peer)}
        choices = (self._handed_to | unable, unable, self._handed_to | self.journals, self.journals)
        return next((avoid for avoid in choices if not avoid.issuperset(successors)), ())
