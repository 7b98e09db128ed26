"""Which nodes can answer clients, as far as is known: `CLUSTER SLOTS` sends no client to the others.

Each node says of itself whether its engine is still being filled. A silent node is missed by the
leader of its shard, and the leader says so. Both go with gossip, and to all nodes at once when they change.
"""

from collections.abc import Collection, Iterable
from enum import Enum
from typing import Final

from azimuth.cluster.types import NodeId, ShardId

SILENT_US: Final = 5_000_000  # a busy node must not come and go


class Health(Enum):
    """In the words of CLUSTER SHARDS."""

    ONLINE = "online"
    LOADING = "loading"
    FAIL = "fail"


class KnownHealth:
    def __init__(self) -> None:
        self._loading: set[NodeId] = set()
        self._silent: dict[ShardId, frozenset[NodeId]] = {}

    def of(self, node: NodeId, shard: ShardId) -> Health:
        if node in self._silent.get(shard, ()):
            return Health.FAIL
        return Health.LOADING if node in self._loading else Health.ONLINE

    def is_loading(self, node: NodeId) -> bool:
        return node in self._loading

    def hear_loading(self, node: NodeId, loading: bool) -> None:
        """A node says it of itself."""
        if loading:
            self._loading.add(node)
        else:
            self._loading.discard(node)

    def hear_silent(self, shard: ShardId, silent: Iterable[NodeId]) -> None:
        """The shard's leader says it of the others."""
        self._silent[shard] = frozenset(silent)


class Roll:
    """Of a leader: the members that have not answered for `SILENT_US`."""

    def __init__(self) -> None:
        self._answered_us: dict[NodeId, int] = {}

    def forget(self) -> None:
        """A new term: every member has just answered, for all we know."""
        self._answered_us.clear()

    def call(
        self, now_us: int, members: Iterable[NodeId], answering: Collection[NodeId]
    ) -> tuple[NodeId, ...]:
        silent = []
        for node in members:
            if node in answering:
                self._answered_us[node] = now_us
            elif now_us - self._answered_us.setdefault(node, now_us) >= SILENT_US:
                silent.append(node)
        return tuple(silent)
