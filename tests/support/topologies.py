"""Cluster topologies with defaults, so that a test specifies only what matters to it."""

from collections.abc import Iterable

from azimuth.cluster.az.topology import Topology, plan_topology
from azimuth.cluster.types import Az


def make_topology(
    shards: int = 1, replicas: int = 2, azs: Iterable[str] = ("az-a", "az-b", "az-c"), **others: str | int
) -> Topology:
    """Return a topology with test defaults. `others` are passed to `plan_topology`."""
    usual = {"name": "test", "cluster_id": "test", "host": "127.0.0.1", "base_port": 7001}
    return plan_topology(shards=shards, replicas=replicas, azs=[Az(az) for az in azs], **usual | others)
