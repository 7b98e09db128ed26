"""Records which members can read each format of log entries, so that a node knows that about a member that
has been down since before the node started.

Each leader keeps one cluster-wide setting for each of `LOG_FEATURES`, with the members of its shard that have
announced the feature. Settings are logged, saved and gossiped, so the record outlasts restarts and log
compaction, and reaches new members. A member's handshake with this process overrides the record.
"""

from typing import Final

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.features import Feature
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.setting_names import FEATURES_PREFIX
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.types import ShardId

LOG_FEATURES: Final = (Feature.COMPLETIONS, Feature.OPERATIONS)


class MemberFeatures(Part):
    """The writer and the reader of the settings that list the members with each of `LOG_FEATURES`."""

    def __init__(self, context: NodeContext, settings: ClusterSettings) -> None:
        self._context = context
        self._settings = settings
        self._features = [feature for feature in LOG_FEATURES if feature in context.settings.features]
        settings.observers.append(self._read_settings)
        self._read_settings()

    def _read_settings(self) -> None:
        self._context.features.recorded = frozenset(
            (node, name.rpartition(".")[2])
            for name, nodes in self._settings.values.items()
            if name.startswith(FEATURES_PREFIX)
            for node in nodes.split()
        )

    def on_tick(self, now_us: int) -> None:
        context, settings = self._context, self._settings
        if not (context.raft.is_leader and context.has_applied_entry_of_term()):
            return  # the log may hold a newer record
        members, changes = sorted(context.raft.membership.members), {}
        for feature in self._features:
            name = _setting(context.shard.id, feature)
            value = " ".join(node for node in members if context.features.all_have([node], feature))
            if settings.values.get(name) != value:
                changes[name] = value
        if changes:  # `set` would send all settings to every node of the cluster at once
            settings.merge(settings.record.successors(changes, context.wall_ms()))


def has_had_leader(shard: ShardId, values: Values) -> bool:
    """Return whether the settings `values` include one that only a leader of `shard` writes."""
    return any(_setting(shard, feature) in values for feature in LOG_FEATURES)


def _setting(shard: ShardId, feature: str) -> str:
    return f"{FEATURES_PREFIX}{shard}.{feature}"
