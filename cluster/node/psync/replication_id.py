"""A shard's replication id, which names the history that its offsets belong to.

The id is the same on all members and across failovers. Its first digits identify the shard, and the others
are the history id. So a node recognizes a follower that has the data of a history that the shard has lost.

Each branch of a history (shard/history.py) has an id of its own, so the id changes when all nodes restart. A
follower may continue with an earlier id, unless it is beyond the end of that branch.

A log from before history ids keeps its replication id, so that an upgrade costs its followers nothing. That
id depends on the time of the last `azimuth shard accept-loss`, which is a cluster-wide setting. A restore
needs no new id, because it makes the offset jump (shard/log_reader.py).
"""

from collections.abc import Sequence
from typing import Final

from azimuth.cluster.az.topology import redis_shard_id
from azimuth.cluster.shard.history import Branch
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
    """Return the shard's first replication id, as 40 hex digits. `origin_id` is that of its history
    record."""
    if origin_id:
        return branch_id(cluster_id, shard, origin_id)
    lost_ms = settings.get(loss_setting(shard))
    return redis_shard_id(cluster_id if lost_ms is None else f"{cluster_id}/{lost_ms}", shard)


def branch_id(cluster_id: str, shard: ShardId, number: int) -> str:
    """Return the replication id for the id `number` of a history or a branch."""
    return f"{redis_shard_id(cluster_id, shard)[:SHARD_DIGITS]}{number:016x}"


def branch_ends(
    cluster_id: str, shard: ShardId, first_id: str, branches: Sequence[Branch], end: int
) -> dict[str, int]:
    """Return the last offset of each known replication id, oldest first. The stream ends at `end`."""
    ids = [first_id, *(branch_id(cluster_id, shard, branch.id) for branch in branches)]
    ends = dict(zip(ids, [*(branch.start for branch in branches), end], strict=True))
    if branches and branches[0].number > 1:  # the end of the first id is no longer known
        del ends[first_id]
    return ends


def is_same_shard(one: str, other: str) -> bool:
    """Return whether two replication ids belong to the same shard, in any of its histories."""
    return one[:SHARD_DIGITS] == other[:SHARD_DIGITS]
