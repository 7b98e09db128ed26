"""Layouts of clusters for tests, which name only what matters to them."""

from collections.abc import Iterable

from azimuth.cluster.az.topology import Topology, plan_topology
from azimuth.cluster.types import Az


def make_topology(
    shards: int = 1, replicas: int = 2, azs: Iterable[str] = ("az-a", "az-b", "az-c"), **others: str | int
) -> Topology:
    """`others`: as for `plan_topology`."""
    usual = {"name": "test", "cluster_id": "test", "host": "127.0.0.1", "base_port": 7001}
    return plan_topology(shards=shards, replicas=replicas, azs=[Az(az) for az in azs], **usual | others)
