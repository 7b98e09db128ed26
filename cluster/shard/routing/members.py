"""The nodes of a shard and where they are, as its log carries them, and the way from one set to the next.

What Raft's membership (cluster/raft/membership.py) says in names, its `details` say in full: one `NodeSpec`
for each member. So a node that has the log can find every member in it, also one that came an hour ago at an
address that stands in no description. The other shards are told by gossip.

A **version** is the index of the log entry that the record comes from: it only rises, also across leaders.

`next_step` takes a node's place in a shard without a moment in which fewer disks than before would do:

    newcomer learns ──> has caught up ──> both majorities count ──> the newcomer's counts alone, the other is
    out

Several come and go in one such change. One after the other, three members would become five by way of four,
of which some zone has half.

It says what is next from what the log says now, and remembers nothing. So the caller may ask again at any
time, of any leader, and a change that was interrupted goes on where it was.

Ids are never used again (regression 17): a node that comes back after years, with the vote of an earlier life
on its disk, must not be taken for its successor. `numbers_used` is the highest that any member ever had.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import msgpack

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.raft.messages import Membership
from azimuth.cluster.types import Az, NodeId, ShardId

FORMAT_VERSION: Final = 1
MEMBERS_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class Members:
    nodes: tuple[NodeSpec, ...]  # in the order of their ids
    numbers_used: int  # the highest of them all, and of those that were here before

    def encode(self) -> bytes:
        rows = [
            [
                node.id,
                node.shard,
                node.az,
                node.host,
                node.port,
                node.peer_port,
                node.journal_only,
                node.joining,
            ]
            for node in self.nodes
        ]
        packed: bytes = msgpack.packb([FORMAT_VERSION, self.numbers_used, rows])
        return packed


def decode_nodes(data: bytes) -> Members:
    """ValueError if it is no such record. b"" is the empty record of a group that never changed."""
    if not data:
        return Members((), 0)
    try:
        version, numbers_used, rows = msgpack.unpackb(data)
        if version != FORMAT_VERSION:
            raise ValueError(f"format {version}, and this version reads {FORMAT_VERSION}")
        nodes = tuple(_node(*row) for row in rows)
        if len(nodes) > MEMBERS_MAX or list(nodes) != sorted(nodes, key=lambda node: node.id):
            raise ValueError("too many nodes, or out of order")
        return Members(nodes, int(numbers_used))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise ValueError(f"not a record of members: {error}") from None


def _node(*row: Any) -> NodeSpec:
    node_id, shard, az, host, port, peer_port, journal_only, joining = row
    if not all(isinstance(text, str) for text in (node_id, shard, az, host)):
        raise ValueError("a name is no text")
    return NodeSpec(
        NodeId(node_id),
        ShardId(shard),
        Az(az),
        host,
        int(port),
        int(peer_port),
        bool(journal_only),
        bool(joining),
    )


def number_of(node: NodeId) -> int:
    """3 of "0001-003"."""
    return int(node.rpartition("-")[2])


def shard_of(node: NodeId) -> ShardId:
    """0001 of "0001-003"."""
    return ShardId(node.rpartition("-")[0])


def members_of(nodes: Iterable[NodeSpec], numbers_used: int = 0) -> Members:
    """The record of these."""
    found = tuple(sorted((replace(node, joining=False) for node in nodes), key=lambda node: node.id))
    return Members(found, max([numbers_used, *(number_of(node.id) for node in found)]))


def in_membership(members: Members, membership: Membership) -> tuple[NodeSpec, ...]:
    """Those that belong to the shard now; learners are `joining`."""
    return tuple(
        replace(node, joining=node.id in membership.learners)
        for node in members.nodes
        if node.id in membership.members
    )


@dataclass(frozen=True, slots=True)
class Step:
    """What is next on the way to a change. All empty: it is done."""

    wanted: Membership | None = None  # to be proposed now
    waits_for: str = ""  # for people


def next_step(
    membership: Membership,
    members: Members,
    *,
    decided: bool,
    is_ready: bool,
    comes: Sequence[NodeSpec],
    goes: Collection[NodeId],
) -> Step:
    """`membership` and `members`: the newest in the leader's log; `decided`: that is committed.
    `is_ready`: all of `comes` have caught up, and could serve. ConfigError if it cannot be."""
    came, gone = frozenset(node.id for node in comes), frozenset(goes)
    new = [node for node in comes if node.id not in membership.members]
    names = ", ".join(sorted(came))
    for node in new:
        _check_newcomer(members, node, len(new))
    if not came and membership.voters <= gone:
        raise ConfigError(f"{max(membership.voters)} is the last member of its shard")
    if not decided or membership.outgoing:
        return Step(waits_for="the members to agree")
    if new:
        known = members_of([*members.nodes, *new], members.numbers_used)
        learners = membership.learners | {node.id for node in new}
        return Step(replace(membership, learners=learners, details=known.encode()), f"{names} to begin")
    if came & membership.learners and not is_ready:
        return Step(waits_for=f"{names} to catch up")
    if came & membership.voters and gone & membership.voters:
        raise ConfigError(
            f"{names} has taken the place of another node: finish that first, with the same command again"
        )
    wanted = replace(
        membership, voters=(membership.voters | came) - gone, learners=membership.learners - came - gone
    )
    if wanted.members == membership.members and wanted.voters == membership.voters:
        return Step()
    left = [node for node in members.nodes if node.id in wanted.members or node.id in membership.members]
    details = members_of(left, members.numbers_used).encode()
    return Step(replace(wanted, details=details), "the members to agree")


def _check_newcomer(members: Members, comes: NodeSpec, coming: int) -> None:
    if number_of(comes.id) <= members.numbers_used:
        free = f"{comes.shard}-{members.numbers_used + 1:03}"
        raise ConfigError(f"{comes.id} was a member before, and ids are not used again: take {free}")
    if len(members.nodes) + coming > MEMBERS_MAX:
        raise ConfigError(
            f"shard {comes.shard} has {len(members.nodes)} members, which is the most it can have"
        )


def newcomer_like(gone: NodeSpec, numbers_used: int, *, host: str, port: int, peer_port: int) -> NodeSpec:
    """One to take its place, in the same AZ."""
    node = NodeId(f"{gone.shard}-{numbers_used + 1:03}")
    return replace(gone, id=node, host=host, port=port, peer_port=peer_port, joining=False)
