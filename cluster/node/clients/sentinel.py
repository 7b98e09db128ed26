"""A node's role as a Sentinel of its plain cluster: the state behind the SENTINEL command
(front/commands/sentinel.py), and its events, such as `+switch-master`.

Each node sends the events to its own subscribers. A PUBLISH through the engine would be lost, because
subscriptions are being moved when the leader changes.

During an election the node keeps reporting the previous leader, as a real Sentinel does. It must not delay
the reply: ioredis stops reconnecting for good if `+switch-master` arrives while it waits for one. A node that
has lost the leadership itself may be cut off, so it reports no leader, and clients ask their next Sentinel.

A replaced leader is not offered as a replica until it has sent gossip. It may hang, and a client that
connects to a hung process can wait forever.
"""

from collections.abc import Callable, Mapping

from azimuth.cluster.az.topology import NodeSpec, redis_node_id
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.commands.sentinel import Instance, Liveness, SentinelView, events
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.shard.routing.health import Health
from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = False


class Sentinel:
    """The source of a node's Sentinel replies and messages."""

    def __init__(
        self,
        context: NodeContext,
        sessions: Mapping[int, Session],
        serving_leader: Callable[[], NodeSpec | None],
    ) -> None:
        self._context = context
        self._sessions = sessions
        self._serving_leader = serving_leader
        self._last_leader: NodeSpec | None = None
        self._replaced_us: dict[NodeId, int] = {}  # when this node saw each former leader replaced
        self._published: SentinelView | None = None

    def view(self) -> SentinelView:
        """Return the cluster as this node knows it now."""
        context, serving = self._context, self._serving_leader()
        previous = self._last_leader
        leader = serving or (None if previous is None or previous.id == context.node_id else previous)
        nodes, own = context.shard.nodes, context.topology.find(context.node_id) or context.spec
        return SentinelView(
            master_name=context.settings.sentinel_master_name,
            own=self._instance(own),
            instances=[self._instance(node) for node in nodes if not node.journal_only],
            leader=None if leader is None else self._instance(leader),
            is_leaderless=serving is None,
            term=context.raft.term,
            voters_up=sum(self._liveness(node) is not Liveness.DOWN for node in nodes),
            quorum=len(nodes) // 2 + 1,
            election_timeout_ms=context.settings.raft.election_timeout_min_ms,
        )

    def on_tick(self) -> None:
        """Publish the events about what has changed, unless there is no leader."""
        leader = self._serving_leader()
        if leader is None:
            return
        if self._last_leader is not None and self._last_leader.id != leader.id:
            self._replaced_us[self._last_leader.id] = self._context.host.now_us()
        self._last_leader = leader
        old, self._published = self._published, self.view()
        if old is not None and old != self._published:
            for channel, text in events(old, self._published):
                self._publish(channel.encode(), text.encode())

    def _publish(self, channel: bytes, message: bytes) -> None:
        for _, session in sorted(self._sessions.items()):
            # A forwarded client gets the message from its own node.
            if session.subscriber.is_subscribed and not session.farewell:
                call_for(session, session.subscriber.publish_from_node, channel, message)

    def _instance(self, node: NodeSpec) -> Instance:
        run_id = redis_node_id(self._context.topology.cluster_id, node.id)
        return Instance(run_id, *node.client_address, self._liveness(node))

    def _liveness(self, node: NodeSpec) -> Liveness:
        """Return DOWN if the leader has reported `node` as unresponsive. Such a report may be outdated, so it
        is ignored for this node and for the current leader."""
        context = self._context
        if node.id in (context.node_id, context.raft.leader):
            return Liveness.UP
        if context.shard_map.health.of(node.id, context.shard.id) is Health.FAIL:
            return Liveness.DOWN
        has_led_last = (
            self._last_leader is not None and node.id == self._last_leader.id
        )  # until the next tick
        is_silent = context.gossip_received_us.get(node.id, 0) <= self._replaced_us.get(node.id, -1)
        return Liveness.UNCONFIRMED if has_led_last or is_silent else Liveness.UP
