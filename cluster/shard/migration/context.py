"""What both sides of a move work on: the shard's record of slots, and the node around it.

Only a primary changes the record, one change after the other, each by an entry in its log.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, Protocol

from azimuth.cluster.errors import NotLeader
from azimuth.cluster.shard.migration.messages import (
    SlotMessage,
    SlotUpdate,
)
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import (
    SlotRecord,
)
from azimuth.cluster.types import NodeId, Offset, ShardId, Slot, Term


class Settling(Protocol):
    def look(self) -> None:
        """Call it every tick."""
        ...


class SlotsHost(Protocol):
    @property
    def orphans(self) -> frozenset[Slot]:
        """Of shards that are gone: given away long ago (shard/routing/member_directory.py)."""
        ...

    def now_us(self) -> int: ...
    def primary_of(self, shard: ShardId) -> NodeId | None:
        """As far as we know."""
        ...

    def send_slots(self, to: NodeId, message: SlotMessage) -> None:
        """It may get lost."""
        ...

    def broadcast(self, news: SlotUpdate) -> None: ...

    def served_term(self) -> Term | None:
        """The term in which we are our shard's primary; None if we aren't, or hand over."""
        ...

    def execute(self, words: Sequence[bytes], on_reply: Callable[[bytes], None]) -> None:
        """With every right. The reply comes when it is committed, or never."""
        ...

    def keys_of(self, effect: list[bytes]) -> Sequence[bytes] | None: ...

    def propose_slots(self, record: bytes) -> None:
        """An entry of kind SLOTS. Raises NotLeader."""
        ...

    def settle(self, slots: frozenset[Slot], on_settled: Callable[[bool], None]) -> Settling:
        """Whatever clients have sent for these slots, and what may change any key, comes to its end and is
        committed. False: the engine refuses to say. Never called at once."""
        ...

    def offsets(self) -> tuple[Offset, Offset]:
        """Of the effect stream: committed, and applied by our engine."""
        ...

    def on_slots_given(self, slots: frozenset[Slot]) -> None:
        """They are another shard's from now on."""
        ...

    def on_route_changed(self) -> None:
        """Commands that wait may go on."""
        ...


class SlotLedger:
    def __init__(self, host: SlotsHost, shard_map: ShardMap, own: ShardId) -> None:
        self.host = host
        self.shard_map = shard_map
        self.own = own
        self.record = SlotRecord()
        self.unclaimed: frozenset[Slot] = frozenset()  # ours, and our log does not say so yet
        self._proposed = (Term(0), 0)  # a change under way: its term and version

    def change(self, **fields: Any) -> bool:
        """Put a record with these fields into our log. False if that cannot be now: try again."""
        term = self.host.served_term()
        if term is None or (self._proposed[0] == term and self._proposed[1] > self.record.version):
            return False
        record = replace(self.record, version=self.record.version + 1, **fields)
        try:
            self.host.propose_slots(record.encode())
        except NotLeader:
            return False
        self._proposed = term, record.version
        return True

    def give(self, slots: frozenset[Slot], to: ShardId) -> bool:
        """The decision: from the commit of this record on they are another shard's."""
        given = self.record.ownership.merged(self.shard_map.ownership).given(slots, to)
        return self.change(ownership=given, leftovers=self.record.leftovers | slots)

    def owned(self) -> Iterable[str]:
        """Our slots as our log has them, as ranges: for a manifest."""
        logged = ShardMap(self.shard_map.topology)
        logged.learn_slots(self.record.ownership)
        return [f"{first}-{last}" for first, last in logged.slots_of(self.own)]
