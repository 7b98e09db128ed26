"""One term of the log, lent to a borrower that runs its steady path faster (cluster/native/c/log.c), and
taken back.

All rules stay with `RaftNode`. Only what is left of them while a term is stable goes out of its hands:
entries of effects that continue the log in the same term, their acknowledgements, and the counting of both.
Meanwhile the node's own view lags behind, and is told now and then what has happened (`merge_progress`).
Before it does anything else with the log it calls `reclaim`, which has to end in `merge_progress` with
`is_over`: so what a vote, a proposal or another leader meets is always the whole truth.

What comes back is believed no more than a peer's word: it must be what a run of the rules here could have led
to, or this is an AssertionError.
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
    """Of a follower, as its leader knows it."""

    match_index: Index
    round: int  # the newest that it answered, and when that was sent
    sent_at_us: int


class Handoff(NamedTuple):
    leads: bool
    term: Term
    last_index: Index  # all of it is durable, and of this term at the end
    commit_index: Index
    round: int
    heard_at_us: int  # when a follower heard its leader; its timers count from there
    heartbeat_us: int
    lease_us: int
    peers: dict[NodeId, PeerProgress]  # a follower's leader, or a leader's followers


class HandoffProgress(NamedTuple):
    """What has happened since the last time."""

    entries: Sequence[Entry]  # durable now
    others: Sequence[Entry]  # that may not be; only if `is_over`
    commit_index: Index
    round: int
    heard_at_us: int  # when a follower heard its leader
    peers: dict[NodeId, PeerProgress]
    is_over: bool
    quiet_us: int = 0  # has surely passed since `heard_at_us`, even if the clock has jumped


def hand_off(
    node: RaftNode, present: Sequence[NodeId], reclaim: Callable[[], None], lease_until_us: Callable[[], int]
) -> Handoff | None:
    """None while anything is under way that a loan does not know. `present`: the peers that can be reached;
    the others keep what they have acknowledged."""
    log, membership = node.log, node.membership
    is_calm = (
        node.reclaim is None
        and not (node._persists or node.messages or node.after_persist or node.recovering)
        and log.stable_index == log.last_index
        and log.last_term == node.term == node.durable_term
        and HardState(node.term, node.vote) == node.handed_hard_state
        and not (membership.outgoing or membership.learners)
        and node.membership_index <= log.commit_index
        and node.node_id in membership.voters
    )
    if not is_calm:
        return None
    heard_at_us = node.clock.sticky_until_us - node.clock.stickiness_us
    heartbeat_us = node.config.heartbeat_ms * 1000
    if node.role is Role.LEADER:
        peers = _followers(node, present)
    elif node.clock.now_us - heard_at_us > 2 * heartbeat_us:
        return None  # it would come back at once, and each time the leader would get more patience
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
        heard_at_us=heard_at_us,
        heartbeat_us=heartbeat_us,
        lease_us=node.config.lease_ms * 1000,
        peers=peers,
    )


def _followers(node: RaftNode, present: Sequence[NodeId]) -> dict[NodeId, PeerProgress] | None:
    """None unless all that is left to do is to append."""
    log, leadership = node.log, node._leadership
    assert leadership is not None
    if (
        leadership.lease_until_us() <= node.clock.now_us  # no majority answers, or there is a transfer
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


def merge_progress(node: RaftNode, news: HandoffProgress, now_us: int) -> None:
    """Take over what has happened, and with `is_over` the log itself."""
    log = node.log
    node.clock.see(now_us)
    log.adopt(news.entries)
    for entry in news.others:
        log.append(entry)
    assert log.last_term == node.term, "entries of another term"
    if node._leadership is not None:
        _hear_followers(node, node._leadership, news)
    else:
        if news.heard_at_us:
            node.clock.hear_leader(news.heard_at_us, news.quiet_us)
        if news.others:
            assert node.leader is not None
            reply = AppendResponse(node.term, True, log.last_index, node.term, news.round)
            node._reply_to_append(node.leader, reply)
    log.maybe_commit(min(news.commit_index, log.last_index))
    if news.is_over:
        node.reclaim = None
        node.clock.skip_to_now()
        if node._leadership is not None:
            node._leadership._commit_moved_ticked_us = node.clock.ticked_us
            node._leadership.maybe_commit()  # the borrower waits for our own disk, and we need not
    invariants.check_roles(node, node._leadership)


def _hear_followers(node: RaftNode, leadership: Leadership, news: HandoffProgress) -> None:
    log, lease = node.log, leadership.lease
    reached = {node.node_id: int(log.stable_index)}
    for peer, standing in news.peers.items():
        progress = leadership.progress[peer]
        if standing.round > lease.last_answer(peer)[0]:
            progress.heard_ticked_us = node.clock.ticked_us
        reached[peer] = standing.match_index
        progress.match_index = max(progress.match_index, min(standing.match_index, log.last_index))
        if progress.state is ProgressState.REPLICATE:
            assert standing.match_index <= log.last_index or not news.is_over, (
                "acknowledged what was never sent"
            )
            progress.next_index = Index(log.last_index + 1)
            is_behind = news.is_over and progress.match_index < log.last_index
            progress.inflight = deque([log.last_index] if is_behind else ())
            progress.sent_at_us = node.clock.now_us
            progress.told_commit = Index(0) if news.is_over else log.last_index
    lease.adopt(news.round, news.peers)
    if news.is_over:
        assert news.commit_index <= max(log.commit_index, node.quorum.value(reached)), "committed by too few"
        leadership.committed_us = node.clock.now_us
