"""The requests of the Admin service (proto/admin.proto) that operations send, above an abstract transport.

A node may be dead, paused or starting. Calls to several nodes omit such a node from their result, and calls
to a single node raise `Unreachable`.

`Admin.statuses` is the one place that refuses a node older than `OLDEST_RELEASE`, so no other code needs to
know such nodes. A command that changes the cluster first asks all nodes (control/local/layout_refresh.py).
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any, Self

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.errors import AzimuthError, UnsupportedRelease
from azimuth.cluster.operations.node_status import NodeStatus, is_supported
from azimuth.cluster.operations.waiting import CommandClock
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.member_change import Change
from azimuth.cluster.shard.routing.members import members_of
from azimuth.cluster.types import NodeId
from azimuth.cluster.version import OLDEST_RELEASE

CALL_ROUND_TRIPS = 5  # TCP, TLS and HTTP/2 handshakes, the call, and the node's own check of its majority


class Unreachable(AzimuthError):
    """The node did not answer in time."""


class Admin(ABC):
    """A client of the Admin services of a set of nodes."""

    def __init__(
        self,
        nodes: Iterable[NodeSpec],
        cluster_id: str,
        clock: CommandClock,
        upgrade_steps: Callable[[], list[str]] = list,
    ) -> None:
        """Create a client for `nodes`. With `cluster_id`, a node refuses the requests that are meant for
        another node or cluster. `upgrade_steps` returns the advice for a cluster that is too old."""
        self.cluster_id = cluster_id
        self.clock = clock
        self.addresses: dict[NodeId, str] = {}  # as `host:peer_port`
        # The replies to `layouts` from nodes that were not the expected ones, by `host:peer_port`.
        self.foreign_replies: dict[str, admin_pb2.LayoutReply] = {}
        self._upgrade_steps = upgrade_steps
        self.learn(nodes)

    @abstractmethod
    def call(self, node: NodeId, method: str, request: object, timeout_s: float) -> Any:
        """Send `request` to the RPC named `method` of `node`, and return the reply. Keeps trying to connect
        until the timeout. Raises Unreachable."""

    @abstractmethod
    def call_each(
        self, requests: Mapping[NodeId, object], method: str, timeout_s: float
    ) -> dict[NodeId, Any]:
        """Send each node its request in parallel, and return the replies in the order of `requests`. Leaves
        out the nodes that fail or time out, and does not wait for a node that refuses the connection."""

    def close(self) -> None:  # noqa: B027  # a transport may have no connections
        """Close the client's connections."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def learn(self, nodes: Iterable[NodeSpec]) -> None:
        """Add the addresses of `nodes` to this client, so that it can call nodes that joined the cluster
        later."""
        self.addresses |= {node.id: f"{node.host}:{node.peer_port}" for node in nodes}

    def _call_all(
        self, nodes: Sequence[NodeId], method: str, request: object, timeout_s: float
    ) -> dict[NodeId, Any]:
        return self.call_each(dict.fromkeys(nodes, request), method, timeout_s)

    def statuses(
        self, nodes: Sequence[NodeId], timeout_s: float = 1.0, *, any_release: bool = False
    ) -> dict[NodeId, NodeStatus]:
        """Return the status of each of `nodes` that answers. Raises UnsupportedRelease if one is too old,
        unless the caller reads only the ids and passes `any_release`."""
        replies = self._call_all(nodes, "Status", admin_pb2.StatusRequest(), timeout_s)
        if not any_release:
            self._check_releases(replies)
        return {node: NodeStatus.from_reply(reply) for node, reply in replies.items()}

    def _check_releases(self, replies: Mapping[NodeId, admin_pb2.StatusReply]) -> None:
        if not (old := {node: it for node, it in replies.items() if not is_supported(it.version)}):
            return
        for node, reply in old.items():
            if self.cluster_id not in ("", reply.cluster_id):  # it would accept requests meant for `node`
                raise UnsupportedRelease(
                    f"a node of cluster {reply.cluster_id}, which is older than {OLDEST_RELEASE}, has the "
                    f"address {self.addresses[node]} of {node} of cluster {self.cluster_id}: stop that node, "
                    "or copy cluster.toml from a running node's host"
                )
        steps = "".join(f"\n  {number}. {step}" for number, step in enumerate(self._upgrade_steps(), start=1))
        raise UnsupportedRelease(
            f"a release older than {OLDEST_RELEASE} runs on {', '.join(sorted(old))}, so this version can "
            "neither manage the cluster nor upgrade it while it serves. Read docs/operate/upgrade.md, then "
            f"stop the cluster, install the new version and start it{':' if steps else ''}{steps}"
        )

    def engine_reports(
        self, nodes: Sequence[NodeId], timeout_s: float = 2.0
    ) -> dict[NodeId, admin_pb2.EngineInfoReply]:
        """Return the engine's INFO and the host's statistics for each of `nodes` that answers."""
        return self._call_all(nodes, "EngineInfo", admin_pb2.EngineInfoRequest(), timeout_s)

    def archive(self, nodes: Sequence[NodeId], *, pause_writes: bool) -> dict[NodeId, admin_pb2.ArchiveReply]:
        """Make `nodes` archive their logs without delay, and return the state of those that answer."""
        request = admin_pb2.ArchiveRequest(pause_writes=pause_writes)
        return self._call_all(nodes, "Archive", request, 1.0)

    def verify_archive(self, nodes: Sequence[NodeId], time_ms: int) -> dict[NodeId, admin_pb2.ArchiveReply]:
        """Make the primary among `nodes` replay its archive up to `time_ms`, and return the state of the
        nodes that answer. The caller must repeat the request until a reply has the result."""
        return self._call_all(nodes, "Archive", admin_pb2.ArchiveRequest(verify_ms=time_ms), 3.0)

    def transfer(
        self, node: NodeId, to: NodeId | None = None, timeout_s: float = 5.0
    ) -> admin_pb2.TransferReply:
        """Ask the leader `node` to transfer leadership to `to`, by default the most caught-up node. Raises
        Unreachable."""
        reply: admin_pb2.TransferReply = self.call(
            node, "Transfer", admin_pb2.TransferRequest(to_node=to or ""), timeout_s
        )
        return reply

    def access(
        self, node: NodeId, action: str = "", fields: dict[str, Any] | None = None, timeout_s: float = 15.0
    ) -> admin_pb2.AccessReply:
        """Return the users and ACLs that `node` knows. If `action` is given, such as "user create", the node
        first applies that change with the arguments `fields`. Raises Unreachable."""
        request = admin_pb2.AccessRequest(action=action, fields=json.dumps(fields or {}).encode())
        reply: admin_pb2.AccessReply = self.call(node, "Access", request, timeout_s)
        return reply

    def settings(
        self, nodes: Sequence[NodeId], timeout_s: float = 1.0
    ) -> dict[NodeId, admin_pb2.SettingsReply]:
        """Return the cluster-wide settings of each of `nodes` that answers."""
        return self._call_all(nodes, "Settings", admin_pb2.SettingsRequest(), timeout_s)

    def change_settings(
        self, node: NodeId, changes: Mapping[str, tuple[int, str | None]], timeout_s: float = 6.0
    ) -> admin_pb2.SettingsReply:
        """Ask the first shard's leader `node` to commit `changes`: for each setting, the version that the
        caller has read and the new value. Raises Unreachable."""
        request = admin_pb2.SettingsRequest(changes=json.dumps(changes).encode())
        reply: admin_pb2.SettingsReply = self.call(node, "Settings", request, timeout_s)
        return reply

    def change_members(
        self, node: NodeId, change: Change, *, can_serve: bool, timeout_s: float = 5.0
    ) -> admin_pb2.ChangeMembersReply:
        """Ask the leader `node` to start or continue a Raft membership change.

        The caller must repeat the request until the change has committed. Pass `can_serve=True` once the new
        nodes have caught up and may become voters. Raises Unreachable if `node` does not answer.
        """
        request = change_members_request(change, can_serve=can_serve)
        reply: admin_pb2.ChangeMembersReply = self.call(node, "ChangeMembers", request, timeout_s)
        return reply

    def change_shards(
        self, node: NodeId, request: admin_pb2.ChangeShardsRequest, timeout_s: float = 5.0
    ) -> admin_pb2.ChangeShardsReply | None:
        """Ask the primary `node` to commit a step of adding or removing a shard. Returns None if it does not
        answer."""
        return self._call_all([node], "ChangeShards", request, timeout_s).get(node)

    def introduce(self, node: NodeId, record: MembersRecord, timeout_s: float = 5.0) -> None:
        """Notify `node` that a shard was added or removed. The caller must have committed that with
        `change_shards`. Raises Unreachable."""
        request = admin_pb2.IntroduceRequest(
            shard=record.shard, version=record.version, members=record.data, is_committed=True
        )
        self.call(node, "Introduce", request, timeout_s)

    def layouts(self, nodes: Sequence[NodeId], timeout_s: float = 1.0) -> dict[NodeId, admin_pb2.LayoutReply]:
        """Return the changes of shards and members that each of `nodes` knows of. Leaves out the nodes that
        do not answer, and those whose address another node has."""
        replies = self._call_all(nodes, "Layout", admin_pb2.LayoutRequest(), timeout_s)
        for node, reply in list(replies.items()):
            if self.cluster_id and (reply.cluster_id, reply.node) != (self.cluster_id, node):
                self.foreign_replies[self.addresses[node]] = replies.pop(node)
        return replies

    def first_start(self, node: NodeId, incarnation: int, *, may_start: bool) -> None:
        """Ask the process `incarnation` of `node` to prepare its shard's first start, and with `may_start` to
        complete it. The caller must repeat the request until the node's status shows the effect."""
        request = admin_pb2.FirstStartRequest(incarnation=incarnation, may_start=may_start)
        self._call_all([node], "FirstStart", request, 1.0)

    def accept_loss(self, node: NodeId, incarnation: int, timeout_s: float = 5.0) -> bool:
        """Allow `node`, whose shard has lost all its disks, to bootstrap that shard again without data.
        Returns False if the node has restarted since it reported `incarnation`. Raises Unreachable."""
        request = admin_pb2.AcceptLossRequest(incarnation=incarnation)
        return not self.call(node, "AcceptLoss", request, timeout_s).has_restarted

    def move_slots(
        self, node: NodeId, request: admin_pb2.MoveSlotsRequest, timeout_s: float = 5.0
    ) -> admin_pb2.MoveSlotsReply:
        """Ask the primary `node` to start moving slots to another shard. Raises Unreachable."""
        reply: admin_pb2.MoveSlotsReply = self.call(node, "MoveSlots", request, timeout_s)
        return reply

    def cancel_moves(
        self, nodes: Sequence[NodeId], number: int = 0
    ) -> dict[NodeId, admin_pb2.CancelMovesReply]:
        """Cancel the move with `number`, or with 0 all moves, and return the replies of `nodes`."""
        return self._call_all(nodes, "CancelMoves", admin_pb2.CancelMovesRequest(number=number), 3.0)

    def written_keys(self, node: NodeId, start: int, end: int) -> set[bytes] | None:
        """Return the first key of each write that `node` has committed from offset `start` to at least `end`.
        Returns None if the node does not answer, or lacks that part of the log."""
        keys: set[bytes] = set()
        while start < end:
            reply = self._call_all(
                [node], "WrittenKeys", admin_pb2.WrittenKeysRequest(offset=start), 5.0
            ).get(node)
            if reply is None or reply.offset == start:
                return None
            keys.update(reply.keys)
            start = reply.offset
        return keys

    def slot_sizes(
        self, cursors: Mapping[NodeId, bytes], *, allows_sample: bool = False
    ) -> dict[NodeId, admin_pb2.SlotSizesReply]:
        """Return the memory of each primary that answers, and the sizes of the keys after its cursor."""
        requests = {
            node: admin_pb2.SlotSizesRequest(cursor=cursor, allows_sample=allows_sample)
            for node, cursor in cursors.items()
        }
        return self.call_each(requests, "SlotSizes", 5.0)

    def slots(self, nodes: Sequence[NodeId], timeout_s: float = 1.0) -> dict[NodeId, admin_pb2.SlotsReply]:
        """Return the slot ownership and the state of slot moves from each of `nodes` that answers."""
        return self._call_all(nodes, "Slots", admin_pb2.SlotsRequest(), timeout_s)


def change_members_request(change: Change, *, can_serve: bool) -> admin_pb2.ChangeMembersRequest:
    return admin_pb2.ChangeMembersRequest(
        comes=members_of(change.comes).encode() if change.comes else b"",
        goes=change.goes,
        can_serve=can_serve,
        expected_voters=sorted(change.expected_voters),
        allow_unsafe_placement=change.allow_unsafe_placement,
    )


def ask(topology: Topology, admin: Admin, nodes: Sequence[NodeId]) -> dict[NodeId, NodeStatus]:
    """Return the status of each of `nodes` that answers with the right cluster id and node id."""
    return own_statuses(topology, admin.statuses(nodes))


def own_statuses(topology: Topology, found: Mapping[NodeId, NodeStatus]) -> dict[NodeId, NodeStatus]:
    """Return the statuses in `found` that have the right cluster id and node id. The ids are checked because
    another cluster may be using the ports of a dead node."""
    ours = topology.cluster_id
    return {node: it for node, it in found.items() if it.cluster_id == ours and it.node == node}
