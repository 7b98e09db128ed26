"""Tests of the shard map: the highest term wins, in whatever order the claims arrive."""

from hypothesis import given, settings
from hypothesis import strategies as st

from azimuth.cluster.shard.routing.shard_map import KnownLeader, ShardMap
from azimuth.cluster.types import NodeId, ShardId, Term
from tests.support.topologies import make_topology

TOPOLOGY = make_topology(shards=3)
FIRST = ShardId("0001")
A, B = NodeId("0001-001"), NodeId("0001-002")


def test_nothing_is_known_at_first() -> None:
    shard_map = ShardMap(TOPOLOGY)
    assert shard_map.leader(FIRST) is None
    assert shard_map.last_leader(FIRST) is None
    assert (shard_map.term(FIRST), shard_map.config_epoch(FIRST), shard_map.current_epoch) == (0, 0, 0)
    assert shard_map.snapshot() == ()


def test_a_higher_term_wins_and_a_lower_one_is_ignored() -> None:
    shard_map = ShardMap(TOPOLOGY)
    assert shard_map.learn(FIRST, Term(2), A)
    assert not shard_map.learn(FIRST, Term(2), A), "no news"
    assert not shard_map.learn(FIRST, Term(1), B)
    assert shard_map.leader(FIRST) == TOPOLOGY.node(A)
    assert shard_map.learn(FIRST, Term(3), B)
    assert shard_map.config_epoch(FIRST) == shard_map.current_epoch == 3


def test_one_term_never_names_two_leaders() -> None:
    shard_map = ShardMap(TOPOLOGY)
    shard_map.learn(FIRST, Term(2), A)
    assert not shard_map.learn(FIRST, Term(2), B)
    assert shard_map.leader(FIRST) == TOPOLOGY.node(A)
    shard_map.lose(FIRST)
    assert not shard_map.learn(FIRST, Term(2), B)
    assert shard_map.leader(FIRST) is None


def test_invalid_claims_are_ignored() -> None:
    shard_map = ShardMap(TOPOLOGY)
    assert not shard_map.learn(FIRST, Term(0), A)
    assert not shard_map.learn(FIRST, Term(1), NodeId("0002-001"))
    assert not shard_map.learn(FIRST, Term(1), NodeId("0001-009"))
    assert not shard_map.learn(ShardId("0009"), Term(1), A)
    assert shard_map.snapshot() == ()


def test_lost_leader_remains_last_leader_until_it_is_reported_again() -> None:
    shard_map = ShardMap(TOPOLOGY)
    assert not shard_map.lose(FIRST)
    shard_map.learn(FIRST, Term(2), A)
    assert shard_map.lose(FIRST)
    assert not shard_map.lose(FIRST)
    assert shard_map.leader(FIRST) is None
    assert shard_map.last_leader(FIRST) == TOPOLOGY.node(A)
    assert shard_map.learn(FIRST, Term(2), A)
    assert shard_map.leader(FIRST) == TOPOLOGY.node(A)


# Raft guarantees one leader per term, so the leader is a function of shard and term.
claims = st.lists(
    st.tuples(st.sampled_from([shard.id for shard in TOPOLOGY.shards]), st.integers(1, 9)).map(
        lambda claim: (claim[0], Term(claim[1]), NodeId(f"{claim[0]}-{claim[1] % 3 + 1:03}"))
    ),
    max_size=20,
)


@given(claims, st.randoms(use_true_random=False))
@settings(deadline=None)
def test_any_order_leads_to_the_highest_terms(claims_received: list[KnownLeader], rng: object) -> None:
    expected: dict[ShardId, tuple[Term, NodeId]] = {}
    for shard, term, leader in claims_received:
        expected[shard] = max(expected.get(shard, (Term(0), leader)), (term, leader))
    shuffled = list(claims_received)
    rng.shuffle(shuffled)  # type: ignore[attr-defined]  # hypothesis gives a random.Random
    shard_map = ShardMap(TOPOLOGY)
    for claim in shuffled + shuffled:
        shard_map.learn(*claim)
    assert shard_map.snapshot() == tuple((shard, *expected[shard]) for shard in sorted(expected))


@given(claims, claims)
@settings(deadline=None)
def test_two_maps_agree_after_exchanging_snapshots(one: list[KnownLeader], other: list[KnownLeader]) -> None:
    mine, theirs = ShardMap(TOPOLOGY), ShardMap(TOPOLOGY)
    for claim in one:
        mine.learn(*claim)
    for claim in other:
        theirs.learn(*claim)
    for claim in mine.snapshot():
        theirs.learn(*claim)
    for claim in theirs.snapshot():
        mine.learn(*claim)
    assert mine.snapshot() == theirs.snapshot()
