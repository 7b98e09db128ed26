"""State shared by both sides of a slot move: the shard's slot record and the interface to the node.

Only the primary changes the record, one change at a time, each through an entry in its log.
"""

from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.errors import NotLeader
from azimuth.cluster.shard.log_reader import LogReader
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import (
    Ownership,
    SlotRecord,
    with_first_owners,
)
from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.slot_moves.messages import (
    SlotMessage,
    SlotUpdate,
)
from azimuth.cluster.slot_moves.table import SlotTable
from azimuth.cluster.slot_moves.throttle import Throttle
from azimuth.cluster.types import NodeId, Offset, ShardId, Slot, Term

# Work that waits by yielding: None for the next event or tick, or else a delay in microseconds.
Steps = Generator[int | None]


class MoveFailed(Exception):
    """A slot move must end without a decision. If the cause `is_temporary`, another move may succeed."""

    def __init__(self, why: str, *, is_temporary: bool = False) -> None:
        super().__init__(why)
        self.is_temporary = is_temporary


class KeySnapshot(Protocol):
    """Some keys as of one committed offset. It must be closed."""

    failure: str  # why there will be no snapshot, or why `read` has ended before the last key

    def poll(self) -> Offset | None:
        """Return the snapshot's offset, or None if it does not exist yet."""
        ...

    def read(self) -> Generator[int | None, None, Sequence[Sequence[bytes]] | None]:
        """Return the next commands that build the keys, or None after the last. Raises MoveFailed."""
        ...

    def close(self) -> None: ...


class Settling(Protocol):
    """A handle with which a slot move waits for in-flight client commands to finish and commit."""

    def look(self) -> None:
        """Check whether the awaited in-flight commands have finished and committed. Call this on every
        tick."""
        ...


class SlotsHost(OpensLanes, Protocol):
    @property
    def orphans(self) -> frozenset[Slot]:
        """The slots that were initially assigned to shards that have since been removed from the cluster.

        All of these slots have been moved to other shards.
        """
        ...

    @property
    def hidden_owned_slots(self) -> frozenset[Slot]:
        """The received slots whose keys and notifications the node still hides from its clients."""
        ...

    @property
    def round_trip_us(self) -> int:
        """The longest network round trip between two nodes, as configured."""
        ...

    def are_foreign_keys_hidden(self) -> bool:
        """Return whether arriving and left-over keys can be written without clients seeing that."""
        ...

    def now_us(self) -> int: ...
    def is_primary(self) -> bool: ...
    def wall_ms(self) -> int: ...
    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...
    def is_removed(self, shard: ShardId) -> bool: ...
    def primary_of(self, shard: ShardId) -> NodeId | None:
        """Return the last known primary of `shard`, or None."""
        ...

    def send_slots(self, to: NodeId, message: SlotMessage) -> None:
        """Send a slot move message to a node. Delivery is not guaranteed."""
        ...

    def broadcast(self, news: SlotUpdate) -> None: ...

    def served_term(self) -> Term | None:
        """Return the term in which this node serves as primary. Returns None if it is not primary or is
        transferring leadership."""
        ...

    def has_applied_entry_of_term(self) -> bool:
        """Return whether this node has applied an entry of its term, so that no earlier one can still
        commit."""
        ...

    def execute(self, words: Sequence[bytes], on_reply: Callable[[bytes], None]) -> None:
        """Execute a command on the local engine with all permissions. `on_reply` gets the reply after the
        command commits, and may never be called if the node stops serving."""
        ...

    def keys_of(self, effect: list[bytes]) -> Sequence[bytes] | None: ...
    def has_first_key_only(self, effect: list[bytes]) -> bool:
        """Return whether every command with the name of `effect` has its first argument as its only key."""
        ...

    def propose_slots(self, record: bytes) -> None:
        """Propose a Raft entry that stores the shard's slot ownership and the state of its moves. `record` is
        the encoded state. Raises NotLeader if this node is not the leader."""
        ...

    def settle(self, slots: frozenset[Slot], on_settled: Callable[[bool], None]) -> Settling:
        """Start waiting until the in-flight client commands for `slots` have finished and committed.

        The wait includes commands that may change any key, such as FLUSHALL. `on_settled` gets True when they
        are done, or False if the wait fails because a script keeps the engine busy. It is never called
        synchronously.
        """
        ...

    def maybe_end_read_leases(self) -> bool:
        """Stop granting read leases until the outgoing move is over, and return whether all have expired. A
        router with such a lease could read a slot at a replica that has missed the move."""
        ...

    def offsets(self) -> tuple[Offset, Offset]:
        """Return the `(committed, applied)` offsets of the replication stream. The second is how far the
        local engine has applied the stream."""
        ...

    def on_slots_given(self, slots: frozenset[Slot]) -> None:
        """Notify the node that its shard no longer owns `slots`, because their move to another shard has
        committed."""
        ...

    def await_commit(self, offset: Offset) -> None:
        """Let an entry end at `offset`, where a command ends, and report its commit without delay."""
        ...

    def read_log(self) -> LogReader:
        """Open a reader of the effects that commit from now on."""
        ...

    def read_snapshot(self, keys: Mapping[bytes, Sequence[bytes]]) -> KeySnapshot:
        """Request a snapshot with everything that is committed now, to read `keys` from it. Each key has the
        options for its RESTORE. The commands leave out the keys' expiry times."""
        ...

    def has_unfenced_commands(self) -> bool:
        """Return whether the engine may still run commands that `settle` does not wait for, because their
        client or their connection has gone."""
        ...

    def disk_refusal(self) -> str:
        """Return why the shard's disks take no more data, or ""."""
        ...

    def expect_work(self, size: int) -> None:
        """Ask the members to tolerate late heartbeats while this node copies `size` bytes at once."""
        ...

    def has_postponed_searches(self) -> bool:
        """Return whether unfinished searches need an engine without arriving or left-over keys."""
        ...

    def on_step_finished(self) -> None:
        """Notify the node that the last pause of a move may be over."""
        ...

    def on_route_changed(self) -> None:
        """Notify the node that the owner or availability of some slots has changed. The node then retries the
        client commands that were waiting for those slots."""
        ...


class SlotLedger:
    def __init__(self, host: SlotsHost, shard_map: ShardMap, own: ShardId) -> None:
        self.host = host
        self.shard_map = shard_map
        self.own = own
        self.record = SlotRecord()
        self.refusal = ""  # why no move to or from this shard may start
        self.unclaimed: frozenset[Slot] = frozenset()  # slots given to this shard but not in its log yet
        self.table = SlotTable(shard_map, own, self.record)
        self.throttle = Throttle()
        self._proposed = (Term(0), 0)  # term and version of the last proposed change

    @property
    def is_changing(self) -> bool:
        """Whether this primary has proposed a change of the record that is not committed yet."""
        term, version = self._proposed
        return term == self.host.served_term() and version > self.record.version

    @property
    def missing(self) -> frozenset[Slot]:
        """The slots that other shards say they have given to this one, although its log has no such move.
        On a primary, their keys went to another log with the same shard id, or to disks that are lost."""
        return self.unclaimed if self.record.incoming is None else self.unclaimed - self.record.incoming.slots

    def recordable_ownership(self) -> Ownership:
        """Return the newest known owners of slots, except for the slots that this shard has yet to claim."""
        return self.record.ownership.merged(self.shard_map.ownership.without(self.unclaimed))

    def change(self, **fields: Any) -> bool:
        """Propose a Raft entry that updates the shard's slot ownership and the state of its moves. The
        keyword arguments are the `SlotRecord` fields to change.

        Returns False if the node is not the serving primary or an earlier change is uncommitted. The caller
        should then retry later.
        """
        term = self.host.served_term()
        if term is None or self.is_changing:
            return False
        record = replace(self.record, version=self.record.version + 1, **fields)
        try:
            self.host.propose_slots(record.encode())
        except NotLeader:
            return False
        self._proposed = term, record.version
        return True

    def give(self, slots: frozenset[Slot], to: ShardId) -> bool:
        """Propose a Raft entry that transfers `slots` to shard `to`, which owns them once the entry commits.
        Return whether the entry was proposed."""
        given = self.recordable_ownership().given(slots, to)
        return self.change(ownership=given, leftovers=self.record.leftovers | slots)

    def owned(self) -> list[str]:
        """Return the slot ranges that this shard owns according to its own log, formatted for a manifest."""
        if self.record.awaited:
            return []  # cluster.toml may be wrong, or its slots may have moved before an earlier log was lost
        topology = self.shard_map.topology
        if self.record.first_owners:  # the topology gets them only after a snapshot is installed
            shards, _ = with_first_owners(topology.shards, self.record.first_owners)
            topology = topology if shards == topology.shards else replace(topology, shards=shards)
        logged = self.shard_map
        if (logged.topology.shards, logged.ownership) != (topology.shards, self.record.ownership):
            logged = ShardMap(topology)
            logged.learn_slots(self.record.ownership)
        ranges: Sequence[tuple[int, int]] = logged.slots_of(self.own)
        # The first shard's configuration also lists the slots of removed shards.
        if foreign := {slot for slot in self.host.orphans if self.record.ownership.since(slot) is None}:
            ranges = ranges_of({slot for first, last in ranges for slot in range(first, last + 1)} - foreign)
        return [f"{first}-{last}" for first, last in ranges]
