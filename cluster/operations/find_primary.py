"""Finds the node to which a command sends a shard's request, waiting for an election if necessary."""

from typing import Final

from azimuth.cluster.operations.admin import Admin, ask
from azimuth.cluster.operations.cluster_status import primary_of
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.types import NodeId, ShardId

FIND_S: Final = 15.0  # enough for an election and a promotion
POLL_S: Final = 0.02


def find_primary(
    client: Admin,
    platform: Platform,
    shard: ShardId,
    *,
    timeout_s: float | None = None,
    confirmed: bool = True,
) -> NodeId | None:
    """Wait for the shard to have a primary, by default a confirmed one and for FIND_S, and return that node.
    Returns None at the timeout, or at once if too few nodes run to elect a primary."""
    members = [node.id for node in platform.topology.shard(shard).nodes]
    for _ in platform.clock.waiter(timeout_s or FIND_S, poll_s=POLL_S).polls():
        answers = ask(platform.topology, client, members)
        if (primary := primary_of(answers.values(), confirmed=confirmed)) is not None:
            return primary.node
        if shard not in platform.electable_shards(answers):
            break
    return None
