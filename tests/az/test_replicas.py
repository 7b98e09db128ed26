"""A shard survives the loss of a zone after any sequence of adding and removing replicas."""

import random
from dataclasses import replace
from typing import Literal

import pytest

from azimuth.cluster.az.replicas import plan_replicas
from azimuth.cluster.az.topology import (
    NodeSpec,
    Topology,
    check_placement,
    plan_topology,
    voters_needed,
)
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.types import Az, NodeId

AZS = (Az("az-a"), Az("az-b"), Az("az-c"))


def make(replicas: int) -> Topology:
    return plan_topology(
        name="t", cluster_id="t", shards=1, replicas=replicas, azs=AZS, host="h", base_port=1000
    )


class Shard:
    def __init__(self, replicas: int) -> None:
        self.topology = make(replicas)
        self.used = len(self.nodes)

    @property
    def nodes(self) -> tuple[NodeSpec, ...]:
        return self.topology.shards[0].nodes

    @property
    def engines(self) -> list[NodeSpec]:
        return [node for node in self.nodes if not node.journal_only]

    def change(self, by: Literal[1, -1], primary: NodeId) -> None:
        plan = plan_replicas(self.nodes, AZS, by, primary=primary)
        left = [node for node in self.nodes if node not in plan.goes]
        for place in plan.comes:
            self.used += 1
            port = 1000 + self.used
            name = NodeId(f"0001-{self.used:03}")
            left.append(replace(
                self.nodes[0], id=name, az=place.az, journal_only=place.journal_only,
                port=port, peer_port=port + 10_000,
            ))  # fmt: skip
        self.topology = self.topology.with_nodes(self.topology.shards[0].id, left)


@pytest.mark.parametrize("seed", range(30))
def test_every_replica_count_survives_the_loss_of_a_zone(seed: int) -> None:
    chance = random.Random(seed)
    shard = Shard(chance.randint(0, 5))
    for _ in range(20):
        before, primary = len(shard.engines), chance.choice(shard.engines).id
        by: Literal[1, -1] = 1 if before == 1 or (before < 6 and chance.random() < 0.5) else -1
        shard.change(by, primary)
        assert len(shard.engines) == before + by
        assert primary in [node.id for node in shard.nodes], "the primary went"
        assert len(shard.nodes) == voters_needed(len(shard.engines))
        assert check_placement(shard.topology) == []


def test_an_interrupted_change_is_finished_and_not_made_twice() -> None:
    nodes = list(make(2).shards[0].nodes)
    first = nodes[0]
    coming = replace(first, id=NodeId("0001-004"), joining=True)
    assert plan_replicas([*nodes, coming], AZS, 1, primary=first.id).comes[0].taken == coming
    came = replace(coming, joining=False)  # its journal-only companion has not joined
    rest = plan_replicas([*nodes, came], AZS, 1, primary=first.id)
    assert [(place.az, place.journal_only) for place in rest.comes] == [("az-b", True)]
    assert rest.goes == ()
    assert plan_replicas([*nodes, coming], AZS, -1, primary=first.id).goes[-1] == coming, "it is given up"


def test_impossible_replica_changes_are_refused() -> None:
    for replicas, by, az, error in (
        (5, 1, None, "has 5 replicas"), (0, -1, None, "no replica"), (1, -1, AZS[2], "no replica in az-c")
    ):  # fmt: skip
        nodes = make(replicas).shards[0].nodes
        change: Literal[1, -1] = 1 if by > 0 else -1
        with pytest.raises(ConfigError, match=error):
            plan_replicas(nodes, AZS, change, primary=nodes[0].id, az=az)
