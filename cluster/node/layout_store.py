"""The member lists that a node keeps over a restart. The shell's subclass reads and writes them."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import replace

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import FIRST_VERSION, GONE_VERSION, decode_nodes, members_of


class LayoutStore(ABC):
    def __init__(self, configured: Topology, spec: NodeSpec) -> None:
        """Prepare the store of the node `spec`. `configured` is the topology in cluster.toml."""
        self._configured = configured
        self._spec = spec
        self._wanted: Sequence[MembersRecord] = ()
        self._stored: Sequence[MembersRecord] = ()

    @abstractmethod
    def _read(self) -> Sequence[MembersRecord]:
        """Return the stored member lists, or none if they are unreadable."""

    @abstractmethod
    def _start_writing(self) -> None:
        """Start writing `_wanted`, and assign it to `_stored` when it is durable."""

    def load(self) -> list[MembersRecord]:
        """Return the member lists with which the node starts."""
        self._wanted = self._stored = tuple(self._read())
        return [self._with_configured_addresses(record) for record in self._stored]

    def _with_configured_addresses(self, record: MembersRecord) -> MembersRecord:
        """Return `record` with the addresses in cluster.toml, if the shard still has its first members. An
        operator can then edit the addresses of an added shard like those of any other."""
        shard = next((shard for shard in self._configured.shards if shard.id == record.shard), None)
        if shard is None or record.version != FIRST_VERSION:
            return record
        configured = {node.id: node for node in shard.nodes}
        nodes = [configured.get(node.id, node) for node in decode_nodes(record.data).nodes]
        return replace(record, data=members_of(nodes).encode())

    def save(self, records: Sequence[MembersRecord]) -> None:
        """Start writing `records` to the file, unless it has them already. Member changes of the node's own
        shard are left out, because its Raft log stores them."""
        self._wanted = tuple(
            record
            for record in records
            if record.shard != self._spec.shard or record.version in (FIRST_VERSION, GONE_VERSION)
        )
        if self._wanted != self._stored:
            self._start_writing()

    def report(self, records: Sequence[MembersRecord]) -> admin_pb2.LayoutReply:
        """Return the reply to the `Layout` request for a node that knows `records`. Also retries a failed
        write."""
        self.save(records)
        spec = self._spec
        return admin_pb2.LayoutReply(
            cluster_id=self._configured.cluster_id,
            records=[
                admin_pb2.IntroduceRequest(shard=it.shard, version=it.version, members=it.data)
                for it in records
            ],
            stored=self._wanted == self._stored,
            announce_host=spec.announce_host,
            announce_port=spec.announce_port,
            bind_host=spec.bind_host,
            bind_port=spec.bind_port,
            bind_peer_port=spec.bind_peer_port,
        )
