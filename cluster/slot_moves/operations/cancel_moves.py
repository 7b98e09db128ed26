"""Cancels slot moves, and the commands that would start further ones.

Every node remembers the time of the last cancellation. A command that moves slots ends when that time changes
on any node, and a primary refuses the request of a command that has not seen it. So a cancellation also ends
a command that is suspended, is between two moves, or waits for a failover.
"""

from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.settings import record_unfinished
from azimuth.cluster.operations.unfinished import REBALANCE
from azimuth.cluster.runtime.pb.admin_pb2 import CancelMovesReply
from azimuth.cluster.slot_moves.operations.slot_sizes import require_primary
from azimuth.cluster.types import NodeId, ShardId


class MoveCancelled(AzimuthError):
    """An operator has cancelled the command's moves, so it must not be retried automatically."""


def cancel_moves(platform: Platform) -> dict[ShardId, CancelMovesReply]:
    """Cancel all moves and an unfinished rebalance. Returns the reply of each shard that was giving slots
    away. Raises AzimuthError if a shard's primary does not confirm the cancellation."""
    if platform.config.durability == "async":
        raise ConfigError("slots of an asynchronous cluster cannot move")
    with platform.admin() as admin:
        replies = admin.cancel_moves(platform.node_ids())
        record_unfinished(platform, REBALANCE, None)
        for shard in platform.topology.shards:
            if any(node.id not in replies for node in shard.nodes):
                primary = require_primary(platform, admin, shard.id)
                if primary not in replies:
                    replies[primary] = cancel_at(admin, primary)
    return {platform.topology.node(node).shard: it for node, it in replies.items() if it.HasField("move")}


def cancel_at(admin: Admin, node: NodeId, number: int = 0) -> CancelMovesReply:
    """Cancel the move with `number` at `node`, or with 0, any move and command. Raises AzimuthError if the
    node does not answer."""
    if (reply := admin.cancel_moves([node], number).get(node)) is None:
        raise AzimuthError(
            f"node {node} has not confirmed the cancellation, so its move may continue: run `azimuth slots "
            "cancel`"
        )
    return reply
