"""The gate that replies leave through: nothing a client could lose passes it.

The engine executes at once and its reply is handed to the gate together with the replication offset at that
moment. A reply leaves when **both** hold:

1. the log has committed that offset, so everything the reply shows survives the loss of an AZ;
2. this node proves that it was still the leader *after* the engine had answered: its lease is valid now
   (6.3 and 6.4.1), or a quorum has answered a round that was sent after the reply arrived (ReadIndex, 6.4).

Rule 2 holds for writes as well: a batch mixes both, and the acks that commit a write renew the lease with it.
Without rule 2 a paused leader that wakes up could count late acks and answer a read of a key that a newer
leader has changed meanwhile (regressions 20–22).

Replies leave in the order in which they came. A reply with a lower offset may wait behind one with a
higher: that costs microseconds and keeps one queue. There is one exception:

3. a read of one key, before which its client had nothing under way, waits for uncommitted changes of that key
   only (uncommitted.py). Then rule 1 holds for all that it shows, though not for its offset; rule 2 holds as
   for any other, by the lease. Keys are objects of their own, so a history in which each is linearizable is
   so as a whole (Herlihy and Wing 1990), and what a transaction changed is in one entry.
"""

from collections import deque
from collections.abc import Callable
from typing import Protocol

from azimuth.cluster.errors import NotLeader
from azimuth.cluster.shard.uncommitted import KeysOf, UncommittedKeys
from azimuth.cluster.types import Clock, Offset


class LeadershipProof(Protocol):
    """The part of a RaftNode that the gate asks."""

    def lease_valid(self, now_us: int) -> bool: ...
    def read_round(self) -> int: ...
    def read_confirmed(self, round_: int) -> bool: ...


class ReplyGate:
    def __init__(self, clock: Clock, proof: LeadershipProof, keys_of: KeysOf, *, use_lease: bool) -> None:
        self._clock = clock
        self._proof = proof
        self._use_lease = use_lease
        self.committed = Offset(0)
        self._uncommitted = UncommittedKeys(keys_of)
        self.is_clean: Callable[[bytes, Offset], bool] = self._uncommitted.is_clean  # or the borrower's
        self._parked: deque[tuple[Offset, int | None, Callable[[], None], int, int]] = deque()
        self.parked_bytes = 0  # of the replies that wait
        self.waited = 0  # how many had to, and for how long in all
        self.waited_us = 0

    def __len__(self) -> int:
        return len(self._parked)

    def on_effects(self, data: bytes) -> None:
        """The engine has executed these."""
        self._uncommitted.on_effects(data)

    def forget_effects(self) -> None:
        """Those that are not committed: they are told again."""
        self._uncommitted.reset(self.committed)
        self.is_clean = self._uncommitted.is_clean

    @property
    def tapped(self) -> Offset:
        """How much of the stream we know."""
        return self._uncommitted.tapped

    def shows_committed(self, key: bytes, offset: Offset) -> bool:
        """Rule 3: may the reply to a read of this key, executed before `offset`, leave at once?"""
        leased = self._use_lease and self._proof.lease_valid(self._clock.now_us())
        return leased and self.is_clean(key, offset)

    def submit(self, offset: Offset, deliver: Callable[[], None], size: int = 0) -> None:
        """The engine has answered at `offset`, in `size` bytes. `deliver` is called once, now or later, or
        never (`abandon`)."""
        now_us = self._clock.now_us()
        leased = self._use_lease and self._proof.lease_valid(now_us)
        if leased and not self._parked and offset <= self.committed:
            deliver()
            return
        # The round is drawn after the engine answered: a quorum that answers it proves leadership since then.
        round_ = None if leased else self._ask_round()
        self._parked.append((offset, round_, deliver, size, now_us))
        self.parked_bytes += size
        if offset <= self.committed:
            self.advance(self.committed)

    def advance(self, committed: Offset) -> None:
        """Let out what may leave. Call after every commit, every answer of a follower and every tick."""
        assert committed >= self.committed, "the committed offset never goes back"
        if committed > self.committed:
            self.committed = committed
            self._uncommitted.on_committed(committed)
        parked = self._parked
        if not parked or parked[0][0] > committed:
            return
        now_us = self._clock.now_us()
        leased = self._use_lease and self._proof.lease_valid(now_us)
        while parked and parked[0][0] <= committed:
            _, round_, deliver, size, since_us = parked[0]
            if not leased:
                if round_ is None:
                    self._take_rounds()
                    return
                if not self._proof.read_confirmed(round_):
                    return
            parked.popleft()
            self.parked_bytes -= size
            self.waited += 1
            self.waited_us += now_us - since_us
            deliver()

    def _take_rounds(self) -> None:
        """The lease has run out under what was parked with it: now it takes a round, the same for all. Each
        its own would let one reply leave a round trip, until there is a lease again, and if a round trip
        takes longer than a lease lasts there never is."""
        drawn = self._ask_round()
        self._parked = deque(
            (offset, drawn if round_ is None else round_, deliver, size, since_us)
            for offset, round_, deliver, size, since_us in self._parked
        )

    def _ask_round(self) -> int | None:
        """None when leadership is gone already and the step-down is about to be noticed."""
        try:
            return self._proof.read_round()
        except NotLeader:
            return None

    def abandon(self) -> None:
        """Leadership or the engine is gone: each waiting client is answered by the session, in doubt."""
        self._parked.clear()
        self.parked_bytes = 0
        self._uncommitted.reset(self.committed)

    def reset(self, committed: Offset) -> None:
        """A new term of service starts at `committed`."""
        assert not self._parked
        self.committed = committed
        self._uncommitted.reset(committed)
