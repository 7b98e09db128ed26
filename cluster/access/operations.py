"""Changes the users and ACLs of a running cluster through the first shard's primary, then waits for all
nodes."""

from collections.abc import Callable, Iterable, Mapping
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
from azimuth.cluster.raft.config import DRIFT_PERCENT_MAX
from azimuth.cluster.types import NodeId

FIND_S = 10.0  # enough for an election and a promotion
SPREAD_S = 10.0  # gossip reaches every node that answers within a second or two
DISCONNECT_S = 1.0  # a stale node needs this long to disconnect its subscribers
STALE_POLL_S = 0.5
_REVOKING = ("user update", "user delete", "acl update", "acl apply", "access replace")


@dataclass(frozen=True, slots=True)
class Changed:
    access: Access
    behind: tuple[NodeId, ...]  # nodes that lack the change so far: dead, partitioned or without a primary
    refused: tuple[str, ...] = ()  # a message for each node whose engine refuses the changed user's rules
    are_behind_stale: bool = False  # the nodes that are behind now refuse their clients (staleness.py)


def read_access(platform: Platform) -> Access:
    """Return the newest users and ACLs that any node has. Raises ConfigError if no node answers."""
    with platform.admin() as client:
        found = [decode(client.access(node).record) for node in client.statuses(platform.node_ids())]
    if not found:
        raise ConfigError(f"no node of the cluster in {platform.directory} answers")
    return max(found, key=lambda access: access.version)


def change_access(
    platform: Platform,
    action: str,
    fields: dict[str, Any],
    on_wait: Callable[[str], None] | None = None,
    *,
    awaits_staleness: bool = True,
) -> Changed:
    """Commit a change of users or ACLs, and wait for it to reach the nodes and the routers.

    `action` names the change, such as "user create", and `fields` holds its arguments (see
    cluster/access/acl.py). Returns the new users and ACLs, and the nodes that do not have them yet. Raises
    ConfigError if the change fails. Passwords in the access string apply only if `fields` has none.

    If the change can revoke access, also waits until the nodes that lack it have become stale. `on_wait` then
    gets a description of that wait. A series of changes needs `awaits_staleness` only for its last one.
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
            if not (_lacking(statuses, access) or _may_have_leases(statuses.values())):
                break
        behind = _behind(nodes, statuses, access)
        is_first_user = action == "user create" and len(access.users) == 1
        must_wait = awaits_staleness and bool(behind) and (action in _REVOKING or is_first_user)
        wait_s = _seconds_until_stale(platform, statuses, access) if must_wait else 0
        if wait_s and on_wait is not None:
            on_wait(f"waiting {wait_s:.0f} s, until {', '.join(behind)} can no longer use the previous users")
        until_s = platform.clock.monotonic() + wait_s
        while behind and platform.clock.monotonic() < until_s:
            platform.clock.sleep(STALE_POLL_S)
            statuses = client.statuses(nodes)
            behind = _behind(nodes, statuses, access)
    refused = tuple(
        f"node {node}: {problem}"
        for node, status in sorted(statuses.items())
        for problem in status.problems
        if problem.startswith(f"{RULES_REFUSED} {fields.get('name')} ")
    )
    return Changed(access, behind, refused, are_behind_stale=wait_s > 0)


def _lacking(statuses: Mapping[NodeId, NodeStatus], access: Access) -> set[NodeId]:
    """Return the nodes that report that they, or their engines, do not have `access` yet."""
    return {
        node
        for node, status in statuses.items()
        if status.access_version < access.version
        or ((status.is_primary or status.is_replica) and not status.users_in_engine)
    }


def _behind(
    nodes: Iterable[NodeId], statuses: Mapping[NodeId, NodeStatus], access: Access
) -> tuple[NodeId, ...]:
    return tuple(sorted(_lacking(statuses, access) | {node for node in nodes if node not in statuses}))


def _seconds_until_stale(platform: Platform, statuses: Mapping[NodeId, NodeStatus], access: Access) -> float:
    """Return after how long all nodes without `access` are stale. Returns 0 if they may never be: because
    stale reads are allowed, or because the shards without it are a majority, and confirm each other."""
    informed = {status.shard for status in statuses.values() if status.access_version >= access.version}
    limits_ms = [status.stale_after_ms for status in statuses.values()]
    if 2 * len(informed) < len(platform.topology.shards) or not all(limits_ms):
        return 0
    return max(limits_ms) / 1000 * (100 + DRIFT_PERCENT_MAX) / 100 + DISCONNECT_S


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
