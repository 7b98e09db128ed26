"""The nodes between which the tests of link faults act."""

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.types import Az, NodeId
from tests.support.topologies import make_topology

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")


def a_topology(port: int = 20_000) -> Topology:
    azs = [Az("az-a"), Az("az-b"), Az("az-c")]
    return make_topology(name="links", cluster_id="links", shards=2, azs=azs, base_port=port)
