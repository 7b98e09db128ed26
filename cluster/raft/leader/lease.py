"""The leader lease and ReadIndex rounds, which prove that no newer leader exists (6.4, 6.4.1).

Every AppendEntries carries a new round from a counter that never decreases while the process runs. The
response echoes the round, even in a rejection. This shows that the peer still followed this leader when it
received the message, and so also when the message was *sent*.

* **ReadIndex**: if a quorum answered a round created after a read arrived, no newer leader existed when the
  read arrived.
* **Lease**: a follower refuses votes for `election_timeout_min` after a message from its leader, and a new
  leader needs a vote from at least one member of any quorum. So if a quorum answered messages sent at time s
  or later, no member is elected before s + election_timeout_min. The leader relies on only `lease_ms` of
  that, on its own clock. The lease uses absolute time, so it also runs out during a pause or suspend.
* TimeoutNow overrides leader stickiness (its election is flagged `transfer`), and may be delayed for any
  length of time. So once it is sent, the lease is `void` for the rest of the term, even if the transfer is
  aborted. ReadIndex still works, and the next term has a lease again.
"""

from collections import deque
from collections.abc import Mapping

from azimuth.cluster.raft.quorum import Quorum
from azimuth.cluster.types import NodeId

_ALWAYS = 1 << 62  # the leader's own value: it always counts as having answered
_NEVER = -(1 << 62)
_UNANSWERED_MAX = 1024  # per peer; older rounds are dropped, which can only shorten a lease


class LeaderLease:
    """A leader's record of which AppendEntries messages each peer has answered in the current term.

    It determines when the leader lease expires and whether a ReadIndex check has succeeded. Messages are
    identified by an increasing sequence number. `round` is the last number assigned.
    """

    __slots__ = ("_first_round", "_lease_us", "_lengthened_at_us", "_quorum", "_round_of", "_sent",
                 "_sent_at_of", "quorum_round", "quorum_sent_at_us", "round", "void")  # fmt: skip

    def __init__(
        self, node_id: NodeId, peers: tuple[NodeId, ...], quorum: Quorum, lease_us: int, round_: int
    ) -> None:
        self.round = round_
        self.void = False
        self._first_round = round_ + 1
        self._lease_us = lease_us
        self._lengthened_at_us = _NEVER
        self._quorum = quorum
        self._sent: dict[NodeId, deque[tuple[int, int]]] = {
            peer: deque(maxlen=_UNANSWERED_MAX) for peer in peers
        }
        self._round_of: dict[NodeId, int] = dict.fromkeys(peers, 0) | {node_id: _ALWAYS}
        self._sent_at_of: dict[NodeId, int] = dict.fromkeys(peers, _NEVER) | {node_id: _ALWAYS}
        self.quorum_round = quorum.value(self._round_of)
        self.quorum_sent_at_us = quorum.value(self._sent_at_of)

    def change_quorum(self, peers: tuple[NodeId, ...], quorum: Quorum) -> None:
        """Recompute the leader lease for the new `peers` and `quorum` after a membership change.

        New peers count as not having answered yet. Answers from before the change still count. That is safe
        because, under joint consensus, a new leader needs a majority of both the old and the new voters.
        """
        self._quorum = quorum
        for peer in peers:
            if peer not in self._sent:
                self._sent[peer] = deque(maxlen=_UNANSWERED_MAX)
                self._round_of[peer], self._sent_at_of[peer] = 0, _NEVER
        self.quorum_round = quorum.value(self._round_of)
        self.quorum_sent_at_us = quorum.value(self._sent_at_of)

    def set_duration(self, lease_us: int, now_us: int) -> None:
        """Change the duration of the lease. A longer lease needs answers to messages sent after `now_us`,
        because earlier answers may be from a member with a shorter election timeout."""
        if lease_us > self._lease_us:
            self._lengthened_at_us = now_us
        self._lease_us = lease_us

    def draw(self, peer: NodeId, now_us: int) -> int:
        """Allocate and return the sequence number for the next AppendEntries to `peer`.

        Also records `now_us` as the message's send time, from which the leader lease is computed. `now_us`
        must not be later than the actual send time, or the lease would last too long.
        """
        self.round += 1
        self._sent[peer].append((self.round, now_us))
        return self.round

    def answered(self, peer: NodeId, round_: int) -> None:
        """Record that `peer` answered the AppendEntries with sequence number `round_` in this term, which may
        extend the lease."""
        if round_ <= self._round_of[peer] or round_ > self.round:
            return
        self._round_of[peer] = round_
        sent = self._sent[peer]
        while sent and sent[0][0] <= round_:
            self._sent_at_of[peer] = sent.popleft()[1]
        self.quorum_round = self._quorum.value(self._round_of)
        self.quorum_sent_at_us = self._quorum.value(self._sent_at_of)

    def last_answer(self, peer: NodeId) -> tuple[int, int]:
        """Return the sequence number (round) and send time of the newest AppendEntries that `peer` has
        answered."""
        return self._round_of[peer], self._sent_at_of[peer]

    def adopt(self, round_: int, answers: Mapping[NodeId, tuple[int, int, int]]) -> None:
        """Update the leader lease with the AppendEntries responses that the C extension received.

        `round_` is the sequence number of the last AppendEntries that the extension sent. `answers` has one
        tuple per peer: the peer's match index, then the sequence number and send time of the newest message
        that the peer answered.
        """
        self.round = max(self.round, round_)
        for peer, (_, answered, sent_at_us) in answers.items():
            if answered > self._round_of[peer]:
                self._round_of[peer], self._sent_at_of[peer] = answered, sent_at_us
                self._sent[peer].clear()
        self.quorum_round = self._quorum.value(self._round_of)
        self.quorum_sent_at_us = self._quorum.value(self._sent_at_of)

    def confirms(self, round_: int) -> bool:
        """Return whether a quorum has answered AppendEntries number `round_` or a later one. Always False if
        `round_` is from an earlier term."""
        return self._first_round <= round_ <= self.quorum_round

    @property
    def until_us(self) -> int:
        if self.quorum_sent_at_us <= self._lengthened_at_us:
            return _NEVER
        return _NEVER if self.void else self.quorum_sent_at_us + self._lease_us
