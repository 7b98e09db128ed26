"""How a group forms (cluster/raft/bootstrap.py), and how members without a log join one."""

import random
from dataclasses import replace

import pytest

from azimuth.cluster.raft import EntryKind, Membership, RaftConfig, RaftNode, RecoveryResponse
from azimuth.cluster.raft.bootstrap import ShardHistory
from azimuth.cluster.raft.messages import BootstrapPhase, RecoveryRequest
from azimuth.cluster.raft.recovery import DiskLossRecovery
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.types import Index, NodeId, NullLog, Term
from tests.raft.harness import Cluster, Member, Packet
from tests.support.memory_storage import MemoryStorage
from tests.support.seeds import first_quick

pytestmark = pytest.mark.nightly

A, B, C, D, E = NAMES = tuple(NodeId(str(number)) for number in range(1, 6))


def requested(**known) -> ShardHistory:
    """Return the history of a process that has received both requests of a first start."""
    return ShardHistory(may_prepare=True, may_start=True, **known)


def empty_group(voters: int = 3, *, learners: tuple[NodeId, ...] = (), seed: int = 0) -> Cluster:
    """Return a group whose members have empty disks and do not run yet. Member 1 is preferred."""
    members = [
        Member(
            name,
            MemoryStorage(),
            RaftConfig(preferred=name == A, yield_ms=0 if name == A else 1500),
            random.Random(f"{seed} {name}"),
        )
        for name in (*NAMES[:voters], *learners)
    ]
    cluster = Cluster(members, learners=learners)
    for member in members:
        member.history = requested()
        cluster.wipe(member.node_id)
    return cluster


def start(cluster: Cluster, *names: NodeId) -> None:
    for name in names or cluster.members:
        cluster.start(name)


def commit(cluster: Cluster, payload: bytes) -> None:
    (leader,) = cluster.leaders()
    index = cluster.act(leader.node_id, lambda node: node.propose(EntryKind.EFFECTS, payload))
    cluster.run(200)
    assert leader.commit_index >= index


def formed_group(voters: int = 3) -> Cluster:
    cluster = empty_group(voters)
    start(cluster)
    cluster.run(1000)
    commit(cluster, b"paid")
    return cluster


def lose_disks(cluster: Cluster, *names: NodeId) -> None:
    """Restart `names` with empty disks, and wrongly request a first start from them."""
    for name in names:
        cluster.wipe(name)
    for name in names:
        cluster.members[name].history = requested()
        cluster.start(name)


def all_have(cluster: Cluster, payload: bytes) -> bool:
    return all(payload in [entry.payload for entry in member.applied] for member in cluster.members.values())


@pytest.mark.parametrize("voters", [1, 2, 3, 5])
def test_group_forms_when_the_last_voter_starts_however_late(voters: int) -> None:
    cluster = empty_group(voters)
    for name in NAMES[:voters]:
        assert all(node.recovering and node.term == 0 for node in cluster.running())
        cluster.start(name)
        cluster.run(5000)
    assert [node.node_id for node in cluster.leaders()] == [A]
    assert all(node.has_recovered for node in cluster.running())
    assert "peer_lost_its_memory" not in cluster.marks


@pytest.mark.parametrize("unrequested", [(A,), (C,), (A, B, C)])
def test_group_does_not_form_until_every_voter_has_the_request(unrequested) -> None:
    cluster = empty_group()
    for name in unrequested:
        cluster.members[name].history = ShardHistory()
    start(cluster)
    cluster.run(5000)
    assert all(node.recovering and node.term == 0 for node in cluster.running())
    assert "waiting_for_first_start" in cluster.marks


def test_prepared_group_survives_a_restart_and_elects_only_after_the_second_request() -> None:
    cluster = empty_group()
    for member in cluster.members.values():
        member.history = ShardHistory(may_prepare=True)
    start(cluster)
    cluster.run(3000)
    for name, member in cluster.members.items():
        cluster.crash(name)
        member.history = ShardHistory()
        cluster.start(name)
    cluster.run(3000)
    assert {node.bootstrap.phase for node in cluster.running()} == {BootstrapPhase.PREPARED}
    cluster.members[B].history.may_start = True
    cluster.run(3000)
    assert cluster.leaders()


def test_empty_member_does_not_vote_while_the_members_with_the_write_are_down() -> None:
    cluster = formed_group()
    cluster.crash(C)
    commit(cluster, b"only on 1 and 2")
    cluster.crash(B)
    lose_disks(cluster, A)
    cluster.start(C)
    cluster.run(5000)
    assert cluster.leaders() == []
    cluster.start(B)
    cluster.run(3000)
    assert all_have(cluster, b"only on 1 and 2")


def test_two_empty_members_do_not_form_without_the_third() -> None:
    cluster = formed_group()
    cluster.crash(C)
    lose_disks(cluster, A, B)
    cluster.run(5000)
    assert all(node.recovering for node in cluster.running())
    cluster.start(C)
    cluster.run(5000)
    assert cluster.leaders() == []


def test_one_surviving_disk_prevents_forming_again_even_if_it_never_got_an_entry() -> None:
    """Member 3 is cut off at each moment in turn. If the others then commit, it must remember that."""
    commits = 0
    for cut_ms in range(0, 400, 10):
        cluster = empty_group()
        start(cluster)
        cluster.run(cut_ms)
        cluster.cut = {(A, C), (C, A), (B, C), (C, B)}
        cluster.run(2500)
        if cluster.leaders():
            commits += cluster.node(C).last_index == 0
            lose_disks(cluster, A, B)
            cluster.cut.clear()
            cluster.run(2500)
            assert cluster.node(A).recovering and cluster.node(B).recovering, cut_ms
    assert commits, "member 3 always got the first entry"


def test_first_election_waits_until_every_voter_has_started() -> None:
    cluster = empty_group()
    start(cluster)
    while not cluster.node(C).has_recovered:
        cluster.run(10)
    cluster.members[C].disk.held = True
    cluster.run(5000)
    assert cluster.node(A).bootstrap.phase is BootstrapPhase.STARTED
    assert cluster.leaders() == []
    cluster.release_disk(C)
    cluster.run(1000)
    assert cluster.leaders()


def test_answers_from_the_first_start_do_not_count_after_a_disk_is_lost() -> None:
    cluster = empty_group()
    start(cluster)
    delayed: list[Packet] = []

    def keep(packet: Packet) -> bool:
        if packet.to == C and isinstance(packet.message, RecoveryResponse):
            delayed.append(packet)
        return True

    cluster.advance(10)
    cluster.deliver_all(keep)
    assert {packet.from_node for packet in delayed} == {A, B}
    cluster.run(1000)
    lose_disks(cluster, C)
    for packet in delayed:
        cluster.deliver(packet)
    assert cluster.node(C).recovering


def test_evidence_on_one_member_stops_the_group_until_the_loss_is_accepted() -> None:
    cluster = empty_group()
    history = cluster.members[B].history = requested(formed_before=True, term=Term(7))
    start(cluster)
    cluster.run(5000)
    assert cluster.leaders() == [] and "all_logs_lost" in cluster.marks
    history.loss_accepted = True
    cluster.run(1000)
    (leader,) = cluster.leaders()
    assert leader.term > 7, "other shards follow the leader with the highest term"


def test_accepting_a_loss_does_not_override_a_member_with_a_log() -> None:
    cluster = formed_group()
    lose_disks(cluster, B, C)
    for member in cluster.members.values():
        member.history.loss_accepted = True
    cluster.run(5000)
    assert cluster.node(B).recovering and cluster.node(C).recovering


@pytest.mark.parametrize("lost", [A, B], ids=["leader", "follower"])
def test_group_of_two_recovers_from_one_lost_disk(lost: NodeId) -> None:
    cluster = formed_group(2)
    lose_disks(cluster, lost)
    cluster.run(3000)
    assert all_have(cluster, b"paid") and cluster.node(lost).has_recovered


def test_new_learner_can_vote_although_the_voter_that_it_replaces_is_down() -> None:
    cluster = empty_group(learners=(D,))
    start(cluster, A, B, C)
    cluster.run(1000)
    cluster.crash(C)
    cluster.start(D)
    cluster.run(1000)
    assert cluster.node(D).has_recovered and "disk_lost" not in cluster.marks


def test_learner_that_was_promoted_before_it_lost_its_disk_needs_every_voter() -> None:
    """Its cluster.toml may still list it as joining."""
    recovery = DiskLossRecovery(D, 7, Membership(frozenset({A, B, C})))
    deposed = RecoveryResponse(
        Term(2), 7, Index(4), voters=frozenset({A, B, C}), since=Index(3), decided=True
    )
    current = RecoveryResponse(Term(3), 7, voters=frozenset({B, D, E}), since=Index(9), decided=True)
    recovery.on_response(A, deposed)
    assert recovery.term_known() is None
    recovery.on_response(B, current)
    assert not recovery.suffices(Term(3), B, Index(9))
    assert recovery.missing() == [E]


def test_member_recovers_although_all_configured_voters_were_replaced() -> None:
    node = RaftNode(
        node_id=A, membership=Membership(frozenset({A, B, C})), config=RaftConfig(), storage=MemoryStorage(),
        rng=random.Random(1), now_us=0, log=NullLog(), recovering=True, history=ShardHistory(),
    )  # fmt: skip
    voters = frozenset({A, D, E})
    node.learn_membership(Membership(voters), Index(9))
    answer = RecoveryResponse(Term(6), node.recovery.incarnation, voters=voters, since=Index(9), decided=True)
    for peer in (D, E):
        node.step(peer, answer, 0)
    assert node.term == 6 and node.recovering


def run_restored(seeded: set[NodeId], *, needs_seed: bool) -> set[NodeId]:
    """Start three members, of which `seeded` have a seed. Return those that ask for votes."""
    nodes, storages, candidates = {}, {}, set()
    for name in (A, B, C):
        storages[name] = MemoryStorage()
        if name in seeded:
            storages[name].mark_snapshot(SnapshotMark(Index(1), Term(1)))
        nodes[name] = RaftNode(
            node_id=name, membership=Membership(frozenset({A, B, C})), config=RaftConfig(),
            storage=storages[name], rng=random.Random(name), now_us=0, log=NullLog(),
            applied=Index(name in seeded), recovering=True, history=requested(needs_seed=needs_seed),
        )  # fmt: skip
    for now_us in range(0, 3_000_000, 10_000):
        for name, node in nodes.items():
            node.tick(now_us)
            ready = node.ready()
            if ready.persist is not None:
                storages[name].append(ready.hard_state, ready.entries)
                node.persisted(ready.persist, now_us)
            for to, message in (*ready.messages, *ready.messages_after_persist):
                if isinstance(message, (RecoveryRequest, RecoveryResponse)):
                    nodes[to].step(name, message, now_us)
                else:
                    candidates.add(name)
    return candidates


@pytest.mark.parametrize("needs_seed", [False, True])
@pytest.mark.parametrize("seeded", [{A, B, C}, {B, C}, {C}], ids=len)
def test_only_members_with_the_seed_campaign(seeded: set[NodeId], needs_seed: bool) -> None:
    assert run_restored(seeded, needs_seed=needs_seed) == seeded


def test_restored_group_does_not_start_without_any_seed() -> None:
    assert run_restored(set(), needs_seed=True) == set()


@pytest.mark.parametrize("voters", first_quick([3, 2, 5]))
def test_group_forms_despite_crashes_a_bad_network_and_one_member_that_loses_disks(voters: int) -> None:
    """The harness checks Raft's safety properties after every step."""
    for seed in range(30):
        rng, cluster = random.Random(seed), empty_group(voters, seed=seed)
        victim = rng.choice(NAMES[:voters])
        for _ in range(rng.randrange(10, 120)):
            disturb(cluster, rng, victim)
        for name, member in cluster.members.items():
            if member.node is None:
                cluster.start(name)
            cluster.release_disk(name)
        for _ in range(100):
            cluster.run(100)
            if cluster.leaders() and all(
                node.has_recovered and node.commit_index for node in cluster.running()
            ):
                break
        else:
            pytest.fail(f"seed {seed}: the group did not form")


def disturb(cluster: Cluster, rng: random.Random, victim: NodeId) -> None:
    """Let 20 ms pass, in which members start and crash and messages are lost, duplicated and delayed."""
    for name, member in cluster.members.items():
        chance = rng.random()
        if member.node is None:
            if chance < 0.5:
                member.history = replace(member.history, formed_before=False)
                cluster.start(name)
        elif chance < 0.02:
            cluster.crash(name, kept=rng.randrange(2))
        elif chance < 0.06 and name == victim:
            cluster.wipe(name)
        elif chance < 0.2:
            member.disk.held = True
        elif chance < 0.7:
            cluster.release_disk(name)
    cluster.advance(20)
    for _ in range(3):
        packets, cluster.packets = cluster.packets, []
        rng.shuffle(packets)
        for packet in packets:
            if rng.random() < 0.7:
                cluster.deliver(packet)
            if rng.random() < 0.3:
                cluster.packets.append(packet)


@pytest.mark.parametrize(
    ("lost", "down", "has_formed_before", "events"),
    [
        ((), (), False, set()),
        ((B,), (), False, {"disk_lost"}),
        ((A, B), (C,), False, {"bootstrap_waiting"}),
        ((A, B, C), (), True, {"all_logs_lost"}),
    ],
)
def test_events_tell_the_operator_why_a_member_has_no_log(lost, down, has_formed_before, events) -> None:
    cluster = formed_group()
    assert not cluster.marks & {"disk_lost", "all_logs_lost"}
    for name in down:
        cluster.crash(name)
    lose_disks(cluster, *lost)
    for name in lost:
        cluster.members[name].history.formed_before = has_formed_before
    cluster.marks.clear()
    cluster.run(2000)
    assert cluster.marks & {"disk_lost", "all_logs_lost"} == events - {"bootstrap_waiting"}
    assert events <= cluster.marks
