"""The features that nodes announce in their handshake, and what one node knows about its peers' features.

Rules:
1. A feature is usable with a peer if this node has it, and the peer's last handshake listed it.
2. A peer has no features until its first handshake with this process. Until then, `all_have` relies on the
   record that member_features.py keeps for the formats of log entries. A member that has never announced a
   feature makes `all_have` false, so every user of a feature needs a way to work without it.
3. A lost connection changes nothing, so a failover switches no feature off. The next handshake replaces the
   list, also with a shorter one.
4. A release that adds a format of log entries adds a feature too. Older nodes recognize its entries as newer,
   and not as malformed, only by that feature (contradictions.py).

Releases before 0.4.0 send no list. Their features are derived in legacy.py.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from azimuth.cluster.raft.config import LeaseTiming
from azimuth.cluster.types import NodeId


class Feature(StrEnum):
    """A capability of a node. The values are sent to peers and tag envelopes, so they never change."""

    SETTINGS = "settings"  # settings.py
    MEMORY = "memory"  # shard_memory.py
    MODULES = "modules"  # modules.py
    SCRIPTS = "scripts"  # script_replication.py
    FIRST_SLOTS = "first-slots"  # first_slots.py
    PROBES = "probes"  # psync/probes.py
    CONFIRMATIONS = "confirmations"  # authority.py
    APPLIED = "applied"  # applied_indexes.py
    NODE_TOKEN = "node-token"  # access/node_tokens.py
    SNAPSHOT_COPIES = "snapshot-copies"  # snapshot_copies.py
    CHECKED_SNAPSHOTS = "checked-snapshots"  # shard/snapshot/copy_check.py
    HEALTH = "health"  # health/monitor.py
    DISK = "disk"  # disk_guard.py
    COMPLETIONS = "completions"  # shard/ledger.py
    IDENTITY = "identity"  # front/forwarding/identity.py
    PUBLICATIONS = "publications"  # messages/confirmations.py
    TICKETS = "tickets"  # tickets/
    OPENING = "opening"  # front/forwarding/opening.py
    ZONE_READS = "zone-reads"  # front/commands/replica_read.py
    KEY_USES = "key-uses"  # key_uses.py
    DATABASE_WRITES = "database-writes"  # they may have a number (front/forwarding/forwarded.py)
    ENVELOPES = "envelopes"  # shard/envelope.py
    COPY_IDS = "copy-ids"  # archive/copy_ids.py
    HISTORY = "history"  # history.py
    OPERATIONS = "operations"  # the records of storage format 5, which guard operator commands


ALL_FEATURES: Final = frozenset(Feature)


@dataclass(frozen=True, slots=True)
class Handshake:
    """The part of the peer handshake that describes the sender's process."""

    features: tuple[str, ...] = ()
    node_token: bytes = field(default=b"", repr=False)
    timing: LeaseTiming | None = None  # None before 0.7.0


class PeerFeatures:
    """The features that one node can use with each other node."""

    def __init__(self, node_id: NodeId, own: frozenset[Feature]) -> None:
        self.recorded: frozenset[tuple[str, str]] = frozenset()  # node and feature; see member_features.py
        self._own = own
        self._usable = {node_id: own}
        self._is_newer: dict[NodeId, bool] = {}

    def set(self, peer: NodeId, names: Iterable[str]) -> None:
        """Replace the features of `peer`. Names that this node does not know are not usable."""
        announced = frozenset(names)
        self._usable[peer] = frozenset(feature for feature in self._own if feature in announced)
        self._is_newer[peer] = not announced <= ALL_FEATURES

    def is_newer(self, peer: NodeId) -> bool:
        """Return whether `peer` has announced a feature that this release does not know."""
        return self._is_newer.get(peer, False)

    def of(self, node: NodeId) -> frozenset[Feature]:
        """Return the features that are known to be usable with `node`."""
        return self._usable.get(node, frozenset())

    def has(self, node: NodeId, feature: str) -> bool:
        """Return whether `feature` is known to be usable with `node`."""
        return feature in self._usable.get(node, ())

    def all_have(self, nodes: Iterable[NodeId], feature: str) -> bool:
        """Return whether `feature` is known to be usable with all of `nodes`, which may include this node.
        For a node without a handshake, the record of an earlier one counts."""
        return feature in self._own and all(
            self.has(node, feature) if node in self._usable else (node, feature) in self.recorded
            for node in nodes
        )

    def known_to_lack(self, nodes: Iterable[NodeId], feature: str) -> list[NodeId]:
        """Return those of `nodes` that have sent a handshake, and with which `feature` is not usable."""
        return [node for node in nodes if node in self._usable and not self.has(node, feature)]
