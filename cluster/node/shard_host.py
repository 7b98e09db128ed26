"""The adapters between the node and the shard layer's function replication and slot moves. `ShardHost` gives
them access to other shards, the log and the engine, and a `Part` for each passes on the node's lifecycle."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.front.protocol.lua import disabled_library
from azimuth.cluster.node.clients.manager import Clients
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.grace import Grace
from azimuth.cluster.node.memory_exemption import MemoryExemption
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.router_leases import RouterLeases
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.rdb.exact_copy import ExactReader, KeyDecoder
from azimuth.cluster.search.service import Search
from azimuth.cluster.shard.log_reader import LogReader
from azimuth.cluster.shard.messages import FunctionsMessage
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.slot_moves.key_snapshot import NodeKeySnapshot
from azimuth.cluster.slot_moves.messages import SlotMessage, SlotUpdate
from azimuth.cluster.types import NodeId, Offset, Slot


class ShardHost:
    def __init__(
        self,
        context: NodeContext,
        clients: Clients,
        search: Search,
        leases: RouterLeases,
        grace: Grace,
        key_decoder: KeyDecoder | None,
    ) -> None:
        self._context = context
        self._clients = clients
        self.now_us, self.call_later = context.host.now_us, context.call_later
        self.round_trip_us = context.settings.raft.round_trip_us
        self.primary_of, self.served_term = context.primary_of, context.served_term
        self.has_applied_entry_of_term = context.has_applied_entry_of_term
        self.execute, self.keys_of = clients.lanes.execute, clients.keys_of
        self.has_first_key_only = clients.has_first_key_only
        self.library_editor = clients.server_state.scripts.library_editor
        self.disabled_library = disabled_library
        self.memory_exemption = MemoryExemption(clients)
        self.without_memory_limit = self.memory_exemption.run
        self.on_step_finished = search.run_held_queries
        self.has_postponed_searches = search.has_postponed_queries
        self.wall_ms, self.expect_work = context.wall_ms, grace.expect
        self.has_unfenced_commands = clients.has_unfenced_commands
        self._key_decoder = key_decoder or ExactReader
        self.settle, self.on_slots_given = clients.settle, clients.on_slots_given
        self.is_removed = context.roster.is_removed
        self.maybe_end_read_leases = leases.maybe_end_for_move

    @property
    def orphans(self) -> frozenset[Slot]:
        return self._context.roster.orphans

    @property
    def hidden_owned_slots(self) -> frozenset[Slot]:
        return self._clients.foreign_slots.owned

    def are_foreign_keys_hidden(self) -> bool:
        return self._clients.foreign_slots.is_current

    def on_route_changed(self) -> None:
        self._clients.publish_state()
        self._clients.retry_soon()

    def offsets(self) -> tuple[Offset, Offset]:
        """Return (committed offset, applied offset) of the replication stream. Writes up to the applied
        offset are visible to reads on this node."""
        replica = self._context.replica
        committed = replica.commit_offset
        if replica.serving in (Serving.JOURNAL, Serving.BOOTING, Serving.DEMOTING):
            return committed, committed  # no reads are served until all of this is applied
        replica.poll_offset()
        return committed, replica.applied_offset

    def is_primary(self) -> bool:
        return self._context.is_primary

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        assert self._context.replica.engine is not None, "a primary has an engine"
        return self._context.replica.engine.open_lane(on_data, on_closed)

    def await_commit(self, offset: Offset) -> None:
        self._context.replica.on_boundary(offset, is_awaited=True)

    def read_log(self) -> LogReader:
        return self._context.committed_log.read_from(self._context.replica.commit_offset)

    def read_snapshot(self, keys: Mapping[bytes, Sequence[bytes]]) -> NodeKeySnapshot:
        return NodeKeySnapshot(self._context.snapshots, self._key_decoder, keys, self._context.moves.resume)

    def disk_refusal(self) -> str:
        return self._clients.disk_refusal.reason

    def propose_slots(self, record: bytes) -> None:
        self._context.raft.propose(EntryKind.SLOTS, record)
        self._context.touch()

    def send_slots(self, to: NodeId, message: SlotMessage) -> None:
        self._context.host.send(to, message)

    def broadcast(self, update: SlotUpdate) -> None:
        for peer in self._context.peers:
            self._context.host.send(peer, update)

    def send_functions(self, to: NodeId, message: FunctionsMessage) -> None:
        if to == self._context.node_id:
            self._context.host.call_soon(partial(self.on_functions, to, message))
        else:
            self._context.host.send(to, message)

    def on_functions(self, sender: NodeId, message: FunctionsMessage) -> None:
        self._context.functions.on_message(sender, shard_of(sender), message)


class FunctionsPart(Part):
    """The lifecycle of a node's `ClusterFunctions`."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context

    def on_slow_tick(self, now_us: int) -> None:
        self._context.functions.on_tick()

    def on_serving_changed(self, serving: Serving) -> None:
        self._context.functions.restart_review()

    def on_topology(self) -> None:
        self._context.functions.set_shards([shard.id for shard in self._context.topology.shards])

    def on_lanes_lost(self) -> None:
        self._context.functions.forget()


class SlotMovesPart(Part):
    """The lifecycle of a node's `SlotMoves`."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context

    def on_tick(self, now_us: int) -> None:
        self._context.moves.on_tick()

    def on_lanes_lost(self) -> None:
        self._context.moves.forget(is_primary=self._context.is_primary)
