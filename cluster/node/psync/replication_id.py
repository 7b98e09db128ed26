"""A shard's replication id, which names the history that its offsets belong to.

The id is the same on all members and across failovers. Its first digits identify the shard, and the others
are the history id. So a node recognizes a follower that has the data of a history that the shard has lost.

A log from before history ids keeps its replication id, so that an upgrade costs its followers nothing. That
id depends on the time of the last `azimuth shard accept-loss`, which is a cluster-wide setting. A restore
needs no new id, because it makes the offset jump (shard/log_reader.py).
"""

from typing import Final

from azimuth.cluster.az.topology import redis_shard_id
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.types import ShardId

SHARD_DIGITS: Final = 24
OTHER_HISTORY: Final = (
    "the shard has lost its data and started again"  # begins the refusal of such a follower
)


def loss_setting(shard: ShardId) -> str:
    """Return the name of the setting that holds the time at which the shard's data were last given up."""
    return f"loss_accepted.{shard}"


def replication_id(cluster_id: str, shard: ShardId, settings: Values, origin_id: int) -> str:
    """Return the shard's replication id, as 40 hex digits. `origin_id` is that of its history record."""
    if origin_id:
        return f"{redis_shard_id(cluster_id, shard)[:SHARD_DIGITS]}{origin_id:016x}"
    lost_ms = settings.get(loss_setting(shard))
    return redis_shard_id(cluster_id if lost_ms is None else f"{cluster_id}/{lost_ms}", shard)


def is_same_shard(one: str, other: str) -> bool:
    """Return whether two replication ids belong to the same shard, in any of its histories."""
    return one[:SHARD_DIGITS] == other[:SHARD_DIGITS]
