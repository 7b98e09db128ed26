"""Raft as a library that does no I/O. It knows nothing of Redis, AZs, gRPC, files or clocks.

The caller's complete loop::

    node = RaftNode(node_id=…, membership=…, config=RaftConfig(), storage=wal, rng=rng,
                    now_us=clock.now_us(), log=log)

    # on each event:
    node.tick(now_us)                              # about every tick_ms
    node.step(from_node, message, now_us)          # a message arrived
    node.propose(EntryKind.EFFECTS, payload)       # a client wrote something
    node.persisted(token, now_us)                  # a write finished

    # after each event, or after a few:
    while node.has_ready():
        ready = node.ready()
        if ready.persist is not None:
            wal.write_later(ready.hard_state, ready.entries, on_durable=lambda r=ready: finish(r))  # in order
        send(ready.messages)
        apply(ready.committed)

    def finish(ready):                             # writes finish in the order they were queued
        send(ready.messages_after_persist)
        node.persisted(ready.persist, clock.now_us())

`Ready` lists the caller's obligations. For a read, check `lease_valid(now_us)` after executing it; if that is
False, call `read_round()` and wait for `read_confirmed`.

Messages:

**RequestVote** (candidate → voters). With `pre_vote`, asks whether the voter would grant a vote in that term,
and changes no member's term. A real request is sent after the candidate's own vote is durable. With
`transfer`, the leader asked for the election, so leader stickiness does not apply.

**VoteResponse** (voter → candidate). A granted pre-vote carries the requested term; any other response
carries the voter's term. A vote is sent after it is durable. During leader stickiness a voter rejects
pre-votes and ignores vote requests.

**AppendEntries** (leader → all). Carries the entries after (prev_index, prev_term), or none as a heartbeat,
and the commit index. The follower commits only as far as this message verified its log.

**AppendResponse** (follower → leader). On success, the follower's log is durable and matches up to
match_index, whose entry has match_term. A rejection carries a hint where the logs may match. The response
echoes the round, unless the request was from an older term. A response with a higher term deposes the leader.

**TimeoutNow** (leader → transfer target). The target has the whole log and should campaign now.

**RecoveryRequest, RecoveryResponse** (a member that lost its disk → all voters, and back). Collect the terms
and the log position that the member needs before it may vote again; see recovery.py. The same messages
bootstrap a new group; see bootstrap.py.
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
from azimuth.cluster.raft.node import Contradiction, RaftNode
from azimuth.cluster.raft.quorum import Quorum, VoteResult
from azimuth.cluster.raft.ready import PersistToken, Ready
from azimuth.cluster.raft.roles import TRANSITIONS, Role, RoleEvent
from azimuth.cluster.raft.storage import LogStorage

__all__ = [
    "TRANSITIONS",
    "AppendEntries",
    "AppendResponse",
    "Contradiction",
    "Entry",
    "EntryKind",
    "HardState",
    "LogStorage",
    "Membership",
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
