"""Balancing primaries across zones terminates, for any cluster shape and any lost zone."""

import random
from collections import Counter

from azimuth.cluster.az.balance import better_place
from azimuth.cluster.az.topology import plan_topology
from azimuth.cluster.types import Az, NodeId, ShardId

AZS = tuple(map(Az, ("az-a", "az-b", "az-c")))


def settle(chance: random.Random, shards: int, replicas: int, lost: frozenset[Az]) -> tuple[int, int]:
    """Balance from a random placement in random order. Return the number of moves and the final difference
    between zones."""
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
            assert moves <= 2 * shards, "primaries oscillate"
    load = Counter(topology.node(node).az for node in primaries.values())
    left = [load[az] for az in AZS if az not in lost]
    return moves, max(left) - min(left)


def test_balancing_evens_out_zones_with_at_most_one_move_per_shard() -> None:
    for seed in range(200):
        chance = random.Random(seed)
        shards, lost = chance.randint(1, 20), frozenset(chance.sample(AZS, chance.randint(0, 1)))
        moves, difference = settle(chance, shards, replicas=2, lost=lost)
        assert difference <= 1, seed
        assert moves <= shards, seed


def test_balancing_terminates_when_shards_lack_an_engine_in_some_zone() -> None:
    for seed in range(200):
        chance = random.Random(seed)
        settle(chance, chance.randint(1, 20), replicas=1, lost=frozenset())


def test_unresponsive_member_is_not_chosen_as_primary() -> None:
    topology = plan_topology(name="t", cluster_id="t", shards=2, replicas=2, azs=AZS, host="h", base_port=1)
    first, second = topology.shards
    in_one = {first.id: first.nodes[0].id, second.id: second.nodes[2].id}  # both in az-a
    assert better_place(topology, first.id, in_one, {first.nodes[2].id}) == first.nodes[2].id
    assert better_place(topology, first.id, in_one, ()) is None
    assert better_place(topology, first.id, {second.id: second.nodes[2].id}, {first.nodes[2].id}) is None
