"""A shard's replication id, which names the history that its offsets belong to.

The id is the same on all members and across failovers. It changes if the shard starts again from offset 0
after `azimuth shard accept-loss`, which records the time as a cluster-wide setting. A restore needs no new
id, because it makes the offset jump (shard/log_reader.py).
"""

from azimuth.cluster.az.topology import redis_shard_id
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.types import ShardId


def loss_setting(shard: ShardId) -> str:
    """Return the name of the setting that holds the time at which the shard's data were last given up."""
    return f"loss_accepted.{shard}"


def replication_id(cluster_id: str, shard: ShardId, settings: Values) -> str:
    """Return the shard's replication id, as 40 hex digits."""
    lost_ms = settings.get(loss_setting(shard))
    return redis_shard_id(cluster_id if lost_ms is None else f"{cluster_id}/{lost_ms}", shard)
