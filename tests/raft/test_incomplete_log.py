"""A member whose log may lack its end votes as if it still had that end."""

import pytest

from azimuth.cluster.raft import Membership, RaftConfig, RecoveryResponse
from azimuth.cluster.raft.incomplete_log import IncompleteLog
from azimuth.cluster.raft.membership import MembershipLog
from azimuth.cluster.raft.messages import LogPosition
from azimuth.cluster.raft.recovery import DiskLossRecovery
from tests.raft.harness import Cluster, FixedRng, Member
from tests.raft.wiped_members import A, B, C, D, E, make_cluster, propose
from tests.support.memory_storage import MemoryStorage


def restart_with_cut(cluster, name, cut_end, lost_entries=0):
    """Restart the member `name` without its last entries, and with the knowledge of a cut."""
    member = cluster.members[name]
    if member.node is not None:
        cluster.crash(name)
    storage = member.disk.storage
    cluster.safety.wiped.add(name)
    member.disk.storage = cluster.safety.storages[name] = MemoryStorage(
        storage.hard_state, storage.entries(1, storage.last_index - lost_entries, 1 << 20)
    )
    cluster.start(name)
    cluster.act(name, lambda node: node.on_log_incomplete(cut_end))


def payloads(node):
    return [entry.payload for entry in node.entries(1, node.commit_index, 1 << 20) if entry.payload]


@pytest.mark.parametrize("cut_end", [None, LogPosition(1, 3)])
def test_member_that_lost_an_acknowledged_entry_waits_for_its_other_copy(cut_end):
    cluster = make_cluster()
    cluster.crash(C)
    propose(cluster, A, b"paid")
    cluster.run(100)
    cluster.crash(A)
    restart_with_cut(cluster, B, cut_end, lost_entries=1)
    cluster.start(C)
    cluster.run(2000)
    assert not cluster.leaders()
    cluster.start(A)
    cluster.run(2000)
    assert [payloads(node) for node in cluster.running()] == [[b"x", b"paid"]] * 3
    assert cluster.node(B).is_log_complete


def test_member_votes_for_a_log_that_reaches_the_end_of_its_cut_without_the_third_voter():
    cluster = make_cluster()
    cluster.crash(A)
    restart_with_cut(cluster, B, LogPosition(1, 2), lost_entries=1)
    cluster.run(2000)
    assert cluster.node(C).is_leader and cluster.node(B).is_log_complete


@pytest.mark.parametrize("cut_end", [None, LogPosition(1, 9)])
@pytest.mark.parametrize("is_one_disk_lost", [False, True])
def test_power_cut_that_tears_every_log_ends_in_an_election(cut_end, is_one_disk_lost):
    cluster = make_cluster()
    for name in (A, B, C):
        restart_with_cut(cluster, name, cut_end)
    if is_one_disk_lost:
        cluster.wipe(A)
        cluster.start(A)
    cluster.run(2000)
    assert all(node.is_log_complete and payloads(node) == [b"x"] for node in cluster.running())


def test_group_of_two_recovers_from_a_torn_write_and_a_lost_disk():
    cluster = Cluster(
        [Member(n, MemoryStorage(), RaftConfig(), FixedRng(ms)) for n, ms in {A: 150, B: 200}.items()]
    )
    for name in (A, B):
        cluster.start(name)
    cluster.run(400)
    cluster.wipe(B)
    restart_with_cut(cluster, A, None)
    cluster.start(B)
    cluster.run(2000)
    assert all(node.is_log_complete for node in cluster.running())


def test_leader_that_learns_of_its_old_disk_steps_down():
    cluster = make_cluster()
    cluster.act(A, lambda node: node.on_log_incomplete(None))
    assert not cluster.leaders()


def test_member_does_not_vote_in_a_term_in_which_it_may_have_voted():
    incomplete, end = (
        IncompleteLog(A, 7, MembershipLog(Membership(frozenset({A, B, C})), 0), None),
        LogPosition(2, 5),
    )
    incomplete.on_response(B, RecoveryResponse(2, 7, last_entry=end))
    assert not incomplete.allows_vote(9, end) and incomplete.term_known() is None
    incomplete.on_response(C, RecoveryResponse(4, 7, last_entry=LogPosition(1, 8)))
    assert [incomplete.allows_vote(term, end) for term in (4, 5)] == [False, True]
    assert not incomplete.allows_vote(5, LogPosition(1, 8))


@pytest.mark.parametrize(("wiped", "down"), [((D, E), ()), ((D, E), (C,)), ((C, D, E), ())])
def test_two_of_five_voters_recover_only_from_three_intact_ones(wiped, down):
    timeouts = {A: 150, B: 200, C: 250, D: 260, E: 270}
    cluster = Cluster([Member(n, MemoryStorage(), RaftConfig(), FixedRng(ms)) for n, ms in timeouts.items()])
    for name in timeouts:
        cluster.start(name)
    cluster.run(400)
    for name in down:
        cluster.crash(name)
    for name in wiped:
        cluster.wipe(name)
        cluster.start(name)
    cluster.run(2000)
    assert {cluster.node(name).has_recovered for name in wiped} == {len(wiped + down) == 2}


def test_terms_from_before_another_voter_lost_its_disk_do_not_count():
    """That voter may have won a later term since, with a vote that this member has forgotten."""
    recovery = DiskLossRecovery(E, 7, Membership(frozenset({A, B, C, D, E})))

    def answer_all(incarnation):
        recovery.on_response(A, RecoveryResponse(2, incarnation, leads_to=5))
        for name in (B, C):
            recovery.on_response(name, RecoveryResponse(2, incarnation))

    answer_all(7)
    recovery.on_response(D, RecoveryResponse(0, 7, recovering=True))
    assert recovery.maybe_ask_again()
    answer_all(7)
    assert not recovery.suffices(2, A, 5)
    answer_all(recovery.incarnation)
    assert recovery.suffices(2, A, 5)
