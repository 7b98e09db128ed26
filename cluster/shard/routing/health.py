"""Tracks which nodes can answer clients, so that `CLUSTER SLOTS` does not list the others.

Each node reports whether its own engine is loading, and each leader reports the unresponsive members of its
shard. Both travel by gossip and are broadcast at once when they change.
"""

from collections.abc import Collection, Iterable
from enum import Enum
from typing import Final

from azimuth.cluster.types import NodeId, ShardId

SILENT_US: Final = 5_000_000  # long enough that a busy node does not flap


class Health(Enum):
    """A node's health, with the values that CLUSTER SHARDS uses."""

    ONLINE = "online"
    LOADING = "loading"
    FAIL = "fail"


class KnownHealth:
    def __init__(self) -> None:
        self.crash_term = 0  # the last term in which the leader of the own shard lost its engine
        self._loading: set[NodeId] = set()
        self._silent: dict[ShardId, frozenset[NodeId]] = {}

    def of(self, node: NodeId, shard: ShardId) -> Health:
        if node in self._silent.get(shard, ()):
            return Health.FAIL
        return Health.LOADING if node in self._loading else Health.ONLINE

    def is_loading(self, node: NodeId) -> bool:
        return node in self._loading

    def record_loading(self, node: NodeId, loading: bool) -> None:
        """Record a node's own report of whether its engine is loading."""
        if loading:
            self._loading.add(node)
        else:
            self._loading.discard(node)

    def record_silent(self, shard: ShardId, silent: Iterable[NodeId]) -> None:
        """Record the unresponsive members that the leader of `shard` reports."""
        self._silent[shard] = frozenset(silent)


class SilenceTracker:
    """A leader's tracker of the members that have not answered for `SILENT_US`."""

    def __init__(self) -> None:
        self._answered_us: dict[NodeId, int] = {}

    def forget(self) -> None:
        """Reset the tracker for a new term, as if every member had just answered."""
        self._answered_us.clear()

    def call(
        self, now_us: int, members: Iterable[NodeId], answering: Collection[NodeId]
    ) -> tuple[NodeId, ...]:
        """Record which members are answering now, and return those that have been silent for `SILENT_US`."""
        silent = []
        for node in members:
            if node in answering:
                self._answered_us[node] = now_us
            elif now_us - self._answered_us.setdefault(node, now_us) >= SILENT_US:
                silent.append(node)
        return tuple(silent)
