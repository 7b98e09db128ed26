"""The replication progress of a shard's replicas, for WAIT, INFO and ROLE."""

from collections.abc import Callable
from dataclasses import dataclass

from azimuth.cluster.front.commands.info import ReplicaInfo, Replication
from azimuth.cluster.front.commands.wait import Wanted, wanted
from azimuth.cluster.front.engine.client_state import Client
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.types import Index


@dataclass(frozen=True, slots=True)
class _AwaitsReplicas:
    wanted: Wanted
    index: Index  # the index that the replicas must have
    until_us: int | None
    still_asks: Callable[[], bool]
    on_done: Callable[[bytes], None]


class Replicas:
    def __init__(self, context: NodeContext, psync_clients: Callable[[], list[ReplicaInfo]]) -> None:
        self._context = context
        self._psync_clients = psync_clients
        self._awaiting: list[_AwaitsReplicas] = []  # pending WAIT commands

    @property
    def are_awaited(self) -> bool:
        return bool(self._awaiting)

    def replication(self) -> Replication:
        """Return the replication state for INFO. A replica reports its primary's address, and a primary
        reports its responsive replicas. Both report their PSYNC clients."""
        context = self._context
        context.refresh()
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
                    stream.offset_at(matched[node.id]),
                )
                for node in context.shard.nodes
                if node.id in live and not node.journal_only
            )
            + tuple(self._psync_clients()),
            offset=stream.offset,
        )

    def with_all(self) -> int:
        """Return how many other members have all committed entries. Returns 0 unless this node is the
        leader."""
        self._context.refresh()
        raft = self._context.raft
        matched = raft.match_indexes().items() if raft.is_leader else ()
        return sum(node != self._context.node_id and match >= raft.commit_index for node, match in matched)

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

        self._context.refresh()
        self._context.host.end_quiescence()
        index = self._context.raft.commit_index
        self._awaiting.append(_AwaitsReplicas(how_many, index, until_us, still_asks, on_done))
        self._context.host.call_soon(self.poll)

    def poll(self) -> None:
        """Answer every pending WAIT that is satisfied or has timed out."""
        waiting, self._awaiting = self._awaiting, []
        matches = self._context.raft.match_indexes()
        own = matches.pop(self._context.node_id, Index(0))
        now_us = self._context.host.now_us()
        for each in waiting:
            if not self._context.is_primary or not each.still_asks():
                continue  # the client was already answered
            held, here = sum(match >= each.index for match in matches.values()), own >= each.index
            if each.wanted.is_met(held, here=here) or (each.until_us is not None and now_us >= each.until_us):
                each.on_done(each.wanted.reply(held, here=here))
            else:
                self._awaiting.append(each)
