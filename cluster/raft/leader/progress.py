"""A leader's replication state and flow control for one peer.

    PROBE      the matching index is unknown: send one message at a time and wait for its response
    REPLICATE  the logs match at match_index: pipeline up to `inflight_messages_max` messages and about
               `INFLIGHT_BYTES_MAX` bytes
    SNAPSHOT   the peer's next entry was compacted: send only heartbeats until it acknowledges a higher
               index; the snapshot is sent separately (cluster/shard/snapshot/transfer.py)

            success                      rejected or lost
    PROBE ─────────> REPLICATE ──────────────────────────────> PROBE
    either ──next entry compacted──> SNAPSHOT ──acknowledges more──> REPLICATE

Heartbeats detect lost messages. Their prev_index is next_index - 1, the last entry sent, so a peer that
missed a message rejects the next heartbeat. A peer that is only slow to write accepts it and reports how far
its log is durable.
"""

from collections import deque
from enum import Enum
from itertools import islice

from azimuth.cluster.types import Index

# A peer keeps entries in memory until it has written them. So it gets no further message while this much is
# unanswered, and a larger message is in flight alone.
INFLIGHT_BYTES_MAX = 8 << 20


class ProgressState(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """A leader's record of one peer's log replication progress. `next_index > match_index` always holds."""

    __slots__ = (
        "has_lost_entries",
        "heartbeat_due",
        "incarnation",
        "incarnation_round",
        "inflight",
        "inflight_messages_max",
        "is_next_large",
        "match_index",
        "next_index",
        "probe_sent",
        "reset_round",
        "responded_ticked_us",
        "sent_at_us",
        "sent_commit",
        "sent_sizes",
        "state",
    )

    def __init__(self, next_index: Index, inflight_messages_max: int, round_: int, ticked_us: int) -> None:
        self.state = ProgressState.PROBE
        self.match_index = Index(0)  # highest index known to match and be durable on the peer
        self.next_index = next_index  # the next entry to send
        self.inflight: deque[Index] = deque()  # last index of each unanswered message, REPLICATE only
        self.inflight_messages_max = inflight_messages_max
        self.sent_sizes: deque[int] = deque(maxlen=inflight_messages_max)  # payload bytes, newest first
        self.is_next_large = False  # the next message exceeds INFLIGHT_BYTES_MAX, and waits for all responses
        self.probe_sent = False  # in PROBE: waiting for a response to the probe or to a heartbeat
        self.reset_round = round_  # rejections of this round or older ones are stale
        self.responded_ticked_us = ticked_us  # when the peer last responded in this term, on the tick clock
        self.sent_at_us: int | None = None  # when the last AppendEntries was sent
        self.heartbeat_due = False
        self.has_lost_entries = False  # the peer rejects entries that it had acknowledged
        self.sent_commit = Index(0)  # the commit index in the last AppendEntries
        self.incarnation = 0  # from the peer's last RecoveryRequest
        self.incarnation_round = 0  # acknowledgements up to this round are from an earlier incarnation

    def can_send(self) -> bool:
        """Return whether flow control allows sending entries to the peer now. Heartbeats are always
        allowed."""
        if self.state is ProgressState.REPLICATE:
            count = len(self.inflight)
            count_max = 1 if self.is_next_large else self.inflight_messages_max
            return count < count_max and sum(islice(self.sent_sizes, count)) < INFLIGHT_BYTES_MAX
        return self.state is ProgressState.PROBE and not self.probe_sent

    def sent_entries(self, last_index: Index, size: int) -> None:
        """Record that a message with entries up to `last_index` and `size` payload bytes was sent."""
        self.is_next_large = False
        self.sent_sizes.appendleft(size)
        if self.state is ProgressState.REPLICATE:
            self.inflight.append(last_index)
            self.next_index = Index(last_index + 1)
        else:
            self.probe_sent = True

    def maybe_match(self, match_index: Index, round_: int) -> bool:
        """Handle a successful response and return whether match_index advanced. A stale response never lowers
        an index."""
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
        """Return whether the peer's rejection of an AppendEntries is stale and must be ignored. `round_` is
        the sequence number of the rejected message. The rejection is stale if the leader sent that message
        before it last reset the peer's progress."""
        return round_ <= self.reset_round

    def become_replicate(self) -> None:
        self.state = ProgressState.REPLICATE
        self.probe_sent = False
        self.inflight.clear()

    def become_probe(self, next_index: Index, round_: int) -> None:
        """Start searching for the last entry at which the peer's log matches the leader's (the PROBE state).

        The leader sends one message at a time, starting at `next_index`. `round_` is the sequence number of
        the last message sent so far. Responses to that message and earlier ones are stale from now on: a
        rejection is ignored, and an acknowledgement does not end the search.
        """
        self.state = ProgressState.PROBE
        self.next_index = Index(max(next_index, self.match_index + 1))
        self.probe_sent = False
        self.inflight.clear()
        self.reset_round = round_

    def forget(self, incarnation: int, next_index: Index, round_: int) -> None:
        """Reset the replication progress of a peer that lost its disk, and probe its log from `next_index`.

        `incarnation` identifies the peer's new process. `round_` is the sequence number of the last message
        sent so far. Acknowledgements of that message and earlier ones are ignored from now on, because the
        acknowledged entries may have been on the lost disk.
        """
        self.incarnation, self.incarnation_round = incarnation, round_
        self.match_index = Index(0)
        self.has_lost_entries = False
        self.become_probe(next_index, round_)

    def become_snapshot(self) -> None:
        self.state = ProgressState.SNAPSHOT
        self.inflight.clear()
