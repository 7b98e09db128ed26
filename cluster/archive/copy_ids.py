"""Remembers the ids under which this running copy of the cluster has become the owner of a log archive.

The ids travel with gossip and are never written to a node's disk. So a copy of the disks does not have them,
and neither has a cluster whose nodes have all stopped.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.types import NodeId

IDS_MAX: Final = 4  # while the store is being changed, the newest id may be that of the former store
COPY_ID_DIGITS_MAX: Final = 100  # far more than any id has; `int` raises ValueError for thousands


class CopyIds:
    """The newest copy ids (archive/writer_records.py) that one node knows to be its cluster's."""

    def __init__(self, send_to_all: Callable[[], None]) -> None:
        self.known: list[int] = []  # ascending
        self._send_to_all = send_to_all

    def announce(self, copy_id: int) -> None:
        """Add an id that this node has stored in the archive, and send it to all nodes if it is new."""
        if self._maybe_add({copy_id}):
            self._send_to_all()

    def for_gossip(self) -> bytes:
        return b" ".join(b"%d" % copy_id for copy_id in self.known)

    def on_gossip(self, sender: NodeId, body: bytes) -> None:
        self._maybe_add(
            {int(word) for word in body.split() if word.isdigit() and len(word) <= COPY_ID_DIGITS_MAX}
        )

    def _maybe_add(self, ids: set[int]) -> bool:
        before, self.known = self.known, sorted(ids.union(self.known))[-IDS_MAX:]
        return self.known != before
