"""The tagged envelope of side messages and log records.

A side message travels in gossip, and a log record is the payload of a RECORD entry.
"""

from enum import StrEnum
from typing import NamedTuple

import msgpack


class Tag(StrEnum):
    """A kind of side message or log record. The values are sent and stored, so they never change."""

    # Side messages
    APPLIED = "applied"  # node/applied_indexes.py
    CONFIRMATIONS = "confirmations"  # access/authority.py
    COPY_IDS = "copy-ids"  # archive/copy_ids.py
    DISK = "disk"  # node/disk_guard.py
    DISK_STATES = "disk-states"  # node/disk_states.py
    FIRST_SLOTS = "first-slots"  # node/first_slots.py
    HEALTH = "health"  # node/health/monitor.py
    KEY_USES = "key-uses"  # node/key_uses.py
    MEMORY = "memory"  # node/shard_memory.py
    MODULES = "modules"  # node/modules.py
    PROBES = "probes"  # node/psync/probes.py
    PUBLICATIONS = "publications"  # node/messages/confirmations.py
    REPAIRS = "repairs"  # node/repairs.py
    SCRIPTS = "scripts"  # node/script_replication.py
    SETTINGS = "settings"  # node/settings.py
    SNAPSHOT_COPIES = "snapshot-copies"  # node/snapshot_copies.py
    # Log records
    COMPLETIONS = "completions"  # shard/ledger.py
    HISTORY = "history"  # shard/history.py


class Envelope(NamedTuple):
    """A message or record, whose `tag` determines how its `body` is decoded."""

    tag: str
    body: bytes

    def encode(self) -> bytes:
        packed: bytes = msgpack.packb(self)
        return packed


def decode_envelope(data: bytes) -> Envelope:
    """Decode the payload of a RECORD entry. Raises ValueError if it is malformed."""
    parts = msgpack.unpackb(data)  # a `match` with class patterns would take four times as long
    if type(parts) is list and len(parts) == 2 and type(parts[0]) is str and type(parts[1]) is bytes:
        return Envelope(*parts)
    raise ValueError("not a tag and a body")
