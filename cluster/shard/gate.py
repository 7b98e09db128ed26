"""The reply gate, which holds each reply until the data that it shows can no longer be lost.

The engine executes a command at once, and the reply is submitted to the gate with the replication offset at
that moment. A reply is released when **both** conditions hold:

1. the log has committed that offset, so everything the reply shows survives the loss of an AZ;
2. this node proves that it was still the leader *after* the engine had answered: its lease is valid now
   (thesis 6.3 and 6.4.1), or a quorum has answered a round that was sent after the reply arrived (ReadIndex,
   6.4).

Rule 2 also applies to writes: a batch mixes reads and writes, and the acks that commit a write also renew the
lease. Without rule 2, a paused leader that wakes up could count late acks and answer a read of a key that a
newer leader has changed meanwhile (regressions 20–22).

Replies are released in arrival order. A reply with a lower offset may wait behind one with a higher offset,
which costs microseconds and needs only one queue. There is one exception:

3. a single-key read from a client with no earlier command in flight waits only for uncommitted changes of
   that key (uncommitted.py). Everything that it shows is then committed, although its offset may not be, and
   the lease satisfies rule 2. Keys are independent objects, so a history that is linearizable per key is
   linearizable as a whole (Herlihy and Wing 1990), and all changes of a transaction are in one entry.
"""

from collections import deque
from collections.abc import Callable
from typing import Protocol

from azimuth.cluster.errors import NotLeader
from azimuth.cluster.shard.uncommitted import KeysOf, UncommittedKeys
from azimuth.cluster.types import Clock, Offset


class LeadershipProof(Protocol):
    """The methods of `RaftNode` that confirm leadership, by lease or by ReadIndex. A primary uses them before
    it sends a reply to a client."""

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
        # Replaced by the native path's function during a handoff.
        self.is_clean: Callable[[bytes, Offset], bool] = self._uncommitted.is_clean
        self._parked: deque[tuple[Offset, int | None, Callable[[], None], int, int]] = deque()
        self.parked_bytes = 0  # total size of the waiting replies
        self.waited = 0  # number of replies that had to wait; `waited_us` is their total wait
        self.waited_us = 0

    def __len__(self) -> int:
        return len(self._parked)

    def on_effects(self, data: bytes) -> None:
        """Record data from the engine's replication stream, to track which keys have uncommitted changes."""
        self._uncommitted.on_effects(data)

    def forget_effects(self) -> None:
        """Reset the record of which keys have uncommitted changes.

        This is needed when Python takes the Raft log back from the C extension. The caller must then pass all
        uncommitted replication data to `on_effects` again.
        """
        self._uncommitted.reset(self.committed)
        self.is_clean = self._uncommitted.is_clean

    @property
    def tapped(self) -> Offset:
        """The offset up to which the engine's replication stream has been received."""
        return self._uncommitted.tapped

    def shows_committed(self, key: bytes, offset: Offset) -> bool:
        """Return whether the reply to a read of `key` can be sent without waiting for a commit.

        The caller must pass a replication `offset` at or after the point at which the engine executed the
        read. The result is True if the leader lease is valid and all changes to `key` before `offset` are
        committed.
        """
        leased = self._use_lease and self._proof.lease_valid(self._clock.now_us())
        return leased and self.is_clean(key, offset)

    def submit(self, offset: Offset, deliver: Callable[[], None], size: int = 0) -> None:
        """Queue a client's reply until the data that it depends on is committed.

        `offset` is the engine's replication offset when it produced the reply. The reply waits until that
        offset is committed and this node's leadership is confirmed. `deliver` is then called once to send it,
        possibly before this method returns. It is never called after `abandon`. `size` is the reply's size in
        bytes.
        """
        now_us = self._clock.now_us()
        leased = self._use_lease and self._proof.lease_valid(now_us)
        if leased and not self._parked and offset <= self.committed:
            deliver()
            return
        # The round starts after the engine answered, so a quorum that answers it proves leadership since
        # then.
        round_ = None if leased else self._ask_round()
        self._parked.append((offset, round_, deliver, size, now_us))
        self.parked_bytes += size
        if offset <= self.committed:
            self.advance(self.committed)

    def advance(self, committed: Offset) -> None:
        """Send the waiting replies whose offset is at most `committed`, if a lease or a ReadIndex round
        proves that this node still leads. Call this after every commit, follower response and tick."""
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
        """Start one ReadIndex round to confirm leadership for all waiting replies that have no round yet.

        This is needed when the leader lease expires while replies are queued. The replies share the round,
        because consecutive rounds would release only one reply per network round trip. Waiting for a new
        lease is not enough: a lease is never renewed if the round trip takes longer than the lease lasts.
        """
        shared_round = self._ask_round()
        self._parked = deque(
            (offset, shared_round if round_ is None else round_, deliver, size, since_us)
            for offset, round_, deliver, size, since_us in self._parked
        )

    def _ask_round(self) -> int | None:
        """Start a ReadIndex round and return its number. Returns None if leadership is already lost and the
        step-down has not been processed yet."""
        try:
            return self._proof.read_round()
        except NotLeader:
            return None

    def abandon(self) -> None:
        """Drop all client replies that wait for a commit, because this node has lost its leadership or its
        engine.

        The client sessions send errors instead. The outcome of each affected write is unknown (in doubt).
        """
        self._parked.clear()
        self.parked_bytes = 0
        self._uncommitted.reset(self.committed)

    def reset(self, committed: Offset) -> None:
        """Set the committed replication offset when this node becomes primary. No replies may be waiting."""
        assert not self._parked
        self.committed = committed
        self._uncommitted.reset(committed)
