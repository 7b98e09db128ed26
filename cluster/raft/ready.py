"""The core's output (`Ready`), and the tracking of writes until the caller reports them durable.

Persistence is asynchronous and pipelined: the next `Ready` may be taken while earlier ones are still being
written. This is safe because writes finish in order, and because `PersistQueue` records how far each pending
write makes the log durable, and lowers that on truncation. Comparing (index, term) afterwards would not be
enough: an entry can be overwritten and come back (A, B, A), and the write of the first A says nothing about
the disk after B.

There is no separate `advance` call: `RaftNode.ready` itself marks the work as handed out.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from azimuth.cluster.raft.messages import AppendResponse, Entry, HardState, Message
from azimuth.cluster.raft.roles import Role
from azimuth.cluster.types import Index, NodeId, Term


@dataclass(frozen=True, slots=True)
class PersistToken:
    """The identifier of one write. Pass it to `RaftNode.persisted` when that write and all earlier ones are
    durable."""

    sequence: int


class Ready(NamedTuple):
    """A batch of work that `RaftNode` gives to its caller: entries to write, messages to send and
    entries to apply. Each item is given out only once, so the caller must not drop any.

    The caller must:
    1. Queue `entries` and `hard_state` for writing, after the writes of all earlier batches. Entries are
       ordered and have no gaps. If the first index is already in the log, the entries replace that entry and
       all later ones.
    2. Send `messages` immediately, without waiting for the write. A leader may send AppendEntries before its
       own fsync (Raft thesis 10.2.1). Messages may be lost, duplicated or reordered.
    3. If `persist` is not None, wait until this write *and all earlier writes* are durable and readable
       through `LogStorage`. Then send `messages_after_persist`, and then call `persisted(persist, now_us)`.
       This also applies to a batch with nothing to write, because its messages depend on the earlier writes.
       One call with the newest token covers all earlier tokens, so writes can share an fsync.
    4. Apply `committed` in order. These entries need not be durable locally yet, because a quorum has them.

    Only durable state survives a crash. Committed entries are then delivered again from the start of the log.
    """

    hard_state: HardState | None
    entries: Sequence[Entry]
    messages: Sequence[tuple[NodeId, Message]]
    messages_after_persist: Sequence[tuple[NodeId, Message]]
    committed: Sequence[Entry]
    persist: PersistToken | None
    role: Role  # this and the following fields are the current soft state
    term: Term
    leader: NodeId | None
    commit_index: Index


@dataclass(slots=True)
class _Write:
    sequence: int
    hard_state: HardState | None
    stable_index: Index  # how far this write makes the *current* log durable; 0 if it has no entries


class PersistQueue:
    """The disk writes that Raft has requested and that are not yet known to be durable, oldest first."""

    def __init__(self) -> None:
        self._writes: deque[_Write] = deque()
        self._sequence = 0

    def __len__(self) -> int:
        return len(self._writes)

    def push(self, hard_state: HardState | None, last_index: Index) -> PersistToken:
        """Register a write and return its token. `last_index` is the index of its last entry, or 0 if it has
        none."""
        self._sequence += 1
        self._writes.append(_Write(self._sequence, hard_state, last_index))
        return PersistToken(self._sequence)

    def truncated(self, index: Index) -> None:
        """Record that the log entries from `index` on were removed. A pending write may still contain the
        removed entries, and its completion must not mark their replacements as durable."""
        for write in self._writes:
            if write.stable_index >= index:
                write.stable_index = Index(index - 1)

    def pop(self, token: PersistToken) -> tuple[HardState | None, Index]:
        """Remove the completed writes, up to and including `token`, and return what they made durable.

        The result is (newest hard state, highest durable log index). The hard state is None if the writes
        contained none. The index is 0 if they contained no entries. Entries that were truncated while being
        written do not count.
        """
        hard_state, stable_index = None, Index(0)
        while self._writes and self._writes[0].sequence <= token.sequence:
            write = self._writes.popleft()
            hard_state = write.hard_state or hard_state
            stable_index = max(stable_index, write.stable_index)
        return hard_state, stable_index


def add_reply(queue: list[tuple[NodeId, Message]], to: NodeId, reply: AppendResponse) -> None:
    """Add the AppendEntries response `reply`, addressed to the peer `to`, to the outgoing `queue`.

    Consecutive acknowledgements are coalesced: `reply` replaces the last queued message if that is an older
    acknowledgement to the same peer in the same term.
    """
    if queue:
        last_to, last = queue[-1]
        if (
            last_to == to
            and type(last) is AppendResponse
            and last.success
            and last.term == reply.term
            and last.round <= reply.round
            and last.match_index <= reply.match_index
        ):
            queue[-1] = (to, reply)
            return
    queue.append((to, reply))
