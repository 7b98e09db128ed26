"""The settings of a snapshot's source cluster, which a restore in the console gives to the new cluster.

A snapshot holds only data. So the service records a cluster's users, TLS, plain mode, parameters and network
rules when it takes a snapshot, before it stops or deletes the cluster, and before a restore. The newest
record is used, so that a revoked password stays revoked. It is kept while the cluster has a snapshot.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Final

from azimuth.cluster.access.acl import OPEN_ACCESS, Access, decode
from azimuth.cluster.access.operations import change_access, read_access
from azimuth.cluster.backups.commands.catalog import SnapshotSet, list_sets
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import change_settings, effective_config
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.node.setting_names import ALLOWED_COMMANDS
from azimuth.cluster.runtime.settings.schema import NETWORK_ALLOW, PARAMETER, values_of
from azimuth.cluster.service.access import let_tokens_in
from azimuth.cluster.service.records import now_ms
from azimuth.cluster.service.registry import Cluster, Registry

KIND: Final = "source-settings"  # of the records, whose names are cluster ids
_COPIED: Final = (PARAMETER, NETWORK_ALLOW, ALLOWED_COMMANDS)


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


def copy_to(registry: Registry, launcher: Launcher, source: SourceSettings) -> None:
    """Give a new cluster the users, ACLs and cluster-wide settings of `source`. Idempotent."""
    access = source.access
    admitted = access.admitted()
    if access.in_force == OPEN_ACCESS:
        change_access(launcher, "acl apply", {"name": OPEN_ACCESS})
    # The first user turns logins on, so it must be one who can log in.
    for user in sorted(access.users.values(), key=lambda user: user.name not in admitted):
        fields = {"name": user.name, "rules": user.access, "passwords": list(user.passwords)}
        change_access(launcher, "user create", fields)
    for name, members in sorted(access.acls.items()):
        if members:
            change_access(launcher, "acl create", {"name": name, "users": list(members)})
    if access.in_force:
        change_access(launcher, "acl apply", {"name": access.in_force})
    if any(user.by_token for user in access.users.values()):
        let_tokens_in(registry, launcher)
    if source.values:
        change_settings(launcher, lambda current: dict(source.values))
