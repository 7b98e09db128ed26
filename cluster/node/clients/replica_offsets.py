"""The replication progress of a shard's replicas, for WAIT, INFO and ROLE."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.commands.info import ReplicaInfo, Replication
from azimuth.cluster.front.commands.wait import Wanted, wanted
from azimuth.cluster.node.applied_indexes import AppliedIndexes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.shard.stream import decode_header
from azimuth.cluster.types import Index, Offset

HOLDS_SHARED_STATE = False


@dataclass(frozen=True, slots=True)
class _AwaitsReplicas:
    wanted: Wanted
    index: Index  # the index that the replicas must have
    until_us: int | None
    still_asks: Callable[[], bool]
    on_done: Callable[[bytes], None]


class Replicas:
    def __init__(
        self, context: NodeContext, applied: AppliedIndexes, psync_clients: Callable[[], list[ReplicaInfo]]
    ) -> None:
        self._context = context
        self._applied = applied
        applied.on_reported.add(self.poll)
        self._psync_clients = psync_clients
        self._awaiting: list[_AwaitsReplicas] = []  # pending WAIT commands

    @property
    def are_awaited(self) -> bool:
        return bool(self._awaiting)

    def replication(self) -> Replication:
        """Return the replication state for INFO. A replica reports its primary's address, and a primary
        reports its responsive replicas. Both report their PSYNC clients."""
        context = self._context
        raft, stream = context.raft, context.replica.stream
        if not self._context.is_primary or not raft.is_leader:
            leader = None if raft.leader == self._context.node_id else context.topology.find(raft.leader)
            primary = None if leader is None else leader.client_address
            return Replication(tuple(self._psync_clients()), primary, stream.offset)
        matched, filled = raft.match_indexes(), raft.waits_for_snapshot
        live = {*raft.successors(), *filled}
        return Replication(
            tuple(
                ReplicaInfo(
                    *node.client_address,
                    "send_bulk" if node.id in filled else "online",
                    self._committed_offset(matched[node.id]),
                )
                for node in context.shard.nodes
                if node.id in live and not node.journal_only
            )
            + tuple(self._psync_clients()),
            offset=self._committed_offset(raft.commit_index),
        )

    def _committed_offset(self, index: Index) -> Offset:
        """Return the replication offset after the last committed entry up to `index`. The native path
        acknowledges writes before the node has applied their entries, so those are read from the log."""
        raft, stream = self._context.raft, self._context.replica.stream
        for unapplied in map(Index, range(min(index, raft.commit_index), stream.index, -1)):
            entry = raft.entries(unapplied, unapplied, 1)[0]
            if entry.kind is EntryKind.EFFECTS:
                return decode_header(entry.payload)[2]
        return stream.offset_at(index)

    def reply_now(self, words: list[bytes]) -> bytes:
        """Return the reply to a WAIT or WAITAOF that may not block. Raises Err for invalid arguments."""
        how_many = wanted(words)
        held, here = self._count(self._context.raft.commit_index, how_many.is_about_disks)
        return how_many.reply(held, here=here)

    def _count(self, index: Index, is_about_disks: bool) -> tuple[int, bool]:
        """Return how many other members count as having the entry `index`, and whether it is on this node's
        disk.

        With `is_about_disks`, these are the members that have logged the entry. Otherwise they are the
        replicas that have applied it. Journal-only members are added once all replicas have, so that they
        never make up for a stale one.
        """
        context = self._context
        logged = {node for node, match in context.raft.match_indexes().items() if match >= index}
        here = context.node_id in logged
        if is_about_disks:
            return len(logged) - here, here
        held = self._applied.count(index)
        if held == len(self._applied.replicas()):
            held += sum(node.journal_only and node.id in logged for node in context.shard.nodes)
        return held, here

    def wait_for(self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]) -> None:
        """Start a client's WAIT command. `words` holds the command's arguments.

        `on_done` gets the reply once the requested number of replicas have all committed entries, or when the
        timeout expires.
        """
        how_many = wanted(words)
        until_us = self._context.host.now_us() + how_many.timeout_ms * 1000 if how_many.timeout_ms else None
        request = session.pending_request

        def still_asks() -> bool:
            return session.pending_request is request and not session.closed

        self._context.host.end_quiescence()
        index = self._context.raft.commit_index
        self._awaiting.append(_AwaitsReplicas(how_many, index, until_us, still_asks, on_done))
        self._context.host.call_soon(self.poll)

    def poll(self) -> None:
        """Answer every pending WAIT that is satisfied or has timed out."""
        waiting, self._awaiting = self._awaiting, []
        count = cache(self._count)  # many clients wait for the same index
        now_us = self._context.host.now_us()
        for each in waiting:
            if not self._context.is_primary or not each.still_asks():
                continue  # the client was already answered
            held, here = count(each.index, each.wanted.is_about_disks)
            if each.wanted.is_met(held, here=here) or (each.until_us is not None and now_us >= each.until_us):
                each.on_done(each.wanted.reply(held, here=here))
            else:
                self._awaiting.append(each)
        if indexes := [each.index for each in self._awaiting if not each.wanted.is_about_disks]:
            self._applied.request(max(indexes))
