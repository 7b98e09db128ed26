"""The `ClusterView` of a node of a plain cluster, whose forwarder follows the Raft leader."""

from collections.abc import Mapping

from azimuth.cluster.access.node_tokens import NodeTokens
from azimuth.cluster.access.tickets.service import Tickets
from azimuth.cluster.forwarder.resumption import Primary
from azimuth.cluster.front.forwarding.protocol import Connect
from azimuth.cluster.front.session.outage_wait import REPLY_WAIT_US
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.shard.routing.health import Health
from azimuth.cluster.types import NodeId, ShardId

HOLDS_SHARED_STATE = False


class FollowerView:
    """The node's own Raft state and gossip, as its `Forwarder` needs them."""

    def __init__(self, context: NodeContext, connect: Connect, tokens: NodeTokens, tickets: Tickets) -> None:
        self.own_node = context.node_id
        self.first_shard = context.spec.shard
        self.shards = [self.first_shard]
        self.connect = connect
        self.identity_of = context.identity_of
        self.token = tokens.own
        self.ticket_for = tickets.ticket_for
        self._context = context

    @property
    def primaries(self) -> Mapping[ShardId, Primary]:
        """The leader, unless it has no engine."""
        raft = self._context.raft
        leader = self._context.topology.find(raft.leader)
        if leader is None or leader.journal_only:
            return {}
        return {self.first_shard: Primary(leader.id, raft.term)}

    @property
    def primary_wait_us(self) -> int:
        return self._context.settings.unavailable_wait_us

    @property
    def settlement_wait_us(self) -> int:
        """The time for two elections, and for a command's usual wait for a primary."""
        return 2_000 * self._context.settings.raft.election_timeout_max_ms + self.primary_wait_us

    @property
    def reply_wait_us(self) -> int:
        return max(self.settlement_wait_us, REPLY_WAIT_US)

    def commit_index(self, shard: ShardId) -> int:
        return self._context.raft.commit_index

    def has_failed(self, node: NodeId) -> bool:
        return self._context.shard_map.health.of(node, self.first_shard) is Health.FAIL

    def is_alive(self, node: NodeId, since_us: int) -> bool:
        return self._context.gossip_received_us.get(node, 0) > since_us

    def may_have_restarted(self, node: NodeId, since_us: int) -> bool:
        return self._context.handshake_received_us.get(node, 0) > since_us

    def new_secret(self) -> bytes:
        return self.token  # a plain cluster has one shard
