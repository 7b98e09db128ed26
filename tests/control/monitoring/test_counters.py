"""Counters never fall and count nothing twice, whichever nodes are down or restart."""

import random

import pytest

from azimuth.cluster.control.monitoring.cloudwatch import _dimension_sets
from azimuth.cluster.control.monitoring.counters import Counters
from azimuth.cluster.control.monitoring.memorydb_metrics import NodeSample, baselines, measure
from azimuth.cluster.control.monitoring.metrics import families
from azimuth.cluster.control.monitoring.poller import ClusterSample
from tests.az.sample_topology import plan
from tests.support.statuses import node_status

TOPOLOGY = plan(1)
NODES = [node.id for node in TOPOLOGY.nodes]


class Exporter:
    def __init__(self) -> None:
        self._counters, self._before = Counters(), {}

    def scrape(self, now: dict) -> dict[tuple[str, str], float]:
        """Return the counters by name and node. The node is "" for the cluster."""
        answers = {node: node_status(counters=sample.counters) for node, sample in now.items()}
        found = list(families(ClusterSample(TOPOLOGY, answers, {}, self._before, now), self._counters))
        self._before = baselines(self._before, now, NODES)
        samples = [sample for family in found if family.type == "counter" for sample in family.samples]
        return {(sample.name, sample.labels.get("node", "")): sample.value for sample in samples}


def sample(step: int, count: int, *, is_primary: bool, has_engine: bool = True) -> NodeSample:
    return NodeSample(
        at_s=step,
        serving="primary" if is_primary else "replica",
        committed=100 * step,
        counters={"commands": count, "sessions_opened": count},
        info={"keyspace_hits": str(count)} if has_engine else {},
        host={"network_in_bytes": 10.0 * step},
    )


@pytest.mark.parametrize("seed", range(10))
def test_no_counter_falls_or_disappears(seed: int) -> None:
    rng, exporter, counts, last = random.Random(seed), Exporter(), dict.fromkeys(NODES, 0), {}
    for step in range(1, 30):
        counts = {node: 0 if rng.random() < 0.2 else it + rng.randrange(50) for node, it in counts.items()}
        primary, answering = rng.choice(NODES), [node for node in NODES if rng.random() < 0.7]
        values = exporter.scrape(
            {
                node: sample(step, counts[node], is_primary=node == primary, has_engine=rng.random() < 0.8)
                for node in answering
            }
        )
        assert all(values[key] >= value for key, value in last.items())
        last = values
    assert last["azimuth_commands_total", NODES[0]] > 0


def test_returning_node_is_not_counted_twice_and_a_restarted_one_continues() -> None:
    exporter, (first, second, _) = Exporter(), NODES
    exporter.scrape({first: sample(1, 100, is_primary=True), second: sample(1, 10, is_primary=False)})
    exporter.scrape({second: sample(2, 10, is_primary=True)})
    exporter.scrape({second: sample(3, 10, is_primary=True, has_engine=False)})
    values = exporter.scrape(
        {first: sample(4, 105, is_primary=True), second: sample(4, 10, is_primary=False)}
    )
    assert values["memorydb_cluster_KeyspaceHits_total", ""] == 115
    assert values["memorydb_cluster_ReplicationBytes_total", ""] == 400
    assert values["memorydb_cluster_NetworkBytesIn_total", ""] == 40
    values = exporter.scrape({first: sample(5, 2, is_primary=True)})
    assert values["azimuth_commands_total", first] == 107
    assert values["memorydb_cluster_NewConnections_total", ""] == 117


def test_node_metric_has_memorydbs_node_name_and_the_node_id() -> None:
    datum = next(measure(TOPOLOGY, {}, {NODES[0]: sample(1, 1, is_primary=True)}))
    assert _dimension_sets(datum, "shop") == [
        {"ClusterName": "shop", "NodeName": "shop-0001-001"},
        {"ClusterName": "shop", "NodeId": "0001-001"},
    ]
