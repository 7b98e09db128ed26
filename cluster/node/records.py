"""Log records in envelopes: the payloads of RECORD entries.

A node that cannot apply a committed record stops, because skipping the record would make its state differ
from that of the other members. So a new tag is a new storage format (shard_version.py).

Snapshots do not keep records. State that must outlast log compaction also needs a field in the manifest.
"""

from collections.abc import Callable

from azimuth.cluster.errors import NewerFormat
from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.shard.envelope import Envelope


class LogRecords:
    """The dispatcher of one node's RECORD entries."""

    def __init__(self) -> None:
        self._handlers: dict[str, Callable[[bytes], None]] = {}

    def add_handler(self, tag: str, apply: Callable[[bytes], None]) -> None:
        """Call `apply` with the body of each committed record that has this tag, also after a restart."""
        self._handlers[tag] = apply

    def on_committed(self, entry: Entry, record: Envelope) -> None:
        """Apply the `record` of a committed entry. Raises NewerFormat, which stops the node, for an unknown
        tag."""
        tag, body = record
        if tag not in self._handlers:
            raise NewerFormat(f"log entry {entry.index} has a record of the kind {tag!r}")
        self._handlers[tag](body)
