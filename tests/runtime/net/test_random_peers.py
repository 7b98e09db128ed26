"""No bytes and no messages from the peer port end a node."""

import random
from dataclasses import replace

import pytest

from azimuth.cluster.raft import AppendEntries, Contradiction, Entry, EntryKind, RequestVote
from azimuth.cluster.shard.routing.gossip import Gossip
from tests.fuzz.peer_port import check_messages, check_stream
from tests.support.node_world import World
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_random_frames_raise_nothing(seed) -> None:
    rng = random.Random(seed)
    for _ in range(500):
        check_stream(rng)


@pytest.mark.apart
@pytest.mark.parametrize("seed", seeds(1, 40))
def test_changed_messages_raise_nothing(seed) -> None:
    assert check_messages(random.Random(seed)) == []


@pytest.mark.apart
@pytest.mark.parametrize("seed", seeds(1, 10))
def test_changed_entries_raise_nothing(seed) -> None:
    assert check_messages(random.Random(seed), changes_entries=True) == []


def forged(case: str, leader: str, other: str, term: int):
    """Return the claimed sender and a message that no correct member could send."""
    return {
        "second leader": (other, AppendEntries(term, 0, 0, (), 0, 1)),
        "other shard": ("0002-001", RequestVote(term + 1, 99, term, False, True)),
        "last term": (other, RequestVote(1 << 62, 99, term, False, True)),
        "committed predecessor": (other, AppendEntries(term + 1, 1, term + 1, (), 0, 1)),
        "committed entry": (
            leader,
            AppendEntries(term + 1, 0, 0, (Entry(1, term + 1, EntryKind.NOOP, b""),), 0, 1),
        ),
    }[case]


@pytest.mark.parametrize(
    "case",
    ["second leader", "other shard", "last term", "committed predecessor", "committed entry"],
)
def test_impossible_raft_message_is_refused_and_reported(case) -> None:
    world = World()
    primary = world.primary()
    world.converge()
    follower, other = (member for member in world.members.values() if member is not primary)
    node, term = follower.node, primary.node.raft.term
    sender, message = forged(case, primary.id, other.id, term)
    with pytest.raises(Contradiction):
        node.on_peer_messages(sender, [message])

    node.settings = replace(node.settings, contains_client_errors=True)
    node.on_peer_messages(sender, [message])
    assert (node.raft.term, node.raft.leader) == (term, primary.id)
    assert [sender in problem for problem in node.contradictions.problems()] == [True]
    assert world.client(primary).call("SET", "k", "v") == b"OK"
    world.run(11_000_000)
    assert node.contradictions.problems() == []


def test_primary_that_gossip_has_deposed_does_not_balance(monkeypatch) -> None:
    monkeypatch.setattr(World, "primaries_return_after_us", 500_000)
    world = World(shards=2)
    primaries = [world.primary(shard) for shard in ("0001", "0002")]
    for primary in primaries:
        for successor in primary.node.raft.peers:
            primary.node.on_peer_messages(successor, [Gossip(((primary.node.shard.id, 9, successor),))])
    world.run(3_000_000)
    assert [primary.node.raft.is_leader for primary in primaries] == [True, True]
