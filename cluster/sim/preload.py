"""Writes the resting keys (invariants/resting_keys.py) through the primaries, before the clients start."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import ShardId

BATCH_KEYS: Final = 500
ATTEMPTS_MAX: Final = 10
TIMEOUT_US: Final = 30_000_000
Go = Callable[[int, Callable[[], bool]], bool]  # `Simulation.go`


def maybe_preload(sim: SimCluster, go: Go) -> bool:
    """Write the run's resting keys, and return whether all were acknowledged."""
    resting = sim.owners.resting
    resting.is_loading = True
    for shard, commands in resting.create(sim.config.resting_keys, list(sim.tags.values())).items():
        for first in range(0, len(commands), BATCH_KEYS):
            batch = commands[first : first + BATCH_KEYS]
            if not any(_maybe_write(sim, go, shard, batch) for _ in range(ATTEMPTS_MAX)):
                return False
    resting.is_loading = False
    return True


def _maybe_write(sim: SimCluster, go: Go, shard: ShardId, commands: Sequence[Sequence[bytes]]) -> bool:
    """Execute `commands` on the primary of `shard`, and return whether all were acknowledged."""
    go(TIMEOUT_US, lambda: sim.primary_of(shard) is not None)
    primary = sim.primary_of(shard)
    if primary is None or primary.process is None or not isinstance(node := primary.node, AzimuthNode):
        return False
    process, replies = primary.process, list[bytes]()
    for words in commands if node.inner.moves.host.served_term() else ():
        process.guarded(partial(node.inner.clients.lanes.execute, words, replies.append))
    go(TIMEOUT_US, lambda: len(replies) == len(commands) or not (process.alive and node.serves))
    return replies.count(b"+OK\r\n") == len(commands)
