"""Track the true owner of each slot and check that nodes respect it. Part of `Safety`, for Azimuth only.

15. **One owner per slot**: only a slot's owner gives it away, and an epoch names one shard. A shard that
    answers a command owned its slot at some time between the command's arrival and the reply.
16. **Nothing is left behind**: at the end an engine holds only keys of its own shard's slots, and every node
    knows the owner of every slot.
17. **No keys move into a slot that is being emptied**: they would be deleted with its leftovers.
"""

from azimuth.cluster.shard.routing.slot_ownership import Change, MoveId, Ownership, decode_record
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.types import ShardId, Slot, Subscribers


class SlotOwners:
    def __init__(self, sim: Environment) -> None:
        self._sim = sim
        self._truth = Ownership()
        self._moves: set[MoveId] = set()
        self._changes: list[tuple[int, Change]] = []  # with their times, ascending
        self._moving: dict[ShardId, frozenset[Slot]] = {}  # the slots that it does not own, with their keys
        self._moved: list[tuple[int, frozenset[Slot]]] = []  # the earlier such slots, and until when
        self._slot_counts = {
            shard.id: sum(part.last - part.first + 1 for part in shard.slots) for shard in sim.topology.shards
        }
        self.emptied_shards: set[ShardId] = set()  # those that have owned no slot at some time
        self.on_given = Subscribers[[ShardId]]()  # that shard has committed a record that gives slots away

    def owner(self, slot: Slot) -> ShardId:
        since = self._truth.since(slot)
        return self._sim.topology.shard_of_slot(slot).id if since is None else since.shard

    def on_committed(self, shard: ShardId, payload: bytes) -> None:
        """Check a slot ownership change that `shard` has committed, and apply it to the checker's slot map.

        `payload` is the content of the log entry.
        """
        record = decode_record(payload)
        self._moved.append((self._sim.world.now, self._moving.get(shard, frozenset())))
        self._moving[shard] = record.leftovers.union(record.incoming.slots if record.incoming else ())
        # Check only a move's first record: slots that it has delivered may be given away again before it
        # ends.
        if record.incoming is not None and record.incoming.move not in self._moves:
            self._moves.add(record.incoming.move)
            both = record.incoming.slots & record.leftovers
            assert not both, f"{shard} takes slot {min(both)}, whose leftovers are still to be deleted (17)"
        ownership = record.ownership
        for change in ownership.news(self._truth):
            owner, epoch = self.owner(change.first), 0 if change.before is None else change.before.epoch
            assert change.since.epoch == epoch + 1 and owner == shard, (
                f"{shard} gives away slot {change.first}, which is {owner}'s (15)"
            )
            self._changes.append((self._sim.world.now, change))
            self._count_slots(change, shard)
            self.on_given.notify(shard)
        self._truth = self._truth.merged(ownership)

    def _count_slots(self, change: Change, source: ShardId) -> None:
        self._slot_counts[source] -= change.last - change.first + 1
        self._slot_counts[change.since.shard] += change.last - change.first + 1
        if not self._slot_counts[source]:
            self.emptied_shards.add(source)

    def has_moved(self, slot: Slot, since_us: int) -> bool:
        """Return whether a move of `slot` was under way at any time from `since_us` on."""
        if any(at_us >= since_us and one.first <= slot <= one.last for at_us, one in self._changes):
            return True
        earlier = [slots for until_us, slots in self._moved if until_us >= since_us]
        return any(slot in slots for slots in (*self._moving.values(), *earlier))

    def may_answer(self, shard: ShardId, key: str, came_us: int) -> bool:
        """Return whether `shard` owned the key's slot at some time between `came_us` and now."""
        slot = key_slot(key.encode())
        owner = self._sim.topology.shard_of_slot(slot).id
        later = []
        for when, change in self._changes:
            if change.first <= slot <= change.last and when <= came_us:
                owner = change.since.shard
            elif change.first <= slot <= change.last:
                later.append(change.since.shard)
        return shard == owner or shard in later

    def left_behind(self, members: list[Machine]) -> list[str]:
        """Describe each node that has a wrong slot map or holds another shard's keys (invariant 16)."""
        found = []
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
