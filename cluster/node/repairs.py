"""Rebuilds a replica whose data differ from the primary's, from a snapshot of the primary.

The consistency check (runtime/consistency/) finds such a replica. Its own snapshots and log cannot repair it,
because they gave it these data. The primary's data count, because clients have seen them.

1. The primary repeats its order until the check finds the replica equal again, so the order outlasts a
   restart of the replica. A replica follows each order once.
2. The replica stops its engine, so it neither leads, nor answers reads, nor takes snapshots. It keeps its log
   and its vote.
3. It asks the leader for a snapshot of a later entry than it has committed, and starts its engine from that.
4. If it is elected meanwhile and finds no member that can serve, the primary's data are out of reach. The
   replica then resumes with its own, so that the shard stays available.

A replica whose engine rejects a logged effect is rebuilt likewise, without an order. Typically an older
engine accepted that command, and the primary's snapshot has its result. Such a replica never resumes with its
own data, because they lack an acknowledged write.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.types import NodeId

DIFFERS: Final = "has other data than the primary, and waits for the primary's snapshot"
_ORDER, _REQUEST = b"o", b"r"  # the first byte of a message; an index follows
_INDEX_BYTES: Final = 8
# Clients may keep sending the rejected command, and each repair costs the primary a snapshot.
_BACKOFF_STEP_US: Final = 1_000_000
_BACKOFF_MAX_US: Final = 30_000_000


class Repairs(Part):
    """Both sides of a repair."""

    def __init__(
        self, context: NodeContext, send: Callable[[NodeId, bytes], None], request_copy: Callable[[int], None]
    ) -> None:
        """Create the part. `request_copy(index)` asks members for a snapshot of an entry after `index`."""
        self._request_copy = request_copy
        self._backoff_us = self._next_request_us = 0
        self._context = context
        self._send = send
        self._orders: dict[NodeId, int] = {}  # on the primary: its commit index when a replica differed
        self._is_taking_snapshot = False
        self._followed_order = 0

    # -- on the primary --

    def order(self, replicas: Iterable[NodeId]) -> None:
        """Have `replicas` rebuilt, except those that already have an order."""
        for replica in sorted(replicas) if self._context.is_primary else ():
            index = self._orders.setdefault(replica, self._context.raft.commit_index)
            self._send(replica, _ORDER + index.to_bytes(_INDEX_BYTES, "little"))

    def keep_orders(self, replicas: Collection[NodeId]) -> None:
        """Withdraw the orders of all members but `replicas`."""
        self._orders = {replica: index for replica, index in self._orders.items() if replica in replicas}

    def _on_request(self, sender: NodeId, after_index: int) -> None:
        context, snapshots = self._context, self._context.snapshots
        if snapshots is None or context.served_term() is None or context.raft.transferring_to is not None:
            return
        if snapshots.newest is not None and snapshots.newest.index > after_index:
            snapshots.offer_copy(sender, after_index=after_index)
        elif context.raft.last_index <= after_index:  # the shard is idle
            context.raft.propose(EntryKind.NOOP, b"")
            context.touch()
        elif context.replica.stream.whole_index > after_index and not self._is_taking_snapshot:
            self._is_taking_snapshot = True
            snapshots.take(self._on_snapshot, needs_digest=False)

    def _on_snapshot(self, snapshot: Snapshot | None, reason: str) -> None:
        self._is_taking_snapshot = False
        if snapshot is not None and self._context.snapshots is not None:
            self._context.snapshots.release(snapshot)

    # -- on the replica --

    def _on_order(self, index: int) -> None:
        context, replica = self._context, self._context.replica
        if index <= self._followed_order or replica.engine is None or replica.outdated:
            return
        if context.snapshots is not None:
            context.log.error("repair_started", index=index)
            self._followed_order, replica.leader_transfer.lacked_candidate = index, False
            replica.stop_engine(DIFFERS)
            context.snapshots.replaced_up_to = max(index, context.raft.commit_index)

    def on_rejected(self, reason: str) -> None:
        """Keep the engine stopped until a snapshot covers all effects that it was fed. `reason` describes
        the effect that it has rejected."""
        context, replica = self._context, self._context.replica
        context.log.error("write_rejected", reason=reason, index=replica.fed_effects_index)
        replica.stop_engine(
            f"{reason}, and waits for the primary's snapshot. If the shard has no primary, start a node with "
            "the engine that wrote the log"
        )
        if context.snapshots is not None:
            context.snapshots.replaced_up_to = replica.fed_effects_index - 1
        self._next_request_us = context.host.now_us() + self._backoff_us
        self._backoff_us = min(self._backoff_us + _BACKOFF_STEP_US, _BACKOFF_MAX_US)

    def on_tick(self, now_us: int) -> None:
        """Start the engine again when the repair has ended."""
        context, snapshots, replica = self._context, self._context.snapshots, self._context.replica
        if snapshots is None or snapshots.replaced_up_to is None:
            return
        start = replica.rebuilds_from
        is_repaired = start is not None and start.index > snapshots.replaced_up_to
        if is_repaired or (replica.outdated == DIFFERS and replica.leader_transfer.lacked_candidate):
            context.log.warning("repair_finished" if is_repaired else "repair_abandoned")
            snapshots.replaced_up_to = None
            replica.resume_engine()

    def _request_snapshot(self, now_us: int) -> None:
        snapshots, leader = self._context.snapshots, self._context.raft.leader
        after_index = None if snapshots is None else snapshots.replaced_up_to
        if after_index is None:
            return
        if self._context.replica.outdated != DIFFERS:
            if now_us >= self._next_request_us:
                self._request_copy(after_index)
        elif leader is not None and leader != self._context.node_id:
            self._send(leader, _REQUEST + after_index.to_bytes(_INDEX_BYTES, "little"))

    # -- inputs --

    def on_message(self, sender: NodeId, body: bytes) -> None:
        context, index = self._context, int.from_bytes(body[1 : 1 + _INDEX_BYTES], "little")
        if body[:1] == _REQUEST and shard_of(sender) == context.shard.id:
            self._on_request(sender, index)
        elif body[:1] == _ORDER and sender == context.raft.leader:
            self._on_order(index)

    def on_slow_tick(self, now_us: int) -> None:
        members = [node.id for node in self._context.shard.nodes] if self._context.is_primary else []
        self.keep_orders(members)
        self.order(self._orders)
        self._request_snapshot(now_us)
