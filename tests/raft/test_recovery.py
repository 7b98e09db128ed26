"""A member that lost its disk neither votes nor leads until it cannot contradict its earlier votes and
acknowledgements."""

import random

import pytest

from azimuth.cluster.raft import (
    HardState,
    Membership,
    RaftConfig,
    RaftNode,
    RecoveryRequest,
    RecoveryResponse,
    TimeoutNow,
    VoteResponse,
)
from azimuth.cluster.raft.recovery import DiskLossRecovery
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.types import Index, NodeId, NullLog, Term
from tests.raft.harness import Cluster, FixedRng, Member
from tests.raft.wiped_members import (
    A,
    B,
    C,
    D,
    E,
    check_deposed_leader_gets_no_majority,
    make_cluster,
    propose,
)
from tests.support.memory_storage import MemoryStorage


def test_wiped_member_catches_up_and_votes_again() -> None:
    cluster = make_cluster()
    cluster.wipe(C)
    cluster.start(C)
    assert cluster.node(C).recovering
    cluster.run(600)
    assert not cluster.node(C).recovering
    assert cluster.node(C).has_recovered
    assert cluster.node(C).commit_index == cluster.node(A).commit_index
    cluster.crash(A)
    cluster.run(1000)
    (leader,) = cluster.leaders()
    assert leader.node_id in (B, C)


def test_surviving_snapshot_restores_the_term() -> None:
    """This needs no response from another node."""
    storage = MemoryStorage()
    storage.mark_snapshot(SnapshotMark(Index(7), Term(3)))
    node = RaftNode(
        node_id=C,
        membership=Membership(frozenset({A, B, C})),
        config=RaftConfig(),
        storage=storage,
        rng=random.Random(1),
        now_us=0,
        log=NullLog(),
        applied=Index(7),
        recovering=True,
    )
    node.check_invariants()
    assert node.ready().hard_state == HardState(Term(3), None)


def test_recovering_member_neither_votes_nor_campaigns() -> None:
    """While another voter is down, the member must wait, although the shard needs its vote."""
    cluster = make_cluster()
    cluster.crash(A)
    cluster.wipe(C)
    cluster.start(C)
    cluster.run(3000)
    assert cluster.leaders() == []
    assert cluster.node(C).recovering
    cluster.start(A)
    cluster.run(1500)
    assert len(cluster.leaders()) == 1
    assert not cluster.node(C).recovering


def test_deposed_leader_gets_no_majority_from_a_wiped_member() -> None:
    check_deposed_leader_gets_no_majority()


def test_two_members_wiped_together_stay_in_recovery() -> None:
    cluster = make_cluster()
    for name in (B, C):
        cluster.wipe(name)
        cluster.start(name)
    cluster.run(3000)
    assert cluster.node(B).recovering
    assert cluster.node(C).recovering


def test_leader_resets_the_match_index_of_a_wiped_member() -> None:
    """Only member 3 has acknowledged an entry to leader 1, whose disk is slow. Then 3 loses its disk."""
    cluster = make_cluster()
    cluster.cut |= {(A, B), (B, A)}
    cluster.members[A].disk.held = True
    propose(cluster, A, b"y")
    cluster.run(50)
    index = cluster.node(A).last_index
    assert cluster.node(A).match_indexes()[C] == index > cluster.node(A).commit_index
    cluster.wipe(C)
    cluster.start(C)
    cluster.run(20)
    assert cluster.node(A).match_indexes()[C] < index


def test_response_to_an_earlier_incarnation_is_ignored() -> None:
    recovery = DiskLossRecovery(C, 7, Membership(frozenset({A, B, C})))
    recovery.on_response(A, RecoveryResponse(Term(3), 6, Index(4)))
    recovery.on_response(B, RecoveryResponse(Term(3), 7))
    assert recovery.missing() == [A]


@pytest.mark.parametrize(
    ("answers", "term", "leader", "held", "suffices"),
    [
        ({A: RecoveryResponse(Term(3), 7, Index(4)), B: RecoveryResponse(Term(3), 7)}, 3, A, 4, True),
        ({A: RecoveryResponse(Term(3), 7, Index(4)), B: RecoveryResponse(Term(2), 7)}, 3, A, 9, True),
        (
            {A: RecoveryResponse(Term(3), 7, Index(4)), B: RecoveryResponse(Term(3), 7)},
            3,
            A,
            3,
            False,
        ),  # not all entries are durable yet
        (
            {A: RecoveryResponse(Term(3), 7, Index(4))},
            3,
            A,
            4,
            False,
        ),  # B has not responded, and may have had this member's vote
        (
            {A: RecoveryResponse(Term(3), 7, Index(4)), B: RecoveryResponse(Term(5), 7)},
            3,
            A,
            4,
            False,
        ),  # B campaigned in a later term
        (
            {A: RecoveryResponse(Term(3), 7), B: RecoveryResponse(Term(3), 7)},
            3,
            A,
            4,
            False,
        ),  # A is not the leader
        (
            {A: RecoveryResponse(Term(3), 7, Index(4)), B: RecoveryResponse(Term(3), 7)},
            4,
            A,
            4,
            False,
        ),  # A led an earlier term
        ({A: RecoveryResponse(Term(3), 7, Index(4)), B: RecoveryResponse(Term(3), 7)}, 3, None, 4, False),
        (
            {A: RecoveryResponse(Term(3), 7, Index(4)), B: RecoveryResponse(Term(0), 7, None, True)},
            3,
            A,
            4,
            False,  # B is recovering too
        ),
    ],
    ids=[
        "all",
        "one-behind",
        "not-held",
        "one-missing",
        "later-term",
        "no-leader",
        "old-leader",
        "none",
        "both",
    ],
)
def test_conditions_for_finishing_recovery(
    answers: dict[NodeId, RecoveryResponse], term: int, leader: NodeId | None, held: int, suffices: bool
) -> None:
    recovery = DiskLossRecovery(C, 7, Membership(frozenset({A, B, C})))
    for name, answer in answers.items():
        recovery.on_response(name, answer)
    assert recovery.suffices(Term(term), leader, Index(held)) is suffices


def make_replaced() -> Cluster:
    """Return a cluster in which member 4 has replaced 3. A member that starts without its log knows only the
    voters 1, 2 and 3."""
    timeouts = {A: 150, B: 200, C: 250, D: 300}
    members = [Member(n, MemoryStorage(), RaftConfig(), FixedRng(ms)) for n, ms in timeouts.items()]
    cluster = Cluster(members, learners=[D])
    for name in timeouts:
        cluster.start(name)
    cluster.run(400)
    cluster.act(A, lambda node: node.change_membership(Membership(frozenset({A, B, D}))))
    cluster.run(100)
    assert cluster.node(B).membership == Membership(frozenset({A, B, D}))
    return cluster


def test_a_member_that_was_replaced_meanwhile_need_not_be_asked() -> None:
    cluster = make_replaced()
    cluster.crash(C)
    cluster.wipe(B)
    cluster.start(B)
    cluster.run(600)
    assert not cluster.node(B).recovering


def test_deposed_leader_gets_no_majority_from_a_wiped_member_with_an_old_membership() -> None:
    """Members 1 and 4 commit in a newer term than that of leader 2. Then 4 goes down and 1 loses its disk. It
    asks 2 and 3, which do not know that term, but 2 knows of member 4."""
    cluster = make_replaced()
    cluster.act(A, lambda node: node.transfer(B, cluster.clock(A)))
    cluster.run(50)
    cluster.cut |= {(B, A), (A, B), (B, D), (D, B)}
    while not cluster.node(A).is_leader:
        cluster.run(10)
    propose(cluster, A, b"new")
    cluster.run(10)
    committed = cluster.node(A).commit_index
    cluster.crash(D)
    cluster.wipe(A)
    cluster.start(A)
    assert cluster.node(B).is_leader, "test setup failed"
    cluster.cut.clear()
    for _ in range(committed):
        propose(cluster, B, b"old")
    cluster.run(1000)
    assert cluster.node(A).recovering
    assert cluster.node(A).last_index == 0
    cluster.start(D)
    cluster.run(2000)
    kept = [cluster.node(name).entries(committed, committed, 1)[0].payload for name in (A, B, D)]
    assert kept == [b"new"] * 3


def test_wiped_voter_of_a_reverted_change_does_not_elect_an_earlier_leader() -> None:
    """Member 4 is to replace 1. Leader 2 appends the new membership alone and is cut off, and 1 reverts the
    change. Then 4 loses its disk. It must not conclude that it never voted, or 2 and 4 form a majority."""
    timeouts = {A: 200, B: 150, C: 290, D: 290}
    members = [Member(n, MemoryStorage(), RaftConfig(), FixedRng(ms)) for n, ms in timeouts.items()]
    cluster = Cluster(members, learners=[D])
    cluster.swallowed = TimeoutNow
    for name in timeouts:
        cluster.start(name)
    cluster.run(500)
    cluster.act(B, lambda node: node.change_membership(Membership(frozenset({B, C, D}))))
    cluster.deliver_all(lambda _: bool(cluster.node(B).membership.outgoing))
    cluster.packets.clear()
    cluster.cut = {pair for other in (A, C, D) for pair in ((B, other), (other, B))}
    cluster.run(1000)
    while cluster.node(A).transferring_to:  # the harness's own tick would begin the next transfer
        cluster.now_us += 10_000
        cluster.act(A, lambda node: node.tick(cluster.clock(A)))
        cluster.deliver_all()
    cluster.members[A].disk.held = True  # the revert commits only after 4 has restarted
    cluster.act(A, lambda node: node.revert_membership())
    cluster.deliver_all()
    cluster.cut -= {(B, D), (D, B)}
    cluster.cut.add((D, A))
    cluster.wipe(D)
    cluster.start(D)
    cluster.run(70)
    assert cluster.node(D).leader == A, "test setup failed"
    cluster.release_disk(A)
    cluster.deliver_all()
    cluster.cut.remove((D, A))
    cluster.run(1500)
    assert cluster.node(A).membership == Membership(frozenset({A, B, C}))
    assert cluster.node(D).recovering and cluster.leaders() == [cluster.node(A)]


def test_voters_to_ask_follow_the_newest_membership() -> None:
    recovery = DiskLossRecovery(C, 7, Membership(frozenset({A, B, C})))
    assert recovery.others() == [A, B]
    old = RecoveryResponse(
        Term(3), 7, voters=frozenset({A, C, D}), since=Index(5), decided=True
    )  # replaces the initial membership
    recovery.on_response(A, old)
    assert recovery.others() == [A, D]
    voters, outgoing = frozenset({C, D, E}), frozenset({A, C, D})
    recovery.on_response(D, RecoveryResponse(Term(3), 7, None, False, voters, outgoing, Index(8), True))
    assert recovery.others() == [A, D, E]  # joint: both halves count
    assert recovery.term_known() is None
    recovery.on_response(E, RecoveryResponse(Term(4), 7, voters=voters, since=Index(9), decided=False))
    assert recovery.others() == [A, D, E]  # the uncommitted final membership may still be truncated
    assert recovery.term_known() == 4
    recovery.on_response(E, RecoveryResponse(Term(4), 7, voters=voters, since=Index(9), decided=True))
    assert recovery.others() == [D, E]


def test_wiped_member_does_not_vote_twice_in_a_term() -> None:
    """Member 3 votes for 2 in a term unknown to 1, and loses its disk. When 1 campaigns in that term, 3 must
    not vote for it too."""
    cluster = make_cluster()
    cluster.cut |= {(A, B), (B, A), (A, C), (C, A)}
    cluster.cut.add((C, B))  # its vote is lost
    cluster.run(500)
    term = cluster.node(B).term
    cluster.wipe(C)
    cluster.start(C)
    cluster.cut = {(A, B), (B, A), (C, B), (B, C)}
    cluster.run(2000)
    assert cluster.node(C).recovering
    assert cluster.node(C).vote is None or cluster.node(C).term > term
    cluster.cut.clear()
    cluster.run(2000)
    assert not cluster.node(C).recovering


def test_a_recovering_member_sends_no_vote_request_and_refuses_each() -> None:
    cluster = make_cluster()
    cluster.wipe(C)
    cluster.cut |= {(A, C), (B, C)}
    cluster.start(C)
    cluster.packets.clear()
    cluster.run(1000)
    sent = [packet.message for packet in cluster.packets if packet.from_node == C]
    assert all(isinstance(message, RecoveryRequest) for message in sent)
    assert not any(isinstance(message, VoteResponse) and message.granted for message in sent)


def test_each_start_has_a_new_incarnation() -> None:
    rng = random.Random(1)
    cluster = Cluster([Member(n, MemoryStorage(), RaftConfig(), rng) for n in (A, B, C)])
    incarnations = set()
    for _ in range(3):
        cluster.wipe(C)
        cluster.start(C)
        cluster.tick(C)
        cluster.advance(200)
        incarnations |= {
            p.message.incarnation for p in cluster.packets if isinstance(p.message, RecoveryRequest)
        }
    assert len(incarnations) == 3
