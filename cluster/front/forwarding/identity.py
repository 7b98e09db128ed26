"""The check that a forwarder's connection has reached the node that it is meant for.

An address can lead to any node: it may be a load balancer's, or another cluster may have taken it over. The
primary of another shard would report that a write had no effect, and the write would be sent twice. So each
connection begins with AZIMUTH.EXPECT, and any other node closes it without reading a further command.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.commands.routes import NodeReport
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.types import NodeId, ShardId

HOLDS_SHARED_STATE = True

EXPECT: Final = b"AZIMUTH.EXPECT"  # arguments: cluster id, shard, node. An empty one matches any.
CONFIRMED: Final = b"+CONFIRMED\r\n"  # not OK, which accepts a multiplexed connection
# These do not name this node's cluster, because the connection has not logged in.
OTHER_CLUSTER: Final = "this node belongs to another cluster"
OTHER_NODE: Final = "this is another node of the cluster"


class WrongNode(ReplyError):
    """The connection is meant for another node (-WRONGNODE …)."""

    code = "WRONGNODE"


def is_wrong_node(reply: bytes) -> bool:
    return reply.startswith(b"-WRONGNODE ")


class NodeIdentity(NamedTuple):
    """A node's own identity, or the one that a forwarder expects. Only the latter may have empty fields."""

    cluster_id: str
    shard: ShardId = ShardId("")
    node: NodeId = NodeId("")

    @classmethod
    def of(cls, report: NodeReport) -> NodeIdentity:
        """Return the identity of the node that has sent `report`."""
        return cls(report.cluster_id, report.shard, report.node)

    @property
    def words(self) -> list[bytes]:
        return [self.cluster_id.encode(), self.shard.encode(), self.node.encode()]

    @property
    def command(self) -> bytes:
        """The encoded AZIMUTH.EXPECT that only this node accepts."""
        return encode_command([EXPECT, *self.words])

    def mismatch(self, expected: Sequence[bytes]) -> str:
        """Return why this is not the node that the three words `expected` name, or "" if it is."""
        differs = [word not in (b"", own) for word, own in zip(expected, self.words, strict=True)]
        return OTHER_CLUSTER if differs[0] else OTHER_NODE if any(differs) else ""


Identify = Callable[[NodeId], NodeIdentity]
