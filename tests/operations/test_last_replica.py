"""The removal of a shard's last replica, which lowers the automatic `maxmemory`."""

from dataclasses import replace

import pytest

from azimuth.cluster.az.replicas import plan_replicas
from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations import replicas
from azimuth.cluster.operations.replicas import halves_maxmemory, plan_change
from azimuth.cluster.runtime.memory.limits import MemoryPool
from azimuth.cluster.runtime.memory.node import memory_budget
from tests.support.programs import azimuth
from tests.support.running_cluster import Cluster
from tests.support.topologies import make_topology

HOST = MemoryPool("", 16 << 30, 8 << 30)


@pytest.mark.parametrize("has_own_hosts", [False, True])
@pytest.mark.parametrize("count", [1, 2, 3])
def test_prediction_of_a_halved_maxmemory_agrees_with_the_nodes_budget(count, has_own_hosts):
    topology = make_topology(shards=1, replicas=count)
    nodes = [replace(node, host=node.id) if has_own_hosts else node for node in topology.nodes]
    plan = plan_replicas(nodes, topology.azs, -1, primary=nodes[0].id)
    after = [node for node in nodes if node not in plan.goes]
    old, new = (memory_budget(nodes[0], each, [HOST], None).maxmemory for each in (nodes, after))
    assert halves_maxmemory(nodes, plan) == (new < old) == (count == 1 and has_own_hosts)
    assert new >= old // 2 - (1 << 20)
    assert not halves_maxmemory(nodes, plan_replicas(nodes, topology.azs, 1, primary=nodes[0].id))


@pytest.mark.e2e
def test_last_replica_stays_if_the_data_exceed_half_of_an_automatic_maxmemory(tmp_path, monkeypatch):
    def as_if_full(reply):
        info = parse_info(reply)
        return info | {"used_memory": info["maxmemory"]}

    monkeypatch.setattr(replicas, "is_same_host", lambda one, other: False)
    with Cluster(tmp_path / "c", replicas=1) as cluster:
        assert plan_change(cluster.launcher, "0001", -1, None).goes
        monkeypatch.setattr(replicas, "parse_info", as_if_full)
        with pytest.raises(ConfigError, match="would evict keys or refuse writes"):
            plan_change(cluster.launcher, "0001", -1, None)
        azimuth(cluster, "parameters", "set", "maxmemory", "1gb")
        assert plan_change(cluster.launcher, "0001", -1, None).goes
