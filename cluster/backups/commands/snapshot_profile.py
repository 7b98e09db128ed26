"""Reads the profile (backups/profile.py) of a running cluster for a snapshot, and that of a stored one."""

import time
from collections.abc import Sequence
from typing import Final, Protocol

from azimuth import __version__
from azimuth.cluster.access import acl
from azimuth.cluster.backups.commands.catalog import SnapshotSet, StoredProfile
from azimuth.cluster.backups.commands.data_files import open_key, seal, unseal, working_provider
from azimuth.cluster.backups.profile import ClusterProfile, decode_profile
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.node_status import NodeStatus, parse_release
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.settings import Values, decode_record
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.types import NodeId
from azimuth.cluster.wal.encryption import FileKeys

ANSWER_S: Final = 3.0
ELECTED_S: Final = 15.0


class AsksProfile(Protocol):
    """The methods of `AdminClient` that reading a profile needs."""

    def statuses(self, nodes: Sequence[NodeId], timeout_s: float = 1.0) -> dict[NodeId, NodeStatus]: ...

    def access(self, node: NodeId) -> admin_pb2.AccessReply: ...

    def settings(
        self, nodes: Sequence[NodeId], timeout_s: float = 1.0
    ) -> dict[NodeId, admin_pb2.SettingsReply]: ...


def profile_from(config: ClusterConfig, access: acl.Access, settings: Values) -> ClusterProfile:
    return ClusterProfile(access, settings, bool(config.tls), config.plain, config.sentinel_master_name)


def capture_profile(config: ClusterConfig, admin: AsksProfile, keys: FileKeys | None) -> StoredProfile:
    """Return the cluster's profile, encrypted with `keys` if they are given. Raises Unreachable.

    Call this after the data are captured, so that the users are at least as new as the data. The primary of
    the first shard is asked, because it commits all changes of users and settings.
    """
    first = config.topology.shards[0]
    waiter = Waiter(ELECTED_S * slowness(), poll_s=0.2, error=Unreachable, clock=time)
    while True:
        statuses = admin.statuses([node.id for node in config.topology.nodes], ANSWER_S)
        primaries = [it.id for it in first.nodes if it.id in statuses and statuses[it.id].confirmed]
        for node, reply in admin.settings(primaries, ANSWER_S).items():
            try:
                access = acl.decode(admin.access(node).record)
            except Unreachable:  # the next primary is asked
                continue
            profile = profile_from(config, access, decode_record(reply.record).values)
            is_upgraded = all(
                parse_release(it.version) >= parse_release(__version__) for it in statuses.values()
            )
            return StoredProfile(seal(profile.encode(), keys), is_required=is_upgraded)
        waiter.sleep_or_raise(f"a primary of shard {first.id}, which has the users and settings")


def open_profile(found: SnapshotSet, *trusted: str) -> ClusterProfile:
    """Return the profile of a snapshot. `trusted` are the key providers to try. Raises SnapshotInvalid."""
    provider = working_provider(f"snapshot {found.name}", found.key, trusted)
    if found.profile is None:
        return ClusterProfile(key_provider=provider)
    return decode_profile(unseal(found.profile.text, open_key(found.name, found.key, provider)), provider)
