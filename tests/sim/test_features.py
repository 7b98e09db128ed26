"""Random runs in which restarts upgrade and downgrade nodes, between all features and those of 0.3.0."""

from dataclasses import replace

import pytest

from azimuth.cluster.node import Node
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.simulation import Simulation
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("seed", seeds(2, 40))
def test_cluster_with_mixed_features_is_safe_and_recovers(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    has_list, on_handshake = set(), Node.on_handshake

    def record(node: Node, peer: str, handshake) -> None:
        has_list.add(bool(handshake.features))
        on_handshake(node, peer, handshake)

    monkeypatch.setattr(Node, "on_handshake", record)
    config = replace(swarm.draw_base_config(seed), old_release_percent=50.0)
    assert Simulation(config).run().violations == []
    assert has_list == {False, True} or seed >= 2, "the quick seeds must mix both releases"
