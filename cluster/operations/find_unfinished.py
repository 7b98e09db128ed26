"""Finds the running and interrupted operations in the nodes' reports and the operator's files."""

from collections.abc import Mapping

from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.shard_members import reported_members, unfinished_member_changes
from azimuth.cluster.operations.shard_steps import unfinished_shard_changes
from azimuth.cluster.operations.unfinished import (
    UPGRADE,
    Unfinished,
    unfinished_claims,
    unfinished_cluster_changes,
    unfinished_in_settings,
)
from azimuth.cluster.types import NodeId


def unfinished_operations(platform: Platform, answers: Mapping[NodeId, NodeStatus]) -> list[Unfinished]:
    """Return the operations that have begun and not ended, ordered by shard."""
    begun, versions = platform.load_notes(), {it.version for it in answers.values()}
    reported = (reported_members(platform.topology, it.id, answers) for it in platform.topology.shards)
    found = unfinished_cluster_changes(begun, versions, platform.config.encryption)
    if answer := min(answers.values(), key=lambda it: (not it.confirmed, it.node), default=None):
        found += unfinished_in_settings(answer.unfinished, [shard.id for shard in platform.topology.shards])
        found += unfinished_claims(answer.unfinished, platform.owner if UPGRADE in begun else "")
    found += unfinished_member_changes([it for it in reported if it], platform.saved_topology, begun)
    found += unfinished_shard_changes(platform.topology, answers.values())
    return sorted(found, key=lambda operation: operation.shard or "")
