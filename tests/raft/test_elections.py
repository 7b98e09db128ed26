"""Election timing: when members campaign and when they resend vote requests."""

import random

import pytest

from azimuth.cluster.raft import (
    AppendEntries,
    RaftConfig,
    RequestVote,
    Role,
    VoteResponse,
)
from azimuth.cluster.types import Index, NullLog, Term
from tests.raft.harness import FixedRng, preset_storage
from tests.raft.peer import B, C, Peer


def first_campaign_ms(config: RaftConfig, seed: int) -> int:
    peer = Peer(config, rng=random.Random(seed))
    ms = 0
    while peer.node.role is Role.FOLLOWER:
        peer.pass_time(10)
        ms += 10
    return ms


def test_the_preferred_leader_is_early_and_the_reluctant_member_late() -> None:
    preferred = [first_campaign_ms(RaftConfig(preferred=True), seed) for seed in range(20)]
    usual = [first_campaign_ms(RaftConfig(), seed) for seed in range(20)]
    reluctant = [first_campaign_ms(RaftConfig(reluctant=True), seed) for seed in range(20)]
    assert 150 <= min(preferred) <= max(preferred) <= 170
    assert 150 <= min(usual) < 200 < max(usual) <= 310
    assert 450 <= min(reluctant) <= max(reluctant) <= 610


def test_reluctant_member_does_not_wait_for_a_candidate_that_lacks_its_entries() -> None:
    """That candidate can lead only after getting the entries from this member (simulator seed 1597)."""
    for last_index, least_ms, most_ms in ((1, 450, 610), (0, 290, 310)):
        peer = Peer(RaftConfig(reluctant=True), storage=preset_storage(1, None, [1]), rng=random.Random(1))
        for ms in range(0, 1000, 10):
            if peer.node.role is not Role.FOLLOWER:
                break
            if ms == 200:
                peer.get(B, RequestVote(Term(2), Index(last_index), Term(last_index), pre_vote=True))
            peer.pass_time(10)
        assert least_ms <= ms <= most_ms


def test_in_a_new_group_the_others_leave_the_first_election_to_the_preferred_one() -> None:
    yielding = [first_campaign_ms(RaftConfig(yield_ms=1_500), seed) for seed in range(20)]
    assert 1_650 <= min(yielding) <= max(yielding) <= 1_810
    assert first_campaign_ms(RaftConfig(preferred=True), 1) < 200


class LeveledLog(NullLog):
    def __init__(self) -> None:
        self.logged: list[tuple[str, str]] = []

    def debug(self, event: str, **fields: object) -> None:
        self.logged.append(("debug", event))

    def info(self, event: str, **fields: object) -> None:
        self.logged.append(("info", event))


@pytest.mark.parametrize("refused", [False, True])
def test_only_the_first_of_consecutive_failed_campaigns_is_logged_at_info(refused: bool) -> None:
    """A node without a majority campaigns forever, several times a second."""
    log = LeveledLog()
    peer = Peer(log=log)

    def campaigns(count: int) -> list[str]:
        """Run `count` campaigns and return the levels of their log events."""
        log.logged.clear()
        while sum(event == "became_pre_candidate" for _, event in log.logged) < count:
            for to, message in peer.pass_time(10):
                if refused and isinstance(message, RequestVote):
                    peer.get(to, VoteResponse(peer.node.term, False, pre_vote=True))
        return [level for level, event in log.logged if event in ("became_pre_candidate", "became_follower")]

    logged = campaigns(4)
    assert logged[:2] == (["info", "info"] if refused else ["info", "debug"])
    assert logged.count("info") == (2 if refused else 1)
    assert len(logged) == (8 if refused else 4)
    peer.get(B, AppendEntries(Term(1), Index(0), Term(0), (), Index(0), 1))
    assert campaigns(2)[0] == "info", "the count restarts after contact with a leader"


def test_a_refused_pre_candidate_asks_again_soon() -> None:
    """The leader died, and another voter's leader stickiness lasts slightly longer than this member's
    timeout."""
    peer = Peer(rng=FixedRng(300))
    peer.pass_time(300)
    peer.get(B, VoteResponse(Term(0), False, pre_vote=True))
    peer.get(C, VoteResponse(Term(0), False, pre_vote=True))
    assert peer.role() == "follower"
    assert any(isinstance(message, RequestVote) for _, message in peer.pass_time(150))


@pytest.mark.parametrize("reluctant", [False, True])
def test_a_pre_candidate_that_was_a_term_behind_asks_again_soon(reluctant: bool) -> None:
    """A rejection with a higher term arrives before a granted pre-vote. That must not cost a whole election
    timeout, least of all the long one of a journal-only member that has already waited."""
    peer = Peer(RaftConfig(reluctant=reluctant), rng=FixedRng(300))
    while peer.role() == "follower":
        peer.pass_time(10)
    peer.get(B, VoteResponse(Term(7), False, pre_vote=True))
    peer.get(C, VoteResponse(Term(1), True, pre_vote=True))
    assert (peer.role(), peer.node.term) == ("follower", 7)
    asked = [message for _, message in peer.pass_time(150) if isinstance(message, RequestVote)]
    assert [(message.term, message.pre_vote) for message in asked] == [(8, True)] * 2


def test_a_candidate_that_got_no_answer_waits_longer_the_next_time() -> None:
    """Otherwise a candidate whose votes take longer than its timeout would never see them, while each vote
    would reset the voter's election timer."""
    peer = Peer(rng=FixedRng(150))
    peer.pass_time(150)
    peer.get(B, VoteResponse(Term(1), True, pre_vote=True))
    assert (peer.role(), peer.node.term) == ("candidate", 1)
    peer.pass_time(150)
    peer.get(B, VoteResponse(Term(2), True, pre_vote=True))
    peer.pass_time(440)
    assert (peer.role(), peer.node.term) == ("candidate", 2)
    peer.get(B, VoteResponse(Term(2), True))
    assert peer.role() == "leader"


def test_longer_wait_of_a_candidate_ends_when_it_follows_a_leader() -> None:
    peer = Peer(rng=FixedRng(150))
    peer.node.clock.has_known_leader = True
    for term in (1, 2):
        peer.pass_time(150)
        peer.get(B, VoteResponse(Term(term), True, pre_vote=True))
    peer.get(C, AppendEntries(Term(2), Index(0), Term(0), (), Index(0), 0))
    assert peer.role() == "follower"
    peer.pass_time(160)
    assert peer.role() == "pre_candidate"


@pytest.mark.parametrize(("sync_ms", "wait_ms"), [(100, 50), (200, 350), (2000, 450)])
def test_voter_with_a_slow_disk_gives_the_candidate_more_time(sync_ms, wait_ms) -> None:
    """The candidate may still need another slow vote, and a new campaign would depose it."""
    peer = Peer(rng=FixedRng(150))
    peer.node.step(B, RequestVote(Term(1), Index(0), Term(0), pre_vote=False), peer.now_us)
    vote = peer.ready()
    peer.pass_time(sync_ms)
    peer.write(vote)
    peer.pass_time(wait_ms - 10)
    assert peer.role() == "follower"
    peer.pass_time(10)
    assert peer.role() == "pre_candidate"


def test_a_member_that_has_not_voted_is_asked_again() -> None:
    """A request or response may be lost, and the next campaign is an election timeout away."""
    peer = Peer(rng=FixedRng(150))
    peer.pass_time(150)
    for pre_vote in (True, False):
        sent = peer.pass_time(50)
        asked = [(to, message.pre_vote) for to, message in sent if isinstance(message, RequestVote)]
        assert asked == [(B, pre_vote), (C, pre_vote)]
        peer.get(C, VoteResponse(peer.node.term, False, pre_vote=pre_vote))
        assert [to for to, _ in peer.pass_time(50)] == [B]
        peer.get(B, VoteResponse(Term(1), True, pre_vote=pre_vote))
    assert peer.role() == "leader"


def test_repeated_vote_request_does_not_reset_the_voters_election_timer() -> None:
    peer = Peer(rng=FixedRng(150))
    for _ in range(3):
        assert peer.get(B, RequestVote(Term(1), Index(0), Term(0))) == [(B, VoteResponse(Term(1), True))]
        peer.pass_time(50)
    assert peer.role() == "pre_candidate"


def test_candidate_timeout_extension_is_capped() -> None:
    peer = Peer(rng=FixedRng(150))
    peer.pass_time(150)
    for term, waited_ms in ((1, 150), (2, 450), (3, 750), (4, 1050), (5, 1050)):
        peer.get(B, VoteResponse(Term(term), True, pre_vote=True))
        peer.pass_time(waited_ms - 10)
        assert (peer.role(), peer.node.term) == ("candidate", term)
        peer.pass_time(10)
        assert peer.role() == "pre_candidate"


def test_pre_candidate_yields_once_to_each_rival() -> None:
    """A rival that cannot receive votes must neither prevent an election nor cause split votes."""
    peer = Peer(rng=FixedRng(150))
    roles = []
    for rival in (B, B, C, C):
        peer.pass_time(150)
        peer.get(rival, RequestVote(Term(2), Index(1), Term(1), True, False))
        roles.append(peer.role())
    assert roles == ["follower", "pre_candidate"] * 2
