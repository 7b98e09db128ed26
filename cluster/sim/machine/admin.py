"""The Admin service of a simulated process: the real `NodeAdmin`, and what the runtime adds to it."""

import json

from azimuth import __version__
from azimuth.cluster.node import Node
from azimuth.cluster.node.admin import NodeAdmin, settings_reply
from azimuth.cluster.node.layout_store import LayoutStore
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.settings import SettingsRecord
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.subjects import SubjectNode
from azimuth.cluster.types import NodeId


class SimAdmin(NodeAdmin):
    def __init__(self, process: SimProcess, node: Node, layout: LayoutStore) -> None:
        super().__init__(node, layout, process.sleep)
        self._process = process

    async def Status(self, request: admin_pb2.StatusRequest) -> admin_pb2.StatusReply:
        reply, process = await super().Status(request), self._process
        reply.uptime_ms = process.uptime_ms
        reply.engine_trouble = "" if process.spec.journal_only else self._node.replica.outdated
        reply.counters.update(recovering=int(self._node.raft.recovering), has_set_aside_log=0)
        return reply

    async def Settings(self, request: admin_pb2.SettingsRequest) -> admin_pb2.SettingsReply:
        if request.changes:
            rows = json.loads(request.changes).items()
            changes, expected = {name: it[1] for name, it in rows}, {name: it[0] for name, it in rows}
            if (refusal := await self.change_settings(changes, expected)) is not None:
                return refusal
        return settings_reply(self._node, lambda name, value: value)


class SubjectAdmin:
    """The requests with which a drain or a rolling restart can act on another system than Azimuth."""

    def __init__(self, process: SimProcess, node: SubjectNode) -> None:
        self._process, self._node = process, node

    async def Status(self, request: admin_pb2.StatusRequest) -> admin_pb2.StatusReply:
        process, node = self._process, self._node
        return admin_pb2.StatusReply(
            cluster_id=process.sim.topology.cluster_id,
            node=process.id,
            shard=process.spec.shard,
            az=process.spec.az,
            version=__version__,
            engine_version=process.machine.engine_version,
            uptime_ms=process.uptime_ms,
            serving="primary" if node.serves else "replica" if node.settled else "rebuilding",
            confirmed=node.serves,
        )

    async def Settings(self, request: admin_pb2.SettingsRequest) -> admin_pb2.SettingsReply:
        """Accept every change and forget it, because such a system has no settings that could hold claims."""
        changes = {name: value for name, (_, value) in json.loads(request.changes or "{}").items()}
        return admin_pb2.SettingsReply(
            cluster_id=self._process.sim.topology.cluster_id,
            record=SettingsRecord().successors(changes, 0).encode(),
            accepts_changes=True,
            accepted=True,
        )

    async def Transfer(self, request: admin_pb2.TransferRequest) -> admin_pb2.TransferReply:
        return admin_pb2.TransferReply(accepted=self._node.transfer(NodeId(request.to_node) or None))
