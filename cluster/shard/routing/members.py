"""The members of a shard as its log stores them. member_change.py changes them.

Raft's membership (cluster/raft/membership.py) holds only node ids. Its `details` add one `NodeSpec` per
member, so a node that has the log can reach every member, even one whose address is in no configuration file.
Other shards learn the members by gossip.

A record's **version** is the index of its log entry, so it only increases, also across leaders.

While nodes are learners, `details` also hold the **goal** of the change: the column `joining` of an affected
node is "comes" or "goes". All releases take the learners from Raft and ignore that column in `details`, so
the goal is stored even if a member is dead.

Ids are never reused (regression 17): a node that returns with an old vote on its disk must not be mistaken
for its successor. `numbers_used` is the highest number that any member ever had.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, Final

import msgpack

from azimuth.cluster.az.replicas import Goal
from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.raft.messages import Membership
from azimuth.cluster.types import Az, NodeId, ShardId

FORMAT_VERSION: Final = 1
MEMBERS_MAX: Final = 16
_COMES: Final = "comes"
_GOES: Final = "goes"
FIRST_VERSION: Final = 1  # of a new shard's record: below every log entry that can change its members
GONE_VERSION: Final = 1 << 62  # of a removed shard's record: above all such entries


@dataclass(frozen=True, slots=True)
class Members:
    nodes: tuple[NodeSpec, ...]  # sorted by id
    numbers_used: int  # the highest number of any current or former member
    goal: Goal | None = None  # of the unfinished change; only in the log, and not in gossip

    def encode(self) -> bytes:
        goal = self.goal or Goal((), ())
        marks = {node.id: _COMES for node in goal.comes} | {node.id: _GOES for node in goal.goes}
        rows = [
            [
                node.id,
                node.shard,
                node.az,
                node.host,
                node.port,
                node.peer_port,
                node.journal_only,
                marks.get(node.id, node.joining),
            ]
            for node in self.nodes
        ]
        packed: bytes = msgpack.packb([FORMAT_VERSION, self.numbers_used, rows])
        return packed


@lru_cache(maxsize=64)  # commands poll the same few lists
def decode_nodes(data: bytes) -> Members:
    """Decode the member list of a shard. Empty data means that the members never changed, and gives an empty
    list. Raises ValueError if the data is malformed."""
    if not data:
        return Members((), 0)
    try:
        version, numbers_used, rows = msgpack.unpackb(data)
        if version != FORMAT_VERSION:
            raise ValueError(f"format {version}, and this version reads {FORMAT_VERSION}")
        nodes = tuple(_node(*row) for row in rows)
        if len(nodes) > MEMBERS_MAX or list(nodes) != sorted(nodes, key=lambda node: node.id):
            raise ValueError("too many nodes, or out of order")
        comes, goes = (tuple(_node(*row) for row in rows if row[-1] == mark) for mark in (_COMES, _GOES))
        return Members(nodes, int(numbers_used), Goal(comes, goes) if comes else None)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise ValueError(f"not a record of members: {error}") from None


def _node(*row: Any) -> NodeSpec:
    node_id, shard, az, host, port, peer_port, journal_only, joining = row
    if not all(isinstance(text, str) for text in (node_id, shard, az, host)):
        raise ValueError("a name is not a string")
    return NodeSpec(
        NodeId(node_id),
        ShardId(shard),
        Az(az),
        host,
        int(port),
        int(peer_port),
        bool(journal_only),
        joining is True,
    )


def number_of(node: NodeId) -> int:
    """Return a node's number within its shard: 3 for "0001-003"."""
    return int(node.rpartition("-")[2])


def shard_of(node: NodeId) -> ShardId:
    """Return the shard of a node id: "0001" for "0001-003"."""
    return ShardId(node.rpartition("-")[0])


def members_of(nodes: Iterable[NodeSpec], numbers_used: int = 0) -> Members:
    """Build a shard's member list from `nodes`, sorted by id and with each node's `joining` flag cleared.
    `numbers_used` is the highest node number that the shard has assigned before."""
    cleared = (replace(node, joining=False) if node.joining else node for node in nodes)
    found = tuple(sorted(cleared, key=lambda node: node.id))
    return Members(found, max([numbers_used, *(number_of(node.id) for node in found)]))


def in_membership(members: Members, membership: Membership) -> tuple[NodeSpec, ...]:
    """Return the node specifications from `members` that belong to the Raft configuration `membership`. Raft
    learners get their `joining` flag set."""
    return tuple(
        replace(node, joining=node.id in membership.learners)
        for node in members.nodes
        if node.id in membership.members
    )


def is_same_node(one: NodeSpec, other: NodeSpec) -> bool:
    """Return whether two specifications agree in all that the log stores about a member."""
    return members_of([one]).encode() == members_of([other]).encode()


def member_spec(logged: NodeSpec, configured: NodeSpec | None) -> NodeSpec:
    """Return the specification of a `logged` member, given the node with its id in cluster.toml.

    Only that file has the bind and announce settings. But a node that was only planned there may have lost
    its id to the node of another command.
    """
    if configured is None or (configured.joining and not is_same_node(configured, logged)):
        return logged
    return configured


def newcomer_like(gone: NodeSpec, numbers_used: int, *, host: str, port: int, peer_port: int) -> NodeSpec:
    """Return the specification of a new node that replaces the node `gone`. It has the same availability zone
    and the next unused node id."""
    node = NodeId(f"{gone.shard}-{numbers_used + 1:03}")
    return NodeSpec(node, gone.shard, gone.az, host, port, peer_port, gone.journal_only)
