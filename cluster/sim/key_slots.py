"""The slots in which the simulated clients have keys.

All workload keys of a shard hash to the slot of the shard's tag. Reference clients may also use the next
slots. The others are empty, and move along when a whole shard is emptied.
"""

from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.types import SLOT_COUNT, ShardId, Slot

SLOTS_WITH_KEYS_MAX = 3  # for each shard


def slots_with_keys(sim: SimCluster, shard: ShardId) -> list[Slot]:
    """Return the slot of the tag of `shard`, and the next slots, which may hold keys too."""
    first = tag_slot(sim, shard)
    return [Slot(slot) for slot in range(first, min(first + SLOTS_WITH_KEYS_MAX, SLOT_COUNT))]


def tag_slot(sim: SimCluster, shard: ShardId) -> Slot:
    return key_slot(sim.tags[shard].encode())
