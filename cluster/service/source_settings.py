"""The newest known settings of a snapshot's source cluster, which the service gives to a restored cluster.

The service records a cluster's users, TLS, plain mode, parameters and network rules when it takes a snapshot,
before it stops or deletes the cluster, and before a restore. That record replaces the snapshot's own profile
if it is newer, so that a revoked password stays revoked. It is kept while the cluster has a snapshot.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Final

from azimuth.cluster.access.acl import OPEN_ACCESS, Access, decode
from azimuth.cluster.access.operations import read_access
from azimuth.cluster.backups.commands.catalog import SnapshotSet, list_sets
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.snapshot_profile import open_profile
from azimuth.cluster.backups.profile import PARAMETERS, ClusterProfile
from azimuth.cluster.control.settings import effective_config
from azimuth.cluster.control.slowness import now_ms
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.node.setting_names import STORE_PREFIX
from azimuth.cluster.runtime.settings.schema import NETWORK_ALLOW, values_of
from azimuth.cluster.service.registry import Cluster, Registry

KIND: Final = "source-settings"  # of the records, whose names are cluster ids
_COPIED: Final = (*PARAMETERS, NETWORK_ALLOW)


@dataclass(slots=True)
class SourceSettings:
    """What the service last knew about a cluster."""

    tls: bool = False
    plain: bool = False
    values: Mapping[str, str] = field(default_factory=dict)  # cluster-wide settings
    service_acl: str = OPEN_ACCESS  # the ACL of the API that the cluster uses
    access_hex: str = ""  # the encoded users and ACLs, with hashes of the passwords
    access_read_ms: int = 0  # 0 if no node has ever answered
    has_required_login: bool = False  # at any time

    @property
    def access(self) -> Access:
        return decode(bytes.fromhex(self.access_hex)) if self.access_hex else Access()

    def may_lose_login(self, snapshot: SnapshotSet) -> bool:
        """Return whether a restore would admit every client, although the source may not have."""
        if snapshot.profile is not None:
            return False
        return self.access.is_open and (self.has_required_login or self.access_read_ms < snapshot.created_ms)


def recorded(registry: Registry, cluster_id: str) -> SourceSettings:
    """Return the recorded settings of a cluster, or the defaults if there are none."""
    return SourceSettings(**registry.records.resource(KIND, cluster_id) or {})


def record(registry: Registry, cluster: Cluster) -> None:
    """Record the settings of `cluster`. Those that cannot be read now keep their recorded values."""
    with suppress(AzimuthError):
        launcher = cluster.launcher()
        config, known = effective_config(launcher), recorded(registry, launcher.topology.cluster_id)
        known.tls, known.plain = bool(config.tls), config.plain
        known.values = {name: it for name, it in values_of(config).items() if name.startswith(_COPIED)}
        known.service_acl = cluster.record.details.get("ACLName", OPEN_ACCESS)
        with suppress(AzimuthError):  # the cluster is stopped
            if (access := read_access(launcher)).version >= known.access.version:
                known.access_hex, known.access_read_ms = access.encode().hex(), now_ms()
                known.has_required_login |= not access.is_open
        registry.records.put_resource(KIND, launcher.topology.cluster_id, asdict(known))


def settings_of_source(registry: Registry, snapshot: SnapshotSet) -> SourceSettings:
    """Return the newest settings of the cluster that `snapshot` was taken from."""
    for cluster in registry.clusters():
        with suppress(AzimuthError):  # the cluster is being created
            if cluster.cache.launcher().topology.cluster_id == snapshot.cluster_id:
                record(registry, cluster)
    return recorded(registry, snapshot.cluster_id)


def forget_unused(registry: Registry) -> None:
    """Remove the records of the clusters that no longer have a snapshot."""
    with suppress(AzimuthError):
        found = list_sets(open_repository(str(registry.snapshots)))
        used = {each.cluster_id for each in found.sets}
        if used and not found.damaged:  # an empty store may only be unmounted
            for cluster_id in registry.records.resources(KIND).keys() - used:
                registry.records.remove_resource(KIND, cluster_id)


def profile_to_restore(registry: Registry, snapshot: SnapshotSet) -> ClusterProfile:
    """Return the profile for a cluster that is restored from `snapshot`. A login that the snapshot requires
    is never dropped. Raises SnapshotInvalid."""
    own, known = open_profile(snapshot), settings_of_source(registry, snapshot)
    if own.is_stored and known.access_read_ms <= snapshot.created_ms:
        return own
    is_newer = known.access.version > own.access.version and (own.access.is_open or not known.access.is_open)
    return replace(
        own,
        access=known.access if is_newer else own.access,
        settings={**own.settings_with(STORE_PREFIX), **known.values},
        tls=own.tls or known.tls,
        plain=own.plain or known.plain,
    )
