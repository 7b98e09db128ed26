"""The service's users and ACLs in a cluster's own record of them.

Here they belong to no single cluster, as at MemoryDB, and a cluster names one ACL. There each cluster has
a record of its own (cluster/shard/acl.py), which this brings in line. Users that were made there with
`azimuth user` stay; they are on no list of ours, so they cannot log in.
"""

from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from azimuth.cluster.control.audit import RECORDS_NAME
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.operations.users import change_access, read_access
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.security import iam_keys
from azimuth.cluster.runtime.security.iam import IamKey
from azimuth.cluster.service.records import Records
from azimuth.cluster.service.registry import Registry
from azimuth.cluster.shard.acl import OPEN_ACCESS


def apply_acl(registry: Registry, launcher: Launcher, acl: str, gone: Iterable[str]) -> None:
    """From now on only the users on the list may log in. Can be repeated."""
    known = read_access(launcher)
    if acl == OPEN_ACCESS:
        if not known.is_open:
            change_access(launcher, "acl apply", {"name": acl})
    else:
        listed = registry.records.resource("acl", acl)
        if listed is None:
            raise ConfigError(f"there is no ACL {acl}")
        _let_tokens_in(registry, launcher)
        for name in sorted(listed["users"]):
            user = registry.records.resource("user", name)
            if user is not None:
                action = "user update" if name in known.users else "user create"
                fields = {"name": name, "rules": user["access"], "passwords": user["passwords"]}
                change_access(launcher, action, fields)
        action = "acl update" if acl in known.acls else "acl create"
        change_access(launcher, action, {"name": acl, "users": listed["users"]})
        change_access(launcher, "acl apply", {"name": acl})
    for name in sorted(set(gone) & known.users.keys()):
        change_access(launcher, "user delete", {"name": name})


def _let_tokens_in(registry: Registry, launcher: Launcher) -> None:
    """Keys that may sign requests to us may sign tokens for our clusters."""
    with iam_keys.changing(registry.root) as ours, iam_keys.changing(launcher.directory) as theirs:
        theirs.update(ours)


def pass_key_on(root: Path, name: str, key: IamKey | None) -> None:
    """The service in `root` has a new access key, or with None has it no more: so have its clusters."""
    with closing(Records(root / RECORDS_NAME)) as records:
        clusters = [each for each in records.clusters() if Launcher(each.directory).exists()]
    for cluster in clusters:
        with iam_keys.changing(cluster.directory) as keys:
            if key is None:
                keys.pop(name, None)
            elif cluster.details.get("ACLName", OPEN_ACCESS) != OPEN_ACCESS:
                keys[name] = key
