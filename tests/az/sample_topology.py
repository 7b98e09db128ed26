"""A planned topology over three zones."""

from azimuth.cluster.az.topology import Topology, plan_topology
from azimuth.cluster.types import Az

AZS = (Az("az-a"), Az("az-b"), Az("az-c"))


def plan(shards: int = 3, replicas: int = 2, azs: tuple[Az, ...] = AZS, base_port: int = 7001) -> Topology:
    return plan_topology(
        name="t",
        cluster_id="c",
        shards=shards,
        replicas=replicas,
        azs=azs,
        host="127.0.0.1",
        base_port=base_port,
    )
