"""How a Raft member resumes after the native path returns the log."""

import pytest

from azimuth.cluster.raft import native_handoff
from azimuth.cluster.raft.config import RaftConfig
from azimuth.cluster.raft.leader.progress import ProgressState
from azimuth.cluster.raft.messages import Entry, EntryKind
from tests.raft.harness import Cluster, FixedRng, Member
from tests.support.memory_storage import MemoryStorage


def led_by_1() -> Cluster:
    timeouts_ms = {"1": 150, "2": 200, "3": 250}
    group = Cluster([Member(n, MemoryStorage(), RaftConfig(), FixedRng(ms)) for n, ms in timeouts_ms.items()])
    for name in timeouts_ms:
        group.start(name)
    group.run(400)
    return group


def test_entry_on_both_followers_is_committed_on_reclaim_despite_a_stalled_disk() -> None:
    """No later response would trigger the commit, because the followers have nothing more to acknowledge."""
    group = led_by_1()
    leader = group.node("1")
    handed_off = native_handoff.hand_off(leader, ["2", "3"], lambda: None, lambda: 0)
    entry = Entry(handed_off.last_index + 1, handed_off.term, EntryKind.EFFECTS, b"x")
    peers = {peer: progress._replace(match_index=entry.index) for peer, progress in handed_off.peers.items()}
    native_handoff.merge_progress(
        leader,
        native_handoff.HandoffProgress(
            [], [entry], handed_off.commit_index, handed_off.round, 0, peers, True
        ),
        group.now_us,
    )
    assert leader.log.stable_index < leader.log.commit_index == entry.index


def test_entry_committed_before_the_leader_has_synced_it_is_applied_and_written_after_a_reclaim() -> None:
    group = led_by_1()
    leader = group.node("1")
    handed_off = native_handoff.hand_off(leader, ["2", "3"], lambda: None, lambda: 0)
    one, two = (Entry(handed_off.last_index + n, handed_off.term, EntryKind.EFFECTS, b"x") for n in (1, 2))
    peers = {peer: progress._replace(match_index=two.index) for peer, progress in handed_off.peers.items()}

    def merge(durable, unwritten, is_over):
        report = native_handoff.HandoffProgress(
            durable, unwritten, two.index, handed_off.round, 0, peers, is_over
        )
        native_handoff.merge_progress(leader, report, group.now_us)
        ready = leader.ready()
        return list(ready.committed), list(ready.entries), leader.stable_index

    assert merge([], [one, two], False) == ([one, two], [], handed_off.last_index)
    assert merge([one], [two], True) == ([], [two], one.index)


def test_clock_jump_during_a_handoff_does_not_shorten_leader_stickiness() -> None:
    group = led_by_1()
    follower, now_us = group.node("2"), group.now_us
    handed_off = native_handoff.hand_off(follower, ["1", "3"], lambda: None, lambda: 0)
    now_us += 500_000
    follower.tick(now_us, 500_000)
    report = native_handoff.HandoffProgress(
        [], [], handed_off.commit_index, 1, now_us + 400_000, handed_off.peers, True, quiet_us=50_000
    )
    now_us += 3_600_000_000
    native_handoff.merge_progress(follower, report, now_us)
    kept = []
    for tick in range(1, 13):
        follower.tick(now_us + tick * 10_000, 500_000 if tick == 1 else 0)
        kept.append(follower.clock.is_leader_sticky())
    assert kept == [True] * 9 + [False] * 3


def test_clock_jump_after_a_handoff_does_not_shorten_leader_stickiness() -> None:
    group = led_by_1()
    follower, now_us = group.node("2"), group.now_us + 400_000
    handed_off = native_handoff.hand_off(follower, ["1", "3"], lambda: None, lambda: 0)
    native_handoff.merge_progress(
        follower,
        native_handoff.HandoffProgress([], [], handed_off.commit_index, 1, now_us, handed_off.peers, True),
        now_us,
    )
    follower.tick(now_us + 3_600_000_000, 400_000)
    assert follower.clock.is_leader_sticky()


@pytest.mark.parametrize("idle_periods", [0, 4])
def test_leader_that_quiesced_during_a_handoff_stays_leader(idle_periods: int) -> None:
    """The idle time must count neither as follower silence nor as a disk stall."""
    group = led_by_1()
    leader, now_us = group.node("1"), group.now_us
    handed_off = native_handoff.hand_off(leader, ["2", "3"], lambda: None, lambda: 0)
    for _ in range(idle_periods):
        now_us += 500_000
        leader.tick(now_us, 500_000)
    now_us += 450_000
    peers = {
        peer: it._replace(round=handed_off.round + 9, sent_at_us=now_us)
        for peer, it in handed_off.peers.items()
    }
    native_handoff.merge_progress(
        leader,
        native_handoff.HandoffProgress([], [], handed_off.commit_index, handed_off.round + 9, 0, peers, True),
        now_us,
    )
    leader.propose(EntryKind.EFFECTS, b"not durable yet")
    leader.tick(now_us + 10_000, 450_000)
    assert leader.is_leader


def test_follower_of_a_silent_leader_does_not_hand_off() -> None:
    group = led_by_1()
    follower = group.node("2")
    follower.tick(group.now_us + 120_000)
    assert native_handoff.hand_off(follower, ["1", "3"], lambda: None, lambda: 0) is None


def test_follower_does_not_quiesce_beyond_its_election_timeout() -> None:
    group = led_by_1()
    follower, now_us = group.node("2"), group.now_us + 7_000
    follower.tick(now_us)
    due_us = now_us - follower.clock.elapsed_us + follower.clock.timeout_us
    while quiesce_us := follower.quiesce_us():
        now_us += quiesce_us
        follower.tick(now_us, quiesce_us)
    assert now_us == due_us


@pytest.mark.parametrize(("answered_ago_us", "stays"), [(10_000, True), (400_000, False)])
def test_answer_that_was_fetched_before_a_long_tick_keeps_its_age(answered_ago_us: int, stays: bool) -> None:
    """A tick fetches the answers first, and then counts the idle time before them."""
    group = led_by_1()
    leader, now_us = group.node("1"), group.now_us + 500_000
    handed_off = native_handoff.hand_off(leader, ["2", "3"], lambda: None, lambda: 0)
    answer = {"round": handed_off.round + 9, "sent_at_us": now_us - answered_ago_us}
    peers = {peer: it._replace(**answer) for peer, it in handed_off.peers.items()}

    def merge(is_over: bool) -> None:
        progress = [], [], handed_off.commit_index, answer["round"], 0, peers, is_over
        native_handoff.merge_progress(leader, native_handoff.HandoffProgress(*progress), now_us)

    merge(is_over=False)
    leader.tick(now_us, 500_000)
    merge(is_over=True)
    leader.tick(now_us + 10_000, 0)
    assert leader.is_leader == stays


@pytest.mark.parametrize(("handed_off_us", "is_due"), [(0, False), (50_000, True)])
def test_absent_follower_gets_its_late_heartbeat_on_reclaim(handed_off_us: int, is_due: bool) -> None:
    group = led_by_1()
    leader = group.node("1")
    absent = leader._leadership.progress["3"]
    absent.state, absent.sent_at_us = ProgressState.PROBE, group.now_us
    terms = native_handoff.hand_off(leader, ["2"], lambda: None, lambda: 0)
    report = native_handoff.HandoffProgress([], [], terms.commit_index, terms.round, 0, terms.peers, True)
    native_handoff.merge_progress(leader, report, group.now_us + handed_off_us)
    assert absent.heartbeat_due == is_due
