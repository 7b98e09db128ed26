"""The nodes between which the tests of link faults act."""

from azimuth.cluster.az.topology import Topology, make_topology
from azimuth.cluster.types import Az, NodeId

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")


def a_topology(port: int = 20_000) -> Topology:
    azs = [Az("az-a"), Az("az-b"), Az("az-c")]
    return make_topology(name="links", cluster_id="links", shards=2, azs=azs, base_port=port)
