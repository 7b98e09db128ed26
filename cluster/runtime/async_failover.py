"""Failover decisions for an asynchronous cluster, in place of ElastiCache's control plane.

Valkey's primaries elect a replica to replace a failed primary, but only if a majority of primaries is alive.
There is no such majority with one or two shards, or when two of three primaries fail at once. Then the nodes'
wrapper processes decide. They query each other over the admin service (`Survey`), which is not affected when
links between engines are cut. They answer two questions:

1. `takes_over`: should this replica promote itself without a vote? Only if its primary has been suspected for
   TAKEOVER_AFTER_S (long enough for an election), most engines that may be alive suspect it too, and no other
   replica of the shard has a higher offset.
2. `may_come_up_empty`: may an engine start as a primary without data? Its replicas would discard their data
   and copy the empty data set. So the engine waits until a replica has been promoted, or none holds data.

An unreachable node counts as gone only if its port refuses connections, which proves that the process is
dead. A silent node counts as alive and as suspecting no node, so a replica that is isolated by a partition
never promotes itself. The cost: lost hosts refuse nothing, so a takeover after their loss needs a majority of
nodes to remain.

This is not consensus. Two replicas with different views may both take over. The higher configuration epoch
then wins, and writes that the other replica acknowledged are lost, as asynchronous replication allows.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import grpc

from azimuth.cluster.az.topology import NodeSpec, ShardSpec
from azimuth.cluster.runtime.pb import admin_pb2, admin_pb2_grpc
from azimuth.cluster.types import NodeId

TAKEOVER_AFTER_S: Final = 4.0  # covers detection, agreement, up to 1 s of delay and one failed election
ASK_TIMEOUT_S: Final = 0.5
FAILED: Final = "failed:"  # prefix of a Status counter; the engine suspects the node whose id follows
_CHANNEL_OPTIONS = (
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
)
_make_stub: Any = admin_pb2_grpc.AdminStub  # generated code, not annotated


@dataclass(frozen=True, slots=True)
class Survey:
    """The result of asking several nodes for their status. `answers` holds the replies, and `gone` holds the
    nodes that are certainly dead. Any other node did not answer but may be alive."""

    answers: Mapping[NodeId, admin_pb2.StatusReply]
    gone: frozenset[NodeId]


def takes_over(
    me: NodeId, primary: NodeId, shard: ShardSpec, nodes: Sequence[NodeId], survey: Survey
) -> bool:
    """Return whether replica `me` should promote itself without an election.

    Most Valkey servers must suspect that `primary` has failed, and `me` must be the most up-to-date replica.
    `nodes` are all nodes of the cluster. `survey` holds their status replies, including the reply of `me`.
    """
    engineless = {node for node, answer in survey.answers.items() if not answer.engine_pid}
    electors = [node for node in nodes if node not in survey.gone and node not in engineless]
    suspecting = [node for node, answer in survey.answers.items() if FAILED + primary in answer.counters]
    if 2 * len(suspecting) <= len(electors):
        return False
    own = {node.id: survey.answers[node.id] for node in shard.nodes if node.id in survey.answers}
    replicas = [(-own[node].applied_offset, node) for node in own if own[node].leader == primary != node]
    replicas = [(offset, node) for offset, node in replicas if node not in engineless]
    return bool(replicas) and min(replicas)[1] == me


def may_come_up_empty(me: NodeId, shard: ShardSpec, survey: Survey) -> bool:
    """Return whether node `me` can restart as an empty primary without erasing its replicas' data.

    Replicas would lose their data by resynchronizing from an empty primary. The restart is safe if a replica
    with data has already been promoted, because `me` will then replicate from it. The restart is also safe if
    every other node of the shard is dead or empty. `survey` holds those nodes' status replies.
    """
    others = [node.id for node in shard.nodes if node.id != me and node.id not in survey.gone]
    answers = [survey.answers[node] for node in others if node in survey.answers]
    holders = [answer for answer in answers if answer.applied_offset > 1]
    if any(answer.raft_role == "leader" for answer in holders):
        return True  # a replica was promoted, and this node will follow it
    return not holders and len(answers) == len(others)


class Wrappers:
    """A gRPC client for the other nodes' admin services, in a cluster with asynchronous replication."""

    def __init__(self, nodes: Sequence[NodeSpec], cluster_id: str) -> None:
        self._specs = {node.id: node for node in nodes}
        self._cluster_id = cluster_id
        self._channels: dict[NodeId, grpc.aio.Channel] = {}

    async def survey(self, nodes: Sequence[NodeId]) -> Survey:
        """Ask `nodes` for their status concurrently, and return the replies and the nodes that are certainly
        dead. Each request and each connection attempt times out after ASK_TIMEOUT_S."""
        replies = await asyncio.gather(*(self._ask(node) for node in nodes))
        asked = dict(zip(nodes, replies, strict=True))
        answers = {node: reply for node, reply in asked.items() if isinstance(reply, admin_pb2.StatusReply)}
        return Survey(answers, frozenset(node for node, reply in asked.items() if reply == "gone"))

    async def _ask(self, node: NodeId) -> object:
        try:
            reply = await self._stub(node).Status(admin_pb2.StatusRequest(), timeout=ASK_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return "gone" if await self._refuses(node) else "silent"
        # Another cluster may have taken over the ports of a dead node.
        return reply if (reply.cluster_id, reply.node) == (self._cluster_id, node) else "gone"

    async def _refuses(self, node: NodeId) -> bool:
        """Return whether the node's host is up and refuses connections to its peer port."""
        spec = self._specs[node]
        try:
            async with asyncio.timeout(ASK_TIMEOUT_S):
                _, writer = await asyncio.open_connection(spec.host, spec.peer_port)
        except ConnectionRefusedError:
            return True
        except OSError, TimeoutError:
            return False
        writer.close()
        return False

    async def ask_to_lead(self, node: NodeId) -> admin_pb2.TransferReply:
        """Ask replica `node` to take over from its primary in a planned failover. Raises
        grpc.aio.AioRpcError."""
        request = admin_pb2.TransferRequest(to_node=node)
        reply: admin_pb2.TransferReply = await self._stub(node).Transfer(request, timeout=2.0)
        return reply

    def _stub(self, node: NodeId) -> Any:
        if node not in self._channels:
            spec = self._specs[node]
            address = f"{spec.host}:{spec.peer_port}"
            self._channels[node] = grpc.aio.insecure_channel(address, options=_CHANNEL_OPTIONS)
        return _make_stub(self._channels[node])

    async def close(self) -> None:
        for channel in self._channels.values():
            await channel.close(None)
