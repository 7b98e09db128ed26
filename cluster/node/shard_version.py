"""Records the lowest version of a shard's members (cluster/version.py) in a cluster-wide setting.

The shard's leader writes the setting. Settings are logged, saved and gossiped, so the record outlasts
restarts and log compaction, and reaches the other shards. A new storage format is written only once
`ShardVersion.committed` has reached the version of that format.

A member counts with the version in its last handshake, so the record falls if a node is downgraded. A member
without a handshake counts with the recorded version, so that a restart of the leader changes nothing.
"""

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.setting_names import SHARD_VERSION_PREFIX
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.version import OLDEST_VERSION, VERSION


class ShardVersion(Part):
    """The writer and the reader of the setting with the version of this node's shard."""

    def __init__(self, context: NodeContext, settings: ClusterSettings) -> None:
        self._context = context
        self._settings = settings
        self._name = f"{SHARD_VERSION_PREFIX}{context.shard.id}.version"

    @property
    def committed(self) -> int:
        """The version that all members have, according to the entries that this node has applied."""
        return self._version_in(self._settings.committed.values)

    @property
    def lowest(self) -> int:
        """The lowest version of the members, which may not be recorded yet."""
        context, recorded = self._context, self._version_in(self._settings.values)
        peers = context.raft.membership.members - {context.node_id}
        return min([VERSION, *(context.peer_versions.get(peer, recorded) for peer in peers)])

    def on_tick(self, now_us: int) -> None:
        context, settings = self._context, self._settings
        if not (context.raft.is_leader and context.has_applied_entry_of_term()):
            return  # the log may hold a newer record
        value = str(self.lowest)
        if settings.values.get(self._name) != value:  # `set` would send a message to every node
            settings.merge(settings.record.successors({self._name: value}, context.wall_ms()))

    def _version_in(self, values: Values) -> int:
        value = values.get(self._name, "")
        return int(value) if value.isdecimal() else OLDEST_VERSION
