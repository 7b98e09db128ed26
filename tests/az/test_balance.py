"""Primaries over zones: whatever the cluster is like, and whichever node is missing, moving comes to an
end."""

import random
from collections import Counter

from azimuth.cluster.az.balance import better_place
from azimuth.cluster.az.topology import plan_topology
from azimuth.cluster.types import Az, NodeId, ShardId

AZS = tuple(map(Az, ("az-a", "az-b", "az-c")))


def settle(chance: random.Random, shards: int, replicas: int, lost: frozenset[Az]) -> tuple[int, int]:
    """From anywhere, in any order: how many moves it took, and by how much zones differ at the end."""
    topology = plan_topology(
        name="t", cluster_id="t", shards=shards, replicas=replicas, azs=AZS, host="h", base_port=1000
    )
    able = {node.id for node in topology.nodes if not node.journal_only and node.az not in lost}
    primaries: dict[ShardId, NodeId] = {}
    for shard in topology.shards:
        primaries[shard.id] = chance.choice([node.id for node in shard.nodes if node.id in able])
    moves, tried = 0, 0
    while tried < len(topology.shards):
        tried = 0
        for shard in chance.sample(topology.shards, len(topology.shards)):
            to = better_place(topology, shard.id, primaries, able)
            if to is None:
                tried += 1
                continue
            assert to in able and topology.node(to).shard == shard.id
            primaries[shard.id] = to
            moves += 1
            assert moves <= 2 * shards, "to and fro"
    load = Counter(topology.node(node).az for node in primaries.values())
    left = [load[az] for az in AZS if az not in lost]
    return moves, max(left) - min(left)


def test_it_ends_with_even_zones_and_no_primary_moves_twice_in_vain() -> None:
    for seed in range(200):
        chance = random.Random(seed)
        shards, lost = chance.randint(1, 20), frozenset(chance.sample(AZS, chance.randint(0, 1)))
        moves, difference = settle(chance, shards, replicas=2, lost=lost)
        assert difference <= 1, seed
        assert moves <= shards, seed


def test_it_ends_where_shards_are_not_in_every_zone() -> None:
    for seed in range(200):
        chance = random.Random(seed)
        settle(chance, chance.randint(1, 20), replicas=1, lost=frozenset())


def test_a_member_that_does_not_answer_is_left_alone() -> None:
    topology = plan_topology(name="t", cluster_id="t", shards=2, replicas=2, azs=AZS, host="h", base_port=1)
    first, second = topology.shards
    in_one = {first.id: first.nodes[0].id, second.id: second.nodes[2].id}  # both in az-a
    assert better_place(topology, first.id, in_one, {first.nodes[2].id}) == first.nodes[2].id
    assert better_place(topology, first.id, in_one, ()) is None
    assert better_place(topology, first.id, {second.id: second.nodes[2].id}, {first.nodes[2].id}) is None
