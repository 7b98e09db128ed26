"""Raft as a library that does no I/O. Knows nothing of Redis, AZs, gRPC, files or clocks.

The loop that a caller writes, in full::

    node = RaftNode(node_id=…, membership=…, config=RaftConfig(), storage=wal, rng=rng,
                    now_us=clock.now_us(), log=log)

    # whatever happens:
    node.tick(now_us)                              # about every tick_ms
    node.step(from_node, message, now_us)          # a message came in
    node.propose(EntryKind.EFFECTS, payload)       # a client wants something decided
    node.persisted(token, now_us)                  # a write finished

    # after each of them, or after a handful:
    while node.has_ready():
        ready = node.ready()
        if ready.persist is not None:
            wal.write_later(ready.hard_state, ready.entries, on_durable=lambda r=ready: finish(r))  # in order
        send(ready.messages)
        apply(ready.committed)

    def finish(ready):                             # writes finish in the order they were queued
        send(ready.messages_after_persist)
        node.persisted(ready.persist, clock.now_us())

`Ready` numbers the obligations. Reads: `lease_valid(now_us)` after executing the read; if it is False,
`read_round()` and wait for `read_confirmed`.

Messages (from → to, when)

**RequestVote** (candidate → voters). With `pre_vote`: would you vote for me in this term? No member's term
changes. Without: after the candidate's own vote is durable. With `transfer`: the leader asked for it,
promises do not hold it back.

**VoteResponse** (voter → candidate). A granted pre-vote carries the asked term, everything else the voter's
own. A vote leaves after it is durable. A voter that has promised patience to a leader refuses a pre-vote, and
does not answer a vote at all.

**AppendEntries** (leader → all). Entries after (prev_index, prev_term), or none: a heartbeat. Carries the
commit index; the follower believes it only as far as this very message verified its log.

**AppendResponse** (follower → leader). Success: durable and equal up to match_index, whose entry has
match_term. Otherwise a hint where the logs may agree. Echoes the round, unless that was of an older term; of
a higher term it deposes the leader.

**TimeoutNow** (leader → its successor). Everything you need you have: campaign now.

**RecoveryRequest, RecoveryResponse** (a member that lost its memory → all voters, and back). What have I
forgotten? See recovery.py. The same messages form a new group: see bootstrap.py.
"""

from azimuth.cluster.raft.config import RaftConfig
from azimuth.cluster.raft.leader.progress import ProgressState
from azimuth.cluster.raft.messages import (
    AppendEntries,
    AppendResponse,
    Entry,
    EntryKind,
    HardState,
    Membership,
    Message,
    RecoveryRequest,
    RecoveryResponse,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from azimuth.cluster.raft.node import RaftNode
from azimuth.cluster.raft.quorum import Quorum, VoteResult
from azimuth.cluster.raft.ready import PersistToken, Ready
from azimuth.cluster.raft.roles import TRANSITIONS, Role, RoleEvent
from azimuth.cluster.raft.storage import LogStorage, MemoryStorage

__all__ = [
    "TRANSITIONS",
    "AppendEntries",
    "AppendResponse",
    "Entry",
    "EntryKind",
    "HardState",
    "LogStorage",
    "Membership",
    "MemoryStorage",
    "Message",
    "PersistToken",
    "ProgressState",
    "Quorum",
    "RaftConfig",
    "RaftNode",
    "Ready",
    "RecoveryRequest",
    "RecoveryResponse",
    "RequestVote",
    "Role",
    "RoleEvent",
    "TimeoutNow",
    "VoteResponse",
    "VoteResult",
]
