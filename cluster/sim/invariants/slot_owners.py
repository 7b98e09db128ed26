"""Track the true owner of each slot and check that nodes respect it. Part of `Safety`, for Azimuth only.

15. **One owner per slot**: only a slot's owner gives it away, and an epoch names one shard. A shard that
    answers a command owned its slot at some time between the command's arrival and the reply. A slot is
    given to a shard, and claimed by it, only while that shard's log lists the slot as incoming.
16. **Nothing is left behind**: at the end an engine holds only keys of its own shard's slots, and every node
    knows the owner of every slot.
17. **No keys move into a slot that is being emptied**: they would be deleted with its leftovers.
"""

from collections.abc import Mapping

from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.routing.slot_ownership import (
    Change,
    MoveId,
    Ownership,
    Since,
    SlotRecord,
    decode_record,
)
from azimuth.cluster.shard.routing.slots import key_slot, ranges_of
from azimuth.cluster.shard.snapshot.manifest import decode_load
from azimuth.cluster.shard.stream import HEADER_BYTES
from azimuth.cluster.sim.invariants.resting_keys import RestingKeys
from azimuth.cluster.sim.invariants.slot_copies import SlotCopies
from azimuth.cluster.sim.invariants.slot_log import SlotLog, SlotState, highest_slot, slot_mask
from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.types import NodeId, ShardId, Slot, Subscribers


class SlotOwners:
    def __init__(self, sim: Environment, machines: Mapping[NodeId, Machine]) -> None:
        self._sim, self._machines = sim, machines
        self._truth = Ownership()
        self._moves: set[MoveId] = set()
        self._changes: list[tuple[int, Change]] = []  # with their times, ascending
        self._moving: dict[ShardId, frozenset[Slot]] = {}  # the slots that it does not own, with their keys
        self._moved: list[tuple[int, frozenset[Slot]]] = []  # the earlier such slots, and until when
        self._incoming_since_us: dict[ShardId, int] = {}
        self._longest_move_us = 0
        self._first_topology = sim.topology
        self._logs = {shard.id: SlotLog(shard.id, slot_mask(shard.slots)) for shard in sim.topology.shards}
        self.resting = RestingKeys(self.owner)
        self._copies = SlotCopies()
        self.uploaded_files: dict[str, bytes] = {}  # by their SHA-256
        self.on_effects = Subscribers[[ShardId, bytes]]()  # committed ones, in runs with resting keys
        self.on_effects.add(self._copies.on_effects)
        self.emptied_shards: set[ShardId] = set()  # those that have owned no slot at some time
        self.on_given = Subscribers[[ShardId]]()  # that shard has committed a record that gives slots away

    def first_owner(self, slot: Slot) -> ShardId:
        return self._first_topology.shard_of_slot(slot).id

    def owner(self, slot: Slot) -> ShardId:
        since = self._truth.since(slot)
        return self.first_owner(slot) if since is None else since.shard

    def slots_of(self, shard: ShardId) -> int:
        """Return the slots that `shard` owns, as a bit mask."""
        return self.log_of(shard).owned_in(self._truth)

    def slot_count(self, shard: ShardId) -> int:
        return self.slots_of(shard).bit_count()

    def log_of(self, shard: ShardId) -> SlotLog:
        if shard not in self._logs:  # it was added during the run
            self._logs[shard] = SlotLog(shard, 0)
            self.emptied_shards.add(shard)
        return self._logs[shard]

    def accept_loss(self, shard: ShardId) -> None:
        """Record that `shard` keeps its slots without their keys, and continues with an empty log. Call this
        before a node starts with that log."""
        self._logs[shard] = self.log_of(shard).replacement()
        self.resting.on_log_lost(shard)
        self._copies.on_log_lost(shard)
        self.resting.forget_missing(shard)

    def on_committed(self, shard: ShardId, entry: Entry) -> None:
        """Check the next entry that `shard` has committed, and apply it to the checker's slot map."""
        log = self.log_of(shard)
        if entry.kind is EntryKind.SLOTS:
            before = log.last
            log.add(entry.index, decode_record(entry.payload))
            if log.awaits_owners and log.last.record.first_owners:
                self._undo_lost_moves(shard, log)
            self._on_record(shard, log.last.record)
            self._check_claim(shard, log, before)
        elif entry.kind is EntryKind.EFFECTS and self.resting.slots:
            self.resting.on_effects(shard, entry.payload[HEADER_BYTES:], log.last.owns)
            self.on_effects.notify(shard, entry.payload[HEADER_BYTES:])
        if entry.kind is EntryKind.LOAD and (
            file := self.uploaded_files.get(decode_load(entry.payload)[1].sha256)
        ):
            self._copies.on_loaded(shard, file)
        log.on_committed(entry)

    def _undo_lost_moves(self, shard: ShardId, log: SlotLog) -> None:
        """Return to `shard` the slots whose last moves only its lost log had recorded."""
        log.awaits_owners, known = False, log.last.record.ownership
        if log.is_reverted:
            return
        unknown = (slot for change in self._truth.news(known) for slot in change.slots)
        slots = frozenset(filter(log.last.owns, unknown))
        self._truth = self._truth.without(slots).merged(known)
        self._changes += [
            (self._sim.world.now, Change(*it, Since(0, shard), None)) for it in ranges_of(slots)
        ]
        self.resting.forget_missing(shard)

    def _check_claim(self, shard: ShardId, log: SlotLog, before: SlotState) -> None:
        """Check that the newest record in `log` owns no slot of another log, and gains only slots that were
        arriving. After an accepted loss, they may have arrived in the lost log."""
        if (gained := log.last.owned & ~before.owned) and (log.lost is None or log.is_reverted):
            incoming = before.record.incoming
            lacking = gained & ~slot_mask(ranges_of(incoming.slots if incoming else ()))
            assert not lacking, f"{shard} claims slot {highest_slot(lacking)}, which was not arriving (15)"
        for other, theirs in self._logs.items():
            if other != shard and not (log.awaits_owners or theirs.awaits_owners):
                both = log.last.owned & theirs.last.owned
                assert not both, f"the logs of {shard} and {other} both own slot {highest_slot(both)} (15)"

    def _on_record(self, shard: ShardId, record: SlotRecord) -> None:
        if record.incoming is not None:
            self._incoming_since_us.setdefault(shard, self._sim.world.now)
        else:
            self._longest_move_us = self.longest_move_us()
            self._incoming_since_us.pop(shard, None)
        self._moved.append((self._sim.world.now, self._moving.get(shard, frozenset())))
        self._moving[shard] = record.leftovers.union(record.incoming.slots if record.incoming else ())
        # Check only a move's first record: slots that it has delivered may be given away again before it
        # ends.
        if record.incoming is not None and record.incoming.move not in self._moves:
            self._moves.add(record.incoming.move)
            both = record.incoming.slots & record.leftovers
            assert not both, f"{shard} takes slot {min(both)}, whose leftovers are still to be deleted (17)"
        ownership = record.ownership
        changes = ownership.news(self._truth)
        for change in changes:
            owner, epoch = self.owner(change.first), 0 if change.before is None else change.before.epoch
            assert change.since.epoch == epoch + 1 and owner == shard, (
                f"{shard} gives away slot {change.first}, which is {owner}'s (15)"
            )
            self._changes.append((self._sim.world.now, change))
            self.on_given.notify(shard)
        self._truth = self._truth.merged(ownership)
        for change in changes:
            self._check_receiver(shard, change)
        if (
            changes
            and self.resting.slots
            and self.log_of(changes[0].since.shard).expects(shard, changes[0].slots)
        ):
            latest_us = max(machine.clock.wall_us() for machine in self._machines.values())
            self._copies.check_given(shard, changes, latest_us // 1000)
        if changes and not self.slot_count(shard):
            self.emptied_shards.add(shard)

    def _check_receiver(self, source: ShardId, change: Change) -> None:
        """Check that the shard to which `source` has given slots expects them, and has their keys."""
        to, log = change.since.shard, self.log_of(change.since.shard)
        if log.expects(source, change.slots):
            self.resting.check_given(change.first, change.last, to)
        else:
            assert log.lost is not None and log.lost.expects(source, change.slots), (
                f"{source} gives slot {change.first} to {to}, whose log does not expect it (15)"
            )
            self.resting.forget_missing(to)

    def longest_move_us(self) -> int:
        """Return the longest time for which a log has listed a move as incoming so far."""
        now_us = self._sim.world.now
        return max(self._longest_move_us, now_us - min(self._incoming_since_us.values(), default=now_us))

    def has_moved(self, slot: Slot, since_us: int) -> bool:
        """Return whether a move of `slot` was under way at any time from `since_us` on."""
        if any(at_us >= since_us and one.first <= slot <= one.last for at_us, one in self._changes):
            return True
        earlier = [slots for until_us, slots in self._moved if until_us >= since_us]
        return any(slot in slots for slots in (*self._moving.values(), *earlier))

    def may_answer(self, shard: ShardId, key: str, came_us: int) -> bool:
        """Return whether `shard` owned the key's slot at some time between `came_us` and now."""
        slot = key_slot(key.encode())
        owner = self.first_owner(slot)
        later = []
        for when, change in self._changes:
            if change.first <= slot <= change.last and when <= came_us:
                owner = change.since.shard
            elif change.first <= slot <= change.last:
                later.append(change.since.shard)
        return shard == owner or shard in later

    def left_behind(self, members: list[Machine]) -> list[str]:
        """Describe each node that has a wrong slot map, holds another shard's keys or lacks a resting key,
        and each shard that has slots but no members (invariants 16 and 28)."""
        gone = sorted(self._logs.keys() - {machine.shard for machine in members})
        found = [f"shard {shard} was removed with slots" for shard in gone if self.slot_count(shard)]
        found += self.resting.differences(members)
        for machine in members:
            if machine.node is None:
                continue
            known = machine.node.inner.shard_map  # type: ignore[attr-defined]  # Azimuth only
            if known.ownership != self._truth:
                found.append(f"{machine.id} has a wrong map of slot owners")
            engine = machine.node.engine
            keys = [] if engine is None else sorted(engine.keys())
            foreign = [key for key in keys if self.owner(key_slot(key)) != machine.shard]
            if foreign:
                found.append(f"{machine.id} holds {foreign[0].decode()}, which belongs to another shard")
        return found
