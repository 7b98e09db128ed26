"""What a leader knows of one peer, and when it may send to it.

    PROBE      where the logs agree is not known: one message at a time, wait for its answer
    REPLICATE  they agree at match_index: optimistic, pipelined, up to `inflight_messages_max` unanswered
    messages
    SNAPSHOT   the peer's next entry is no longer in our log: it gets heartbeats, and the snapshot by another
               way (cluster/shard/snapshot/transfer.py), until it acknowledges more than we knew

           success                      rejected or lost
    PROBE ─────────> REPLICATE ──────────────────────────────> PROBE
    either ──next entry compacted──> SNAPSHOT ──acknowledges more──> REPLICATE

Loss is found by heartbeats: they stand at next_index - 1, behind everything sent, so a peer that missed a
message rejects the next heartbeat, and one that merely is slow to write accepts it (and says how far it is
durable).
"""

from collections import deque
from enum import Enum

from azimuth.cluster.types import Index


class ProgressState(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """One peer as its leader sees it. `next_index > match_index` always."""

    __slots__ = (
        "heard_ticked_us",
        "heartbeat_due",
        "incarnation",
        "incarnation_round",
        "inflight",
        "inflight_messages_max",
        "match_index",
        "next_index",
        "probe_sent",
        "reset_round",
        "sent_at_us",
        "state",
        "told_commit",
    )

    def __init__(self, next_index: Index, inflight_messages_max: int, round_: int, ticked_us: int) -> None:
        self.state = ProgressState.PROBE
        self.match_index = Index(0)  # highest index known to be equal to ours and durable there
        self.next_index = next_index  # the next entry to send
        self.inflight: deque[Index] = deque()  # last index of each unanswered message, REPLICATE only
        self.inflight_messages_max = inflight_messages_max
        self.probe_sent = False  # PROBE: wait for an answer (a heartbeat also asks)
        self.reset_round = round_  # a rejection of this round or an older one tells nothing new
        self.heard_ticked_us = ticked_us  # when it last answered in this term, on the tick clock
        self.sent_at_us: int | None = None  # when the last AppendEntries left
        self.heartbeat_due = False
        self.told_commit = Index(0)  # the commit index in that message
        self.incarnation = 0  # of a peer that lost its memory: which life of it we know of
        self.incarnation_round = 0  # what it acknowledged up to this round, an earlier life did

    def can_send(self) -> bool:
        """Entries may go out to it now (not counting heartbeats)."""
        if self.state is ProgressState.REPLICATE:
            return len(self.inflight) < self.inflight_messages_max
        return self.state is ProgressState.PROBE and not self.probe_sent

    def sent_entries(self, last_index: Index) -> None:
        """A message with entries up to `last_index` is on its way."""
        if self.state is ProgressState.REPLICATE:
            self.inflight.append(last_index)
            self.next_index = Index(last_index + 1)
        else:
            self.probe_sent = True

    def maybe_match(self, match_index: Index, round_: int) -> bool:
        """A success. True if match_index rose. Old successes never lower anything."""
        if round_ <= self.incarnation_round:
            return False
        rose = match_index > self.match_index
        if rose:
            self.match_index = match_index
            if self.next_index <= match_index:
                self.next_index = Index(match_index + 1)
        inflight = self.inflight
        while inflight and inflight[0] <= match_index:
            inflight.popleft()
        waits_for_snapshot = self.state is ProgressState.SNAPSHOT and not rose
        if self.state is not ProgressState.REPLICATE and round_ > self.reset_round and not waits_for_snapshot:
            self.become_replicate()
        return rose

    def ignore_rejection(self, round_: int) -> bool:
        """It rejects something sent before we last changed our mind about this peer."""
        return round_ <= self.reset_round

    def become_replicate(self) -> None:
        self.state = ProgressState.REPLICATE
        self.probe_sent = False
        self.inflight.clear()

    def become_probe(self, next_index: Index, round_: int) -> None:
        """Start again from `next_index`. Answers to rounds up to `round_` are old from now on."""
        self.state = ProgressState.PROBE
        self.next_index = Index(max(next_index, self.match_index + 1))
        self.probe_sent = False
        self.inflight.clear()
        self.reset_round = round_

    def forget(self, incarnation: int, next_index: Index, round_: int) -> None:
        """The peer lost its memory: what it acknowledged up to `round_` it holds no longer."""
        self.incarnation, self.incarnation_round = incarnation, round_
        self.match_index = Index(0)
        self.become_probe(next_index, round_)

    def become_snapshot(self) -> None:
        self.state = ProgressState.SNAPSHOT
        self.inflight.clear()
