"""Log records in envelopes: the payloads of RECORD entries.

Rules:
1. A leader appends a record only if all members of its shard, also learners, have the feature of its tag.
2. A node that cannot apply a committed record stops. It may have joined or been downgraded after the check of
   rule 1, and skipping the record would make its state differ from that of the other members.

Snapshots do not keep records. A feature whose state must outlast log compaction adds it to the manifest.
"""

from collections.abc import Callable

from azimuth.cluster.errors import NewerFormat
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.types import Index


class LogRecords:
    """The writer and the dispatcher of one node's RECORD entries."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._handlers: dict[str, Callable[[bytes], None]] = {}

    def add_handler(self, tag: str, apply: Callable[[bytes], None]) -> None:
        """Call `apply` with the body of each committed record that has this tag, also after a restart."""
        self._handlers[tag] = apply

    def maybe_propose(self, record: Envelope) -> Index | None:
        """Append `record` to the log and return its index. Returns None if a member is not known to have the
        feature of its tag. Raises NotLeader."""
        context = self._context
        assert record.tag in self._handlers, "this node must be able to apply its own record"
        if not context.features.all_have(context.raft.membership.members, record.tag):
            return None
        index = context.raft.propose(EntryKind.RECORD, record.encode())
        context.touch()
        return index

    def on_committed(self, entry: Entry, record: Envelope) -> None:
        """Apply the `record` of a committed entry. Raises NewerFormat, which stops the node, for an unknown
        tag."""
        tag, body = record
        if tag not in self._handlers:
            raise NewerFormat(f"log entry {entry.index} needs the feature {tag!r}")
        self._handlers[tag](body)
