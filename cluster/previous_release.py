"""What nodes, routers and commands of release 0.7.0 need from this release. The next release deletes it.

Release 0.7.0 has no version number, and turns off whatever a peer does not announce. So this release sends
the constants below, and never reads them except to recognize 0.7.0. More things exist only for 0.7.0:

* the fields `MoveOffer.sends_commands` and `IntroduceRequest.is_committed`, which are always true;
* relayed messages that are not `is_ordered` (node/messages/). They are sent once, and only the first shard
  confirms them;
* a forwarder's unbound connections (forwarder/states.py). A primary of 0.7.0 binds no connection while it has
  never received the handshake of one of its members.
"""

from collections.abc import Collection
from typing import Final

from azimuth.cluster.version import OLDEST_VERSION

HANDSHAKE_FEATURES: Final = (
    "applied", "checked-snapshots", "completions", "confirmations", "copy-ids", "database-writes", "disk",
    "envelopes", "first-slots", "health", "history", "identity", "key-uses", "memory", "modules",
    "node-token", "opening", "operations", "probes", "publications", "scripts", "settings", "snapshot-copies",
    "tickets", "zone-reads",
)  # fmt: skip
REPORT_FLAGS: Final = {"checks_identity": True, "accepts_opening": True, "settles_database_writes": True}
STATUS_COUNTERS: Final = {"has_settings": 1, "can_archive": 1}
TELLS_SLOTS: Final = True  # a field of the status


def version_of_handshake(features: Collection[str]) -> int:
    """Return the version of a node whose handshake has no number, or 0 if that node is too old."""
    return OLDEST_VERSION if set(HANDSHAKE_FEATURES) <= set(features) else 0


def version_of_report(fields: Collection[str]) -> int:
    """Return the version of a node whose report for routers has no number, or 0 if that node is too old."""
    return OLDEST_VERSION if "cursor_mark" in fields else 0
