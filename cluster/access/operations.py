"""Changes the users and ACLs of a running cluster through the first shard's primary, then waits for all
nodes."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from azimuth.cluster.access.access_string import parse_access
from azimuth.cluster.access.acl import Access, decode
from azimuth.cluster.access.authentication import RULES_REFUSED
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.operations.admin import Admin, Unreachable
from azimuth.cluster.operations.find_primary import find_primary
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.types import NodeId

FIND_S = 10.0  # enough for an election and a promotion
SPREAD_S = 10.0  # gossip reaches every node that answers within a second or two


@dataclass(frozen=True, slots=True)
class Changed:
    access: Access
    behind: tuple[NodeId, ...]  # nodes that lack the change so far: dead, partitioned or without a primary
    refused: tuple[str, ...] = ()  # a message for each node whose engine refuses the changed user's rules


def read_access(platform: Platform) -> Access:
    """Return the newest users and ACLs that any node has. Raises ConfigError if no node answers."""
    with platform.admin() as client:
        found = [decode(client.access(node).record) for node in client.statuses(platform.node_ids())]
    if not found:
        raise ConfigError(f"no node of the cluster in {platform.directory} answers")
    return max(found, key=lambda access: access.version)


def change_access(platform: Platform, action: str, fields: dict[str, Any]) -> Changed:
    """Commit a change of users or ACLs, and wait for it to reach the nodes and the routers.

    `action` names the change, such as "user create", and `fields` holds its arguments (see
    cluster/access/acl.py). Returns the new users and ACLs, and the nodes that do not have them yet. Raises
    ConfigError if the change fails. Passwords in the access string apply only if `fields` has none.
    """
    if platform.config.durability == "async":
        raise ConfigError("an asynchronous cluster has no users")
    if isinstance(fields.get("rules"), str):
        rules, passwords = parse_access(fields["rules"])
        fields = ({} if passwords is None else {"passwords": passwords}) | fields | {"rules": rules}
    nodes = platform.node_ids()
    with platform.admin() as client:
        access = _change(client, platform, action, fields)
        for _ in platform.clock.waiter(SPREAD_S).polls():
            statuses = client.statuses(nodes)
            late = [
                node
                for node, status in statuses.items()
                if status.access_version < access.version
                or ((status.is_primary or status.is_replica) and not status.users_in_engine)
            ]
            if not late and not _may_have_leases(statuses.values()):
                break
    silent = [node for node in nodes if node not in statuses]
    refused = tuple(
        f"node {node}: {problem}"
        for node, status in sorted(statuses.items())
        for problem in status.problems
        if problem.startswith(f"{RULES_REFUSED} {fields.get('name')} ")
    )
    return Changed(access, tuple(sorted([*silent, *late])), refused)


def _may_have_leases(statuses: Iterable[NodeStatus]) -> bool:
    """Return whether a router may still use earlier users than those of these nodes. One node of each
    shard must report that the leases have expired."""
    reports = {(status.shard, status.awaits_router_leases) for status in statuses}
    return any(is_waiting and (shard, False) not in reports for shard, is_waiting in reports)


def _change(client: Admin, platform: Platform, action: str, fields: dict[str, Any]) -> Access:
    first = platform.topology.shards[0].id
    node = find_primary(client, platform, first, timeout_s=FIND_S, confirmed=False)
    if node is None:
        raise ConfigError(f"shard {first}, which keeps the users, has no serving primary")
    try:
        reply = client.access(node, action, fields)
    except Unreachable:
        raise AzimuthError(
            f"node {node} did not answer: check whether the change was made before you repeat it"
        ) from None
    if not reply.accepted:
        raise ConfigError(reply.reason)
    return decode(reply.record)
