"""Invariants that hold for one node between any two calls. Tests and the simulator check them after every
step.

1. offset ≤ stable ≤ handed ≤ last, and commit ≤ last: only entries handed out for writing are durable, and
   only existing entries are committed.
2. delivered ≤ commit: only committed entries are applied.
3. The window has no gaps, its terms never decrease, and no entry is newer than the node's term.
4. Only a leader has a `Leadership`. It is its own `leader`, it voted for itself, and its term is durable.
5. In a leader's view of a peer, match ≤ last, match < next ≤ last + 1, and the in-flight window is bounded
   and ordered.
6. A candidate voted for itself and knows no leader.
7. A learner is a follower.
8. durable term ≤ term handed out for writing ≤ current term.
9. An uncommitted entry of the leader's own term exists only after the no-op of that term.
"""

from azimuth.cluster.raft.leader.leadership import Leadership
from azimuth.cluster.raft.leader.progress import ProgressState
from azimuth.cluster.raft.roles import Role
from azimuth.cluster.raft.state import RaftState


def check(node: RaftState, leadership: Leadership | None) -> None:
    """Check all invariants. Raises AssertionError at the first violation."""
    check_roles(node, leadership)
    _check_log(node)


def check_roles(node: RaftState, leadership: Leadership | None) -> None:
    """Check all invariants except those that scan the log entries. Takes constant time, so it can run after
    every step."""
    _check_indexes(node)
    assert (leadership is not None) == (node.role is Role.LEADER), "4: leadership without its role"
    _check_role(node)
    if leadership is not None:
        _check_leader(node, leadership)


def _check_indexes(node: RaftState) -> None:
    log = node.log
    assert log.offset() <= log.stable_index <= log.handed_index <= log.last_index, "1: order of indexes"
    assert log.commit_index <= log.last_index, "1: commit past the end"
    assert log.delivered_index <= log.commit_index, "2: applied before it was committed"


def _check_log(node: RaftState) -> None:
    log = node.log
    term = log.term(log.offset()) if log.offset() >= log.first_index - 1 else 0
    for place, entry in enumerate(log.window()):
        assert entry.index == log.offset() + 1 + place, "3: gap in the window"
        assert entry.term >= term, "3: terms fall along the log"
        term = entry.term
    assert log.offset() + len(log.window()) == log.last_index, "3: window ends elsewhere"
    assert log.last_term == term, "3: last_term"
    assert log.last_term <= node.term, "3: entry newer than our term"


def _check_role(node: RaftState) -> None:
    if node.role is Role.CANDIDATE:
        assert node.vote == node.node_id, "6: a candidate voted for itself"
        assert node.leader is None, "6: a candidate knows no leader"
    if node.is_learner:
        assert node.role is Role.FOLLOWER, "7: a learner is a follower"
    assert node.durable_term <= node.handed_hard_state.term <= node.term, "8: terms"


def _check_leader(node: RaftState, leadership: Leadership) -> None:
    log = node.log
    assert node.leader == node.node_id, "4: leads itself"
    assert node.vote == node.node_id, "4: voted for itself"
    assert node.durable_term == node.term, "4: its term is durable"
    if leadership.noop_index >= log.first_index - 1:
        assert log.term(leadership.noop_index) == node.term, "9: no-op of the term"
    assert sorted(leadership.progress) == list(node.peers), "5: peers"
    for progress in leadership.progress.values():
        assert progress.match_index <= log.last_index, "5: match past our log"
        assert progress.match_index < progress.next_index <= log.last_index + 1, "5: next"
        assert len(progress.inflight) <= node.config.inflight_messages_max, "5: window"
        if len(progress.inflight) > 1:
            assert list(progress.inflight) == sorted(progress.inflight), "5: order in the window"
        if progress.state is not ProgressState.REPLICATE:
            assert not progress.inflight, "5: in flight outside REPLICATE"
