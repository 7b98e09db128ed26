"""Hand the log off to the C extension (cluster/native/c/log.c) during a stable term, and reclaim it.

The C extension handles only the steady state: EFFECTS entries that continue the log in the same term, their
acknowledgements, and the commit index and lease that follow from them. Everything else stays in `RaftNode`,
whose state lags during a handoff and is updated periodically by `merge_progress`. Before the node does
anything else with the log it calls `reclaim`, which must end in a `merge_progress` with `is_over`. So votes,
proposals and messages from other leaders always see the complete state.

The C extension's results are checked like a peer's messages. A state that the Raft rules could not have
produced raises AssertionError.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from azimuth.cluster.raft import invariants
from azimuth.cluster.raft.leader.leadership import Leadership
from azimuth.cluster.raft.leader.progress import ProgressState
from azimuth.cluster.raft.messages import AppendResponse, Entry, HardState
from azimuth.cluster.raft.node import RaftNode
from azimuth.cluster.raft.roles import Role
from azimuth.cluster.types import Index, NodeId, Term


class PeerProgress(NamedTuple):
    """A follower's replication progress, as known to its leader."""

    match_index: Index
    round: int  # the newest round that the follower answered; `sent_at_us` is when that round was sent
    sent_at_us: int


class Handoff(NamedTuple):
    """The Raft state that the C extension needs to take over log replication."""

    leads: bool
    term: Term
    last_index: Index  # the log is durable up to here, and this entry is of the current term
    commit_index: Index
    round: int
    leader_contact_us: (
        int  # when a follower last received a message from its leader; its timers count from then
    )
    heartbeat_us: int
    lease_us: int
    entry_interval_us: int
    peers: dict[NodeId, PeerProgress]  # a follower's leader, or a leader's followers


class HandoffProgress(NamedTuple):
    """The new entries, commit index and acknowledgements that the C extension reports while it replicates the
    log."""

    entries: Sequence[Entry]  # entries that have become durable
    # Entries that may not be durable: all if `is_over`, and before that only on a leader that has committed
    # without its own disk. A later report has them again.
    others: Sequence[Entry]
    commit_index: Index
    round: int
    leader_contact_us: int  # when a follower last received a message from its leader
    peers: dict[NodeId, PeerProgress]
    is_over: bool
    quiet_us: int = 0  # time that has certainly passed since `leader_contact_us`, even if the clock jumped


def hand_off(
    node: RaftNode, present: Sequence[NodeId], reclaim: Callable[[], None], lease_until_us: Callable[[], int]
) -> Handoff | None:
    """Let the C extension take over log replication from `node`, and return the Raft state that the extension
    needs.

    Returns None if the node is not in a steady state, for example during an election, a membership change or
    a disk write. `present` lists the reachable peers. Unreachable followers keep their match index.

    The node stores both callbacks. `reclaim` must return log replication to Python. `lease_until_us` must
    return the expiry time of the leader lease that the extension maintains.
    """
    log, membership = node.log, node.membership
    is_quiescent = (
        node.reclaim is None
        and not (node._persists or node.messages or node.after_persist or node.recovering)
        and node.incomplete_log is None
        and log.stable_index == log.last_index
        and log.last_term == node.term == node.durable_term
        and HardState(node.term, node.vote) == node.handed_hard_state
        and not (membership.outgoing or membership.learners)
        and node.membership_index <= log.commit_index
        and node.node_id in membership.voters
    )
    if not is_quiescent:
        return None
    leader_contact_us = node.clock.sticky_until_us - node.clock.stickiness_us
    timing = node.config.lease_timing if node._leadership is None else node._leadership.timing
    heartbeat_us = timing.heartbeat_ms * 1000
    if node.role is Role.LEADER:
        peers = _followers(node, present)
    elif node.clock.now_us - leader_contact_us > 2 * heartbeat_us:
        return None  # the log would be returned at once, and each handoff would delay the election timer
    else:
        leader = node.leader
        peers = None if leader is None or leader not in present else {leader: PeerProgress(Index(0), 0, 0)}
    if not peers:
        return None
    node.reclaim, node.native_lease_until_us = reclaim, lease_until_us
    return Handoff(
        leads=node.role is Role.LEADER,
        term=node.term,
        last_index=log.last_index,
        commit_index=log.commit_index,
        round=0 if node._leadership is None else node._leadership.lease.round,
        leader_contact_us=leader_contact_us,
        heartbeat_us=heartbeat_us,
        lease_us=timing.lease_ms * 1000,
        entry_interval_us=node.config.entry_interval_us,
        peers=peers,
    )


def _followers(node: RaftNode, present: Sequence[NodeId]) -> dict[NodeId, PeerProgress] | None:
    """Return each follower's replication progress, so that the C extension can take over replication from the
    leader.

    The extension only replicates new entries. So the result is None if the leader has other work, such as
    confirming a read or catching up one of the reachable followers (`present`).
    """
    log, leadership = node.log, node._leadership
    assert leadership is not None
    if (
        leadership.lease_until_us() <= node.clock.now_us  # no majority responds, or a transfer is in progress
        or leadership.read_wanted
        or not leadership.noop_index <= log.commit_index == log.last_index == log.delivered_index
        or not all(leadership.replicates(peer) for peer in present)
    ):
        return None
    leadership.send_wanted = False
    return {
        peer: PeerProgress(progress.match_index, *leadership.lease.last_answer(peer))
        for peer, progress in leadership.progress.items()
    }


def merge_progress(node: RaftNode, report: HandoffProgress, now_us: int) -> None:
    """Update `node` with the entries, acknowledgements and commit index that the C extension reports. If
    `report.is_over`, the node also takes log replication back from the extension."""
    log = node.log
    node.clock.advance_to(now_us)
    log.adopt(report.entries, report.others)
    if report.is_over:
        log.hand_out_again()
    assert log.last_term == node.term, "entries of another term"
    if node._leadership is not None:
        assert report.commit_index <= log.last_index, "a client was answered for an entry that Python lacks"
        _merge_follower_progress(node, node._leadership, report)
    else:
        if report.leader_contact_us:
            node.clock.on_leader_contact(report.leader_contact_us, report.quiet_us)
        if report.others:
            assert node.leader is not None
            reply = AppendResponse(node.term, True, log.last_index, node.term, report.round)
            node._reply_to_append(node.leader, reply)
    log.maybe_commit(min(report.commit_index, log.last_index))
    if report.is_over:
        node.reclaim = None
        node.clock.skip_to_now()
        if node._leadership is not None:
            node._leadership._commit_moved_ticked_us = node.clock.ticked_us
            node._leadership.maybe_commit()
    invariants.check_roles(node, node._leadership)


def _merge_follower_progress(node: RaftNode, leadership: Leadership, report: HandoffProgress) -> None:
    """Merge the follower acknowledgements that the C extension received into the leader's state. Also
    assert that a quorum has reached the reported commit index."""
    log, lease = node.log, leadership.lease
    reached = {node.node_id: int(log.stable_index)}
    for peer, reported in report.peers.items():
        progress = leadership.progress[peer]
        if reported.round > lease.last_answer(peer)[0]:
            progress.responded_ticked_us = node.clock.ticked_us
        elif reported.sent_at_us:  # the tick that fetched this answer has since counted a long idle time
            answered_us = node.clock.ticked_us - (node.clock.now_us - reported.sent_at_us)
            progress.responded_ticked_us = max(progress.responded_ticked_us, answered_us)
        reached[peer] = reported.match_index
        progress.match_index = max(progress.match_index, min(reported.match_index, log.last_index))
        if progress.state is ProgressState.REPLICATE:
            assert reported.match_index <= log.last_index or not report.is_over, (
                "acknowledged what was never sent"
            )
            progress.next_index = Index(log.last_index + 1)
            is_behind = report.is_over and progress.match_index < log.last_index
            progress.inflight = deque([log.last_index] if is_behind else ())
            progress.sent_at_us = node.clock.now_us
            progress.sent_commit = Index(0) if report.is_over else log.last_index
        elif report.is_over and leadership.is_heartbeat_late(peer):  # C sends nothing to such a peer
            progress.heartbeat_due = leadership.send_wanted = True
    lease.adopt(report.round, report.peers)
    assert report.commit_index <= max(log.commit_index, node.quorum.value(reached)), (
        "committed without a quorum"
    )
    if report.is_over:
        leadership.committed_us = node.clock.now_us
