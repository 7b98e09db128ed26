"""Log entries that a small cluster cannot hold: replies that continue over several entries, and the new copy
of a standby. record.py stores them in tests/stored/entries/, and test_stored_entries.py reads them."""

import json
from pathlib import Path
from unittest.mock import patch

from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.migration import logged_copy, record
from azimuth.cluster.migration.connection import CopyEnd
from azimuth.cluster.migration.link import CopyCommand
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.search.queries.definitions import Definitions, Index
from azimuth.cluster.shard import ledger
from azimuth.cluster.shard.engine_version import UNKNOWN
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.shard.stream import encode_effects

ENTRIES = Path(__file__).with_name("entries")
TERM = 1
KEY = b"k" * ledger.SESSION_KEY_BYTES
REPLIES = {1: b"$5\r\nfirst\r\n", 2: b":0\r\n", 3: b"$4\r\nlast\r\n"}  # by number
PUBLISHER = 2
CHANNEL = b"channel"
BATCH = [CopyCommand(2, b"key", [b"SET", b"key", b"value"])]
INDEXES = Definitions({b"index": Index(((b"SCHEMA", b"field", b"TAG"),))}, {b"alias": b"index"})
END = CopyEnd("a" * 40, 7, [b"code"], 2, True, INDEXES, ["an omission"])
POSITION = record.Position("b" * 40, 3, has_keys=True, logged_after=3)


def encode_entries() -> str:
    """Return the entries as today's code writes them, with smaller limits on the size of their pieces."""
    records = b"".join(
        ledger.encode_record(
            ledger.CommandId(KEY, number | ledger.MAY_PUBLISH * (number == PUBLISHER)), reply
        )
        for number, reply in REPLIES.items()
    )
    with patch.object(ledger, "PART_BYTES_TARGET", 1), patch.object(logged_copy, "BATCH_BYTES", 20):
        parts = list(ledger.split_records(records, may_split=True))
        commands = [words for part in (BATCH, END) for words in logged_copy.commands_to_log(CHANNEL, part)]
    definition = record.Definition("id", "redis://source", (record.Source("source"),))
    following = record.Record(state=record.State.FOLLOWING, definition=definition, positions=(POSITION,))
    entries = [
        *((EntryKind.RECORD, Envelope(ledger.TAG, part).encode()) for part in parts),
        (EntryKind.EFFECTS, encode_effects(0, 0, b"".join(map(encode_command, commands)), UNKNOWN)),
        (EntryKind.NOOP, following.encode()),
    ]
    return json.dumps([f"{kind.name} {payload.hex()}" for kind, payload in entries], indent=1) + "\n"


def decode_entries(text: str) -> list[Entry]:
    """Return the log that `encode_entries` has described, which begins at index 1."""
    return [
        Entry(index=index, term=TERM, kind=EntryKind[kind], payload=bytes.fromhex(payload))
        for index, (kind, payload) in enumerate(map(str.split, json.loads(text)), 1)
    ]
