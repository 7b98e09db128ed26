"""Tells the daily snapshots of two copies of a cluster apart, which have the same cluster and history ids.

Each daily snapshot gets a random id, which the cluster commits to its settings after the data were read. The
last of these ids are the cluster's *lineage*, and the snapshot's manifest repeats them. A copy of the disks
lacks the ids of all snapshots that the original takes afterwards, and the original lacks those of the copy.
"""

import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.backups.commands.create import ELECTED_S, STATUS_TIMEOUT_S, AsksNodes
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.node.setting_names import DAILY_LINEAGE
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.runtime.pb.admin_pb2 import SettingsReply
from azimuth.cluster.shard.settings import decode_record
from azimuth.cluster.types import NodeId

IDS_MAX: Final = 64  # a snapshot whose id is dropped before the next one is stored never expires


class ChangesSettings(AsksNodes, Protocol):
    """The methods of `AdminClient` that taking a daily snapshot needs."""

    def settings(self, nodes: Sequence[NodeId], timeout_s: float = 1.0) -> dict[NodeId, SettingsReply]: ...

    def change_settings(
        self, node: NodeId, changes: Mapping[str, tuple[int, str | None]], timeout_s: float = 6.0
    ) -> SettingsReply: ...


def read_lineage(admin: ChangesSettings, first: ShardSpec) -> set[str] | None:
    """Return the ids that the nodes of the `first` shard have, or None if none of them answers."""
    replies = admin.settings([node.id for node in first.nodes], STATUS_TIMEOUT_S)
    return {each for reply in replies.values() for each in _ids_in(reply)} if replies else None


def extend_lineage(admin: ChangesSettings, first: ShardSpec) -> tuple[str, ...]:
    """Commit a new id at the leader of the `first` shard, and return the lineage that ends with it. Returns
    () if the leader refuses the id. Raises Unreachable."""
    nodes = [node.id for node in first.nodes]
    waiter = Waiter(ELECTED_S * slowness(), poll_s=0.2, error=Unreachable, clock=time)
    while True:
        for node, reply in admin.settings(nodes, STATUS_TIMEOUT_S).items():
            if reply.accepts_changes:
                lineage = (*_ids_in(reply), secrets.token_hex(6))[-IDS_MAX:]
                change = decode_record(reply.record).version(DAILY_LINEAGE), " ".join(lineage)
                outcome = admin.change_settings(node, {DAILY_LINEAGE: change})
                if outcome.accepted or not outcome.may_retry:
                    return lineage if outcome.accepted else ()
        waiter.sleep_or_raise(f"shard {first.id} to commit the id of the snapshot")


def _ids_in(reply: SettingsReply) -> list[str]:
    return decode_record(reply.record).values.get(DAILY_LINEAGE, "").split()
