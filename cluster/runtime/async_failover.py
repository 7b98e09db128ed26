"""What ElastiCache's control plane does for its nodes, as far as it is needed here: the part that decides.

Valkey's primaries elect a replica in place of one of theirs, if a majority of them lives. That is missing
with one shard or two, and when two primaries of three are lost at once. Something outside the engines must
then decide. Here the nodes' wrappers do, by asking each other over the admin service (`Survey`), which no cut
link of the engines touches. Two questions are answered:

1. `takes_over`: shall this replica make itself primary, without a vote? Only if its primary has been
   suspected for TAKEOVER_AFTER_S, which is enough for an election to have succeeded, if most engines that may
   live suspect it too, and if no other replica of the shard is further.
2. `may_come_up_empty`: may an engine start that will be a primary without data? Its replicas would throw
   theirs away and copy the nothing. So it waits until one of them has been promoted, or none holds anything.

A node that cannot be asked counts as gone only if its port refuses connections, which proves that the
process is dead. The state of a silent one is unknown, so it counts as alive, and as one that suspects no
node: a replica that a cut has left alone never promotes itself. The price is that a takeover after the loss
of whole hosts, which refuse nothing, needs most nodes to be left.

This is no consensus. Two replicas may both take over when they see different things at the same moment; the
higher configuration epoch wins then, and what the other had acknowledged is lost. Asynchronous replication
promises no more.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import grpc

from azimuth.cluster.az.topology import NodeSpec, ShardSpec
from azimuth.cluster.runtime.pb import admin_pb2, admin_pb2_grpc
from azimuth.cluster.types import NodeId

TAKEOVER_AFTER_S: Final = 4.0  # to suspect, to agree, up to 1 s of delay, and an election that failed once
ASK_TIMEOUT_S: Final = 0.5
FAILED: Final = "failed:"  # a counter of a Status reply: that engine suspects the node whose id follows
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
    """The answers of all nodes. A node that is in neither field is silent."""

    answers: Mapping[NodeId, admin_pb2.StatusReply]
    gone: frozenset[NodeId]


def takes_over(
    me: NodeId, primary: NodeId, shard: ShardSpec, nodes: Sequence[NodeId], survey: Survey
) -> bool:
    """Question 1; `nodes` are all of the cluster, `survey` includes ourselves."""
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
    """Question 2. An offset of 0 or 1 is that of an engine that has received nothing."""
    others = [node.id for node in shard.nodes if node.id != me and node.id not in survey.gone]
    answers = [survey.answers[node] for node in others if node in survey.answers]
    holders = [answer for answer in answers if answer.applied_offset > 1]
    if any(answer.raft_role == "leader" for answer in holders):
        return True  # promoted: we shall come up and follow it
    return not holders and len(answers) == len(others)


class Wrappers:
    """The other nodes' admin services."""

    def __init__(self, nodes: Sequence[NodeSpec], cluster_id: str) -> None:
        self._specs = {node.id: node for node in nodes}
        self._cluster_id = cluster_id
        self._channels: dict[NodeId, grpc.aio.Channel] = {}

    async def survey(self, nodes: Sequence[NodeId]) -> Survey:
        """Ask all of these at once. Takes ASK_TIMEOUT_S and a little at most."""
        replies = await asyncio.gather(*(self._ask(node) for node in nodes))
        asked = dict(zip(nodes, replies, strict=True))
        answers = {node: reply for node, reply in asked.items() if isinstance(reply, admin_pb2.StatusReply)}
        return Survey(answers, frozenset(node for node, reply in asked.items() if reply == "gone"))

    async def _ask(self, node: NodeId) -> object:
        try:
            reply = await self._stub(node).Status(admin_pb2.StatusRequest(), timeout=ASK_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return "gone" if await self._refuses(node) else "silent"
        # The ports of a dead node may have become those of another cluster.
        return reply if (reply.cluster_id, reply.node) == (self._cluster_id, node) else "gone"

    async def _refuses(self, node: NodeId) -> bool:
        """Whether nothing listens there, on a host that lives."""
        spec = self._specs[node]
        try:
            async with asyncio.timeout(ASK_TIMEOUT_S):
                _, writer = await asyncio.open_connection(spec.host, spec.peer_port)
        except ConnectionRefusedError:
            return True
        except (OSError, TimeoutError):
            return False
        writer.close()
        return False

    async def ask_to_lead(self, node: NodeId) -> admin_pb2.TransferReply:
        """Tell the wrapper of a replica to do a planned failover. Raises grpc.aio.AioRpcError."""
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
