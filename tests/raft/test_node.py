"""RaftNode behavior that golden scripts show poorly: message counts, sizes, ordering and errors."""

from collections.abc import Sequence

import pytest

from azimuth.cluster.errors import ConfigError, NotLeader
from azimuth.cluster.raft import (
    TRANSITIONS,
    AppendEntries,
    AppendResponse,
    Entry,
    EntryKind,
    HardState,
    Membership,
    Message,
    RaftConfig,
    RaftNode,
    RequestVote,
    Role,
    VoteResponse,
)
from azimuth.cluster.raft.leader.progress import INFLIGHT_BYTES_MAX
from azimuth.cluster.raft.log import SLICE_ENTRIES_MAX
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.types import Index, NodeId, Term
from tests.raft.harness import Cluster, FixedRng, Member, preset_storage
from tests.raft.peer import MS, A, B, C, Peer
from tests.support.memory_storage import MemoryStorage


def appends(sent: Sequence[tuple[NodeId, Message]], to: NodeId) -> list[AppendEntries]:
    return [message for peer, message in sent if peer == to and isinstance(message, AppendEntries)]


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("lease_ms", 126),
        ("lease_ms", 0),
        ("election_timeout_max_ms", 150),
        ("heartbeat_ms", 100),
        ("inflight_messages_max", 0),
    ],
)
def test_settings_that_contradict_each_other_are_refused(field: str, value: int) -> None:
    with pytest.raises(ConfigError, match="raft: "):
        RaftConfig(**{field: value})  # type: ignore[arg-type] # one field by its name


def test_every_role_can_be_reached_and_left() -> None:
    assert set(TRANSITIONS) == set(Role)
    assert {role for moves in TRANSITIONS.values() for role in moves.values()} == set(Role)


def test_an_idle_leader_sends_one_heartbeat_per_interval_and_peer() -> None:
    peer = Peer()
    peer.lead()
    count = 0
    for _ in range(100):
        sent = peer.pass_time(10)
        count += len(appends(sent, B))
        peer.answer(sent)
    assert 20 <= count <= 25


def test_no_heartbeats_are_sent_while_entries_flow() -> None:
    peer = Peer()
    peer.lead()
    for _ in range(50):
        peer.node.propose(EntryKind.EFFECTS, b"x")
        sent = peer.settle() + peer.pass_time(10)
        assert all(append.entries for append in appends(sent, B))
        peer.answer(sent)


def test_pending_proposals_are_batched_into_one_message() -> None:
    peer = Peer()
    peer.lead()
    for _ in range(10):
        peer.node.propose(EntryKind.EFFECTS, b"x")
    (append,) = appends(peer.settle(), B)
    assert len(append.entries) == 10


def test_inflight_window_is_bounded_and_waiting_entries_are_batched() -> None:
    peer = Peer(RaftConfig(inflight_messages_max=3))
    peer.lead()
    sent = []
    for _ in range(10):
        peer.node.propose(EntryKind.EFFECTS, b"x")
        sent += peer.settle()
    first = appends(sent, B)
    assert [len(append.entries) for append in first] == [1, 1, 1]
    (late,) = appends(peer.answer([(B, first[0])]), B)
    assert len(late.entries) == 7


def payload_sizes(messages: Sequence[AppendEntries]) -> list[int]:
    return [len(entry.payload) for message in messages for entry in message.entries]


def test_bytes_in_flight_are_bounded_and_a_large_entry_is_in_flight_alone() -> None:
    half, large = INFLIGHT_BYTES_MAX // 2, INFLIGHT_BYTES_MAX + 1
    peer = Peer()
    peer.lead()
    for size in (half, half, half, large, large, 1, half):
        peer.node.propose(EntryKind.EFFECTS, bytes(size))
    sent = peer.settle()
    for expected in ([half, half], [half], [large], [large], [1, half]):
        assert payload_sizes(appends(sent, B)) == expected
        sent = peer.answer(sent)


def test_large_entry_is_sent_only_after_a_probe_has_succeeded() -> None:
    peer = Peer()
    peer.lead()
    peer.node.propose(EntryKind.EFFECTS, bytes(INFLIGHT_BYTES_MAX + 1))
    (lost,) = appends(peer.settle(), B)
    rejection = AppendResponse(
        lost.term, False, Index(0), Term(0), lost.round, lost.prev_index, lost.prev_term
    )
    (probe,) = appends(peer.get(B, rejection), B)
    assert (probe.prev_index, probe.entries) == (lost.prev_index, ())
    assert payload_sizes(appends(peer.answer([(B, probe)]), B)) == [INFLIGHT_BYTES_MAX + 1]


def test_lagging_peer_gets_one_slice_of_entries_per_ready() -> None:
    peer = Peer()
    peer.lead()
    for _ in range(2 * SLICE_ENTRIES_MAX + 1):
        peer.node.propose(EntryKind.EFFECTS, b"x")
    turns = []
    while peer.node.has_ready():
        turns.append([len(append.entries) for append in appends(peer.node.ready().messages, B)])
    assert turns == [[SLICE_ENTRIES_MAX], [SLICE_ENTRIES_MAX], [1]]


def test_messages_respect_the_size_limit_unless_one_entry_exceeds_it() -> None:
    peer = Peer(RaftConfig(message_bytes_max=100))
    peer.lead()
    for size in (40, 40, 40, 500, 40):
        peer.node.propose(EntryKind.EFFECTS, b"x" * size)
    sizes = [[len(e.payload) for e in append.entries] for append in appends(peer.settle(), B)]
    assert sizes == [[40, 40], [40], [500], [40]]


def test_many_reads_share_one_round_of_heartbeats() -> None:
    peer = Peer()
    peer.lead()
    rounds = {peer.node.read_round() for _ in range(10)}
    first = peer.settle()
    assert len(rounds) == 1
    assert len(first) == 2
    later = peer.node.read_round()
    assert peer.settle() == [], "the first ones are under way"
    second = peer.answer(first)
    assert all(peer.node.read_confirmed(round_) for round_ in rounds)
    assert not peer.node.read_confirmed(later)
    assert len(second) == 2
    peer.answer(second)
    assert peer.node.read_confirmed(later)


def test_a_read_of_an_earlier_leadership_is_never_confirmed() -> None:
    peer = Peer()
    peer.lead()
    old = peer.node.read_round()
    peer.settle()
    peer.get(B, AppendResponse(Term(5), False, Index(0), Term(0), 0))
    assert peer.node.role is Role.FOLLOWER
    peer.lead()
    assert not peer.node.read_confirmed(old)
    round_ = peer.node.read_round()
    peer.answer(peer.settle())
    assert peer.node.read_confirmed(round_)
    assert not peer.node.read_confirmed(old)


def test_lease_starts_when_the_message_is_sent_not_when_it_is_answered() -> None:
    peer = Peer()
    peer.lead()
    peer.answer(peer.pass_time(100))
    sent_at = peer.now_us
    peer.node.read_round()
    sent = peer.settle()
    peer.now_us += 100 * MS
    peer.answer(sent)
    assert peer.node.lease_valid(sent_at + 110 * MS - 1)
    assert not peer.node.lease_valid(sent_at + 110 * MS)


def test_rejection_also_confirms_leadership() -> None:
    peer = Peer()
    peer.lead()
    peer.now_us += 500 * MS
    round_ = peer.node.read_round()
    (append,) = appends(peer.settle(), B)
    assert not peer.node.lease_valid(peer.now_us)
    peer.get(B, AppendResponse(peer.node.term, False, Index(0), Term(0), append.round, Index(0), Term(0)))
    assert peer.node.read_confirmed(round_)


def test_messages_wait_for_earlier_writes_also_when_their_own_ready_writes_nothing() -> None:
    peer = Peer()
    entry = Entry(Index(1), Term(1), EntryKind.NOOP, b"")
    peer.node.step(B, AppendEntries(Term(1), Index(0), Term(0), (entry,), Index(0), 1), 0)
    first = peer.ready()
    peer.node.step(B, AppendEntries(Term(1), Index(0), Term(0), (entry,), Index(0), 2), 0)
    second = peer.ready()
    assert not second.entries
    assert second.hard_state is None
    assert second.persist is not None
    assert [type(message) for _, message in second.messages_after_persist] == [AppendResponse]
    assert not first.messages
    assert not second.messages
    peer.write(first)
    peer.write(second)
    assert peer.node.stable_index == 1
    (_, ack) = peer.get(B, AppendEntries(Term(1), Index(0), Term(0), (entry,), Index(0), 3))[0]
    assert isinstance(ack, AppendResponse), "nothing under way any more: it leaves at once"


def test_newest_persist_token_covers_all_earlier_ones() -> None:
    peer = Peer(membership=Membership(frozenset({A})))
    peer.lead()
    readies = []
    for text in (b"1", b"2", b"3"):
        peer.node.propose(EntryKind.EFFECTS, text)
        readies.append(peer.ready())
    for ready in readies:
        peer.storage.append(ready.hard_state, ready.entries)
    assert readies[-1].persist is not None
    peer.node.persisted(readies[-1].persist, peer.now_us)
    assert peer.node.commit_index == peer.node.last_index == 4


def test_a_long_replay_is_handed_out_in_pieces() -> None:
    entries = [Entry(Index(i), Term(1), EntryKind.EFFECTS, b"x" * 10) for i in range(1, 101)]
    storage = MemoryStorage(HardState(Term(1), None), entries)
    peer = Peer(RaftConfig(apply_bytes_max=95), storage=storage)
    peer.node.step(B, AppendEntries(Term(1), Index(100), Term(1), (), Index(100), 1), 0)
    pieces = []
    while peer.node.has_ready():
        ready = peer.ready()
        pieces.append(list(ready.committed))
        if ready.persist is not None:
            peer.write(ready)
    assert [entry for piece in pieces for entry in piece] == entries
    assert max(len(piece) for piece in pieces) == 9


def test_old_entries_leave_memory_and_are_read_from_storage() -> None:
    peer = Peer(RaftConfig(cache_bytes_max=2000))
    peer.lead()
    for number in range(100):
        peer.node.propose(EntryKind.EFFECTS, b"%d" % number)
        peer.answer(peer.settle())
    assert len(peer.node.log.window()) < 20
    found = peer.node.entries(Index(2), Index(101), 1 << 20)
    assert [entry.payload for entry in found] == [b"%d" % number for number in range(100)]
    assert peer.node.term_at(Index(5)) == 1


def test_heartbeat_is_answered_with_the_durable_index_while_the_disk_stalls() -> None:
    peer = Peer()
    peer.get(B, AppendEntries(Term(1), Index(0), Term(0), (), Index(0), 1))
    entry = Entry(Index(1), Term(1), EntryKind.NOOP, b"")
    peer.node.step(B, AppendEntries(Term(1), Index(0), Term(0), (entry,), Index(0), 2), 0)
    hanging = peer.ready()
    peer.node.step(B, AppendEntries(Term(1), Index(1), Term(1), (), Index(1), 3), 0)
    ready = peer.ready()
    assert ready.messages == [(B, AppendResponse(Term(1), True, Index(0), Term(0), 3))]
    assert list(ready.committed) == [entry], "a quorum has it, this disk need not"
    assert hanging.messages_after_persist == [(B, AppendResponse(Term(1), True, Index(1), Term(1), 2))]


def test_many_appends_before_a_ready_are_acknowledged_by_one_message() -> None:
    peer = Peer()
    for number in range(1, 6):
        entry = Entry(Index(number), Term(1), EntryKind.EFFECTS, b"x")
        prev = (Index(number - 1), Term(1 if number > 1 else 0))
        peer.node.step(B, AppendEntries(Term(1), *prev, (entry,), Index(0), number), 0)
    assert peer.settle() == [(B, AppendResponse(Term(1), True, Index(5), Term(1), 5))]


def test_invalid_requests_raise_errors() -> None:
    peer = Peer()
    with pytest.raises(NotLeader, match="a is follower"):
        peer.node.propose(EntryKind.EFFECTS, b"x")
    with pytest.raises(NotLeader):
        peer.node.read_round()
    with pytest.raises(ValueError, match="not the leader"):
        peer.node.transfer(None, 0)
    with pytest.raises(KeyError):
        peer.node.term_at(Index(1))
    peer.lead()
    with pytest.raises(ValueError, match="9 has not caught up"):
        peer.node.change_membership(Membership(frozenset({A, B, NodeId("9")})))
    peer.node.transfer(B, peer.now_us)
    assert peer.node.transferring_to == B
    with pytest.raises(NotLeader, match="handing over to b"):
        peer.node.propose(EntryKind.EFFECTS, b"x")
    with pytest.raises(ValueError, match="already handing over"):
        peer.node.transfer(C, peer.now_us)


def test_a_learner_counts_neither_for_commits_nor_for_reads() -> None:
    peer = Peer(membership=Membership(frozenset({A, B}), learners=frozenset({C})))
    peer.lead()
    index = peer.node.propose(EntryKind.EFFECTS, b"x")
    sent = peer.settle()
    round_ = peer.node.read_round()
    sent += peer.settle()
    peer.answer([(to, message) for to, message in sent if to == C])
    assert peer.node.commit_index < index
    assert not peer.node.read_confirmed(round_)
    assert peer.node.match_indexes() == {A: index, B: index - 1, C: index}


def test_a_joint_membership_needs_both_majorities() -> None:
    d, e, f = NodeId("d"), NodeId("e"), NodeId("f")
    peer = Peer(membership=Membership(frozenset({A, B, C}), outgoing=frozenset({d, e, f})))
    peer.pass_time(150)
    for voter in (B, d):
        peer.get(voter, VoteResponse(Term(1), True, pre_vote=True))
    assert peer.role() == "pre_candidate"
    peer.get(e, VoteResponse(Term(1), True, pre_vote=True))
    assert peer.role() == "candidate"
    for voter in (B, C, d):
        peer.get(voter, VoteResponse(Term(1), True))
    assert peer.role() == "candidate"
    sent = peer.get(e, VoteResponse(Term(1), True))
    assert peer.role() == "leader"
    peer.answer([(to, message) for to, message in sent if to in (B, C, d)])
    assert peer.node.commit_index == 0
    peer.answer([(to, message) for to, message in sent if to == e])
    assert peer.node.commit_index == 1


def test_a_joint_membership_is_reverted_only_after_an_entry_of_the_term_is_committed() -> None:
    """Until then, an earlier leader that holds the new membership alone could still be elected by it."""
    d, e, f = NodeId("d"), NodeId("e"), NodeId("f")
    old, new = frozenset({A, B, C}), frozenset({d, e, f})
    peer = Peer(membership=Membership(new, outgoing=old))
    peer.pass_time(150)
    for is_pre_vote in (True, False):
        for voter in (B, d, e):
            sent = peer.get(voter, VoteResponse(Term(1), True, pre_vote=is_pre_vote))
    peer.answer([(to, message) for to, message in sent if to in old])
    with pytest.raises(ValueError, match="no committed joint membership"):
        peer.node.revert_membership()
    peer.answer([(to, message) for to, message in sent if to in new])
    peer.node.revert_membership()
    sent = peer.settle()
    peer.answer([(to, message) for to, message in sent if to in old])
    assert peer.node.membership == Membership(old, outgoing=new)
    peer.answer([(to, message) for to, message in sent if to in new])
    assert peer.node.membership == Membership(old)
    with pytest.raises(ValueError, match="no committed joint membership"):
        peer.node.revert_membership()


def test_vote_request_during_leader_stickiness_is_ignored() -> None:
    peer = Peer()
    peer.get(B, AppendEntries(Term(3), Index(0), Term(0), (), Index(0), 1))
    assert peer.get(C, RequestVote(Term(7), Index(9), Term(6))) == []
    assert (peer.node.term, peer.node.vote, peer.node.leader) == (3, None, B)


class CompactedStorage(MemoryStorage):
    """A storage whose first entries have been compacted."""

    def __init__(self, first_index: int, entries: Sequence[Entry]) -> None:
        super().__init__(HardState(Term(1), None), entries)
        self._first = Index(first_index)

    @property
    def first_index(self) -> Index:
        return self._first

    def term(self, index: Index) -> Term:
        if 0 <= index < self._first - 1:
            raise KeyError(index)
        return super().term(index)


def test_peer_that_needs_a_snapshot_gets_only_heartbeats_and_still_confirms_leadership() -> None:
    entries = [Entry(Index(i), Term(1), EntryKind.EFFECTS, b"x") for i in range(1, 11)]
    peer = Peer(storage=CompactedStorage(6, entries), membership=Membership(frozenset({A, B})))
    assert peer.node.commit_index == 5
    peer.pass_time(150)
    peer.get(B, VoteResponse(Term(2), True, pre_vote=True))
    (append,) = appends(peer.get(B, VoteResponse(Term(2), True)), B)
    peer.get(B, AppendResponse(Term(2), False, Index(0), Term(0), append.round, Index(2), Term(1)))
    (heartbeat,) = appends(peer.pass_time(40), B)
    assert (heartbeat.prev_index, heartbeat.prev_term, heartbeat.entries) == (0, 0, ())
    leadership = peer.node._leadership
    assert leadership is not None
    round_ = leadership.lease.round
    peer.answer([(B, heartbeat)])
    assert leadership.lease.confirms(round_)
    assert peer.node.match_indexes()[B] == 0


def test_peer_that_rejects_acknowledged_entries_is_retried_only_with_heartbeats() -> None:
    """A follower with a wiped disk returns under its old id. The leader must neither lower its match index
    nor flood it with retries."""
    peer = Peer()
    peer.lead()
    sent = 0
    for _ in range(100):
        for append in appends(peer.pass_time(10), B):
            sent += 1
            reply = AppendResponse(peer.node.term, False, Index(0), Term(0), append.round, Index(0), Term(0))
            sent += len(appends(peer.get(B, reply), B))
    assert sent < 60
    assert peer.node.match_indexes()[B] == 1


def test_three_nodes_agree_on_a_thousand_entries_through_a_small_window() -> None:
    config = RaftConfig(inflight_messages_max=2, message_bytes_max=50, cache_bytes_max=500)
    members = [
        Member(NodeId(str(n)), preset_storage(0, None, ()), config, FixedRng(100 + 50 * n)) for n in (1, 2, 3)
    ]
    cluster = Cluster(members)
    for member in members:
        cluster.start(member.node_id)
    cluster.run(200)
    for number in range(1000):
        cluster.node("1").propose(EntryKind.EFFECTS, b"%d" % number)
        cluster.act(NodeId("1"), RaftNode.check_invariants)
        if number % 50 == 0:
            cluster.deliver_all()
    cluster.run(100)
    logs = [[entry.payload for entry in member.applied] for member in members]
    assert logs[0] == logs[1] == logs[2] == [b"", *(b"%d" % n for n in range(1000))]


def test_clock_jump_does_not_shorten_leader_stickiness() -> None:
    """The leader's lease depends on this. Stickiness measured only in absolute time would end with the
    jump."""
    peer = Peer()
    heartbeat = AppendEntries(Term(1), Index(0), Term(0), (), Index(0), 1)
    peer.node.step(B, heartbeat, 0)
    peer.settle()
    jumped = 3_600_000 * MS
    peer.node.tick(jumped)
    peer.node.step(C, RequestVote(Term(2), Index(9), Term(1), pre_vote=True), jumped)
    peer.node.step(C, RequestVote(Term(2), Index(9), Term(1)), jumped)
    replies = [message for _, message in peer.settle() if isinstance(message, VoteResponse)]
    assert replies == [VoteResponse(Term(1), False, pre_vote=True)]
    for tick in range(1, 20):
        peer.node.tick(jumped + tick * 10 * MS)
    peer.node.step(C, RequestVote(Term(2), Index(9), Term(1), pre_vote=True), jumped + 200 * MS)
    assert (C, VoteResponse(Term(2), True, pre_vote=True)) in peer.settle()


def test_clock_jump_of_an_idle_node_does_not_shorten_leader_stickiness() -> None:
    """A message ends the idle time right after the jump, so none of that time has really passed."""
    peer = Peer()
    peer.node.step(B, AppendEntries(Term(1), Index(0), Term(0), (), Index(0), 1), 0)
    peer.settle()
    jumped = 3_600_000 * MS
    peer.node.tick(jumped, peer.node.quiesce_us())
    for tick in range(1, 16):
        peer.node.tick(jumped + tick * 10 * MS)
        assert peer.node.is_leader_sticky() == (tick < 15)


def test_node_with_a_stalled_disk_starts_only_one_new_term() -> None:
    """It cannot win an election, and each new term would depose the other candidates."""
    peer = Peer()
    terms = set()
    for tick in range(1, 400):
        peer.node.tick(tick * 10 * MS)
        while peer.node.has_ready():
            ready = peer.ready()  # its writes never finish
            for to, message in ready.messages:
                if isinstance(message, RequestVote) and message.pre_vote:
                    answer = VoteResponse(message.term, True, pre_vote=True)
                    peer.node.step(to, answer, tick * 10 * MS)
        terms.add(peer.node.term)
    assert terms == {0, 1}


def test_response_to_an_earlier_incarnation_does_not_renew_the_lease() -> None:
    """A message from A's earlier incarnation reaches C late, when A leads again. C's response reaches A after
    A has reused that round number and has been deposed."""
    times = ((A, 150), (B, 160), (C, 300))
    group = Cluster([Member(name, MemoryStorage(), RaftConfig(), FixedRng(time)) for name, time in times])
    for name in (A, B, C):
        group.start(name)
    group.run(1000)
    group.advance(40)
    late = next(p for p in group.packets if (p.from_node, p.to) == (A, C))
    group.packets.clear()
    group.crash(A)
    group.run(1000)
    group.start(A)
    group.run(1000)
    group.act(B, lambda node: node.transfer(A, group.clock(B)))
    group.run(20)
    leader, round_ = group.node(A), late.message.round  # type: ignore[union-attr]  # an AppendEntries
    group.deliver(late)
    answer = group.packets.pop()
    while leader.read_round() < round_ - 8:
        group.run(10)
    group.cut = {(A, B), (A, C), (B, A), (C, A)}
    while not group.node(B).is_leader:
        group.run(10)
    group.act(B, lambda node: node.propose(EntryKind.EFFECTS, b"newer"))
    group.deliver_all()
    while leader.read_round() <= round_:
        group.advance(10)
    assert leader.is_leader, "it has not noticed yet"
    group.cut.clear()
    group.deliver(answer)
    assert not leader.read_confirmed(round_)
    group.check_leases()


def trio(timeouts_ms: Sequence[int]) -> Cluster:
    names = [NodeId(str(place)) for place in range(1, 4)]
    members = [
        Member(name, MemoryStorage(), RaftConfig(), FixedRng(ms))
        for name, ms in zip(names, timeouts_ms, strict=True)
    ]
    cluster = Cluster(members)
    for name in names:
        cluster.start(name)
    cluster.run(400)
    assert [leader.node_id for leader in cluster.leaders()] == [names[0]]
    return cluster


def test_leader_with_a_stalled_disk_and_no_other_quorum_steps_down() -> None:
    """Member 1 leads and reaches only 2, whose stickiness blocks elections. Without 1, members 2 and 3 would
    form a durable quorum."""
    cluster = trio([150, 200, 250])
    one, three = NodeId("1"), NodeId("3")
    cluster.cut = {(one, three), (three, one)}
    cluster.members[one].disk.held = True
    cluster.act(one, lambda node: node.propose(EntryKind.EFFECTS, b"x"))
    cluster.run(2500)
    (leader,) = [node for node in cluster.leaders() if node.commit_index == node.last_index]
    assert leader.node_id != one
    assert not cluster.node("1").is_leader


def test_leader_with_a_stalled_disk_continues_while_its_followers_form_a_quorum() -> None:
    cluster = trio([150, 200, 250])
    one = NodeId("1")
    cluster.members[one].disk.held = True
    for _ in range(5):
        cluster.act(one, lambda node: node.propose(EntryKind.EFFECTS, b"x"))
        cluster.run(500)
    assert cluster.node("1").is_leader
    assert cluster.node("1").commit_index == cluster.node("1").last_index


def test_stale_rejection_does_not_put_a_caught_up_peer_into_snapshot_state() -> None:
    """The rejection was in flight while the peer got a snapshot. The peer could never leave that state,
    because its match index cannot rise further."""
    storage = preset_storage(1, None, [1, 1, 1])
    storage.mark_snapshot(SnapshotMark(Index(3), Term(1)))
    storage.compact(Index(3))
    peer = Peer(storage=storage)
    peer.lead()
    (heartbeat, *_) = appends(peer.pass_time(50), C)
    peer.get(C, AppendResponse(peer.node.term, False, Index(0), Term(0), heartbeat.round))
    assert peer.node.waits_for_snapshot == []
    peer.node.propose(EntryKind.EFFECTS, b"x")
    sent = peer.settle() + peer.pass_time(50)
    while sent:
        sent = peer.answer(sent)
    assert peer.node.match_indexes()[C] == peer.node.last_index


def test_new_leader_transfers_leadership_only_to_a_peer_that_has_answered() -> None:
    peer = Peer()
    peer.pass_time(150)
    peer.get(C, VoteResponse(Term(1), True, pre_vote=True))
    sent = peer.get(C, VoteResponse(Term(1), True))
    assert (peer.node.successors(), peer.node.awaited()) == ([], [B, C])
    peer.answer([(to, message) for to, message in sent if to == C])
    assert (peer.node.successors(), peer.node.awaited()) == ([C], [B])
    with pytest.raises(ValueError, match="b does not answer"):
        peer.node.transfer(B, peer.now_us)
    assert peer.node.transfer(None, peer.now_us, avoid=[C]) == C
    peer.pass_time(200)
    assert peer.node.awaited() == []
