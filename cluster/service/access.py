"""Copies the service's users and ACLs into its clusters.

In the service, as in MemoryDB, users and ACLs belong to no single cluster, and each cluster names one ACL.
Each cluster also stores its own users and ACLs (cluster/access/acl.py), which this module updates. Users that
were created in a cluster with `azimuth user` remain, but cannot log in because no ACL of the service lists
them.
"""

from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

from azimuth.cluster.access.access_string import parse_access
from azimuth.cluster.access.acl import OPEN_ACCESS, Access, User
from azimuth.cluster.access.operations import change_access, read_access
from azimuth.cluster.access.process import iam_keys
from azimuth.cluster.access.process.iam import IamKey
from azimuth.cluster.control.audit import RECORDS_NAME
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import change_settings
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.operations.settings import Settings
from azimuth.cluster.runtime.settings.schema import IAM_KEY, values_of_keys
from azimuth.cluster.service.records import Records
from azimuth.cluster.service.registry import Registry
from azimuth.cluster.shard.settings import Changes, Values
from azimuth.cluster.types import NodeId


def apply_acl(registry: Registry, launcher: Launcher, acl: str, gone: Iterable[str]) -> None:
    """Activate the ACL named `acl` in a cluster.

    The ACL and its users are first copied from the service's database. Also deletes the users in `gone` from
    the cluster. Only the last change waits until unreachable nodes are stale, so that a failed zone does not
    delay the others. Idempotent.
    """
    known = read_access(launcher)
    changes: list[tuple[str, dict[str, Any]]] = []
    if acl == OPEN_ACCESS:
        if not known.is_open:
            changes.append(("acl apply", {"name": acl}))
    else:
        listed = registry.records.resource("acl", acl)
        if listed is None:
            raise ConfigError(f"there is no ACL {acl}")
        let_tokens_in(registry, launcher)
        for name in sorted(listed["users"]):
            user = registry.records.resource("user", name)
            if user is not None:
                action = "user update" if name in known.users else "user create"
                fields = {"name": name, "rules": user["access"], "passwords": user["passwords"]}
                changes.append((action, fields))
        action = "acl update" if acl in known.acls else "acl create"
        changes += [(action, {"name": acl, "users": listed["users"]}), ("acl apply", {"name": acl})]
    changes += [("user delete", {"name": name}) for name in sorted(set(gone) & known.users.keys())]
    for number, (action, fields) in enumerate(changes, 1):
        change_access(launcher, action, fields, awaits_staleness=number == len(changes))


def with_acl(registry: Registry, access: Access, acl: str) -> Access:
    """Return `access` with the service's ACL named `acl` and its users, and with that ACL in force."""
    listed = registry.records.resource("acl", acl)
    if listed is None:
        raise ConfigError(f"there is no ACL {acl}")
    records = {name: registry.records.resource("user", name) for name in sorted(listed["users"])}
    users = {
        name: User(name, parse_access(it["access"])[0], tuple(it["passwords"]))
        for name, it in records.items()
        if it is not None
    }
    return Access(access.version, {**access.users, **users}, {**access.acls, acl: tuple(users)}, acl)


def let_tokens_in(registry: Registry, launcher: Launcher) -> None:
    """Copy the service's IAM access keys to a cluster, so that clients can log in to the cluster with tokens
    signed by those keys."""
    with iam_keys.changing(registry.root) as ours:  # the lock keeps a deleted key from being copied
        keys = values_of_keys(ours)
        if keys:
            change_settings(
                launcher, lambda values: {name: keys[name] for name in keys.keys() - values.keys()}
            )


def pass_key_on(root: Path, name: str, key: IamKey | None) -> Settings:
    """Copy the IAM access key `name` to every cluster of the service that uses an ACL. If `key` is None,
    remove the key from all its clusters instead. `root` is the service's root directory.

    Returns which nodes of the running clusters have applied the change, each named CLUSTER/NODE. Raises
    ConfigError if a cluster cannot commit the change.
    """

    def edit(values: Values) -> Changes:
        if key is not None:
            return values_of_keys({name: key})
        return {IAM_KEY + name: None} if IAM_KEY + name in values else {}

    with closing(Records(root / RECORDS_NAME)) as records:
        clusters = [each for each in records.clusters() if Launcher(each.directory).exists()]
    applied: list[NodeId] = []
    pending: dict[NodeId, str] = {}
    for cluster in clusters:
        launcher = Launcher(cluster.directory)
        needs_change = key is None or cluster.details.get("ACLName", OPEN_ACCESS) != OPEN_ACCESS
        if not needs_change or launcher.config.durability == "async":
            continue
        try:
            changed = change_settings(launcher, edit)
        except AzimuthError as error:
            raise ConfigError(f"cluster {cluster.name}: {error}") from None
        if not changed.is_stopped:
            applied += [NodeId(f"{cluster.name}/{node}") for node in changed.applied]
            pending |= {NodeId(f"{cluster.name}/{node}"): why for node, why in changed.pending.items()}
    return Settings({}, tuple(applied), pending)
