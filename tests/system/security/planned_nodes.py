"""The planned nodes for which tests issue certificates."""

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.types import Az
from tests.support.topologies import make_topology


def planned(host: str = "127.0.0.1") -> Topology:
    azs = [Az("az-a"), Az("az-b"), Az("az-c")]
    return make_topology(cluster_id="0123abcd", azs=azs, host=host, base_port=21000)
