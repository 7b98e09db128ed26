"""Invariant 28 for all keys: **a slot is given away with exactly its data**.

When a decision commits, the checker replays the committed logs of both shards. They must have the same keys
in the given slots, with the same values and expiry times. Only a key that has expired by some machine's clock
may differ. So a client need not know which result its writes should have.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from azimuth.cluster.shard.routing.slot_ownership import Change
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.model.replay import Replayer
from azimuth.cluster.types import ShardId


class SlotCopies:
    """The data of each shard according to its committed log, which must have begun without keys."""

    def __init__(self) -> None:
        self._shards: defaultdict[ShardId, Replayer] = defaultdict(Replayer)

    def on_effects(self, shard: ShardId, effects: bytes) -> None:
        self._shards[shard].add(effects)

    def on_loaded(self, shard: ShardId, file: bytes) -> None:
        self._shards[shard] = Replayer(file)

    def on_log_lost(self, shard: ShardId) -> None:
        self._shards.pop(shard, None)

    def check_given(self, source: ShardId, changes: Sequence[Change], latest_ms: int) -> None:
        """Check one decision of `source`. `latest_ms` is the time of the clock that is furthest ahead."""
        to = changes[0].since.shard
        original, copy = (self._unexpired(shard, changes, latest_ms) for shard in (source, to))
        for key in sorted(original.keys() | copy.keys()):
            assert original.get(key) == copy.get(key), (
                f"{source} gives {key.decode()} as {original.get(key)}, but {to} has {copy.get(key)} (28)"
            )

    def _unexpired(self, shard: ShardId, changes: Sequence[Change], now_ms: int) -> dict[bytes, object]:
        rows: list[list[Any]] = [row for row in self._shards[shard].rows() if len(row) > 2]
        return {
            key: (expires_ms, *value)
            for key, expires_ms, *value in rows
            if (expires_ms is None or expires_ms > now_ms)
            and any(it.first <= key_slot(key) <= it.last for it in changes)
        }
